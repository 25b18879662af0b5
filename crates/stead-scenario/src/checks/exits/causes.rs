//! Finds the exits that a fault has caused directly, such as the SIGKILL of a `kill`.

use crate::history::{Exit, History, InjectedFault};
use stead_spec::faults::{Fault, Process};

/// How far a node's clock may be from the host's, and how late it may notice an exit.
pub(super) const CLOCK_TOLERANCE_US: u64 = 1_000_000;
/// The logs' times are rounded down to milliseconds.
const LOG_TOLERANCE_US: u64 = 10_000;

/// Returns the exits that no fault caused, sorted by time.
pub(crate) fn unexplained(history: &History) -> impl Iterator<Item = &Exit> {
    let exits = history.services.as_ref().map_or(&[][..], |services| &services.exits);
    exits.iter().filter(|exit| !history.faults.iter().any(|fault| causes(fault, exit, exits)))
}

/// Returns whether an exit happened during a fault, or at most `grace_us` after its end.
pub(super) fn is_during(fault: &InjectedFault, exit: &Exit, grace_us: u64) -> bool {
    fault.start_us <= exit.time_us + CLOCK_TOLERANCE_US && exit.time_us <= fault.end_us + grace_us
}

/// `all` has the exits of the run, sorted by time.
fn causes(fault: &InjectedFault, exit: &Exit, all: &[Exit]) -> bool {
    // A graceful stop can take longer than its fault, and a busy node can be slow to notice a kill.
    let is_early = |exit: &Exit| exit.time_us + LOG_TOLERANCE_US < fault.start_us;
    let is_first_since_fault = |process: &Process| {
        if is_early(exit) || !exit.is_of(process) {
            return false;
        }
        let mut since = all[all.partition_point(is_early)..].iter();
        since.find(|other| other.node == exit.node && other.is_of(process)) == Some(exit)
    };
    let mut on_node =
        fault.parts.iter().filter(|part| part.node().is_none_or(|node| node.as_str() == exit.node));
    on_node.any(|part| match part {
        _ if exit.is_out_of_memory() => false,
        Fault::KillProcess { process, .. } => {
            exit.is_of(process)
                && exit.is_killed()
                && (is_during(fault, exit, CLOCK_TOLERANCE_US) || is_first_since_fault(process))
        }
        Fault::RestartProcess { process, .. } => is_first_since_fault(process) && exit.crash().is_none(),
        // A node can lose its disks a moment before its processes end.
        _ if part.is_outage() => (fault.start_us..=fault.in_effect_us()).contains(&exit.time_us),
        _ => false,
    })
}
