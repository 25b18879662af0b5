//! Exposes a qcow2 image as a raw file through a qemu-storage-daemon FUSE export.
//!
//! This module starts, controls and stops the daemon. [`super::plan`] chooses the paths of the daemon's files.

use super::{DiskError, mounts, program, step::Cache};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{
    PathContext, PathError, command,
    poll::poll_until_blocking,
    qmp::{BlockResize, Qmp, QmpError},
};

const DAEMON: &str = "qemu-storage-daemon";
/// The name of the image's block node in the daemon.
const NODE: &str = "disk";
/// How long to wait after SIGTERM before sending SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for connecting to the control socket. The daemon is already listening by the time it daemonises.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for growing an image. Only metadata is written, so the duration does not depend on the image size.
const GROW_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns true if this host has qemu-storage-daemon and FUSE.
pub(super) fn is_available() -> bool {
    command::find(DAEMON).is_some() && Path::new("/dev/fuse").exists()
}

/// Grows the exported image through the daemon's QMP socket `control`.
pub(super) async fn grow(control: &Path, size_bytes: u64) -> Result<(), DiskError> {
    let failed = |source: QmpError| DiskError::Daemon { control: control.to_owned(), source };
    let qmp = Qmp::connect(control, CONNECT_TIMEOUT).await.map_err(failed)?;
    let resize = BlockResize { node_name: NODE.to_owned(), size: size_bytes };
    qmp.execute(&resize, GROW_TIMEOUT).await.map_err(failed)?;
    Ok(())
}

/// Translates OpenNebula's CACHE attribute into QEMU cache options.
fn cache_options(cache: Option<&Cache>) -> serde_json::Value {
    let cache = cache.map_or("", |c| c.0.as_str());
    serde_json::json!({
        "direct": matches!(cache, "none" | "directsync"),
        "no-flush": cache == "unsafe",
    })
}

/// Starts a daemon that exports a qcow2 image as the file `at`.
pub(super) fn start(
    image: &Path,
    at: &Path,
    pidfile: &Path,
    control: &Path,
    cache: Option<&Cache>,
    readonly: bool,
) -> Result<(), DiskError> {
    fs::write(at, "").at("create", at)?;
    let file = serde_json::json!({
        "driver": "file", "node-name": "file", "filename": image, "read-only": readonly,
        "auto-read-only": false, "cache": cache_options(cache), "discard": "unmap",
    });
    let format = serde_json::json!({
        "driver": "qcow2", "node-name": NODE, "file": "file", "read-only": readonly, "discard": "unmap",
        "cache": cache_options(cache),
    });
    let export = serde_json::json!({
        "type": "fuse", "id": "export", "node-name": NODE, "mountpoint": at, "writable": !readonly,
        "growable": false,
    });
    let control = control.display().to_string();
    if control.contains(',') {
        return Err(DiskError::ControlSocketPath(control));
    }
    let pidfile = pidfile.display().to_string();
    let arguments = [
        "--daemonize".to_owned(),
        "--pidfile".to_owned(),
        pidfile,
        "--chardev".to_owned(),
        format!("socket,id=control,path={control},server=on,wait=off"),
        "--monitor".to_owned(),
        "chardev=control".to_owned(),
        "--blockdev".to_owned(),
        file.to_string(),
        "--blockdev".to_owned(),
        format.to_string(),
        "--export".to_owned(),
        export.to_string(),
    ];
    program(DAEMON).args(arguments).run()?;
    Ok(())
}

/// Stops the daemon that exports `at`, if it is still running, and removes its files.
pub(super) fn stop(pidfile: &Path, at: &Path) -> Result<(), DiskError> {
    let pid = fs::read_to_string(pidfile).ok().and_then(|t| t.trim().parse::<i32>().ok());
    // The PID may have been reused, so check the process's command line.
    let is_daemon = |pid: i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(&*at.to_string_lossy())
    };
    if let Some(pid) = pid.filter(|pid| is_daemon(*pid))
        && let Some(process) = Pid::from_raw(pid)
    {
        let _ = kill_process(process, Signal::TERM);
        while poll_until_blocking(STOP_TIMEOUT, POLL_INTERVAL, || (!is_daemon(pid)).then_some(())).is_none() {
            let _ = kill_process(process, Signal::KILL);
        }
    }
    mounts::detach(at)?;
    for path in [at.to_owned(), pidfile.to_owned(), control_socket(pidfile)] {
        match fs::remove_file(&path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(PathError::new("remove", &path)(e).into());
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the path of the control socket that belongs to a PID file.
pub(super) fn control_socket(pidfile: &Path) -> PathBuf {
    pidfile.with_extension("control")
}
