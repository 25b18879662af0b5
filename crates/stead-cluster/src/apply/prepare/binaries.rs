//! Gives the members the Kubernetes binaries that `kubernetes.version` and `kubernetes.from` name, and reads and checks
//! the versions that the nodes will run, wherever their binaries come from.

use crate::{
    ClusterError, Events, Layout, Record,
    blocking::blocking,
    error::RequestError,
    plan::{
        desired::{Desired, DesiredNode},
        own_binaries,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_cluster_file::ClusterSpec;
use stead_core::{Digest, Failure as _, FailureKind, NodeName};
use stead_files::state;
use stead_image::{
    ImageError, Progress, Store,
    kubernetes::{
        BinaryLayer, own,
        plugins::Plugins,
        release, versions,
        versions::{CRICTL, Versions},
    },
};
use stead_machine::NodeMachine;
use stead_spec::{
    Manifest,
    kubernetes::{Bootstrap, KubernetesSpec},
    programs::kubernetes::{ALL, API_SERVER, CONTROL_PLANE, KUBEADM, KUBELET, KubernetesVersion, NODE},
};

/// Returns the release that must be added to each member's image. There is none if the image has that version already.
/// `image_store` holds the image, and `store` caches the versions.
pub(crate) fn needed_releases(
    spec: &ClusterSpec,
    (image_store, image): (&Store, &Manifest),
    store: &Store,
) -> Result<BTreeMap<NodeName, KubernetesVersion>, ClusterError> {
    spec.split().iter().try_for_each(|cluster| check_named_versions(cluster, image))?;
    let nodes = spec.resolve();
    let wanted =
        nodes.iter().filter_map(|node| Some((node.name.clone(), spec.kubernetes_version(node)?.clone())));
    let mut needed = BTreeMap::from_iter(wanted);
    if needed.is_empty() || nodes.iter().any(|node| node.is_member && node.image.is_some()) {
        return Ok(needed);
    }
    let layers: Vec<_> = image.layers.iter().map(|layer| image_store.blob(&layer.artifact.digest)).collect();
    let found = versions::of_layers(store, &layers)?;
    let has = |name: &str, version: &KubernetesVersion| {
        found.get(name).is_some_and(|found| found.as_ref() == Some(version))
    };
    needed.retain(|_, version| !ALL.iter().all(|name| has(name, version)));
    Ok(needed)
}

/// Refuses a node's own version before it is downloaded, if the file and the image's manifest show that it does not fit the
/// first control plane. [`check`] examines the binaries themselves.
fn check_named_versions(cluster: &ClusterSpec, image: &Manifest) -> Result<(), RequestError> {
    let Some(options) = cluster.kubernetes.as_ref().filter(|options| options.from.is_none()) else {
        return Ok(());
    };
    let members = Vec::from_iter(cluster.resolve().into_iter().filter(|node| node.is_member));
    let Some(first) = members.first() else { return Ok(()) };
    let in_image = || image.engine_version()?.parse().ok();
    let Some(api) = cluster.kubernetes_version(first).cloned().or_else(in_image) else { return Ok(()) };
    for node in &members[1..] {
        let Some(own) = options.nodes.get(&node.name).and_then(|own| own.version.as_ref()) else { continue };
        let found = Versions::from_iter(ALL.map(|name| (name.to_owned(), Some(own.clone()))));
        if let Some(reason) = refused_skew(false, &found, &api) {
            let (key, reason) =
                (format!("kubernetes.nodes.{}.version", node.name), format!("on {}, {reason}", node.name));
            return Err(RequestError::Key { key, reason });
        }
    }
    Ok(())
}

/// Adds the layers of binaries to the desired members, and fills in the versions. A release goes below a node's
/// `overlays`, and the user's own binaries go above them.
pub(super) async fn add(
    desired: &mut Desired,
    (layout, record, image): (&Layout, &Record, &Manifest),
    store: &Store,
    overlays: &BTreeMap<NodeName, Vec<Digest>>,
    events: &Events,
) -> Result<(), ClusterError> {
    if !record.engine.has_control_planes() {
        return Ok(());
    }
    let inputs = (record.clone(), image.clone(), store.clone(), events.clone());
    let build = move || build_layers(&inputs.0, &inputs.1, &inputs.2, &inputs.3);
    let (releases, own) = blocking("prepare the Kubernetes binaries", build).await??;
    let mut layers = BTreeSet::new();
    for node in desired.nodes.iter_mut().filter(|node| node.spec.engine.is_some()) {
        let machine = &mut node.machine;
        if let Some(release) = releases.get(&machine.name) {
            let at = machine.layers.len() - overlays.get(&machine.name).map_or(0, Vec::len);
            machine.layers.insert(at, store.blob(&release.digest));
        }
        if let Some(own) = &own {
            machine.layers.push(store.blob(&own.digest));
            own_binaries::add_to_spec(&mut node.spec, own);
        }
        layers.extend(machine.layers.iter().cloned());
    }
    for node in layout.existing_nodes()? {
        let last: Option<NodeMachine> =
            state::read_json(&layout.node(&node).join("machine.json")).unwrap_or_default();
        layers.extend(last.into_iter().flat_map(|machine| machine.layers).filter(|layer| layer.exists()));
    }
    let store = store.clone();
    let read = move || -> Result<BTreeMap<PathBuf, Versions>, ImageError> {
        layers
            .into_iter()
            .map(|layer| versions::of_layer(&store, &layer).map(|found| (layer, found)))
            .collect()
    };
    desired.binaries = match blocking("read the Kubernetes versions", read).await? {
        // A host that only runs pulled images does not need unsquashfs. The image's manifest has its version.
        Err(ImageError::ToolMissing { .. }) if releases.is_empty() && own.is_none() => return Ok(()),
        other => other?,
    };
    record.split().iter().try_for_each(|cluster| check(desired, cluster, events))
}

/// Returns the layers of each member's release and of the user's own binaries.
fn build_layers(
    record: &Record,
    image: &Manifest,
    store: &Store,
    events: &Events,
) -> Result<(BTreeMap<NodeName, BinaryLayer>, Option<BinaryLayer>), ClusterError> {
    let mut releases = BTreeMap::new();
    for (node, version) in needed_releases(&record.spec, (store, image), store)? {
        let layer = release::cached(store, &version).ok_or_else(|| RequestError::Key {
            key: "kubernetes.version".to_owned(),
            reason: format!("{version} has not been downloaded; run `stead up {}` first", record.spec.name),
        })?;
        releases.insert(node, layer);
    }
    let mut report = |progress| {
        if let Progress::Started { what: text, .. } | Progress::Note { text, .. } = progress {
            events.step(format!("kubernetes ({text})"));
        }
    };
    let Some(options) =
        record.spec.kubernetes.as_ref().filter(|k| k.from.is_some() || !k.cni_plugins.is_empty())
    else {
        return Ok((releases, None));
    };
    let of_key = |key: String| {
        move |e: ImageError| match e.failure_kind() == FailureKind::BadInput {
            true => RequestError::Key { key, reason: stead_os::chain(&e) }.into(),
            false => ClusterError::from(e),
        }
    };
    let mut plugins = Plugins::default();
    for (at, path) in options.cni_plugins.iter().enumerate() {
        plugins.add(&record.base_dir.join(path)).map_err(of_key(format!("kubernetes.cni_plugins[{at}]")))?;
    }
    let from = options.from.as_ref().map(|path| record.base_dir.join(path));
    let own = own::layer(store, from.as_deref(), &plugins, &mut report)
        .map_err(of_key("kubernetes.from".to_owned()))?;
    Ok((releases, Some(own)))
}

fn kubernetes(node: &DesiredNode) -> Option<&KubernetesSpec> {
    node.spec.engine.as_ref()?.kubernetes.as_deref()
}

/// Sets the version of one cluster to that of its first API server, and checks every member's binaries against it.
fn check(desired: &mut Desired, record: &Record, events: &Events) -> Result<(), ClusterError> {
    let name = record.spec.selected();
    let members = desired.nodes.iter().filter_map(|node| Some((node, kubernetes(node)?)));
    let members = members.filter(|(_, part)| part.cluster.as_ref() == name);
    let members: Vec<_> = members.map(|(node, part)| (node, part, desired.versions(&node.machine))).collect();
    let api = members.first().and_then(|(.., found)| found.get(API_SERVER)?.clone());
    let has_own_version = |node: &&NodeName| {
        record
            .spec
            .kubernetes
            .as_ref()
            .and_then(|options| options.nodes.get(*node))
            .is_some_and(|own| own.version.is_some())
    };
    let mut warnings = BTreeSet::new();
    for (node, part, found) in &members {
        if let Some((key, reason)) = problem(part, found, api.as_ref()) {
            let reason = format!("{} (image {}) {reason}", node.machine.name, record.spec.image);
            return Err(RequestError::Key { key: key.to_owned(), reason }.into());
        }
        let compared = [node, &members[0].0].map(|node| &node.machine.name);
        if let Some(named) = compared.into_iter().find(has_own_version)
            && let Some(reason) = api.as_ref().and_then(|api| refused_skew(part.control_plane, found, api))
        {
            let reason = format!("on {}, {reason}", node.machine.name);
            return Err(RequestError::Key { key: format!("kubernetes.nodes.{named}.version"), reason }.into());
        }
        warnings.extend(api.iter().flat_map(|api| skew(part.control_plane, found, api)));
    }
    warnings.into_iter().for_each(|text| events.warning(text));
    desired.set_version(name, api.map(|version| version.to_string()));
    Ok(())
}

/// Returns the key and the reason if a member cannot run with these programs.
fn problem(
    part: &KubernetesSpec,
    found: &Versions,
    api: Option<&KubernetesVersion>,
) -> Option<(&'static str, String)> {
    let control_plane = CONTROL_PLANE.into_iter().filter(|_| part.control_plane);
    let missing: Vec<_> = control_plane.chain([KUBELET]).filter(|name| !found.contains_key(*name)).collect();
    if !missing.is_empty() {
        return Some((
            "kubernetes.version",
            format!("has no {}; set a version to download", missing.join(", ")),
        ));
    }
    if part.bootstrap != Bootstrap::Kubeadm {
        return None;
    }
    let key = "kubernetes.bootstrap";
    if let Some(name) = [KUBEADM, CRICTL].into_iter().find(|name| !found.contains_key(*name)) {
        return Some((key, format!("has no {name}, which `bootstrap: kubeadm` requires")));
    }
    // kubeadm writes arguments and configuration for its own version.
    let kubeadm = found.get(KUBEADM)?.as_ref()?;
    let (name, other) = [(API_SERVER, api), (KUBELET, found.get(KUBELET)?.as_ref())]
        .into_iter()
        .find_map(|(name, version)| Some((name, version.filter(|v| v.minor() != kubeadm.minor())?)))?;
    Some((
        key,
        format!("has kubeadm {kubeadm}, but {name} is {other}; they must have the same minor version"),
    ))
}

/// Returns why a node cannot have a release of its own beside the first control plane, whose API server is `api`.
fn refused_skew(is_control_plane: bool, found: &Versions, api: &KubernetesVersion) -> Option<String> {
    let own = found.get(API_SERVER).and_then(Option::as_ref).filter(|_| is_control_plane);
    match own.filter(|own| own.minor() != api.minor()) {
        Some(own) => {
            Some(format!("{API_SERVER} is {own}, but all control planes need the minor version of {api}"))
        }
        None => skew(is_control_plane, found, api).into_iter().next(),
    }
}

/// Describes the components whose version is outside Kubernetes' version skew policy. They are not refused, because
/// trying a component from the main branch against the latest release is a reasonable test.
fn skew(is_control_plane: bool, found: &Versions, api: &KubernetesVersion) -> Vec<String> {
    let control_plane = CONTROL_PLANE.into_iter().filter(|_| is_control_plane).map(|name| (name, 1));
    let outside = control_plane.chain(NODE.map(|name| (name, 3))).filter_map(|(name, max_lag)| {
        let version = found.get(name)?.as_ref()?;
        let how = match api.minor().checked_sub(version.minor()) {
            None => "newer than",
            Some(lag) if lag > max_lag => "too old for",
            Some(_) => return None,
        };
        Some(format!(
            "{name} {version} is {how} {API_SERVER} {api}; Kubernetes does not support this combination"
        ))
    });
    outside.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::desired_state;
    use stead_core::EngineKind;

    /// Returns all programs with version 1.37.2, except for `others`. An empty version removes the program.
    fn programs(others: &[(&str, &str)]) -> Versions {
        let all = ALL.into_iter().chain([CRICTL]).map(|name| (name, "1.37.2"));
        let all: BTreeMap<_, _> = all.chain(others.iter().copied()).collect();
        let present = all.into_iter().filter(|(_, version)| !version.is_empty());
        present.map(|(name, version)| (name.to_owned(), version.parse().ok())).collect()
    }

    #[test]
    fn missing_programs_and_a_foreign_kubeadm_are_refused() {
        let reason = |bootstrap: &str, others: &[(&str, &str)]| {
            let yaml = format!("nodes: 1\nkubernetes: {{bootstrap: {bootstrap}}}");
            let desired = desired_state(&yaml, 1, EngineKind::Kubernetes);
            let found = programs(others);
            let problem = problem(kubernetes(&desired.nodes[0]).unwrap(), &found, found[API_SERVER].as_ref());
            problem.map(|(key, reason)| format!("{key}: {reason}")).unwrap_or_default()
        };
        assert_eq!(reason("kubeadm", &[(KUBELET, "1.37.0-rc.1"), ("kube-proxy", "1.34.3")]), "");
        assert_eq!(reason("direct", &[(KUBEADM, "1.34.3"), (CRICTL, ""), (KUBELET, "a script")]), "");
        assert!(reason("direct", &[(KUBELET, "")]).starts_with("kubernetes.version: has no kubelet;"));
        assert!(reason("kubeadm", &[(CRICTL, "")]).starts_with("kubernetes.bootstrap: has no crictl"));
        assert!(
            reason("kubeadm", &[(KUBELET, "1.36.0")]).contains("kubeadm v1.37.2, but kubelet is v1.36.0")
        );
    }

    #[test]
    fn skew_follows_the_policy_of_each_component() {
        let api = "1.37.2".parse().unwrap();
        let found =
            programs(&[(KUBELET, "1.34.3"), ("kube-proxy", "1.38.0-alpha.1"), ("kube-scheduler", "1.35.0")]);
        let starts = |warnings: Vec<String>| -> Vec<String> {
            warnings.iter().map(|text| text.split(" kube-apiserver").next().unwrap().to_owned()).collect()
        };
        assert_eq!(starts(skew(false, &found, &api)), ["kube-proxy v1.38.0-alpha.1 is newer than"]);
        let of_release = |version| programs(&ALL.map(|name| (name, version)));
        for (is_control_plane, version, is_refused) in [
            (false, "1.34.0", false),
            (false, "1.33.9", true),
            (false, "1.38.0", true),
            (true, "1.37.0", false),
            (true, "1.36.0", true),
        ] {
            assert_eq!(
                refused_skew(is_control_plane, &of_release(version), &api).is_some(),
                is_refused,
                "{version}"
            );
        }
        assert_eq!(starts(skew(true, &found, &api))[0], "kube-scheduler v1.35.0 is too old for");
    }
}
