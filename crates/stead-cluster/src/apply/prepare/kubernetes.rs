//! Decides and checks the Kubernetes settings that depend on the image or on this host.

use crate::{
    ClusterError, Record,
    blocking::blocking,
    error::{NodeProblem, RequestError},
    plan::desired::Desired,
};
use std::fs;
use stead_core::EngineKind;
use stead_image::kernel::config::{Config, Setting};
use stead_spec::kubernetes::ProxyMode;

/// Returns the value of [`Record::machine_resources`]. An existing cluster keeps its own.
pub(crate) fn machine_resources(old: Option<&Record>, engine: EngineKind) -> bool {
    old.map_or(engine.has_control_planes(), |old| old.machine_resources)
}

/// Fails if kube-proxy would use IPVS on this host's kernel, and the kernel's configuration shows that it cannot.
pub(super) async fn check_ipvs(desired: &Desired) -> Result<(), ClusterError> {
    let mut shared = desired
        .nodes
        .iter()
        .filter(|node| !node.machine.backend.has_kernel() && node.machine.hosting.is_none());
    let Some(node) = shared.find(|node| {
        let kubernetes = node.spec.engine.as_ref().and_then(|engine| engine.kubernetes.as_ref());
        kubernetes.is_some_and(|spec| spec.proxy == ProxyMode::Ipvs)
    }) else {
        return Ok(());
    };
    if blocking("inspect the host kernel", host_config).await?.as_ref().is_none_or(supports_ipvs) {
        return Ok(());
    }
    let problem = NodeProblem::NoDriver("`kubernetes.proxy: ipvs` (IP_VS, IP_VS_NFCT and DUMMY)");
    Err(RequestError::Node { node: node.machine.name.clone(), problem }.into())
}

fn supports_ipvs(config: &Config) -> bool {
    ["IP_VS", "IP_VS_NFCT", "DUMMY"].iter().all(|option| *config.get(option) != Setting::No)
}

/// Returns the running kernel's configuration, if the host has it.
fn host_config() -> Option<Config> {
    let installed = || {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        fs::read(format!("/boot/config-{}", release.trim()))
    };
    Config::read(&fs::read("/proc/config.gz").or_else(|_| installed()).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipvs_may_be_built_in_or_a_module() {
        let supports = |text: &str| supports_ipvs(&Config::parse(text).unwrap());
        assert!(supports("CONFIG_IP_VS=m\nCONFIG_IP_VS_NFCT=y\nCONFIG_DUMMY=y\n"));
        assert!(!supports("CONFIG_IP_VS=m\nCONFIG_IP_VS_NFCT=y\n# CONFIG_DUMMY is not set\n"));
    }
}
