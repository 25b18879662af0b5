//! Applies the new and changed documents of the user's manifests with kubectl, in dependency order.
//!
//! kubectl gets the text unchanged, so that YAML has the meaning that it has everywhere else in Kubernetes. Unchanged
//! documents are not applied again, because that would undo `kubectl scale` and rerun deleted Jobs.

use super::digest;
use crate::{Member, paths};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use stead_init::sys::command::run;
use stead_os::chain;
use stead_os::{CommandError, Program};
use stead_spec::agent::{FailureCause, ReconcileFailure, ReconcileReport};

/// Timeout for one `kubectl apply`.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Where the documents are written for kubectl.
const DIRECTORY: &str = "/run/stead/manifests";

/// Kinds in the order in which they are applied. Custom resources and all other kinds follow.
const STAGES: [&[&str]; 4] = [
    &["Namespace", "CustomResourceDefinition"],
    &[
        "ClusterRole",
        "ClusterRoleBinding",
        "ConfigMap",
        "CSIDriver",
        "IngressClass",
        "LimitRange",
        "NetworkPolicy",
        "PersistentVolume",
        "PodDisruptionBudget",
        "PriorityClass",
        "ResourceQuota",
        "Role",
        "RoleBinding",
        "RuntimeClass",
        "Secret",
        "Service",
        "ServiceAccount",
        "StorageClass",
    ],
    // `List` also stands for a document whose kind was not found.
    &[
        "CronJob",
        "DaemonSet",
        "Deployment",
        "Job",
        "List",
        "PersistentVolumeClaim",
        "Pod",
        "ReplicaSet",
        "StatefulSet",
    ],
    // These send requests to workloads, so they could block the creation of their own backends.
    &["APIService", "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"],
];
/// Parts of kubectl's errors that mean that a server is not ready yet.
const UNAVAILABLE: [&str; 9] = [
    "failed calling webhook",
    "connection refused",
    "was refused",
    "Unable to connect",
    "unable to handle the request",
    "etcdserver:",
    "(Timeout)",
    "(TooManyRequests)",
    "serviceaccount \"default\" not found",
];
/// Parts of kubectl's errors that mean that an object or kind does not exist, at least not yet.
const MISSING: [&str; 4] = ["no matches for kind", "ensure CRDs", "not found", "(NotFound)"];

/// The documents of one file that belong to one stage.
type Batches<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Splits a YAML stream at its `---` lines, and drops documents that have only comments.
fn split(text: &str) -> Vec<&str> {
    let (mut documents, mut start, mut at) = (Vec::new(), 0, 0);
    for line in text.split_inclusive('\n') {
        if line
            .strip_prefix("---")
            .map(str::trim)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
        {
            documents.push(&text[start..at]);
            start = at + line.len();
        }
        at += line.len();
    }
    documents.push(&text[start..]);
    let has_content = |line: &str| !matches!(line, "" | "...") && !line.starts_with('#');
    documents.retain(|document| document.lines().map(str::trim).any(has_content));
    documents
}

/// Returns a document's index in [`STAGES`]. A wrong guess only costs a retry.
fn stage(document: &str) -> usize {
    let json = serde_json::from_str::<Value>(document).unwrap_or_default();
    let in_block = || document.lines().find_map(|line| line.strip_prefix("kind:"));
    let in_flow = || Some(document.split_once("kind:")?.1);
    let rest = json["kind"].as_str().or_else(in_block).or_else(in_flow).unwrap_or("List");
    let kind =
        rest.split(|c: char| !c.is_ascii_alphanumeric()).find(|word| !word.is_empty()).unwrap_or("List");
    STAGES.iter().position(|kinds| kinds.contains(&kind)).unwrap_or(STAGES.len())
}

/// Returns the documents that are not in `applied`, by stage. Removes all digests from `applied` that no document has.
fn plan<'a>(manifests: &'a BTreeMap<String, String>, applied: &mut BTreeSet<String>) -> Vec<Batches<'a>> {
    let mut stages: BTreeMap<usize, Batches<'a>> = BTreeMap::new();
    let before = std::mem::take(applied);
    for (name, text) in manifests {
        for document in split(text) {
            match before.get(&digest(document.trim_end())) {
                Some(known) => drop(applied.insert(known.clone())),
                None => stages.entry(stage(document)).or_default().entry(name).or_default().push(document),
            }
        }
    }
    stages.into_values().collect()
}

/// Returns a manifest's file name, without the prefix that gives its position in the cluster file.
fn file_name(name: &str) -> &str {
    name.split_once('-')
        .filter(|(position, _)| position.parse::<u32>().is_ok())
        .map_or(name, |(_, file)| file)
}

/// Classifies kubectl's errors by the line that is least likely to go away.
fn cause(errors: &str) -> FailureCause {
    let has = |line: &str, signs: &[&str]| signs.iter().any(|sign| line.contains(sign));
    let causes = errors.lines().map(|line| match line {
        _ if has(line, &UNAVAILABLE) => FailureCause::Unavailable,
        _ if has(line, &MISSING) => FailureCause::MissingDependency,
        _ => FailureCause::Refused,
    });
    causes.max().unwrap_or(FailureCause::Refused)
}

impl Member {
    /// Applies the documents whose digests are not in `applied`, and updates that set.
    pub(super) async fn apply_documents(
        &self,
        manifests: &BTreeMap<String, String>,
        applied: &mut BTreeSet<String>,
        report: &mut ReconcileReport,
    ) {
        for batches in plan(manifests, applied) {
            // Starting kubectl is slow, so files are applied one by one only to find out which of them fail.
            let all_applied = batches.len() > 1 && self.kubectl_apply(&batches).await.is_ok();
            for (name, documents) in batches {
                let subject = format!("manifest {}", file_name(name));
                let result = match all_applied {
                    true => Ok(()),
                    false => self.kubectl_apply(&Batches::from([(name, documents.clone())])).await,
                };
                match result {
                    Ok(()) => {
                        applied.extend(documents.iter().map(|document| digest(document.trim_end())));
                        if !report.applied.contains(&subject) {
                            report.applied.push(subject);
                        }
                    }
                    Err((error, cause)) => report.failures.push(ReconcileFailure { subject, error, cause }),
                }
            }
        }
    }

    async fn kubectl_apply(&self, batches: &Batches<'_>) -> Result<(), (String, FailureCause)> {
        // kubectl parses a file that starts with `{` as JSON, and one that starts with a comment as YAML.
        let text: String = batches
            .values()
            .flatten()
            .map(|text| format!("#\n{}\n---\n", text.strip_suffix('\n').unwrap_or(text)))
            .collect();
        let name = batches.keys().next().map_or("", |name| file_name(name));
        let path = format!("{DIRECTORY}/documents.yaml");
        self.write_files(vec![(path.clone(), text)]).await.map_err(|e| (chain(&e), FailureCause::Refused))?;
        let apply = Program::new("kubectl")
            .args(["apply", "--server-side", "--force-conflicts", "--filename", path.as_str()])
            .env("KUBECONFIG", format!("{}/admin.conf", paths::ETC));
        run(&apply, APPLY_TIMEOUT, self.handle.reaper()).await.map_err(|e| match e {
            CommandError::Failed { output, .. } if !output.is_empty() => {
                let errors: Vec<&str> =
                    output.lines().filter(|line| !line.starts_with("Warning: ")).collect();
                (errors.join("; ").replace(&path, name), cause(&errors.join("\n")))
            }
            e => (chain(&e), FailureCause::Unavailable),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_documents_are_planned_in_dependency_order() {
        let (widget, pod) = ("spec:\n  kind: Secret\nkind: Widget\n", "kind: \"Pod\" # one\n");
        let (namespace, crd) =
            ("{apiVersion: v1, kind: Namespace}", r#"{"kind": "CustomResourceDefinition"}"#);
        let app = format!("# header\n---\n{widget}--- # next\n{pod}---\nkind: Secret\n---\n");
        let manifests = [("00-app", app.as_str()), ("00-crd", crd), ("01-ns", namespace)];
        let manifests =
            manifests.into_iter().map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        let mut applied = BTreeSet::from([digest("kind: Secret"), digest("kind: Removed")]);
        let order: Vec<&str> =
            plan(&manifests, &mut applied).into_iter().flat_map(Batches::into_values).flatten().collect();
        assert_eq!(order, [crd, namespace, pod, widget]);
        assert_eq!(applied, BTreeSet::from([digest("kind: Secret")]));
    }

    #[test]
    fn errors_are_classified_by_their_worst_line() {
        let webhook =
            "Error from server (InternalError): failed calling webhook \"a\": service \"a\" not found";
        let namespace = "Error from server (NotFound): namespaces \"shop\" not found";
        assert_eq!(cause(webhook), FailureCause::Unavailable);
        assert_eq!(cause(&format!("{webhook}\n{namespace}")), FailureCause::MissingDependency);
        assert_eq!(cause(&format!("The Service \"a\" is invalid\n{namespace}")), FailureCause::Refused);
    }
}
