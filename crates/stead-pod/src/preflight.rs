//! Checks whether a pod meets the requirements of a mode. For each unmet requirement, it names the layer that is
//! responsible and how to fix it. This module does no I/O.
//!
//! The runtime versions in the messages come from opencontainers/runc#3468 and #4555, containers/crun#916 and #1637,
//! and containerd/containerd#11078.

use crate::facts::{Access, Facts};
use crate::file::{PodMode, Vmm};
use stead_machine::backend;
use stead_spec::Backend;

/// A hint that explains how to make the pod's user the owner of the pod's devices.
pub(crate) const DEVICE_OWNERSHIP_HINT: &str =
    "set device_ownership_from_security_context = true in containerd or CRI-O";

/// Returns the backend for `mode`. Without a VM, the backend must support forwarding the pod's ports to the node.
pub(crate) fn backend_for(mode: PodMode, vmm: Vmm) -> Option<Backend> {
    if mode != PodMode::Nested {
        return Some(vmm.into());
    }
    backend::ALL.iter().copied().find(|one| !one.has_kernel() && backend::has_management_nic(*one))
}

/// Returns whether the node's NICs are taps.
pub(crate) fn uses_taps(mode: PodMode, vmm: Vmm) -> bool {
    mode.has_taps() || vmm.facts().needs_taps
}

/// Returns the unmet requirements of `mode`, each with its fix.
pub(crate) fn unmet_requirements(mode: PodMode, vmm: Vmm, facts: &Facts) -> Vec<String> {
    let Some(backend) = backend_for(mode, vmm) else {
        return vec!["this build of Stead has no backend for this mode".to_owned()];
    };
    if mode == PodMode::Nested {
        // If a pod restriction blocks nested mode, report only that restriction. The backend's own checks would fail as
        // a result of it.
        return nested_blocker(facts).map_or_else(
            || backend::unmet_requirements(backend, &facts.host),
            |reason| vec![reason.to_owned()],
        );
    }
    let programs = backend::tools(backend).iter().filter(|tool| !facts.host.has(tool.name));
    let fix = format!("use the image {}, or add the program to /usr/local/bin", vmm.facts().recipes);
    let mut missing: Vec<String> = programs
        .map(|tool| format!("{} is not installed in the container image; {fix}", tool.name))
        .collect();
    if !mode.is_emulated() {
        missing.extend(kvm_blocker(facts));
    }
    if uses_taps(mode, vmm) {
        if !facts.has_net_admin {
            missing.push(
                "the pod lacks the NET_ADMIN capability; run it as root and add the capability (--cap-add NET_ADMIN for Docker or Podman)".to_owned(),
            );
        }
        missing.extend(tun_blocker(facts.tun));
        missing.extend(facts.network_obstacles.iter().cloned());
    }
    if missing.is_empty() && vmm.facts().needs_taps {
        // The backend's own checks include KVM's capabilities. They assume taps, so they do not apply to every pod.
        return backend::unmet_requirements(backend, &facts.host);
    }
    missing
}

/// Returns warnings for a mode that is usable but degraded in this pod.
pub(crate) fn drawbacks(mode: PodMode, vmm: Vmm, facts: &Facts) -> Vec<String> {
    let has_passt = mode != PodMode::Nested && !uses_taps(mode, vmm);
    let reason = "seccomp blocks the user namespace that passt needs, as the default profiles of Docker, containerd and \
     CRI-O do; falling back to QEMU's user networking, which is slower and has no IPv6; set the seccomp \
     profile to Unconfined to use passt";
    Vec::from_iter((has_passt && facts.seccomp.blocks_unshare).then(|| reason.to_owned()))
}

/// Returns the outermost restriction that prevents nested mode.
fn nested_blocker(facts: &Facts) -> Option<&'static str> {
    if facts.has_user_namespace {
        Some(
            "the pod runs in a user namespace (hostUsers: false), where disks and squashfs cannot be \
             mounted; use a privileged pod with hostUsers: true",
        )
    } else if !facts.has_sys_admin {
        Some("the pod lacks the SYS_ADMIN capability; make it privileged")
    } else if facts.seccomp.blocks_unshare || facts.seccomp.blocks_pivot_root {
        Some(
            "seccomp blocks unshare or pivot_root; make the pod privileged, or set its seccomp profile to Unconfined",
        )
    } else if !facts.has_writable_cgroups {
        Some(
            "/sys/fs/cgroup is read-only; make the pod privileged, set cgroup_writable in containerd 2.1, \
             or add the annotation io.kubernetes.cri-o.cgroup2-mount-hierarchy-rw for CRI-O",
        )
    } else {
        None
    }
}

fn kvm_blocker(facts: &Facts) -> Option<String> {
    if facts.host.cpu_virtualisation.is_none() {
        return Some("the CPU does not support hardware virtualisation".to_owned());
    }
    let plugin = "request it from a device plugin (chart value kvm.resource), or pass --device /dev/kvm to Docker or Podman";
    Some(match facts.kvm {
        Access::Opens => return None,
        Access::Missing => format!("the pod has no /dev/kvm; {plugin}"),
        Access::Cgroup => {
            format!("the device cgroup denies access to /dev/kvm, even with a hostPath volume; {plugin}")
        }
        Access::Mode { group } => format!(
            "permission denied on /dev/kvm; add the pod's user to group {group} (chart value kvm.group), or {DEVICE_OWNERSHIP_HINT}"
        ),
        Access::NoDriver => "/dev/kvm has no driver; load kvm_intel or kvm_amd on the host".to_owned(),
    })
}

fn tun_blocker(access: Access) -> Option<String> {
    let plugin = "request it from a device plugin (chart value tun.resource), or pass --device /dev/net/tun to Docker or Podman";
    Some(match access {
        Access::Opens => return None,
        Access::Missing => format!("the pod has no /dev/net/tun; {plugin}"),
        Access::Cgroup => format!(
            "the device cgroup denies access to /dev/net/tun, which is the default with runc 1.2.0 to \
             1.2.3 (containerd 1.7.24) and crun 1.5 to 1.19 (CRI-O, Podman); upgrade to runc 1.2.4 or crun \
             1.20, or {plugin}"
        ),
        Access::Mode { group } => {
            format!(
                "permission denied on /dev/net/tun; add the pod's user to group {group}, or {DEVICE_OWNERSHIP_HINT}"
            )
        }
        Access::NoDriver => "/dev/net/tun has no driver; load the tun module on the host".to_owned(),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::facts::Seccomp;
    use stead_machine::host::{Device, HostFacts};

    /// Returns the facts of a pod without any privileges.
    pub(crate) fn facts(hostname: &str) -> Facts {
        let tools = backend::ALL.iter().flat_map(|b| backend::tools(*b));
        let tools = tools.map(|tool| (tool.name.to_owned(), Some("/x".into())));
        Facts {
            hostname: hostname.to_owned(),
            has_sys_admin: false,
            has_net_admin: false,
            has_writable_cgroups: false,
            has_user_namespace: false,
            memory_limit: None,
            cpus: 2,
            kvm: Access::Missing,
            tun: Access::Missing,
            seccomp: Seccomp::default(),
            network_obstacles: Vec::new(),
            host: HostFacts { tools: tools.collect(), ..HostFacts::default() },
        }
    }

    /// Returns the facts of a pod that has KVM, `/dev/net/tun` and `NET_ADMIN`.
    pub(crate) fn with_devices() -> Facts {
        let mut facts = Facts { has_net_admin: true, kvm: Access::Opens, tun: Access::Opens, ..facts("a") };
        facts.host.cpu_virtualisation = Some("vmx".to_owned());
        (facts.host.kvm, facts.host.tun) = (Device::Accessible, Device::Accessible);
        facts
    }

    #[test]
    fn firecracker_needs_its_binary_both_devices_and_net_admin() {
        let unmet = |change: fn(&mut Facts)| {
            let mut facts = with_devices();
            change(&mut facts);
            unmet_requirements(PodMode::Vm, Vmm::Firecracker, &facts).join("\n")
        };
        assert_eq!(unmet(|_| ()), "");
        for (unmet, expected) in [
            (unmet(|facts| drop(facts.host.tools.remove("firecracker"))), "use the image pod-firecracker"),
            (unmet(|facts| facts.kvm = Access::Missing), "--device /dev/kvm"),
            (unmet(|facts| facts.tun = Access::Missing), "--device /dev/net/tun"),
            (unmet(|facts| facts.has_net_admin = false), "--cap-add NET_ADMIN"),
            (unmet(|facts| facts.host.missing_kvm_capabilities.push("KVM_CAP_XCRS")), "KVM_CAP_XCRS"),
        ] {
            assert!(unmet.contains(expected) && unmet.lines().count() == 1, "{expected}: {unmet}");
        }
    }

    #[test]
    fn each_unmet_requirement_is_reported_with_its_fix() {
        let mut capable = with_devices();
        (capable.has_sys_admin, capable.has_writable_cgroups) = (true, true);
        assert_eq!(
            (unmet_requirements(PodMode::VmTap, Vmm::Qemu, &capable), nested_blocker(&capable)),
            (Vec::new(), None)
        );
        let filter = Seccomp { blocks_unshare: false, blocks_pivot_root: true };
        let base = || capable.clone();
        for (mode, facts, layer, fix) in [
            (PodMode::Vm, Facts { kvm: Access::Missing, ..base() }, "has no /dev/kvm", "kvm.resource"),
            (PodMode::Vm, Facts { kvm: Access::Cgroup, ..base() }, "device cgroup", "kvm.resource"),
            (
                PodMode::Vm,
                Facts { kvm: Access::Mode { group: 36 }, ..base() },
                "permission denied",
                "group 36",
            ),
            (PodMode::Vm, Facts { kvm: Access::NoDriver, ..base() }, "no driver", "kvm_intel"),
            (
                PodMode::VmTap,
                Facts { tun: Access::Cgroup, ..base() },
                "device cgroup",
                "runc 1.2.4 or crun 1.20",
            ),
            (PodMode::VmTap, Facts { has_net_admin: false, ..base() }, "NET_ADMIN", "add the capability"),
            (
                PodMode::Nested,
                Facts { has_user_namespace: true, ..base() },
                "user namespace",
                "hostUsers: true",
            ),
            (PodMode::Nested, Facts { has_sys_admin: false, ..base() }, "SYS_ADMIN", "privileged"),
            (PodMode::Nested, Facts { seccomp: filter, ..base() }, "seccomp", "Unconfined"),
            (
                PodMode::Nested,
                Facts { has_writable_cgroups: false, ..base() },
                "read-only",
                "cgroup_writable",
            ),
        ] {
            let unmet = unmet_requirements(mode, Vmm::Qemu, &facts);
            assert!(
                matches!(&unmet[..], [one] if one.contains(layer) && one.contains(fix)),
                "{layer}: {unmet:?}"
            );
        }
        let confined = Facts { seccomp: Seccomp { blocks_unshare: true, ..filter }, ..base() };
        assert!(unmet_requirements(PodMode::Vm, Vmm::Qemu, &confined).is_empty());
        assert_eq!(
            [PodMode::Vm, PodMode::VmTap].map(|mode| drawbacks(mode, Vmm::Qemu, &confined).len()),
            [1, 0]
        );
        assert!(drawbacks(PodMode::Vm, Vmm::Qemu, &capable).is_empty());
        assert!(drawbacks(PodMode::Vm, Vmm::Firecracker, &confined).is_empty());
    }
}
