//! Passes on the engine's own warnings.

use super::Inspector;
use crate::health::{Kind, Level, Problem};
use stead_incus::{Dialect, types::Warning};

/// The pools are checked directly.
const POOL: &str = "Storage pool unavailable";
/// The engines give this a low severity, as they do for each missing feature of the kernel.
const CERTIFICATE: &str = "Unable to update cluster certificate";

impl Inspector<'_> {
    pub(super) async fn warnings(&self) -> Vec<Problem> {
        const WHAT: &str = "the engine's warnings";
        let client = self.options.client;
        if !self.may_check(WHAT) {
            return Vec::new();
        }
        let all = self.attempt(WHAT, client.warnings()).await.unwrap_or_default();
        all.iter().filter_map(|warning| problem(warning, client.dialect())).collect()
    }
}

fn problem(warning: &Warning, dialect: Dialect) -> Option<Problem> {
    let Warning { kind, last_message, location, uuid, .. } = warning;
    let level = match warning.severity.as_str() {
        _ if warning.status != "new" || kind == POOL => return None,
        "high" => Level::Critical,
        "low" if kind != CERTIFICATE => return None,
        _ => Level::Warning,
    };
    let next = format!("remove the cause, or accept it with `{} warning ack {uuid}`", dialect.client());
    let text = format!("has the engine's warning \"{kind}\": {last_message}");
    Some(match location.as_str() {
        "" | "none" => {
            Problem::new(level, Kind::EngineWarning, format!("the cluster {text}"), next).about(kind)
        }
        member => Problem::new(level, Kind::EngineWarning, text, next).on(member).about(kind),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_new_warnings_that_matter_are_problems() {
        let level = |kind: &str, severity: &str, status: &str| {
            let warning = json!({"uuid": "1", "type": kind, "severity": severity, "status": status});
            problem(&serde_json::from_value(warning).unwrap(), Dialect::Incus).map(|problem| problem.level)
        };
        assert_eq!(level("Network unavailable", "high", "new"), Some(Level::Critical));
        assert_eq!(level("Network unavailable", "high", "acknowledged"), None);
        assert_eq!(level("Missing virtiofsd", "low", "new"), None);
        assert_eq!(level(CERTIFICATE, "low", "new"), Some(Level::Warning));
        assert_eq!(level("Something new", "unheard of", "new"), Some(Level::Warning));
    }
}
