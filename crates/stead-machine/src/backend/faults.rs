//! The faults that a backend injects into a running machine from outside. They need no help from its supervisor or its
//! guest, and each can be repeated.

pub use super::fault_control::Brake;

use super::{driver, fault_control::OnFrozen};
use crate::{Machine, MachineError, machine::Drive};
use stead_spec::faults::Setting;
use stead_supervisor::{daemon, daemon::StopMode};

fn disk<'a>(machine: &'a Machine, serial: &str) -> Result<&'a Drive, MachineError> {
    let no_disk = || MachineError::NoDisk { name: machine.name.clone(), serial: serial.to_owned() };
    machine.disks().find(|disk| disk.serial == serial).ok_or_else(no_disk)
}

/// Changes a setting of a machine whose process is `pid`.
pub async fn set(machine: &Machine, pid: i32, setting: Setting<'_>) -> Result<(), MachineError> {
    let unsupported = MachineError::Unsupported { backend: machine.backend, operation: "inject faults" };
    let control = driver(machine.backend).faults().ok_or(unsupported)?;
    match setting {
        Setting::Paused(is_paused) => control.pause(machine, is_paused).await,
        Setting::CpuLimit(percent) => control.limit_cpu(machine, pid, percent).await,
        Setting::DiskLimit(serial, iops) => control.limit_disk(machine, disk(machine, serial)?, iops).await,
        Setting::DiskFails(serial, fails) => control.fail_disk(machine, disk(machine, serial)?, fails).await,
    }
}

/// Returns the brake that begins a pause, if the backend has one.
pub fn brake_for_pause(machine: &Machine, pid: i32) -> Option<Brake> {
    driver(machine.backend).faults()?.brake(machine, pid, false)
}

/// Returns the brake that begins a power cut, if the backend has one. From now on, the machine counts as stopping.
pub fn brake_for_power_cut(machine: &Machine, pid: i32) -> Option<Brake> {
    // If this command is killed, the next one finishes the kill. A power cut must also work when the disk is full.
    let _ = daemon::mark_stopping(&machine.dir, StopMode::Kill);
    driver(machine.backend).faults()?.brake(machine, pid, true)
}

/// Prepares a running machine for a kill that acts like a power cut: unsynced writes are lost, and peers receive
/// nothing. Call [`brake_for_power_cut`] first. The machine is unusable afterwards.
///
/// Returns a warning for each part that this host cannot provide.
pub async fn cut_power(machine: &Machine, pid: i32, on_frozen: OnFrozen<'_>) -> Vec<String> {
    match driver(machine.backend).faults() {
        Some(control) => control.cut_power(machine, pid, on_frozen).await,
        None => Vec::new(),
    }
}
