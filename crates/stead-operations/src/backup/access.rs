//! Revokes again the access to a Kubernetes cluster that a restore has brought back.
//!
//! Kubernetes has no list of revoked clients. Access ends when a token, a ServiceAccount or the subject of a binding is
//! deleted, so these are compared with the cluster as it was before the restore.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    time::Duration,
};
use stead_agent::Client;
use stead_cluster::{
    ClusterError, Events, Layout,
    access::remote::{self, KUBECTL},
};
use stead_core::format::{Format, Stored};
use stead_files::state;
use stead_os::{ignore_missing, poll::Poller};

/// Exists from the start of a restore until its revocations have been made.
const FILE: &str = "access-before-restore.json";
/// How long the pods of admission webhooks may take to start.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const DELETE: &[&str] = &["delete", "--ignore-not-found"];
const TOKEN_TYPES: [&str; 2] = ["kubernetes.io/service-account-token", "bootstrap.kubernetes.io/token"];

/// Who can use a cluster. It contains no secrets.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Access {
    /// The UID of the namespace `kube-system`, which identifies the cluster. Empty if the API could not be read.
    cluster: String,
    /// The UIDs of the ServiceAccounts and of the Secrets that are tokens.
    uids: BTreeSet<String>,
    /// One line for each subject of each binding, as [`grant`] formats it.
    grants: BTreeSet<String>,
}

impl Stored for Access {
    const FORMAT: Format = Format::new("access before a restore");
}

/// One change to the restored cluster.
#[derive(Debug, PartialEq)]
struct Revocation {
    /// The kubectl command, which reads `object` from its stdin.
    verb: &'static [&'static str],
    object: Value,
    warning: Option<String>,
}

/// The changes that remain to be made, in order.
#[derive(Debug, Default)]
pub(super) struct Revocations(VecDeque<Revocation>);

impl Revocations {
    /// Stops at the first change that fails, and keeps it for the next call.
    pub(super) async fn apply(&mut self, agent: &Client, events: &Events) -> Result<(), ClusterError> {
        while let Some(Revocation { verb, object, warning }) = self.0.front() {
            remote::run(agent, &[&KUBECTL[..], *verb, &["--filename=-"]].concat(), &object.to_string())
                .await?;
            warning.iter().for_each(|warning| events.warning(warning.clone()));
            self.0.pop_front();
        }
        Ok(())
    }

    /// Retries the remaining changes while the restored workloads start.
    pub(super) async fn finish(mut self, agent: &Client, events: &Events) -> Result<(), ClusterError> {
        let poller = Poller::new(WEBHOOK_TIMEOUT, RETRY_INTERVAL);
        while let Err(error) = self.apply(agent, events).await {
            if !poller.wait().await {
                events.warning(
                    "users and tokens that were revoked after the backup may have access; rerun the restore",
                );
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Access {
    /// Reads the current access and stores it. If a restore `is_unfinished`, the cluster may already have the backup's
    /// access, so the stored one is used. If only its revocations are unfinished, the stored access limits the current one.
    pub(super) async fn before_restore(
        layout: &Layout,
        agent: &Client,
        is_unfinished: bool,
        events: &Events,
    ) -> Result<Self, ClusterError> {
        let path = layout.dir().join(FILE);
        let stored = match state::read_json::<Self>(&path)? {
            Some(stored) if is_unfinished => return Ok(stored),
            stored => stored,
        };
        let mut access = objects(agent).await.map(|objects| Self::of(&objects)).unwrap_or_else(|error| {
            events
                .warning(format!("cannot read the current bindings and tokens: {}", stead_os::chain(&error)));
            Self::default()
        });
        stored.iter().for_each(|stored| access.limit_to(stored));
        state::write_json(&path, &access)?;
        Ok(access)
    }

    /// Returns whether an earlier restore has left revocations to be made.
    pub(super) fn is_stored(layout: &Layout) -> bool {
        layout.dir().join(FILE).exists()
    }

    pub(super) fn forget(layout: &Layout) -> Result<(), ClusterError> {
        let path = layout.dir().join(FILE);
        ignore_missing(fs::remove_file(&path)).map_err(ClusterError::file("remove", &path))
    }

    fn limit_to(&mut self, earlier: &Self) {
        if self.cluster == earlier.cluster {
            self.uids.retain(|uid| earlier.uids.contains(uid));
            self.grants.retain(|grant| earlier.grants.contains(grant));
        }
    }

    fn of(objects: &[Value]) -> Self {
        let mut access = Self::default();
        for object in objects {
            let uid = metadata(object, "uid").to_owned();
            match text(&object["kind"]) {
                "Namespace" => access.cluster = uid,
                "ServiceAccount" | "Secret" => drop(access.uids.insert(uid)),
                _ => access.grants.extend(subjects(object).iter().map(|subject| grant(object, subject))),
            }
        }
        access
    }

    /// Compares the restored cluster with this access.
    pub(super) async fn revocations(
        &self,
        agent: &Client,
        events: &Events,
    ) -> Result<Revocations, ClusterError> {
        let restored = objects(agent).await?;
        if Self::of(&restored).cluster != self.cluster {
            events.warning(
                "the users and tokens in the backup have access, because this cluster has no record of which were \
                 revoked; check them with `kubectl get clusterrolebindings,rolebindings,serviceaccounts -A`",
            );
            return Ok(Revocations::default());
        }
        Ok(Revocations(self.plan(&restored).into()))
    }

    fn plan(&self, restored: &[Value]) -> Vec<Revocation> {
        let was_deleted = |object: &Value| !self.uids.contains(metadata(object, "uid"));
        let deleted_accounts: BTreeSet<String> = (restored.iter())
            .filter(|object| object["kind"] == "ServiceAccount" && was_deleted(object))
            .map(name)
            .collect();
        // A deleted ServiceAccount keeps its rights, because its workloads are restored too. Its old tokens are invalid.
        let is_granted = |binding: &Value, subject: &Value| {
            self.grants.contains(&grant(binding, subject))
                || deleted_accounts.contains(&subject_name(binding, subject))
        };
        let mut plan = Vec::new();
        for object in restored {
            let (mut changed, own) = (object.clone(), name(object));
            // A controller may have changed the object by the time that it is written.
            if let Some(fields) = changed["metadata"].as_object_mut() {
                fields.retain(|key, _| {
                    !["uid", "resourceVersion", "creationTimestamp"].contains(&key.as_str())
                });
            }
            let (verb, warning): (&[&str], _) = match text(&object["kind"]) {
                "Secret" if was_deleted(object) => (
                    DELETE,
                    format!("{own} is not restored, because it is a token that was deleted after the backup"),
                ),
                // Tokens name the account's UID, which changes when the account is created again.
                "ServiceAccount" if was_deleted(object) => {
                    plan.push(Revocation { verb: DELETE, object: changed.clone(), warning: None });
                    (
                        // `create` would fail for the account `default`, which a controller creates again at once.
                        &["apply", "--server-side", "--force-conflicts"],
                        format!("{own} was deleted after the backup, so its old tokens stay invalid"),
                    )
                }
                _ => {
                    let (kept, revoked): (Vec<_>, Vec<_>) =
                        subjects(object).iter().partition(|it| is_granted(object, it));
                    if revoked.is_empty() {
                        continue;
                    }
                    changed["subjects"] = json!(kept);
                    let names: Vec<String> =
                        revoked.iter().map(|subject| subject_name(object, subject)).collect();
                    (
                        &["replace"],
                        format!(
                            "{own} is restored without {}, which lost that role after the backup",
                            names.join(", ")
                        ),
                    )
                }
            };
            plan.push(Revocation { verb, object: changed, warning: Some(warning) });
        }
        plan
    }
}

/// Lists the objects that give access. The Secrets have only their metadata.
async fn objects(agent: &Client) -> Result<Vec<Value>, ClusterError> {
    let selectors = TOKEN_TYPES.map(|kind| format!("--field-selector=type={kind}"));
    let mut objects = Vec::new();
    for query in [
        ["namespaces", "--field-selector=metadata.name=kube-system"],
        ["secrets", &selectors[0]],
        ["secrets", &selectors[1]],
        ["serviceaccounts,clusterrolebindings,rolebindings", "--field-selector="],
    ] {
        let command = [&KUBECTL[..], &["get", "--all-namespaces", "--output=json"], &query].concat();
        let list: Value = serde_json::from_str(&remote::run(agent, &command, "").await?).map_err(|e| {
            ClusterError::Program {
                node: agent.node().clone(),
                reason: format!("cannot parse the list of {}: {e}", query[0]),
            }
        })?;
        objects.extend(list["items"].as_array().into_iter().flatten().map(|object| {
            match object["kind"] == "Secret" {
                true => json!({ "apiVersion": "v1", "kind": "Secret", "metadata": object["metadata"] }),
                false => object.clone(),
            }
        }));
    }
    Ok(objects)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn metadata<'a>(object: &'a Value, key: &str) -> &'a str {
    text(&object["metadata"][key])
}

fn qualified(kind: &Value, namespace: &str, name: &str) -> String {
    format!("{} {namespace}{}{name}", text(kind), if namespace.is_empty() { "" } else { "/" })
}

fn name(object: &Value) -> String {
    qualified(&object["kind"], metadata(object, "namespace"), metadata(object, "name"))
}

fn subjects(binding: &Value) -> &[Value] {
    binding["subjects"].as_array().map_or(&[], Vec::as_slice)
}

/// A ServiceAccount without a namespace is in that of its binding.
fn subject_name(binding: &Value, subject: &Value) -> String {
    let inherited = if subject["kind"] == "ServiceAccount" { metadata(binding, "namespace") } else { "" };
    qualified(&subject["kind"], subject["namespace"].as_str().unwrap_or(inherited), text(&subject["name"]))
}

/// Identifies a subject's role, whichever binding grants it.
fn grant(binding: &Value, subject: &Value) -> String {
    let role = qualified(
        &binding["roleRef"]["kind"],
        metadata(binding, "namespace"),
        text(&binding["roleRef"]["name"]),
    );
    format!("{}: {role}", subject_name(binding, subject))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_deleted_is_revoked_again() {
        let object = |kind, name| json!({ "kind": kind, "metadata": { "name": name, "namespace": "shop", "uid": name } });
        let binding = |subjects: &[(&str, &str)]| {
            let mut binding = object("RoleBinding", "admins");
            binding["roleRef"] = json!({ "kind": "ClusterRole", "name": "admin" });
            binding["subjects"] =
                subjects.iter().map(|(kind, name)| json!({ "kind": kind, "name": name })).collect();
            binding
        };
        let [ann, bob, app, ci] =
            [("User", "ann"), ("User", "bob"), ("ServiceAccount", "app"), ("ServiceAccount", "ci")];
        let restored = [
            object("Secret", "token"),
            object("ServiceAccount", "app"),
            object("ServiceAccount", "ci"),
            binding(&[ann, bob, app, ci]),
        ];
        assert_eq!(Access::of(&restored).plan(&restored), []);

        let plan = Access::of(&[object("ServiceAccount", "ci"), binding(&[ann])]).plan(&restored);
        assert_eq!(
            Vec::from_iter(plan.iter().map(|it| it.verb.join(" "))),
            [
                "delete --ignore-not-found",
                "delete --ignore-not-found",
                "apply --server-side --force-conflicts",
                "replace"
            ]
        );
        assert_eq!(plan[2].object["metadata"], json!({ "name": "app", "namespace": "shop" }));
        assert_eq!(plan[3].object["subjects"], binding(&[ann, app])["subjects"]);

        // An earlier restore has brought everything back, and has failed to revoke it.
        let mut current = Access::of(&restored);
        current.limit_to(&Access::of(&[object("ServiceAccount", "ci"), binding(&[ann])]));
        assert_eq!(current.plan(&restored), plan);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Access>("access-before-restore.");
    }
}
