//! Reports whether the member's containers get AppArmor profiles and lxcfs.
//!
//! The engine checks for AppArmor once, when its daemon starts, and its API does not return the result. It records a
//! warning for some causes, but a member loses its warnings when it joins a cluster. The daemon's log has every cause,
//! so the result is read from there. The node's own checks explain the cause, and cover a daemon that logs elsewhere.

use std::{
    fs,
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};
use stead_init::{handle::Handle, lxcfs, sys::blocking::blocking};
use stead_os::command::PATH;
use stead_spec::{
    agent::{ContainerFeatures, FeatureStatus, ServiceState, ServiceStatus},
    apparmor::{FILESYSTEM, PARSER},
};
use tokio::sync::Mutex;

/// Contains `Y` if the kernel has AppArmor and it is active.
const KERNEL_PARAMETER: &str = "/sys/module/apparmor/parameters/enabled";
/// The beginnings of the messages that `initAppArmor` logs in Incus and LXD.
const DISABLED_MESSAGES: [&str; 2] =
    ["AppArmor support has been ", "Per-container AppArmor profiles are disabled "];

/// Determines the [`ContainerFeatures`], once for each daemon process.
#[derive(Debug)]
pub(super) struct Detector {
    /// The log of the daemon's service.
    log: PathBuf,
    last: Mutex<Detection>,
}

#[derive(Debug)]
struct Detection {
    /// The daemon's PID and its result.
    apparmor: Option<(i64, FeatureStatus)>,
    /// The length of the log that belongs to earlier boots and earlier daemons.
    offset: u64,
}

impl Detector {
    /// Call this before the daemon starts.
    pub(super) fn new(log: PathBuf) -> Self {
        let offset = fs::metadata(&log).map_or(0, |file| file.len());
        Self { log, last: Mutex::new(Detection { apparmor: None, offset }) }
    }

    /// Returns the features of the daemon with this PID, whose API must have responded. Waits for lxcfs, so that the
    /// engine is not reported as online before its containers can use it.
    pub(super) async fn detect(&self, pid: i64, handle: &Handle) -> ContainerFeatures {
        lxcfs::settled(handle).await;
        let mut last = self.last.lock().await;
        let apparmor = match &last.apparmor {
            Some((known, status)) if *known == pid => status.clone(),
            _ => {
                let (log, offset) = (self.log.clone(), last.offset);
                let ((text, offset), node) =
                    blocking(move || (read_from(&log, offset), NodeFacts::observe())).await;
                let status = apparmor_status(disabled_message(&text), node);
                *last = Detection { apparmor: Some((pid, status.clone())), offset };
                status
            }
        };
        ContainerFeatures { apparmor, lxcfs: lxcfs_status(handle.service(lxcfs::SERVICE), lxcfs::is_mounted) }
    }
}

/// Returns the text after `offset` and the length of the log. Returns the whole log if it has been rotated.
fn read_from(log: &Path, offset: u64) -> (String, u64) {
    let Ok(mut file) = fs::File::open(log) else { return (String::new(), 0) };
    let start = if file.metadata().is_ok_and(|file| file.len() >= offset) { offset } else { 0 };
    let mut bytes = Vec::new();
    let _ = file.seek(SeekFrom::Start(start)).and_then(|_| file.read_to_end(&mut bytes));
    (String::from_utf8_lossy(&bytes).into_owned(), start + bytes.len() as u64)
}

/// Returns the first message in which the daemon reports that it does not confine containers.
fn disabled_message(log: &str) -> Option<&str> {
    log.lines().find_map(|line| {
        let start = DISABLED_MESSAGES.iter().find_map(|message| line.find(message))?;
        line[start..].split('"').next().map(str::trim_end)
    })
}

/// What an engine needs from the node in order to use AppArmor.
#[derive(Debug, Clone, Copy)]
struct NodeFacts {
    kernel: bool,
    parser: bool,
    securityfs: bool,
}

impl NodeFacts {
    fn observe() -> Self {
        Self {
            kernel: fs::read_to_string(KERNEL_PARAMETER).is_ok_and(|value| value.trim() == "Y"),
            parser: PATH.split(':').any(|dir| Path::new(dir).join(PARSER).exists()),
            securityfs: Path::new(FILESYSTEM).is_dir(),
        }
    }
}

fn apparmor_status(logged: Option<&str>, node: NodeFacts) -> FeatureStatus {
    match (node, logged) {
        (NodeFacts { kernel: false, .. }, _) => {
            FeatureStatus::inactive("AppArmor is not enabled in the kernel")
        }
        (NodeFacts { parser: false, .. }, _) => FeatureStatus::inactive(format!(
            "the image has no {PARSER}; add the package apparmor or update the image"
        )),
        (NodeFacts { securityfs: false, .. }, _) => {
            FeatureStatus::inactive("the node shares its host's kernel and has no AppArmor policy namespace")
        }
        (_, Some(message)) => FeatureStatus::inactive(format!("the engine reports: {message}")),
        (_, None) => FeatureStatus::ACTIVE,
    }
}

fn lxcfs_status(service: Option<ServiceStatus>, is_mounted: impl FnOnce() -> bool) -> FeatureStatus {
    match service {
        Some(ServiceStatus { state: ServiceState::Ready, .. }) => FeatureStatus::ACTIVE,
        Some(ServiceStatus { last_exit: Some(reason), .. }) => {
            FeatureStatus::inactive(format!("lxcfs is not running: {reason}"))
        }
        Some(_) => FeatureStatus::inactive("lxcfs is not ready"),
        None if is_mounted() => FeatureStatus::ACTIVE,
        None => FeatureStatus::inactive("the image does not run lxcfs"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPABLE: NodeFacts = NodeFacts { kernel: true, parser: true, securityfs: true };
    const NO_CAPABILITY: &str =
        "Per-container AppArmor profiles are disabled because the mac_admin capability is missing";

    #[test]
    fn the_engines_message_overrides_a_capable_node() {
        let log = format!(
            "+310 time=\"2026-11-21T07:16:31Z\" level=warning msg=\"{NO_CAPABILITY}\"\n\
             +312 time=\"2026-11-21T07:16:31Z\" level=warning msg=\" - AppArmor support has been disabled, x\"\n"
        );
        assert_eq!(
            apparmor_status(disabled_message(&log), CAPABLE),
            FeatureStatus::inactive(format!("the engine reports: {NO_CAPABILITY}"))
        );
        let unrelated =
            "+9 level=warning msg=\"Skipping AppArmor for dnsmasq due to raw.dnsmasq being set\"\n";
        assert_eq!(apparmor_status(disabled_message(unrelated), CAPABLE), FeatureStatus::ACTIVE);
    }

    #[test]
    fn a_silent_engine_on_an_incapable_node_is_not_reported_as_confining() {
        for (node, reason) in [
            (NodeFacts { kernel: false, parser: false, securityfs: false }, "not enabled in the kernel"),
            (NodeFacts { parser: false, securityfs: false, ..CAPABLE }, "no apparmor_parser"),
            (NodeFacts { securityfs: false, ..CAPABLE }, "no AppArmor policy namespace"),
        ] {
            let status = apparmor_status(None, node);
            assert!(
                !status.active && status.reason.as_ref().is_some_and(|r| r.contains(reason)),
                "{status:?}"
            );
        }
    }

    #[test]
    fn messages_of_earlier_daemons_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("incusd.log");
        assert_eq!(read_from(&log, 7), (String::new(), 0));
        fs::write(&log, "old\nnew\n").unwrap();
        assert_eq!(read_from(&log, 4), ("new\n".to_owned(), 8));
        fs::write(&log, "short\n").unwrap();
        assert_eq!(read_from(&log, 8), ("short\n".to_owned(), 6));
    }
}
