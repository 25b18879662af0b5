//! Determines what a cluster needs from this host, and checks for missing programs before anything is created.

use crate::{ClusterError, Host, apply::prepare::binaries};
use std::{collections::BTreeSet, fs, io, path::Path, time::Duration};
use stead_cluster_file::ClusterSpec;
use stead_core::{EngineKind, Failure, FailureKind};
use stead_image::programs::elf::{Executable, identify};
use stead_machine::{
    backend, doctor,
    doctor::{Check, Facts, Needs, NodeBinary, Verdict},
    host::HostFacts,
};
use stead_os::Program;
use stead_spec::programs::kubernetes::KubernetesVersion;

/// The timeout for `stead-node --version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

/// The programs of image builds that many distributions do not package.
const DEBIAN_TOOLS: [&str; 3] = ["mmdebstrap", "apt-get", "dpkg-deb"];
const WITHOUT_DEBIAN_TOOLS: &str = "only image builds need mmdebstrap, apt and dpkg; if your distribution lacks them, run \
    `stead image build NAME` and `stead image save NAME` on Debian or Ubuntu, also in a container, and `stead image import FILE` here; \
    see docs/guides/install.md#build-images-on-other-distributions";

/// This host lacks programs, a device or a kernel feature that a command needs.
#[derive(Debug, thiserror::Error)]
#[error("this host does not meet the requirements{}", .failed.iter().map(|c| format!("\n{}: {}", c.name, c.detail)).collect::<String>())]
pub struct MissingSoftware {
    failed: Vec<Check>,
    /// The command that installs all missing packages.
    install: Option<String>,
}

impl Failure for MissingSoftware {
    fn failure_kind(&self) -> FailureKind {
        // A cluster file that names an unavailable backend is bad input.
        let mut tools = backend::ALL.iter().flat_map(|b| backend::tools(*b));
        let has_failed = |name: &str| self.failed.iter().any(|check| check.name == name);
        match has_failed("tun") || tools.any(|tool| has_failed(tool.name)) {
            true => FailureKind::BadInput,
            false => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        let others = self.failed.iter().filter(|c| c.missing_package.is_none()).map(|c| c.fix.clone());
        let lacks_debian_tools = self.failed.iter().any(|check| DEBIAN_TOOLS.contains(&check.name.as_str()));
        let without = lacks_debian_tools.then(|| WITHOUT_DEBIAN_TOOLS.to_owned());
        let lines = [self.install.clone()].into_iter().chain(others).chain([without]);
        Some(lines.flatten().collect::<Vec<_>>().join("\n"))
    }
}

/// Returns what running a cluster needs, not counting image builds.
pub fn needs(spec: &ClusterSpec, host: &HostFacts) -> Needs {
    if spec.machine.remote.is_some() || spec.is_bare_metal() {
        return Needs::default();
    }
    let (nodes, auto) = (spec.resolve(), backend::choose(host).backend);
    let is_used = |b: &_| nodes.iter().any(|node| node.backend.or(auto) == *b);
    Needs {
        backends: backend::ALL.iter().copied().filter(is_used).collect(),
        network: true,
        virtiofs: nodes.iter().any(|node| node.has_kernel(auto) && spec.mounts_of(node).next().is_some()),
        host_routes: spec.has_host_routes(),
        partitions: spec.faults.iter().any(|rule| rule.partition.is_some()),
        nat: spec.networks.iter().any(|network| network.nat),
        containers: spec.engine_kind().is_some_and(runs_instances),
        overlays: nodes.iter().any(|node| !node.overlays.is_empty()),
        ..Needs::default()
    }
}

/// Returns the Kubernetes releases that must be downloaded before `up`. The cluster's image must be in a store.
pub fn missing_releases(
    host: &Host,
    spec: &ClusterSpec,
) -> Result<BTreeSet<KubernetesVersion>, ClusterError> {
    if spec.resolve().iter().all(|node| spec.kubernetes_version(node).is_none()) {
        return Ok(BTreeSet::new());
    }
    let (image_store, store) = (host.stores().of(&spec.image)?, host.store()?);
    let (_, image) = image_store.native_manifest(&spec.image)?;
    if !image.engine.has_control_planes() {
        // `up` reports that the cluster file does not fit the image.
        return Ok(BTreeSet::new());
    }
    let mut needed =
        BTreeSet::from_iter(binaries::needed_releases(spec, (&image_store, &image), &store)?.into_values());
    needed.retain(|version| stead_image::kubernetes::release::cached(&store, version).is_none());
    Ok(needed)
}

/// Returns whether an engine runs system containers.
pub fn runs_instances(engine: EngineKind) -> bool {
    stead_incus::Dialect::of(engine).is_some()
}

/// Fails if a program, a device or a kernel feature that the task cannot do without is missing.
pub fn require(host: &Host, facts: HostFacts, needs: &Needs) -> Result<(), MissingSoftware> {
    let facts = Facts::new(facts, needs.build.then(|| inspect_node(host)), needs);
    let mut checks = doctor::software(&facts, needs);
    let install = doctor::packages_check(&facts, &checks).fix;
    checks.extend(doctor::blockers(&facts, needs));
    checks.retain(|check| check.ok == Verdict::Fail);
    if checks.is_empty() { Ok(()) } else { Err(MissingSoftware { failed: checks, install }) }
}

/// Checks that the `stead-node` next to `stead` exists, is statically linked and has the same version.
pub fn inspect_node(host: &Host) -> NodeBinary {
    let path = host.stead_node();
    NodeBinary { problem: node_problem(&path), path }
}

fn node_problem(path: &Path) -> Option<String> {
    let binary = match fs::read(path) {
        Ok(binary) => binary,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Some("does not exist".to_owned()),
        Err(e) => return Some(format!("cannot be read ({e})")),
    };
    match identify(&binary) {
        Executable::Elf { interpreter: None, .. } => {}
        Executable::Elf { .. } => return Some("is not statically linked".to_owned()),
        _ => return Some("is not an ELF executable".to_owned()),
    }
    let Ok(output) = Program::new(path).arg("--version").timeout(VERSION_TIMEOUT).run() else {
        return Some("cannot be run".to_owned());
    };
    let line = output.text();
    let (found, own) = (line.split_whitespace().nth(1).unwrap_or("unknown"), env!("CARGO_PKG_VERSION"));
    (found != own).then(|| format!("has version {found}, but stead has version {own}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_node_binary_is_described() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("stead-node");
        assert_eq!(node_problem(&path).unwrap(), "does not exist");
        fs::write(&path, "#!/bin/sh\n").unwrap();
        assert_eq!(node_problem(&path).unwrap(), "is not an ELF executable");
        assert_eq!(node_problem(Path::new("/bin/sh")).unwrap(), "is not statically linked");
    }
}
