//! Reapplies at boot the kernel modules and sysctls that `stead fleet sysctl apply` recorded for the cluster's
//! instances.
//!
//! The files are stored next to the engine's state, so they persist whenever it does. A namespace node shares the
//! host's kernel, so it loads no modules and only sets namespaced sysctls.

use crate::{
    handle::Handle,
    sys::{command, sysctl},
};
use std::{fs, path::Path, time::Duration};
use stead_core::sysctl::{MODULES_FILE, SYSCTL_FILE, parse_modules, parse_parameters};
use stead_os::Program;
use stead_os::chain;

const MODPROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Loads the modules first, because they can add sysctls, and then sets the sysctls. Failures become warnings.
pub async fn apply(directory: &Path, in_namespace: bool, handle: &Handle) {
    // Most nodes have neither file.
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap_or_default();
    let modules = parse_modules(&read(MODULES_FILE));
    if !modules.is_empty() && !in_namespace {
        let load = Program::new("modprobe").args(["-a", "--"]).args(modules);
        if let Err(e) = command::run(&load, MODPROBE_TIMEOUT, handle.reaper()).await {
            handle
                .warn_unmet(format!("cannot load the kernel modules that instances require: {}", chain(&e)));
        }
    }
    for (key, setting) in parse_parameters(&read(SYSCTL_FILE)) {
        if let Err(e) = sysctl::set(&key, &setting.value, in_namespace) {
            handle.warn_unmet(chain(&e));
        }
    }
}
