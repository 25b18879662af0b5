//! Has the API server refuse NetworkPolicies that nothing would enforce, through a ValidatingAdmissionPolicy.
//!
//! A control plane decides this from its own kernel and network plugin. Policies that exist already get a warning.

use super::{POLICIES, rules};
use crate::{
    API_TIMEOUT, Member, POLL_INTERVAL,
    api::{
        client::{ApiClient, ApiError, Patch},
        objects::Object,
    },
    health::warnings::Warnings,
};
use serde_json::json;
use std::{fs, path::Path};
use stead_init::sys::{blocking::blocking, command::run};
use stead_os::{CommandError, Program};
use tokio::time::sleep;

/// Name of the admission policy and of its binding.
const NAME: &str = "stead-network-policy";
const VERSION: &str = "admissionregistration.k8s.io/v1";
const CNI_DIRECTORY: &str = "/etc/cni/net.d";
/// The extensions of the files that libcni reads.
const CNI_EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];
/// Words in the name or contents of the CNI file of a plugin that enforces policies.
const ENFORCING_PLUGINS: [&str; 8] =
    ["antrea", "calico", "cilium", "kindnet", "kube-ovn", "kuberouter", "ovn-k8s", "weave"];
const HINT: &str = "to accept them anyway, set `kubernetes.network_policy: false` in the cluster file";

/// What becomes of a NetworkPolicy in this cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Accept,
    /// With the reason.
    Refuse(String),
    /// No network plugin is installed yet. Its own manifests may contain policies.
    Undecided,
}

/// Judges the plugin that has written its files to `directory`. Blocks on I/O.
fn judge_plugin(directory: &Path) -> Verdict {
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_config = |path: &Path| path.extension().is_some_and(|it| CNI_EXTENSIONS.iter().any(|e| it == *e));
    let enforces = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let text = format!("{name} {}", fs::read_to_string(path).unwrap_or_default());
        ENFORCING_PLUGINS.iter().any(|plugin| text.contains(plugin))
    };
    let configs: Vec<_> = files.filter(|path| is_config(path)).collect();
    match configs.iter().min() {
        None => Verdict::Undecided,
        Some(_) if configs.iter().any(|path| enforces(path)) => Verdict::Accept,
        Some(first) => Verdict::Refuse(format!(
            "the network plugin of {} is not known to enforce NetworkPolicies",
            first.display()
        )),
    }
}

impl Member {
    /// Keeps the admission policy in sync with the cluster's ability to enforce policies.
    pub async fn refuse_ignored_policies(&self) {
        let api = &self.administrator;
        let fixed = match self.spec.network_policy {
            Some(false) => Some(Verdict::Accept),
            _ if self.spec.enforces_network_policies() => Some(self.judge_kernel().await),
            _ => None,
        };
        let (mut applied, mut warnings) = (Verdict::Undecided, Warnings::new(&self.handle));
        while fixed.is_none() || applied != Verdict::Accept {
            let verdict = match &fixed {
                Some(verdict) => verdict.clone(),
                None => blocking(|| judge_plugin(Path::new(CNI_DIRECTORY))).await,
            };
            if verdict != applied && apply(api, &verdict).await.is_ok() {
                applied = verdict.clone();
            }
            match verdict {
                Verdict::Refuse(reason) => {
                    if let Ok(policies) = api.list::<Object>(POLICIES).await {
                        let warning =
                            format!("kubernetes: the cluster has NetworkPolicies, but {reason}; {HINT}");
                        warnings.set_unmet((!policies.is_empty()).then_some(warning));
                    }
                }
                Verdict::Accept | Verdict::Undecided => warnings.set_unmet([]),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn judge_kernel(&self) -> Verdict {
        let trial = Program::new("nft").args(["--check", &rules::deny_all(&self.spec.pod_cidrs)]);
        match run(&trial, API_TIMEOUT, self.handle.reaper()).await {
            Err(CommandError::Failed { .. }) => Verdict::Refuse(
                "the kernel cannot enforce NetworkPolicies without NF_TABLES_INET and NFT_CT".to_owned(),
            ),
            _ => Verdict::Accept,
        }
    }
}

async fn apply(api: &ApiClient, verdict: &Verdict) -> Result<(), ApiError> {
    let [policy, binding] = ["validatingadmissionpolicies", "validatingadmissionpolicybindings"]
        .map(|kind| format!("/apis/{VERSION}/{kind}/{NAME}"));
    match verdict {
        Verdict::Undecided => Ok(()),
        Verdict::Accept => {
            for path in [binding, policy] {
                api.delete(&path).await.or_else(|e| if e.is_not_found() { Ok(()) } else { Err(e) })?;
            }
            Ok(())
        }
        Verdict::Refuse(reason) => {
            let object = |kind: &str, spec| json!({ "apiVersion": VERSION, "kind": kind, "metadata": { "name": NAME }, "spec": spec });
            let rule = json!({
                "apiGroups": ["networking.k8s.io"], "apiVersions": ["*"], "resources": ["networkpolicies"],
                "operations": ["CREATE"],
            });
            let spec = json!({
                "matchConstraints": { "resourceRules": [rule] },
                "validations": [{ "expression": "false", "message": format!("{reason}; {HINT}") }],
            });
            api.patch(&policy, Patch::Apply, &object("ValidatingAdmissionPolicy", spec)).await?;
            let spec = json!({ "policyName": NAME, "validationActions": ["Deny"] });
            api.patch(&binding, Patch::Apply, &object("ValidatingAdmissionPolicyBinding", spec)).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_plugin_is_trusted_with_policies() {
        let dir = tempfile::tempdir().unwrap();
        let after = |name: &str, plugin: &str| {
            fs::write(dir.path().join(name), json!({ "plugins": [{ "type": plugin }] }).to_string()).unwrap();
            judge_plugin(dir.path())
        };
        assert_eq!(after("05-old.conflist.disabled", "cilium-cni"), Verdict::Undecided);
        let refused = after("10-first.conflist", "flannel");
        assert!(matches!(&refused, Verdict::Refuse(reason) if reason.contains("10-first")), "{refused:?}");
        assert_eq!(after("10-canal.conflist", "calico"), Verdict::Accept);
    }
}
