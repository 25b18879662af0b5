//! Asks the server's placement scriptlet whether it accepts an instance on a member, without changing anything.
//!
//! The engine runs its scriptlet for a move only after the instance has been stopped. However, it runs the scriptlet for
//! a new instance before it checks the source (`instancesPost` in cmd/incusd/instances_post.go). A request to create the
//! instance from no valid source therefore always fails, and its error shows the scriptlet's decision. The scriptlet
//! sees the reason `new` and an empty source.

use super::KEY;
use crate::instance::id_of;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use stead_core::text::excerpt;
use stead_incus::{
    Client, Dialect, Error, Feature, Request,
    types::{Config, Devices, Instance},
};
use stead_placement::{
    scriptlet::HEAD,
    snapshot::{Constraint, InstanceId},
};

/// The start of the engine's error when its scriptlet fails.
const REJECTED: &str = "Failed instance placement scriptlet: ";
const MAX_REASON_BYTES: usize = 300;

/// The placement scriptlet of a server.
#[derive(Debug, Clone)]
pub(crate) struct Installed {
    text: String,
    /// Whether the server runs the scriptlet for a request that names a member.
    is_enforced: bool,
}

/// An instance as the scriptlet sees it.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub id: InstanceId,
    body: Value,
}

impl Candidate {
    /// `config` and `devices` include those of the profiles.
    pub fn new(id: InstanceId, kind: &str, profiles: &[String], config: &Config, devices: &Devices) -> Self {
        // A restricted project rejects volatile keys before the scriptlet runs.
        let mut config = config.clone();
        config.retain(|key, _| !key.starts_with("volatile."));
        // Without `refresh`, newer servers reject the name of an existing instance before the scriptlet runs.
        let body = json!({
            "name": id.name, "type": kind, "profiles": profiles, "config": config, "devices": devices,
            "source": { "type": "", "refresh": true },
        });
        Self { id, body }
    }

    pub fn of(i: &Instance) -> Self {
        Self::new(id_of(i), &i.kind, &i.profiles, &i.expanded_config, &i.expanded_devices)
    }
}

impl Installed {
    /// Returns `None` if the server has no scriptlet.
    pub async fn fetch(client: &Client) -> Result<Option<Self>, Error> {
        if !client.has(Feature::PlacementScriptlet).await? {
            return Ok(None);
        }
        let mut server = client.server().await?.value;
        let is_enforced = checks_named_members(client.dialect(), &server.environment.server_version);
        Ok(server.config.remove(KEY).filter(|text| !text.is_empty()).map(|text| Self { text, is_enforced }))
    }

    /// Returns whether the scriptlet may have rules that Stead's planner does not know.
    fn is_foreign(&self) -> bool {
        !self.text.starts_with(HEAD)
    }

    /// Returns whether [`Self::rejection`] can reveal such rules.
    pub fn can_be_asked(&self) -> bool {
        self.is_foreign() && self.is_enforced
    }

    /// Returns whether Stead can neither ask the scriptlet nor rely on the server to apply it.
    pub fn is_bypassed(&self) -> bool {
        self.is_foreign() && !self.is_enforced
    }

    /// Returns whether the scriptlet may read this field of its request.
    pub fn reads(&self, field: &str) -> bool {
        let forms = [format!(".{field}"), format!("\"{field}\""), format!("'{field}'")];
        let mut code = self.text.lines().filter(|line| !line.trim_start().starts_with('#'));
        code.any(|line| forms.iter().any(|form| line.contains(form.as_str())))
    }

    /// Returns whether the server runs the scriptlet for a move, and may get another answer than for a new instance.
    pub(crate) fn checks_moves(&self) -> bool {
        self.can_be_asked() && self.tells_moves_apart()
    }

    /// Returns whether the scriptlet may decide differently for a move than for a new instance.
    pub fn tells_moves_apart(&self) -> bool {
        self.reads("reason")
    }

    /// Returns the scriptlet's objection to `candidate` on `member`. Returns `None` if it has none, or if the request
    /// failed before the scriptlet ran. The server still checks the real request.
    pub async fn rejection(
        &self,
        client: &Client,
        candidate: &Candidate,
        member: &str,
    ) -> Option<Constraint> {
        let request = Request::post("/1.0/instances", &candidate.body)
            .query("project", &candidate.id.project)
            .query("target", member);
        match client.send(&request).await {
            Err(Error::Api { message, .. }) => self.rejection_in(&message),
            _ => None,
        }
    }

    /// Returns the scriptlet's objection, if that is what the engine's `error` reports.
    pub fn rejection_in(&self, error: &str) -> Option<Constraint> {
        let (_, reason) = error.split_once(REJECTED)?;
        let reason = reason.trim_start_matches("Failed to run: ").trim_start_matches("fail: ");
        Some(Constraint::Scriptlet { sha256: self.sha256(), why: excerpt(reason, MAX_REASON_BYTES) })
    }

    pub fn sha256(&self) -> String {
        stead_os::hex(&Sha256::digest(&self.text))
    }
}

/// Returns whether an engine error may come from the scriptlet.
pub(crate) fn is_rejection(error: &str) -> bool {
    error.contains(REJECTED)
}

/// LXD, Incus before 6.0.3 and Incus 6.1 to 6.5 run the scriptlet only when they choose the member themselves.
fn checks_named_members(dialect: Dialect, version: &str) -> bool {
    let numbers: Vec<u32> =
        version.split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse().ok()).collect();
    dialect == Dialect::Incus && !matches!(numbers[..], [0, ..] | [6, 0] | [6, 0, 0..=2, ..] | [6, 1..=5, ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installed(text: &str) -> Installed {
        Installed { text: text.into(), is_enforced: true }
    }

    #[test]
    fn only_newer_incus_checks_a_named_member() {
        let checks = |version| checks_named_members(Dialect::Incus, version);
        assert_eq!(["6.0.3", "6.0.10", "6.6", "6.23", "7.0.2"].map(checks), [true; 5]);
        assert_eq!(["0.7", "6.0.0", "6.0.2", "6.1", "6.5"].map(checks), [false; 5]);
        assert!(!checks_named_members(Dialect::Lxd, "5.21.7 LTS"));
    }

    #[test]
    fn a_field_is_read_only_by_code() {
        assert!(installed("if request.reason == 'new':").tells_moves_apart());
        assert!(installed("getattr(request, \"reason\")").tells_moves_apart());
        assert!(!installed("  # request.reason\nreason = 'full'").tells_moves_apart());
    }

    #[test]
    fn only_the_scriptlets_own_error_is_a_rejection() {
        let scriptlet = installed("x");
        let error =
            "POST /1.0/x: Failed instance placement scriptlet: Failed to run: fail: its partner is there";
        assert_eq!(
            scriptlet.rejection_in(error).unwrap().to_string(),
            "is rejected by the placement scriptlet (its partner is there)"
        );
        assert_eq!(scriptlet.rejection_in("Unknown source type "), None);
    }
}
