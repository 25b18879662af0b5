//! Describes what a task needs from the host, and lists the programs that follow from that.

use super::Verdict;
use crate::{
    backend,
    host::{HostFacts, Tool},
};
use stead_spec::Backend;

/// The name under which [`HostFacts::tools`] records Debian's archive keyring, which is a file and not a program.
pub(super) const KEYRING: &str = "debian-archive-keyring";

/// What a task needs from the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// The backends that run the machines.
    pub backends: Vec<Backend>,
    /// A cluster network with DHCP and DNS.
    pub network: bool,
    /// Internet access for a cluster network.
    pub nat: bool,
    /// User-mode networking for a standalone machine.
    pub user_network: bool,
    /// Incus or LXD, which run system containers.
    pub containers: bool,
    /// Kubernetes, which runs pods.
    pub pods: bool,
    /// Sharing host directories with VMs.
    pub virtiofs: bool,
    /// Routes from the host to a cluster.
    pub host_routes: bool,
    /// Network partitions on the fault timeline.
    pub partitions: bool,
    /// Packing boot overlays.
    pub overlays: bool,
    /// Building an image from Debian packages.
    pub build: bool,
    /// Building programs from Go modules.
    pub go: bool,
    /// Writing disk and ISO images.
    pub boot_media: bool,
    /// Also report the backends that are used only on request, and how to install them.
    pub optional_backends: bool,
    /// Also report everything that the task does not need, as warnings.
    pub everything: bool,
}

/// A program that Stead runs on the host.
pub(super) struct ToolRequirement {
    pub(super) tool: Tool,
    /// The consequence of not having the program.
    pub(super) impact: String,
    /// The verdict if the program is missing.
    pub(super) verdict: Verdict,
}

impl Needs {
    /// Returns whether a machine runs on the host's kernel.
    pub(super) fn shares_kernel(&self) -> bool {
        self.backends.iter().any(|backend| !backend.has_kernel())
    }

    /// Returns the programs to check, for root or for a rootless user.
    pub(super) fn tools(&self, is_root: bool) -> Vec<ToolRequirement> {
        let required = |is_needed: bool| is_needed.then_some(Verdict::Fail);
        let optional = |is_useful: bool| is_useful.then_some(Verdict::Warn);
        let (build, rootless) = (self.build, !is_root);
        let nft = self.nat || self.host_routes || self.partitions;
        let no_debian = "images cannot be built from Debian packages";
        // The program, its Debian package, the verdict if it is missing, and the impact.
        let table = [
            ("dnsmasq", "dnsmasq-base", required(self.network), "clusters have no DHCP or DNS"),
            ("nft", "nftables", required(nft), "clusters have no internet access, host routes or partitions"),
            ("pasta", "passt", required(self.nat && rootless), "rootless clusters have no internet access"),
            ("passt", "passt", optional(self.user_network), "standalone VMs have no user-mode network"),
            ("virtiofsd", "virtiofsd", required(self.virtiofs), "VMs cannot mount host directories"),
            ("mksquashfs", "squashfs-tools", required(build || self.overlays), "layers cannot be packed"),
            ("mmdebstrap", "mmdebstrap", required(build), no_debian),
            ("apt-get", "apt", required(build), no_debian),
            ("dpkg-deb", "dpkg", required(build), no_debian),
            (KEYRING, KEYRING, optional(build), "only packages of Debian 12 and 13 can be verified"),
            ("newuidmap", "uidmap", required(build && rootless), "only root can build images"),
            ("depmod", "kmod", required(build), "images with a kernel cannot be built"),
            ("xz", "xz-utils", optional(build), "kernel modules and images cannot be unpacked"),
            ("zstd", "zstd", optional(build), "zstd-compressed images cannot be unpacked"),
            ("curl", "curl", required(self.go).or(optional(build)), "recipes cannot download programs or Go"),
            ("unzip", "unzip", required(self.go), "a downloaded Go toolchain cannot be unpacked"),
            ("mkfs.ext4", "e2fsprogs", required(self.boot_media), "disk images cannot be built"),
            ("restic", "restic", None, "`stead fleet` cannot back up or restore instances"),
            ("xorriso", "xorriso", optional(self.boot_media), "ISO images cannot be built"),
        ];
        let own = table.into_iter().map(|(name, package, verdict, impact)| {
            (Tool { name, package: Some(package) }, verdict, impact.to_owned())
        });
        let of_backends = backend::ALL.iter().flat_map(|b| {
            let verdict = required(self.backends.contains(b));
            backend::tools(*b).iter().map(move |tool| (*tool, verdict, format!("backend {b} does not work")))
        });
        own.chain(of_backends)
            .filter_map(|(tool, verdict, impact)| {
                Some(ToolRequirement { tool, impact, verdict: verdict.or(optional(self.everything))? })
            })
            .collect()
    }
}

/// Returns the backend for a generated cluster file.
///
/// Unlike `auto`, this prefers namespaces to KVM: they start in seconds, reserve no memory and need no other packages.
/// If the namespace backend does not work, for example for a rootless user, the nodes are VMs.
pub fn starter_backend(host: &HostFacts) -> Backend {
    let is_usable = |b: &Backend| backend::unmet_requirements(*b, host).is_empty();
    let shared = backend::ALL.iter().copied().filter(|b| !b.has_kernel() && !b.is_remote()).find(is_usable);
    shared.unwrap_or_else(vm_backend)
}

/// Returns the preferred backend for VMs.
pub fn vm_backend() -> Backend {
    backend::ALL.iter().copied().find(|b| b.has_kernel()).unwrap_or(backend::ALL[0])
}
