//! Converts a machine's optional features to QEMU arguments, and rejects those that QEMU does not support.

use crate::{MachineError, machine::Machine};
use std::ffi::OsString;
use stead_core::rate_limit::Rate;
use stead_os::qmp::Balloon;
use stead_spec::machine::RngArg;

/// The fw_cfg name of the metadata. The guest reads it from `/sys/firmware/qemu_fw_cfg/by_name/opt/stead/metadata/raw`.
const METADATA: &str = "opt/stead/metadata";

/// Rejects settings that QEMU does not support.
pub(super) fn check(vm: &Machine) -> Result<(), MachineError> {
    let extras = &vm.extras;
    let refuse = |reason: &str| Err(vm.unsupported(reason));
    let bursts = |rate: Option<Rate>| rate.is_some_and(|rate| rate.burst > 0);
    if extras.vsock.is_some() {
        return refuse("`vsock` requires Firecracker (`--backend firecracker`)");
    }
    if extras.console_rate.is_some() {
        return refuse("`console_rate` requires Firecracker (`--backend firecracker`)");
    }
    if extras.jail.is_some() {
        return refuse(
            "`jail` requires Firecracker (`--backend firecracker`); QEMU always runs in its own sandbox",
        );
    }
    if vm.nics.iter().any(|nic| !nic.rx.is_none() || !nic.tx.is_none()) {
        return refuse("interface rate limits (`rx`, `tx`) require Firecracker (`--backend firecracker`)");
    }
    if vm.drives.iter().any(|drive| bursts(drive.limits.bytes) || bursts(drive.limits.ops)) {
        return refuse(
            "QEMU does not support initial bursts: remove the `+` and the value after it from the disk limits",
        );
    }
    Ok(())
}

/// Returns the arguments for the machine's optional devices and metadata.
pub(super) fn args(vm: &Machine) -> Vec<OsString> {
    let mut words: Vec<String> = Vec::new();
    let mut pair = |option: &str, value: String| words.extend([option.to_owned(), value]);
    if vm.extras.rng != Some(RngArg::None) {
        let limit = match vm.extras.rng {
            Some(RngArg::Limited(rate)) => {
                format!(",max-bytes={},period={}", rate.amount, rate.period_ms)
            }
            _ => String::new(),
        };
        pair("-object", "rng-random,id=random,filename=/dev/urandom".to_owned());
        pair("-device", format!("virtio-rng-pci,rng=random{limit}"));
    }
    if vm.extras.balloon.is_some() {
        pair("-device", "virtio-balloon-pci,deflate-on-oom=on".to_owned());
    }
    if vm.extras.screen {
        pair("-device", "VGA".to_owned());
    }
    if let Some(path) = &vm.extras.metadata {
        // Pass the metadata as a file, because any user on the host can read a process's arguments.
        pair("-fw_cfg", format!("name={METADATA},file={}", path.to_string_lossy().replace(',', ",,")));
    }
    words.into_iter().map(Into::into).collect()
}

/// Returns the balloon target: the memory that remains available to the guest.
pub(super) fn memory_left(vm: &Machine) -> Option<Balloon> {
    vm.extras.balloon.map(|taken| Balloon { value: vm.ram().0.saturating_sub(taken.0) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Accelerator,
        machine::{Extras, Link, Nic, Owner},
        stored::tests::machine,
    };
    use stead_core::Bytes;

    fn vm(extras: Extras) -> Machine {
        Machine { extras, ..machine(Accelerator::Tcg) }
    }

    fn rate(burst: u64) -> Option<Rate> {
        Some(Rate { amount: 1 << 20, period_ms: 100, burst })
    }

    #[test]
    fn extras_are_devices() {
        let created = vm(Extras {
            metadata: Some("/m,n.json".into()),
            rng: rate(0).map(RngArg::Limited),
            balloon: Some(Bytes::mib(512)),
            ..Extras::default()
        });
        let text: Vec<String> =
            args(&created).iter().map(|word| word.to_string_lossy().into_owned()).collect();
        insta::assert_snapshot!(text.join(" "), @"-object rng-random,id=random,filename=/dev/urandom -device virtio-rng-pci,rng=random,max-bytes=1048576,period=100 -device virtio-balloon-pci,deflate-on-oom=on -fw_cfg name=opt/stead/metadata,file=/m,,n.json");
        assert_eq!(memory_left(&created), Some(Balloon { value: 1 << 30 }));
        assert!(args(&vm(Extras { rng: Some(RngArg::None), ..Extras::default() })).is_empty());
    }

    #[test]
    fn metadata_is_served_on_the_chosen_nics_or_the_first() {
        let served = |chosen: [bool; 3]| {
            let links =
                [Link::Tap("t".into()), Link::User { publish: Vec::new() }, Link::Socket("/s".into())];
            let mut vm = vm(Extras { metadata: Some("/m".into()), ..Extras::default() });
            let nic =
                |(at, link)| Nic { has_metadata: chosen[at], ..Nic::new(Nic::default_mac("m", at), link) };
            vm.nics = links.into_iter().enumerate().map(nic).collect();
            [0, 1, 2].map(|at| vm.relayed_metadata(&vm.nics[at]).is_some())
        };
        assert_eq!(served([false; 3]), [false, true, false]);
        assert_eq!(served([false, false, true]), [false, false, true]);
        assert_eq!(served([true; 3]), [false, true, true]);
        assert_eq!(served([true, false, false]), [false; 3]);
    }

    #[test]
    fn unsupported_settings_are_rejected() {
        let refused = |vm: &Machine| check(vm).unwrap_err().to_string();
        assert!(refused(&vm(Extras { vsock: Some("/s".into()), ..Extras::default() })).contains("`vsock`"));
        let jail = Some(Owner { uid: 7, gid: 7 });
        assert!(refused(&vm(Extras { jail, ..Extras::default() })).contains("qemu backend: `jail`"));
        let mut limited = vm(Extras::default());
        assert!(check(&limited).is_ok());
        limited.nics[0].tx.bytes = rate(0);
        assert!(refused(&limited).contains("`tx`"));
        limited.nics.clear();
        limited.drives[0].limits.bytes = rate(5);
        assert!(refused(&limited).contains("bursts"));
    }
}
