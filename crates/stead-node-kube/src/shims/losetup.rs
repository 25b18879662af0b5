//! Attaches and detaches the loop device with which the kubelet locks each volume that has `volumeMode: Block`.
//!
//! Loop devices belong to the host's kernel. The real losetup fails because a new device has no node in the machine's
//! /dev, and its devices would outlive the machine. Here a device detaches itself when a holder process exits, which
//! also happens when the machine is killed.

use rustix::process::{Pid, Signal, kill_process};
use std::{
    ffi::OsString,
    fs,
    fs::File,
    io,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};
use stead_os::{LoopDevice, loop_device::Options, poll::poll_until_blocking};

const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns whether the invocation was one of the kubelet's, and has been carried out.
pub fn handle(arguments: &[OsString]) -> io::Result<bool> {
    match arguments {
        [flag, file] if flag == "-f" => attach(Path::new(file)).map(|()| true),
        [flag, device] if flag == "-d" => detach(Path::new(device)),
        _ => Ok(false),
    }
}

fn attach(file: &Path) -> io::Result<()> {
    let options = Options { autoclear: true, ..Options::default() };
    let device = LoopDevice::attach(file, &options).map_err(io::Error::other)?;
    let mut holder = Command::new("sleep");
    holder.arg("infinity").stdin(File::open(device.path())?).stdout(Stdio::null()).stderr(Stdio::null());
    holder.spawn().map(drop)
}

fn detach(device: &Path) -> io::Result<bool> {
    let holds = |process: &Path| fs::read_link(process.join("fd/0")).is_ok_and(|file| file == device);
    let Some(holder) = fs::read_dir("/proc")?.flatten().find(|process| holds(&process.path())) else {
        return Ok(false);
    };
    let pid = holder.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
    kill_process(pid.ok_or(io::ErrorKind::NotFound)?, Signal::KILL)?;
    let has_exited = || (!holder.path().exists()).then_some(());
    poll_until_blocking(DETACH_TIMEOUT, POLL_INTERVAL, has_exited).ok_or(io::ErrorKind::TimedOut)?;
    // The host may give the device to another machine next.
    fs::remove_file(device).map(|()| true)
}
