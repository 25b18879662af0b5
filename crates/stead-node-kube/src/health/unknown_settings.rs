//! Reports keys in the user's kubelet and kube-proxy configuration that these components do not know.
//!
//! Both only log an unknown key and then ignore it. Which keys exist depends on the version, so the host cannot check
//! them, and the node reads the verdict from the component's log.

use crate::{Member, config::components};
use serde_json::Value;
use std::{collections::BTreeSet, fs, time::Duration};
use stead_init::sys::blocking::blocking;
use stead_os::poll::Poller;
use stead_spec::kubernetes::Component;

/// How long to look for the message. The components log it when they start, which is slow under emulation.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the dotted paths that the log calls unknown and that `configuration` contains. The log may also cover
/// earlier boots with another configuration.
fn unknown_keys(log: &str, configuration: &Value) -> BTreeSet<String> {
    let paths = log.split("unknown field ").skip(1);
    let paths = paths.filter_map(|rest| rest.split(['"', '\\']).find(|part| !part.is_empty()));
    let is_set = |path: &&str| {
        let pointer = format!("/{}", path.replace(['.', '['], "/").replace(']', ""));
        configuration.pointer(&pointer).is_some()
    };
    paths.filter(is_set).map(str::to_owned).collect()
}

impl Member {
    /// Warns about each unknown key in a component's configuration.
    pub async fn report_unknown_settings(&self, component: Component) {
        let service = if component == Component::Kubelet { components::KUBELET } else { components::PROXY };
        let options = self.spec.components.get(&component);
        let Some(configuration) = options.map(|o| &o.configuration).filter(|c| !c.is_null()) else { return };
        let poller = Poller::new(TIMEOUT, POLL_INTERVAL);
        let mut seen = 0;
        while poller.wait().await {
            let path = self.handle.log_dir().join(format!("{service}.log"));
            let changed = move || {
                fs::metadata(&path).ok().filter(|m| m.len() != seen).and_then(|_| fs::read(&path).ok())
            };
            let Some(log) = blocking(changed).await else { continue };
            seen = log.len() as u64;
            let keys = unknown_keys(&String::from_utf8_lossy(&log), configuration);
            for key in &keys {
                self.handle.warn_unmet(format!(
                    "kubernetes.components.{component}.configuration.{key} has no effect: {service} does not know this key"
                ));
            }
            if !keys.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_keys_of_the_current_configuration_are_reported() {
        let log = r#"I1 "Using lenient decoding as strict decoding failed" err="strict decoding error: unknown field \"maxPod\", unknown field \"logging.colour\", unknown field \"old\"""#;
        let configuration = json!({ "maxPod": 1, "logging": { "colour": true }, "maxPods": 2 });
        assert_eq!(Vec::from_iter(unknown_keys(log, &configuration)), ["logging.colour", "maxPod"]);
    }
}
