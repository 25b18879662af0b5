//! Facts about the node that the components' configuration depends on, but that are not in the node spec.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};
use stead_core::Bytes;
use stead_spec::kubernetes::ProxyMode;
use tokio::sync::OnceCell;

/// What the node has found out about itself since it booted. `node_setup` fills in the values.
#[derive(Debug, Default)]
pub struct NodeFacts {
    /// The kubelet's version, or `None` inside the cell if the kubelet did not report one.
    pub kubelet: OnceCell<Option<Minor>>,
    /// The MTU of the interface on the cluster network.
    pub mtu: OnceLock<u32>,
    /// The memory that the kubelet reports as the node's capacity.
    pub memory: OnceLock<Bytes>,
    /// Whether the portmap plugin has its nftables backend.
    pub portmap_nftables: OnceLock<bool>,
    /// Whether the node must use iptables, because the kernel's nftables lacks `fib`.
    pub needs_iptables: OnceLock<bool>,
    /// Whether the cluster's client certificates have a CA of their own.
    pub has_client_ca: AtomicBool,
}

/// The minor version of Kubernetes 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Minor(pub u32);

impl Minor {
    /// Parses the output of a component's `--version`, such as `Kubernetes v1.38.0-alpha.1.5+0123abc-dirty`.
    pub fn parse(output: &str) -> Option<Self> {
        let version = output.split_whitespace().find_map(|word| word.strip_prefix("v1."))?;
        version.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok().map(Self)
    }
}

impl NodeFacts {
    pub fn portmap_has_nftables(&self) -> bool {
        self.portmap_nftables.get() != Some(&false) && !self.needs_iptables()
    }

    pub fn has_client_ca(&self) -> bool {
        self.has_client_ca.load(Ordering::Relaxed)
    }

    pub fn needs_iptables(&self) -> bool {
        self.needs_iptables.get() == Some(&true)
    }

    /// Returns the mode in which kube-proxy runs.
    pub fn proxy_mode(&self, configured: ProxyMode) -> ProxyMode {
        match configured {
            ProxyMode::Nftables if self.needs_iptables() => ProxyMode::Iptables,
            other => other,
        }
    }

    /// Returns whether the kubelet is version 1.`minor` or later. An unknown version counts as the newest, because
    /// only a development build has none.
    pub fn kubelet_is_at_least(&self, minor: u32) -> bool {
        self.kubelet.get().copied().flatten().is_none_or(|own| own >= Minor(minor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_releases_and_development_builds() {
        assert_eq!(Minor::parse("Kubernetes v1.34.3\n"), Some(Minor(34)));
        assert_eq!(Minor::parse("Kubernetes v1.38.0-alpha.1.5+0123abc-dirty"), Some(Minor(38)));
        assert_eq!(Minor::parse("Kubernetes v0.0.0-master+$Format:%H$"), None);
    }
}
