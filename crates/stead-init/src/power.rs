//! Handles shutdown signals and the power button, and performs the final steps of a shutdown or reboot.

use crate::{
    handle::{Handle, Stop, print_console},
    state::Mode,
    sys::{blocking::blocking, files, mounts},
};
use rustix::{
    mount::{MountFlags, UnmountFlags, mount_remount, unmount},
    process::{Pid, Signal, getpid, kill_process},
    system::{RebootCommand, reboot},
};
use std::{
    collections::BTreeSet,
    fs,
    io::Read,
    path::Path,
    time::{Duration, Instant},
};
use stead_core::EngineFacts;
use stead_os::{mountinfo::Mount, poll::poll_until_blocking};
use stead_spec::agent::EventKind;
use tokio::signal::unix::{SignalKind, signal};

/// The default time for services to stop after a signal or a power button press. It is shorter than the timeout after
/// which the machine's supervisor kills the node, which leaves time to unmount the disks.
const DEFAULT_TIMEOUT_S: u32 = 25;
/// The default on a Kubernetes node, which must cover the default grace period of a pod.
const KUBERNETES_TIMEOUT_S: u32 = EngineFacts::KUBERNETES.stop_seconds - 5;
/// Grace period after SIGTERM for processes that belong to no service.
const STRAGGLER_GRACE: Duration = Duration::from_millis(500);
/// Grace period for pod processes that handle SIGTERM, if the container runtime was unable to stop them.
const POD_GRACE: Duration = Duration::from_secs(10);
/// How long the final remount may take. The data has been synced before it.
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the time for services to stop if the request does not set one.
pub fn timeout(handle: &Handle) -> Duration {
    let spec = handle.spec();
    let runs_pods = spec.engine.as_ref().is_some_and(|engine| engine.kubernetes.is_some());
    let default = if runs_pods { KUBERNETES_TIMEOUT_S } else { DEFAULT_TIMEOUT_S };
    Duration::from_secs(spec.shutdown_timeout_s.unwrap_or(default).into())
}

/// Turns signals into stop requests. SIGTERM and SIGPWR power off. SIGINT, which the kernel sends for Ctrl-Alt-Del,
/// reboots.
pub fn listen(handle: &Handle) {
    let handlers = [
        (SignalKind::terminate(), Stop::Shutdown(timeout(handle))),
        (SignalKind::from_raw(Signal::POWER.as_raw()), Stop::Shutdown(timeout(handle))),
        (SignalKind::interrupt(), Stop::Reboot(timeout(handle))),
    ];
    for (kind, stop) in handlers {
        match signal(kind) {
            Ok(mut signals) => {
                let handle = handle.clone();
                tokio::spawn(async move {
                    if signals.recv().await.is_some() {
                        handle.request_stop(stop);
                    }
                });
            }
            Err(e) => {
                handle.warn(format!("cannot install a handler for signal {}: {e}", kind.as_raw_value()))
            }
        }
    }
}

/// Size of `struct input_event` on a 64-bit kernel: a 16-byte timestamp, type, code and value (linux/input.h).
const EVENT_BYTES: usize = 24;
/// Type, code and value of a power button press: EV_KEY, KEY_POWER, 1 (linux/input-event-codes.h).
const KEY_POWER: (u16, u16, i32) = (1, 116, 1);

fn is_power_button(event: &[u8; EVENT_BYTES]) -> bool {
    let kind = u16::from_ne_bytes([event[16], event[17]]);
    let code = u16::from_ne_bytes([event[18], event[19]]);
    let value = i32::from_ne_bytes([event[20], event[21], event[22], event[23]]);
    (kind, code, value) == KEY_POWER
}

/// Turns a power button press into a stop request. Call this after the button's driver is loaded. Watching all input
/// devices is safe, because only a power button sends this event.
pub fn watch_buttons(handle: &Handle) {
    let pressed = handle.clone();
    super::gpio_button::watch(move || {
        pressed.event(EventKind::Stop, "power button");
        pressed.request_stop(Stop::Shutdown(timeout(&pressed)));
    });
    for entry in fs::read_dir("/dev/input").into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with("event") {
            continue;
        }
        let Ok(file) = fs::File::open(entry.path()) else { continue };
        let _ = rustix::io::ioctl_fionbio(&file, true);
        // SAFETY: a `File` keeps the same descriptor until it is dropped, and the `AsyncFd` owns it.
        #[allow(unsafe_code)]
        let Ok(device) = (unsafe { tokio::io::unix::AsyncFd::register(file) }) else { continue };
        let handle = handle.clone();
        tokio::spawn(async move {
            let mut event = [0u8; EVENT_BYTES];
            while let Ok(mut guard) = device.readable().await {
                match guard.try_io(|d| d.get_ref().read(&mut event)) {
                    Ok(Ok(EVENT_BYTES)) if is_power_button(&event) => {
                        handle.event(EventKind::Stop, "power button");
                        return handle.request_stop(Stop::Shutdown(timeout(&handle)));
                    }
                    Ok(Ok(EVENT_BYTES)) | Err(_) => {}
                    Ok(_) => return,
                }
            }
        });
    }
}

/// Kills the remaining processes, syncs and unmounts disks, wipes them if that was requested, and powers off or reboots.
/// Returns only if reboot(2) fails.
///
/// In a PID namespace, the kernel instead kills init with SIGHUP for a reboot or SIGINT for a power-off. The machine's
/// supervisor uses the signal to distinguish the two.
pub async fn halt(handle: &Handle, stop: Stop, mode: Mode) {
    kill_stragglers().await;
    // Syncing and unmounting can take a long time on a slow disk, so use another thread to keep the agent responsive.
    blocking(move || {
        super::disks::fill::free_all();
        sync(mode);
        unmount_all(mode);
    })
    .await;
    handle.wipe().perform().await;
    let command = match stop {
        Stop::Shutdown(_) => RebootCommand::PowerOff,
        Stop::Reboot(_) => RebootCommand::Restart,
    };
    if getpid() != Pid::INIT {
        // This only happens in tests, where reboot(2) would take down the test host.
        return;
    }
    let error = reboot(command);
    print_console(format_args!("reboot: {error:?}"));
}

/// Returns all processes except this one and kernel threads.
fn other_processes() -> Vec<Pid> {
    let me = getpid();
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse().ok().and_then(Pid::from_raw))
        .filter(|pid| *pid != me)
        // Kernel threads and zombies have an empty command line.
        .filter(|pid| {
            fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).is_ok_and(|c| !c.is_empty())
        })
        .collect()
}

async fn kill_stragglers() {
    if getpid() != Pid::INIT {
        return;
    }
    for sig in [Signal::TERM, Signal::KILL] {
        for pid in other_processes() {
            let _ = kill_process(pid, sig);
        }
        let start = Instant::now();
        loop {
            let left = other_processes();
            let finishes =
                || sig == Signal::TERM && start.elapsed() < POD_GRACE && left.iter().any(needs_pod_grace);
            if left.is_empty() || start.elapsed() > STRAGGLER_GRACE && !finishes() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Returns whether a process belongs to a pod and handles SIGTERM.
fn needs_pod_grace(pid: &Pid) -> bool {
    let read =
        |name: &str| fs::read_to_string(format!("/proc/{}/{name}", pid.as_raw_nonzero())).unwrap_or_default();
    read("cgroup").contains("/kubepods") && handles_term(&read("status"))
}

/// Returns whether the `SigCgt` mask in `/proc/PID/status` includes SIGTERM; see proc_pid_status(5).
fn handles_term(status: &str) -> bool {
    let caught = status.lines().find_map(|l| l.strip_prefix("SigCgt:"));
    let mask = caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask & 1 << (Signal::TERM.as_raw() - 1) != 0
}

/// Unmounts disk filesystems in reverse order and remounts the root read-only.
fn unmount_all(mode: Mode) {
    if getpid() != Pid::INIT {
        return;
    }
    for mount in mounts::current().iter().rev() {
        if ["ext4", "xfs", "btrfs"].contains(&mount.filesystem.as_str()) && mount.at != Path::new("/") {
            let _ = unmount(&mount.at, UnmountFlags::empty());
        }
    }
    let _ = mount_remount("/", MountFlags::RDONLY, c"");
    // The filesystem under the overlay has no path.
    if mode == Mode::Vm && remount_all_read_only().is_ok_and(|has_finished| !has_finished) {
        print_console(format_args!("warning: timed out remounting the disks read-only"));
    }
    sync(mode);
}

/// Writes the node's cached data to its disks. In a namespace, sync(2) would also save the unsynced data of all other
/// nodes from their next power cut.
fn sync(mode: Mode) {
    if mode == Mode::Vm {
        return rustix::fs::sync();
    }
    let own = |mount: &&Mount| mount.at == Path::new("/") || mount.source.starts_with("/dev/");
    let mut synced = BTreeSet::new();
    for mount in mounts::current().iter().filter(own) {
        if !synced.contains(&mount.device) && files::sync_filesystem(&mount.at).is_ok() {
            synced.insert(mount.device.clone());
        }
    }
}

/// Remounts all filesystems with SysRq, and returns whether that finished in time. The kernel does it in the background,
/// and reports the end only in its log.
fn remount_all_read_only() -> std::io::Result<bool> {
    let log = fs::File::open("/dev/kmsg").and_then(|log| {
        rustix::io::ioctl_fionbio(&log, true)?;
        rustix::fs::seek(&log, rustix::fs::SeekFrom::End(0))?;
        Ok(log)
    });
    fs::write("/proc/sysrq-trigger", "u")?;
    // Each read returns one record, and fails if that does not fit.
    let (mut log, mut record) = (log?, [0; 8192]);
    let finished = poll_until_blocking(REMOUNT_TIMEOUT, Duration::from_millis(2), || {
        while let Ok(length @ 1..) = log.read(&mut record) {
            if String::from_utf8_lossy(&record[..length]).contains("Emergency Remount complete") {
                return Some(());
            }
        }
        None
    });
    Ok(finished.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sigterm_handler_is_detected() {
        // The masks of a shell with `trap … TERM`, and of `sleep`.
        assert!(handles_term("Name:\tsh\nSigIgn:\t0000000000000000\nSigCgt:\t0000000000014002\n"));
        assert!(!handles_term("SigCgt:\t0000000000000000\n") && !handles_term(""));
    }

    #[test]
    fn the_power_button_is_distinguished_from_other_events() {
        let mut event = [0u8; EVENT_BYTES];
        event[16..18].copy_from_slice(&1u16.to_ne_bytes());
        event[18..20].copy_from_slice(&116u16.to_ne_bytes());
        event[20..24].copy_from_slice(&1i32.to_ne_bytes());
        assert!(is_power_button(&event));
        event[20] = 0;
        assert!(!is_power_button(&event), "releasing the button is ignored");
        event[18] = 30;
        assert!(!is_power_button(&event));
    }
}
