//! Checks `/dev/kvm`, `/dev/net/tun` and `/dev/loop-control`. The fix depends on why a device cannot be opened.

use super::{Check, Facts, Verdict, check};
use crate::host::{DeviceProblem, Platform};

const KVM: &str = "/dev/kvm";
const TUN: &str = "/dev/net/tun";
const LOOP_CONTROL: &str = "/dev/loop-control";

/// The problem of each device, or `None` if it can be opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Devices {
    pub kvm: Option<DeviceProblem>,
    pub tun: Option<DeviceProblem>,
    pub loop_control: Option<DeviceProblem>,
}

impl Devices {
    pub(super) fn observe() -> Self {
        let [kvm, tun, loop_control] = [KVM, TUN, LOOP_CONTROL].map(DeviceProblem::of);
        Self { kvm, tun, loop_control }
    }
}

/// A device and the commands that make it available.
struct Remedies<'a> {
    path: &'a str,
    module: &'a str,
    /// The advice if the device's permissions exclude this user.
    mode: &'a str,
}

impl Remedies<'_> {
    /// Returns the description of a problem and its fix.
    fn diagnose(&self, problem: &DeviceProblem, facts: &Facts) -> (String, String) {
        let (Self { path, module, mode }, sudo) = (self, facts.sudo());
        let pass = format!("pass the device to this container, for example with `--device {path}`");
        let (reason, fix) = match problem {
            DeviceProblem::Absent if facts.platform == Platform::Container => ("no such device".into(), pass),
            DeviceProblem::Absent => ("no such device".into(), format!("run `{sudo}modprobe {module}`")),
            DeviceProblem::Group { name, is_listed: false } => (
                format!("you are not in its group, {name}"),
                format!("run `sudo usermod -aG {name} $USER`, and log in again"),
            ),
            DeviceProblem::Group { name, is_listed: true } => (
                format!("this login session started before you joined the group {name}"),
                "log out and in again".into(),
            ),
            DeviceProblem::Mode => ("permission denied".into(), (*mode).into()),
            DeviceProblem::Policy => (
                "denied by a device cgroup or a security policy".into(),
                match facts.platform {
                    Platform::Container => pass,
                    _ => {
                        format!("allow the device, for example with `DeviceAllow={path}` in the systemd unit")
                    }
                },
            ),
            DeviceProblem::Other(errno) => {
                (errno.to_string(), format!("look for the cause in `{sudo}dmesg`"))
            }
        };
        (format!("cannot open {path} ({reason})"), fix)
    }
}

pub(super) fn kvm(facts: &Facts) -> Check {
    let (detail, fix) = match (&facts.devices.kvm, facts.host.cpu_virtualisation.as_deref()) {
        (None, Some(flag)) => {
            return check(
                "kvm",
                Verdict::Ok,
                format!("{KVM} is accessible and the CPU supports {flag}"),
                None,
            );
        }
        // Access to the device would not help.
        (_, None) => {
            let firmware = "enable virtualisation (Intel VT-x or AMD-V) in the firmware settings";
            let fix = match facts.platform {
                Platform::Vm => {
                    "this host is a VM: enable nested virtualisation on its hypervisor".to_owned()
                }
                Platform::Physical | Platform::Container => {
                    format!(
                        "{firmware} or, if this host runs in a VM, nested virtualisation on its hypervisor"
                    )
                }
            };
            (stead_core::Architecture::HOST.no_virtualisation().to_owned(), fix)
        }
        (Some(problem), Some(flag)) => {
            let module = if flag == "vmx" { "kvm_intel" } else { "kvm_amd" };
            let mode = "give the device its usual group and mode with `sudo chgrp kvm /dev/kvm && sudo chmod 660 \
                        /dev/kvm`";
            let (detail, mut fix) = Remedies { path: KVM, module, mode }.diagnose(problem, facts);
            // Older kernels report the CPU flag even if the firmware has disabled virtualisation.
            if *problem == DeviceProblem::Absent && facts.platform == Platform::Physical {
                fix.push_str("; if that fails, enable virtualisation in the firmware settings");
            }
            (detail, fix)
        }
    };
    check("kvm", Verdict::Warn, format!("{detail}: qemu will use emulation"), Some(&fix))
}

pub(super) fn tun(facts: &Facts, severity: Verdict) -> Check {
    let Some(problem) = &facts.devices.tun else {
        return check("tun", Verdict::Ok, format!("{TUN} is accessible"), None);
    };
    let mode = "give the device its usual mode with `sudo chmod 666 /dev/net/tun`";
    let (detail, fix) = Remedies { path: TUN, module: "tun", mode }.diagnose(problem, facts);
    check("tun", severity, format!("{detail}: clusters of VMs do not work"), Some(&fix))
}

pub(super) fn loops(facts: &Facts) -> Check {
    const NAME: &str = "loop devices";
    let as_root = "run stead as root to use the namespace backend; VMs need no loop devices";
    let (detail, fix) = match &facts.devices.loop_control {
        None => return check(NAME, Verdict::Ok, format!("{LOOP_CONTROL} is accessible"), None),
        // Never suggest the group of this device, `disk`, which can also write to all of the host's disks.
        Some(DeviceProblem::Group { .. } | DeviceProblem::Mode) => {
            (format!("only root can open {LOOP_CONTROL}"), as_root.to_owned())
        }
        Some(problem) => {
            Remedies { path: LOOP_CONTROL, module: "loop", mode: as_root }.diagnose(problem, facts)
        }
    };
    check(
        NAME,
        Verdict::Warn,
        format!("{detail}: namespace machines cannot mount layers or disks"),
        Some(&fix),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{backend::tests::healthy_host, host::HostFacts};

    fn facts(problem: &DeviceProblem, platform: Platform, root: bool) -> Facts {
        let problem = || Some(problem.clone());
        let devices = Devices { kvm: problem(), tun: problem(), loop_control: problem() };
        Facts { host: HostFacts { root, ..healthy_host() }, devices, platform, ..Facts::default() }
    }

    fn fixes(facts: &Facts) -> [String; 3] {
        [kvm(facts), tun(facts, Verdict::Warn), loops(facts)].map(|check| check.fix.unwrap())
    }

    #[test]
    fn modprobe_is_suggested_only_for_an_absent_device_outside_of_a_container() {
        let group = DeviceProblem::Group { name: "disk".into(), is_listed: false };
        for problem in [DeviceProblem::Absent, group, DeviceProblem::Mode, DeviceProblem::Policy] {
            for platform in [Platform::Physical, Platform::Vm, Platform::Container] {
                let all = fixes(&facts(&problem, platform, false));
                let helps = problem == DeviceProblem::Absent && platform != Platform::Container;
                assert!(all.iter().all(|fix| fix.contains("sudo modprobe") == helps), "{all:?}");
                assert!(!all[2].contains("usermod"), "{all:?}");
            }
        }
    }

    #[test]
    fn root_is_not_advised_to_become_root() {
        for problem in [DeviceProblem::Absent, DeviceProblem::Policy] {
            let all = fixes(&facts(&problem, Platform::Vm, true));
            assert!(all.iter().all(|fix| !fix.contains("sudo") && !fix.contains("root")), "{all:?}");
        }
    }

    #[test]
    fn missing_cpu_support_outranks_permissions() {
        let mut facts = facts(&DeviceProblem::Mode, Platform::Vm, false);
        facts.host.cpu_virtualisation = None;
        assert_eq!(fixes(&facts)[0], "this host is a VM: enable nested virtualisation on its hypervisor");
    }
}
