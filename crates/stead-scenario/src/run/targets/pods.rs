//! Builds the kubectl command for a target of pods, and selects the pods from its output. Has no side effects.

use crate::{experiment::Location, file::Target, schedule::generator::Generator};
use stead_cluster::access::remote::KUBECTL;
use stead_spec::faults::Process;

/// The fields of each object that kubectl prints, in the order of [`Object`].
const FIELDS: &str = "{.kind}/{.metadata.name}|{.spec.nodeName}|{.status.phase}{.metadata.deletionTimestamp}|\
                      {.spec.holderIdentity}|{range .metadata.ownerReferences[*]}{.kind}/{.name} {end}";
/// The built-in kinds that stand between a pod and its top owner.
const OWNERS: &str = "replicasets,deployments,statefulsets,daemonsets,jobs";
/// Bounds the search, because references can form a cycle.
const MAX_OWNER_DEPTH: usize = 8;

pub(super) struct Query<'a> {
    namespace: &'a str,
    selector: Selector<'a>,
    count: usize,
}

#[derive(Clone, Copy)]
enum Selector<'a> {
    Name(&'a str),
    Labels(&'a str),
    Owner(&'a str),
    Lease(&'a str),
}

struct Object<'a> {
    /// `KIND/NAME`, like the entries of `owners`.
    id: &'a str,
    node: &'a str,
    /// False for a pod that is being deleted.
    is_running: bool,
    holder: &'a str,
    owners: Vec<&'a str>,
}

impl<'a> Query<'a> {
    /// Returns `None` for a target that does not concern pods.
    pub fn of(target: &'a Target) -> Option<Self> {
        let count = target.count.unwrap_or(usize::MAX);
        if let Some(pod) = &target.pod {
            let (namespace, name) = pod.split_once('/').unwrap_or(("default", pod));
            return Some(Self { namespace, selector: Selector::Name(name), count });
        }
        let labels = target.labels.as_deref().map(Selector::Labels);
        let owner = target.owner.as_deref().map(Selector::Owner);
        let lease = target.lease.as_deref().map(Selector::Lease);
        let namespace = target.namespace.as_deref().unwrap_or("default");
        Some(Self { namespace, selector: labels.or(owner).or(lease)?, count })
    }

    /// The scenario has been checked, so no value contains a quote.
    pub fn command(&self) -> String {
        let objects = match self.selector {
            Selector::Name(name) => format!("pods --field-selector='metadata.name={name}'"),
            Selector::Labels(labels) => format!("pods --selector='{labels}'"),
            Selector::Owner(_) => format!("pods,{OWNERS}"),
            Selector::Lease(_) => "pods,leases".to_owned(),
        };
        // The last value of a flag counts. A cut-off control plane must fail early, so that the next one is asked.
        let kubectl = KUBECTL.join(" ");
        format!(
            "{kubectl} --request-timeout=2s get {objects} --namespace='{}' \
             --output=jsonpath='{{range .items[*]}}{FIELDS}{{\"\\n\"}}{{end}}'",
            self.namespace
        )
    }

    /// Returns the reason if no pod matches.
    pub fn select(&self, output: &str, seed: u64) -> Result<Location, String> {
        let objects: Vec<Object<'_>> = output.lines().filter_map(Object::parse).collect();
        let mut pods: Vec<&Object<'_>> =
            objects.iter().filter(|object| self.matches(object, &objects)).collect();
        if pods.is_empty() {
            return Err(self.explain_absence(&objects));
        }
        let mut generator = Generator(seed);
        while pods.len() > self.count {
            pods.remove(generator.index(pods.len()));
        }
        let mut location = Location::default();
        for pod in pods {
            location.nodes.push(pod.node.parse().map_err(|_| format!("{:?} is not a node", pod.node))?);
            location.pods.push(Process::Pod(format!("{}/{}", self.namespace, pod.name())));
        }
        location.nodes.sort();
        location.nodes.dedup();
        Ok(location)
    }

    fn matches(&self, pod: &Object<'_>, all: &[Object<'_>]) -> bool {
        match self.selector {
            _ if !pod.id.starts_with("Pod/") || pod.node.is_empty() => false,
            Selector::Name(_) => true,
            _ if !pod.is_running => false,
            Selector::Labels(_) => true,
            Selector::Owner(owner) => pod.belongs_to(owner, all, MAX_OWNER_DEPTH),
            // A pod's name has no underscore. controller-runtime appends one, and a random ID.
            Selector::Lease(lease) => {
                holder_of(lease, all).and_then(|holder| holder.split('_').next()) == Some(pod.name())
            }
        }
    }

    fn explain_absence(&self, all: &[Object<'_>]) -> String {
        let namespace = self.namespace;
        match self.selector {
            Selector::Name(name) => format!("pod {namespace}/{name} is on no node"),
            Selector::Labels(labels) => format!("no running pod in namespace {namespace} matches {labels}"),
            Selector::Owner(owner) => format!("no running pod in namespace {namespace} belongs to {owner}"),
            Selector::Lease(lease) => match holder_of(lease, all) {
                None => format!("Lease {namespace}/{lease} not found"),
                Some("") => format!("Lease {namespace}/{lease} has no holder"),
                Some(holder) => {
                    format!(
                        "the holder {holder:?} of Lease {namespace}/{lease} is not the name of a running pod; with `hostNetwork`, a holder often has its node's name"
                    )
                }
            },
        }
    }
}

fn holder_of<'a>(lease: &str, all: &[Object<'a>]) -> Option<&'a str> {
    all.iter().find(|object| object.id.strip_prefix("Lease/") == Some(lease)).map(|object| object.holder)
}

impl<'a> Object<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split('|');
        Some(Self {
            id: fields.next()?,
            node: fields.next()?,
            is_running: fields.next()? == "Running",
            holder: fields.next()?,
            owners: fields.next()?.split_whitespace().collect(),
        })
    }

    fn name(&self) -> &'a str {
        self.id.split_once('/').map_or(self.id, |(_, name)| name)
    }

    fn belongs_to(&self, owner: &str, all: &[Object<'_>], depth: usize) -> bool {
        let mut parents = all.iter().filter(|object| self.owners.contains(&object.id));
        self.owners.iter().any(|id| id.eq_ignore_ascii_case(owner))
            || depth > 0 && parents.any(|parent| parent.belongs_to(owner, all, depth - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const OUTPUT: &str = "Pod/web-1|node2|Running||ReplicaSet/web-a \n\
                          Pod/web-2|node3|Running||ReplicaSet/web-a \n\
                          Pod/web-3|node1|Running2030-01-01T00:00:00Z||ReplicaSet/web-a \n\
                          Pod/db-0|node1|Running||StatefulSet/db \n\
                          ReplicaSet/web-a||||Deployment/web \n\
                          StatefulSet/db||||Database/main StatefulSet/db \n\
                          Lease/web|||web-2_5f0c|\n\
                          Lease/old|||web-3|\n";

    fn select(target: &str, seed: u64) -> String {
        let target: Target = serde_saphyr::from_str(target).unwrap();
        match Query::of(&target).unwrap().select(OUTPUT, seed) {
            Ok(found) => Vec::from_iter(found.pods.iter().map(ToString::to_string)).join(", "),
            Err(reason) => reason,
        }
    }

    #[test]
    fn running_pods_are_selected_by_owner_and_by_lease() {
        for (target, expected) in [
            ("owner: deployment/web", "pod default/web-1, pod default/web-2"),
            ("{owner: Database/main, namespace: n}", "pod n/db-0"),
            ("owner: Job/none", "no running pod in namespace default belongs to Job/none"),
            ("lease: web", "pod default/web-2"),
            (
                "lease: old",
                "the holder \"web-3\" of Lease default/old is not the name of a running pod; with `hostNetwork`, a holder often has its node's name",
            ),
            ("lease: none", "Lease default/none not found"),
        ] {
            assert_eq!(select(target, 1), expected);
        }
    }

    #[test]
    fn the_seed_chooses_among_the_pods() {
        let chosen: BTreeSet<String> =
            (0..20).map(|seed| select("{owner: Deployment/web, count: 1}", seed)).collect();
        assert_eq!(Vec::from_iter(chosen), ["pod default/web-1", "pod default/web-2"]);
    }
}
