//! Several Kubernetes clusters in one lab.
//!
//! [`ClusterSpec::split`] returns one description for each cluster. In it, the nodes of the other clusters are not members,
//! just like routers, so other code handles one cluster at a time.

use super::{
    Cni, IpFamily, Kubernetes, UsedRange, default_ranges, explicit_ranges, fail, network_ranges,
    service_addresses,
};
use crate::{ClusterSpec, ResolvedNode, check::overlap};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use stead_core::{KeyError, names::NodeName, text::check_count};
use stead_spec::{
    kubernetes::{KubernetesSpec, ProxyMode},
    programs::kubernetes::KubernetesVersion,
};

/// Each cluster needs default ranges of its own.
const MAX_CLUSTERS: usize = 8;
/// The keys of the `kubernetes` section for which a cluster's own value replaces the lab's.
const OWN_KEYS: [&str; 8] = [
    "version",
    "control_planes",
    "ip_families",
    "pod_cidrs",
    "service_cidrs",
    "load_balancer_cidrs",
    "domain",
    "api_address",
];

/// One of several Kubernetes clusters in a lab. A key that is not set has the value of the `kubernetes` section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct ClusterOptions {
    /// The roles whose nodes form the cluster. Defaults to the role with the cluster's name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<NodeName>,
    /// The cluster's upstream release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<KubernetesVersion>,
    /// The number of control plane nodes, which are the cluster's first nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_planes: Option<u32>,
    /// The IP families for pods and Services, with the primary family first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<IpFamily>,
    /// The pod CIDRs. Defaults to ranges that no other cluster of the lab has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub pod_cidrs: Vec<IpNet>,
    /// The Service CIDRs. Defaults to ranges that no other cluster of the lab has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub service_cidrs: Vec<IpNet>,
    /// Address ranges for Services of type LoadBalancer. Defaults to an unused part of the first node's network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<String>>")]
    pub load_balancer_cidrs: Option<Vec<IpNet>>,
    /// The DNS domain of Services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// An unused address at which a healthy control plane serves the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_address: Option<IpAddr>,
    /// The pod network: `bridge`, `none`, or the manifests of a CNI plugin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cni: Option<Cni>,
    /// The kube-proxy mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyMode>,
    /// Manifest files or directories that `stead up` applies after those of the `kubernetes` section.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<String>,
}

impl ClusterOptions {
    fn roles<'a>(&'a self, name: &'a NodeName) -> &'a [NodeName] {
        if self.roles.is_empty() { std::slice::from_ref(name) } else { &self.roles }
    }

    /// Counts the entries of its lists, apart from the manifests.
    pub(crate) fn entries(&self) -> usize {
        let pools = self.load_balancer_cidrs.as_ref().map_or(0, Vec::len);
        self.roles.len() + self.pod_cidrs.len() + self.service_cidrs.len() + pools
    }

    /// Returns the lab's settings with this cluster's keys applied.
    fn over(&self, name: &NodeName, lab: &Kubernetes) -> Kubernetes {
        let own = self.clone();
        let lab = lab.clone();
        Kubernetes {
            clusters: BTreeMap::new(),
            selected: Some(name.clone()),
            version: own.version.or(lab.version),
            control_planes: own.control_planes.or(lab.control_planes),
            ip_families: if own.ip_families.is_empty() { lab.ip_families } else { own.ip_families },
            pod_cidrs: own.pod_cidrs,
            service_cidrs: own.service_cidrs,
            load_balancer_cidrs: own.load_balancer_cidrs.or(lab.load_balancer_cidrs),
            domain: own.domain.or(lab.domain),
            api_address: own.api_address,
            cni: own.cni.unwrap_or(lab.cni),
            proxy: own.proxy.unwrap_or(lab.proxy),
            manifests: [lab.manifests, own.manifests].concat(),
            ..lab
        }
    }
}

impl ClusterSpec {
    fn clusters(&self) -> impl Iterator<Item = (&NodeName, &ClusterOptions)> {
        self.kubernetes.iter().flat_map(|lab| &lab.clusters)
    }

    /// Returns the keys of `kubernetes.clusters`.
    pub fn cluster_names(&self) -> Vec<NodeName> {
        self.clusters().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the name of the cluster that this description is limited to, if it comes from [`Self::split`].
    pub fn selected(&self) -> Option<&NodeName> {
        self.kubernetes.as_ref()?.selected.as_ref()
    }

    /// Returns the entry of `kubernetes.clusters` that a node belongs to.
    pub fn cluster_of(&self, node: &ResolvedNode) -> Option<&NodeName> {
        self.clusters().find(|(name, own)| own.roles(name).contains(&node.role)).map(|(name, _)| name)
    }

    /// Returns the description of one entry of `kubernetes.clusters`. It must not be stored.
    pub fn select(&self, name: &NodeName) -> Option<Self> {
        let lab = self.kubernetes.as_ref()?;
        let mut spec = Self { kubernetes: Some(lab.clusters.get(name)?.over(name, lab)), ..self.clone() };
        let others = self.clusters().filter(|(other, _)| *other != name);
        for role in others.flat_map(|(other, own)| own.roles(other)) {
            spec.roles.entry(role.clone()).or_default().engine = Some(false);
        }
        Some(spec)
    }

    /// Returns one description for each of the engine's clusters. Without `kubernetes.clusters`, that is a copy of this one.
    pub fn split(&self) -> Vec<Self> {
        let all = Vec::from_iter(self.clusters().filter_map(|(name, _)| self.select(name)));
        if all.is_empty() { vec![self.clone()] } else { all }
    }

    /// Returns the upstream release that a member runs, unless it runs the image's.
    pub fn kubernetes_version(&self, node: &ResolvedNode) -> Option<&KubernetesVersion> {
        let lab = self.kubernetes.as_ref().filter(|_| node.is_member)?;
        let of_node = lab.nodes.get(&node.name).and_then(|own| own.version.as_ref());
        let of_cluster = self.cluster_of(node).and_then(|name| lab.clusters.get(name)?.version.as_ref());
        of_node.or(of_cluster).or(lab.version.as_ref())
    }

    /// Moves an error of a selected cluster to that cluster's key.
    pub(super) fn locate(&self, error: KeyError) -> KeyError {
        let is_own = |key: &&str| key.split(['.', '[']).next().is_some_and(|first| OWN_KEYS.contains(&first));
        match self.selected().zip(error.key.strip_prefix("kubernetes.").filter(is_own)) {
            Some((name, key)) => KeyError::new(format!("kubernetes.clusters.{name}.{key}"), error.reason),
            None => error,
        }
    }

    /// Like [`Self::kubernetes_nodes`], for a lab with `kubernetes.clusters`.
    pub(super) fn nodes_of_clusters(&self) -> Result<Vec<KubernetesSpec>, KeyError> {
        let mut lab = self.clone();
        lab.assign_ranges(None)?;
        let mut by_position = BTreeMap::new();
        for cluster in lab.split() {
            let specs = cluster.kubernetes_nodes().map_err(|error| cluster.locate(error))?;
            by_position.extend(cluster.members().iter().map(|node| node.index).zip(specs));
        }
        Ok(by_position.into_values().collect())
    }

    /// Gives each cluster the ranges that it does not name. They are stored, so that another cluster never moves them. `old`
    /// is the stored description.
    ///
    /// # Errors
    /// Fails if the clusters are invalid, or share a node or an address.
    pub(crate) fn assign_ranges(&mut self, old: Option<&Self>) -> Result<(), KeyError> {
        let Some(lab) = self.kubernetes.as_mut().filter(|lab| !lab.clusters.is_empty()) else {
            return Ok(());
        };
        check_lab_keys(lab)?;
        for (name, was) in old.iter().flat_map(|old| old.clusters()) {
            let Some(own) = lab.clusters.get_mut(name) else { continue };
            for (ranges, before) in
                [(&mut own.pod_cidrs, &was.pod_cidrs), (&mut own.service_cidrs, &was.service_cidrs)]
            {
                if ranges.is_empty() {
                    ranges.clone_from(before);
                }
            }
            if own.load_balancer_cidrs.is_none() && lab.load_balancer_cidrs.is_none() {
                own.load_balancer_cidrs.clone_from(&was.load_balancer_cidrs);
            }
        }
        self.check_members()?;
        for (name, own) in self.clusters() {
            if let Some(at) = own.manifests.iter().position(String::is_empty) {
                return fail(&format!("clusters.{name}.manifests[{at}]"), "the path is empty".to_owned());
            }
        }
        let mut taken = Taken { ranges: network_ranges(self), moving: Vec::new() };
        let clusters = self.split();
        for cluster in &clusters {
            taken.reserve_named(cluster).map_err(|error| cluster.locate(error))?;
        }
        for cluster in &clusters {
            let own = cluster.selected().and_then(|name| self.kubernetes.as_mut()?.clusters.get_mut(name));
            let Some(own) = own else { continue };
            taken.add_defaults(cluster, own).map_err(|error| cluster.locate(error))?;
        }
        Ok(())
    }

    /// Checks that each cluster has nodes, and that each member is in exactly one cluster.
    fn check_members(&self) -> Result<(), KeyError> {
        let nodes = self.resolve();
        let mut owners = BTreeMap::new();
        for (name, own) in self.clusters() {
            let key = if own.roles.is_empty() {
                format!("clusters.{name}")
            } else {
                format!("clusters.{name}.roles")
            };
            for role in own.roles(name) {
                if !self.has_role(role) && self.roles_with_counts().all(|counted| counted != role) {
                    return fail(
                        &key,
                        format!("no node has the role {role}; list the cluster's roles in `roles`"),
                    );
                }
                if nodes.iter().any(|node| node.role == *role && !node.is_member) {
                    return fail(&key, format!("the role {role} does not run the engine"));
                }
                if let Some(other) = owners.insert(role, name) {
                    return fail(&key, format!("the role {role} is already in cluster {other}"));
                }
            }
            if nodes.iter().all(|node| !own.roles(name).contains(&node.role)) {
                return fail(&key, format!("cluster {name} has no nodes"));
            }
        }
        match nodes.iter().find(|node| node.is_member && !owners.contains_key(&node.role)) {
            None => Ok(()),
            Some(ResolvedNode { name, role, .. }) => fail(
                "clusters",
                format!(
                    "{name} is in no cluster; add its role {role} to one, or set `engine: false` on that role"
                ),
            ),
        }
    }

    fn roles_with_counts(&self) -> impl Iterator<Item = &NodeName> {
        let counts = if let crate::Nodes::Roles(counts) = &self.nodes { &counts.0[..] } else { &[] };
        counts.iter().map(|(role, _)| role)
    }
}

/// Refuses the keys of the `kubernetes` section that cannot apply to several clusters.
fn check_lab_keys(lab: &Kubernetes) -> Result<(), KeyError> {
    check_count("kubernetes.clusters", "clusters", lab.clusters.len(), MAX_CLUSTERS)?;
    if lab.registry.is_some() {
        return fail(
            "registry",
            "a lab with `clusters` has no registry; use `images` or `stead image load`".to_owned(),
        );
    }
    let unique = [
        ("pod_cidrs", !lab.pod_cidrs.is_empty()),
        ("service_cidrs", !lab.service_cidrs.is_empty()),
        ("load_balancer_cidrs", lab.load_balancer_cidrs.as_ref().is_some_and(|pools| !pools.is_empty())),
        ("api_address", lab.api_address.is_some()),
    ];
    match unique.into_iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) => {
            fail(key, "clusters cannot share addresses; set this key in an entry of `clusters`".to_owned())
        }
        None => Ok(()),
    }
}

/// The addresses that the lab and its clusters have so far.
struct Taken {
    /// Networks, pod CIDRs and Service CIDRs.
    ranges: Vec<UsedRange>,
    /// Load balancer ranges and API addresses, which lie inside networks.
    moving: Vec<UsedRange>,
}

impl Taken {
    fn reserve_named(&mut self, cluster: &ClusterSpec) -> Result<(), KeyError> {
        let Some((options, name)) = cluster.kubernetes.as_ref().zip(cluster.selected()) else {
            return Ok(());
        };
        let families = cluster.kubernetes_families(options)?;
        let before = self.ranges.len();
        explicit_ranges("pod_cidrs", &options.pod_cidrs, &families, &mut self.ranges)?;
        explicit_ranges("service_cidrs", &options.service_cidrs, &families, &mut self.ranges)?;
        self.ranges[before..].iter_mut().for_each(|(_, owner)| *owner = format!("cluster {name}"));

        let pools = options.load_balancer_cidrs.iter().flatten().enumerate();
        let pools = pools.map(|(at, pool)| (format!("load_balancer_cidrs[{at}]"), pool.trunc()));
        let own = Vec::from_iter(
            pools.chain(options.api_address.map(|api| ("api_address".to_owned(), api.into()))),
        );
        for (key, range) in &own {
            if let Some((other, owner)) = self.moving.iter().find(|(other, _)| overlap(other, range)) {
                return fail(key, format!("{range} overlaps with {other} of {owner}"));
            }
        }
        self.moving.extend(own.into_iter().map(|(_, range)| (range, format!("cluster {name}"))));
        Ok(())
    }

    fn add_defaults(&mut self, cluster: &ClusterSpec, own: &mut ClusterOptions) -> Result<(), KeyError> {
        let Some(options) = &cluster.kubernetes else { return Ok(()) };
        let families = cluster.kubernetes_families(options)?;
        for (key, ranges, usual, spare) in
            [("pod_cidrs", &mut own.pod_cidrs, 244, 16), ("service_cidrs", &mut own.service_cidrs, 96, 24)]
        {
            if ranges.is_empty() {
                let length = if key == "pod_cidrs" { 56 } else { 112 };
                let series = |first: usize| first..first + MAX_CLUSTERS;
                let candidates =
                    Vec::from_iter(
                        series(usual)
                            .flat_map(|n| [format!("10.{n}.0.0/16"), format!("fd00:10:{n}::/{length}")])
                            .chain(series(spare).flat_map(|n| {
                                [format!("172.{n}.0.0/16"), format!("fd00:172:{n}::/{length}")]
                            })),
                    );
                *ranges = default_ranges(key, &candidates, &families, &mut self.ranges)?;
            }
        }
        if options.load_balancer_cidrs.is_none() {
            let others = Vec::from_iter(self.moving.iter().map(|(range, _)| *range));
            let pools = service_addresses::default_pools(cluster, &families, &others);
            self.moving.extend(pools.iter().map(|pool| (*pool, String::new())));
            own.load_balancer_cidrs = Some(pools);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::EngineKind;

    fn read(nodes: &str, kubernetes: &str) -> Result<ClusterSpec, String> {
        let yaml = format!("name: lab\nimage: x\nnodes: {{{nodes}}}\nkubernetes:\n{kubernetes}");
        ClusterSpec::from_yaml("lab.yaml", &yaml).map_err(|error| error.to_string())
    }

    fn create(nodes: &str, clusters: &str, old: Option<&ClusterSpec>) -> ClusterSpec {
        let mut spec = read(nodes, &format!("  clusters: {{{clusters}}}")).unwrap();
        spec.choose_engine_networks(EngineKind::Kubernetes, old).unwrap();
        spec
    }

    fn ranges(spec: &KubernetesSpec) -> Vec<IpNet> {
        [&spec.pod_cidrs[..], &spec.service_cidrs, &spec.load_balancer_cidrs].concat()
    }

    #[test]
    fn each_cluster_has_its_own_control_plane_and_settings() {
        let lab = read(
            "east: 2, west: 1, spare: 1, tester: 1",
            "  version: 1.36.0\n  manifests: [all.yaml]\n  nodes: {spare1: {version: 1.33.1}}\n  clusters:\n    \
             east: {}\n    west: {roles: [west, spare], version: 1.34.3, domain: west.local, manifests: [own.yaml]}\n",
        )
        .unwrap();
        let specs = lab.kubernetes_nodes().unwrap();
        let lines = lab.members().into_iter().zip(&specs).map(|(node, spec)| {
            let version = lab.kubernetes_version(&node).unwrap();
            format!("{} {} {} {version}", spec.cluster.as_ref().unwrap(), spec.control_plane, spec.domain())
        });
        assert_eq!(
            Vec::from_iter(lines),
            [
                "east true cluster.local v1.36.0",
                "east false cluster.local v1.36.0",
                "west true west.local v1.34.3",
                "west false west.local v1.33.1"
            ]
        );
        let west = lab.select(&"west".parse().unwrap()).unwrap();
        assert_eq!(west.kubernetes.as_ref().unwrap().manifests, ["all.yaml", "own.yaml"]);
        assert!(west.other_addresses().contains(&specs[0].addresses[0]));
    }

    #[test]
    fn the_most_clusters_get_disjoint_ranges() {
        let names = Vec::from_iter((0..MAX_CLUSTERS).map(|n| format!("c{n}x")));
        let list = |value| Vec::from_iter(names.iter().map(|name| format!("{name}: {value}"))).join(", ");
        let networks = "networks: [{name: lan, ipv4: 10.245.0.0/20, ipv6: 'fd88::/64'}]";
        let lab = read(&list("1"), &format!("  clusters: {{{}}}\n{networks}", list("{}"))).unwrap();
        let all = Vec::from_iter(lab.kubernetes_nodes().unwrap().iter().flat_map(ranges));
        assert_eq!(all.len(), MAX_CLUSTERS * 6);
        for (at, range) in all.iter().enumerate() {
            assert!(all[..at].iter().all(|other| !overlap(other, range)), "{range} in {all:?}");
        }
    }

    #[test]
    fn a_listed_node_can_have_the_role_of_a_cluster() {
        let yaml = "name: lab\nimage: x\nnodes: [{name: a, role: east}, {name: b}]\n\
                    kubernetes: {clusters: {east: {}, rest: {roles: [node]}}}";
        let specs = ClusterSpec::from_yaml("lab.yaml", yaml).unwrap().kubernetes_nodes().unwrap();
        assert_eq!(
            Vec::from_iter(specs.iter().flat_map(|spec| &spec.cluster).map(NodeName::as_str)),
            ["east", "rest"]
        );
    }

    #[test]
    fn another_cluster_moves_no_range() {
        let first = create("west: 1", "west: {}", None);
        let both = create("west: 1, east: 1", "east: {}, west: {}", Some(&first));
        let [before, after] = [&first, &both].map(|lab| ranges(&lab.kubernetes_nodes().unwrap()[0]));
        assert_eq!(before, after);
        assert_eq!(create("west: 1, east: 1", "east: {}, west: {}", Some(&both)), both);
    }

    #[test]
    fn invalid_clusters_are_refused_with_line_and_key() {
        let clusters = |a: &str, b: &str| format!("  clusters:\n    a: {{{a}}}\n    b: {{{b}}}\n");
        let pods = "pod_cidrs: [10.9.0.0/16, 'fd09::/56']";
        let pool = "load_balancer_cidrs: [10.88.0.128/28]";
        for (kubernetes, expected) in [
            (
                clusters(pods, pods),
                "7: kubernetes.clusters.b.pod_cidrs[0]: 10.9.0.0/16 overlaps with 10.9.0.0/16 of cluster a",
            ),
            (
                clusters(pool, pool),
                "7: kubernetes.clusters.b.load_balancer_cidrs[0]: 10.88.0.128/28 overlaps",
            ),
            (
                clusters(pool, "api_address: 10.88.0.130"),
                "7: kubernetes.clusters.b.api_address: 10.88.0.130/32 overlaps",
            ),
            (
                clusters("load_balancer_cidrs: [10.88.0.16/28]", ""),
                "6: kubernetes.clusters.a.load_balancer_cidrs[0]: 10.88.0.16/28 contains",
            ),
            (
                clusters("", "control_planes: 3"),
                "7: kubernetes.clusters.b.control_planes: 3 control planes require",
            ),
            (clusters("roles: [a, b]", ""), "7: kubernetes.clusters.b: the role b is already in cluster a"),
            (clusters("", "manifests: ['']"), "7: kubernetes.clusters.b.manifests[0]: the path is empty"),
            (clusters("roles: [c]", ""), "6: kubernetes.clusters.a.roles: no node has the role c"),
            (
                clusters("roles: [a, tester]", ""),
                "6: kubernetes.clusters.a.roles: the role tester does not run",
            ),
            ("  clusters: {a: {}}\n".to_owned(), "5: kubernetes.clusters: b1 is in no cluster"),
            (format!("  {pods}\n{}", clusters("", "")), "5: kubernetes.pod_cidrs: clusters cannot share"),
        ] {
            let error = read("a: 1, b: 1, tester: 1", &kubernetes).unwrap_err();
            assert!(error.starts_with(&format!("lab.yaml:{expected}")), "{kubernetes}: {error}");
        }
    }
}
