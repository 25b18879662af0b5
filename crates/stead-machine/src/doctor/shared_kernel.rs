//! Checks of the kernel settings that namespace nodes share with the host, and cannot change.

use super::{Check, Facts, Verdict, check};
use crate::host;
use std::fs;

/// Enough for three nodes with a hundred containers each. On cgroup v2, containerd uses one for each container.
const ENOUGH_INOTIFY: u64 = 400;
/// Only Ubuntu's kernels have this setting.
const RESTRICT_UNCONFINED: &str = "kernel.apparmor_restrict_unprivileged_unconfined";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelSettings {
    /// `None` if it is unknown.
    pub free_inotify_instances: Option<u64>,
    /// Whether AppArmor confines the unprivileged processes that change their profile.
    pub restricts_unconfined: bool,
}

impl KernelSettings {
    pub(super) fn observe() -> Self {
        let restriction = fs::read_to_string(format!("/proc/sys/{}", RESTRICT_UNCONFINED.replace('.', "/")));
        Self {
            free_inotify_instances: host::free_inotify_instances(),
            restricts_unconfined: restriction.is_ok_and(|value| value.trim() == "1"),
        }
    }
}

fn fix(facts: &Facts, setting: &str) -> String {
    format!("run `{}sysctl {setting}` and persist the setting in /etc/sysctl.d", facts.sudo())
}

pub(super) fn inotify(facts: &Facts) -> Option<Check> {
    let free = facts.kernel_settings.free_inotify_instances?;
    let (verdict, impact) = match free >= ENOUGH_INOTIFY {
        true => (Verdict::Ok, ""),
        false => (Verdict::Warn, ": with many pods, Kubernetes nodes fail with \"too many open files\""),
    };
    let fix = fix(facts, "fs.inotify.max_user_instances=8192");
    Some(check("inotify", verdict, format!("{free} instances are free{impact}"), Some(&fix)))
}

/// Returns nothing unless the kernel has the restriction.
pub(super) fn apparmor(facts: &Facts) -> Option<Check> {
    let detail = format!("{RESTRICT_UNCONFINED} is set: services in unprivileged containers may fail");
    let fix = fix(facts, &format!("{RESTRICT_UNCONFINED}=0"));
    facts.kernel_settings.restricts_unconfined.then(|| check("apparmor", Verdict::Warn, detail, Some(&fix)))
}
