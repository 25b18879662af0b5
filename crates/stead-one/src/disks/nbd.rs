//! Selects network block devices and connects them with qemu-nbd or rbd-nbd.
//!
//! Connecting a device takes a while, and the device appears free until the connection is established. A script
//! therefore holds a lock on the device until then. This module does not create or delete images.

use super::{DiskError, program, step::Cache};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{PathContext, command, poll::Poller};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for a device to report its size after it is connected or its image is grown.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a disconnected qemu-nbd to flush its cache and exit. It is never killed, because that would
/// leave the image partly written.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of devices to scan. The kernel creates 16 unless `nbds_max` is set.
const MAX_DEVICES: u32 = 256;

/// The tool that will serve a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Qemu,
    Rbd,
}

/// An nbd device that is not connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FreeDevice {
    /// The device path, such as `/dev/nbd0`.
    pub device: PathBuf,
    /// True if the kernel would send NBD_CMD_WRITE_ZEROES on this device.
    pub write_zeroes: bool,
}

/// Returns the devices that `program` may use, in order of preference.
///
/// Once a server that supports WRITE_ZEROES, such as qemu-nbd, has used a device, the kernel keeps sending that command
/// on the device (observed with Linux 6.12). rbd-nbd logs the command as unsupported and stops responding (observed
/// with Ceph 18.2). Writers then hang until the host is reset.
///
/// rbd-nbd therefore gets only devices that qemu-nbd has never used. They are ordered lowest number first, as rbd-nbd
/// itself would choose them. qemu-nbd gets the devices that it has used before first, then the remaining devices,
/// highest number first.
pub fn candidates(program: Server, free: &[FreeDevice]) -> Vec<PathBuf> {
    let devices =
        |zeroes: bool| free.iter().filter(move |f| f.write_zeroes == zeroes).map(|f| f.device.clone());
    match program {
        Server::Qemu => devices(true).chain(devices(false).rev()).collect(),
        Server::Rbd => devices(false).collect(),
    }
}

/// The result of looking for a free nbd device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Availability {
    /// The nbd module is not loaded.
    #[default]
    NoModule,
    /// No suitable device is free.
    NoneFree,
    Device(PathBuf),
}

/// Finds a device for `program` and locks it with a file in the directory `locks`. Other scripts cannot take the device
/// while the returned file is open.
pub(super) fn reserve(program: Server, locks: &Path) -> Result<(Availability, Option<fs::File>), DiskError> {
    if !sysfs_dir("nbd0").exists() {
        return Ok((Availability::NoModule, None));
    }
    fs::create_dir_all(locks).at("create", locks)?;
    for device in candidates(program, &free_devices()) {
        let name = device.file_name().unwrap_or_default();
        let path = locks.join(name);
        let lock = fs::File::create(&path).at("open", &path)?;
        let locked = rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_ok();
        // Check again, because the previous lock holder may have connected the device.
        if locked && name.to_str().is_some_and(is_free) {
            return Ok((Availability::Device(device), Some(lock)));
        }
    }
    Ok((Availability::NoneFree, None))
}

fn free_devices() -> Vec<FreeDevice> {
    let names = (0..MAX_DEVICES).map(|n| format!("nbd{n}"));
    let free = names.filter(|name| Path::new("/dev").join(name).exists() && is_free(name));
    free.map(|name| {
        let max_bytes = fs::read_to_string(sysfs_dir(&name).join("queue/write_zeroes_max_bytes"));
        FreeDevice {
            device: Path::new("/dev").join(&name),
            write_zeroes: max_bytes.is_ok_and(|bytes| bytes.trim() != "0"),
        }
    })
    .collect()
}

fn is_free(name: &str) -> bool {
    let sys = sysfs_dir(name);
    !sys.join("pid").exists() && fs::read_to_string(sys.join("size")).is_ok_and(|s| s.trim() == "0")
}

fn sysfs_dir(name: &str) -> PathBuf {
    Path::new("/sys/block").join(name)
}

fn device_sysfs_dir(device: &Path) -> PathBuf {
    Path::new("/sys/block").join(device.file_name().unwrap_or_default())
}

fn qemu_arguments(image: &Path, device: &Path, cache: Option<&Cache>, readonly: bool) -> Vec<String> {
    let mut arguments =
        vec![format!("--connect={}", device.display()), "--format=qcow2".into(), "--discard=unmap".into()];
    if let Some(cache) = cache {
        arguments.push(format!("--cache={}", cache.0));
    }
    if readonly {
        arguments.push("--read-only".into());
    }
    arguments.push(image.display().to_string());
    arguments
}

/// Connects a qcow2 image to `device` and waits until the device is usable.
pub(super) fn connect(
    image: &Path,
    device: &Path,
    cache: Option<&Cache>,
    readonly: bool,
) -> Result<(), DiskError> {
    program("qemu-nbd").args(qemu_arguments(image, device, cache, readonly)).run()?;
    wait_for_size(device, 1)
}

/// Waits until the device reports at least `size_bytes`.
fn wait_for_size(device: &Path, size_bytes: u64) -> Result<(), DiskError> {
    let poller = Poller::new(CONNECT_TIMEOUT, POLL_INTERVAL);
    while device_size(device) < size_bytes {
        if !poller.wait_blocking() {
            return Err(DiskError::SizeTimeout(device.to_owned()));
        }
    }
    Ok(())
}

/// Returns the size of a device in bytes, or 0 if it is not connected.
fn device_size(device: &Path) -> u64 {
    let sectors = fs::read_to_string(device_sysfs_dir(device).join("size")).unwrap_or_default();
    // sysfs reports the size in 512-byte sectors, regardless of the device's block size.
    sectors.trim().parse::<u64>().unwrap_or_default() * 512
}

/// Disconnects `device` if it is connected to `image`. A connection to any other image is left alone.
pub(super) fn disconnect(device: &Path, image: &Path) -> Result<(), DiskError> {
    let Ok(pid) = fs::read_to_string(device_sysfs_dir(device).join("pid")) else { return Ok(()) };
    // sysfs reports the ID of the nbd client thread, which exits before its process closes the image. Wait for the
    // process instead.
    let status = fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap_or_default();
    let Some(process) = parse_tgid(&status) else { return Ok(()) };
    let serves_image = || {
        let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(&*image.to_string_lossy())
    };
    if !serves_image() {
        return Ok(());
    }
    program("qemu-nbd").arg("--disconnect").arg(device).run()?;
    // Wait for qemu-nbd to exit, so that the transfer driver or the next deploy finds the image flushed and unlocked.
    let poller = Poller::new(DISCONNECT_TIMEOUT, POLL_INTERVAL);
    while serves_image() {
        if !poller.wait_blocking() {
            return Err(DiskError::DisconnectTimeout { pid: process, image: image.to_owned() });
        }
    }
    Ok(())
}

/// Extracts the process ID (Tgid) from a thread's `/proc/<id>/status`.
fn parse_tgid(status: &str) -> Option<u32> {
    status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok())
}

/// Returns the options that Ceph's tools need to connect to an image's cluster.
fn rbd_connection_args(user: Option<&str>, conf: Option<&Path>) -> impl Iterator<Item = String> {
    let conf = conf.map(|conf| ["--conf".to_owned(), conf.display().to_string()]);
    let user = user.map(|user| ["--id".to_owned(), user.to_owned()]);
    conf.into_iter().chain(user).flatten()
}

fn rbd_arguments(
    image: &str,
    device: Option<&Path>,
    user: Option<&str>,
    conf: Option<&Path>,
    readonly: bool,
) -> Vec<String> {
    let mut arguments = vec!["map".to_owned()];
    if let Some(device) = device {
        arguments.extend(["--device".to_owned(), device.display().to_string()]);
    }
    arguments.extend(rbd_connection_args(user, conf));
    if readonly {
        arguments.push("--read-only".to_owned());
    }
    arguments.push(image.to_owned());
    arguments
}

/// Maps a Ceph image and returns its device. If `device` is `None`, rbd-nbd loads the module and picks a device.
pub(super) fn map_rbd(
    image: &str,
    device: Option<&Path>,
    user: Option<&str>,
    conf: Option<&Path>,
    readonly: bool,
) -> Result<PathBuf, DiskError> {
    let output = program("rbd-nbd").args(rbd_arguments(image, device, user, conf, readonly)).run()?.text();
    Ok(PathBuf::from(output.trim()))
}

/// Grows the Ceph image that is mapped to `device`, unless it is already large enough. rbd-nbd reports the new size to
/// the kernel.
pub(super) fn grow_rbd(
    image: &str,
    device: &Path,
    user: Option<&str>,
    conf: Option<&Path>,
    size_mib: u64,
) -> Result<(), DiskError> {
    if device_size(device) < size_mib << 20 {
        program("rbd").args(rbd_grow_arguments(image, user, conf, size_mib)).run()?;
    }
    wait_for_size(device, size_mib << 20)
}

fn rbd_grow_arguments(image: &str, user: Option<&str>, conf: Option<&Path>, size_mib: u64) -> Vec<String> {
    let mut arguments = vec!["resize".to_owned(), "--no-progress".to_owned(), format!("--size={size_mib}M")];
    arguments.extend(rbd_connection_args(user, conf));
    arguments.push(image.to_owned());
    arguments
}

/// Unmaps a Ceph image from every device that it is mapped to.
pub(super) fn unmap_rbd(image: &str) -> Result<(), DiskError> {
    // If rbd-nbd is not installed, the image cannot have been mapped.
    if command::find("rbd-nbd").is_none() {
        return Ok(());
    }
    let output = program("rbd-nbd").args(["list-mapped", "--format", "json"]).run()?.text();
    for device in rbd_devices(&output, image) {
        program("rbd-nbd").args(["unmap", &device]).run()?;
    }
    Ok(())
}

/// Returns the devices that the output of `rbd-nbd list-mapped` lists for `image`.
fn rbd_devices(output: &str, image: &str) -> Vec<String> {
    let list: Vec<serde_json::Map<String, serde_json::Value>> =
        serde_json::from_str(output).unwrap_or_default();
    let text = |m: &serde_json::Map<String, serde_json::Value>, key: &str| {
        m.get(key).and_then(|v| v.as_str()).unwrap_or_default().to_owned()
    };
    list.iter()
        .filter(|m| {
            let parts = [text(m, "pool"), text(m, "namespace"), text(m, "image")];
            parts.into_iter().filter(|p| !p.is_empty()).collect::<Vec<_>>().join("/") == image
        })
        .map(|m| text(m, "device"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rbd_avoids_devices_that_qemu_used() {
        let free = [("/dev/nbd0", false), ("/dev/nbd2", true), ("/dev/nbd3", false), ("/dev/nbd4", true)];
        let free = free.map(|(device, zeroes)| FreeDevice { device: device.into(), write_zeroes: zeroes });
        let names = |program| {
            let devices = candidates(program, &free);
            devices.iter().map(|d| d.display().to_string()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names(Server::Qemu), "/dev/nbd2 /dev/nbd4 /dev/nbd3 /dev/nbd0");
        assert_eq!(names(Server::Rbd), "/dev/nbd0 /dev/nbd3");
    }

    #[test]
    fn tool_arguments() {
        let cache = Cache("none".into());
        insta::assert_snapshot!(
            qemu_arguments(Path::new("/ds/0/7/disk.0"), Path::new("/dev/nbd3"), Some(&cache), true).join(" "),
            @"--connect=/dev/nbd3 --format=qcow2 --discard=unmap --cache=none --read-only /ds/0/7/disk.0"
        );
        let (device, conf) = (Path::new("/dev/nbd1"), Path::new("/etc/ceph/two.conf"));
        insta::assert_snapshot!(
            rbd_arguments("one/one-7-54-0", Some(device), Some("libvirt"), Some(conf), false).join(" "),
            @"map --device /dev/nbd1 --conf /etc/ceph/two.conf --id libvirt one/one-7-54-0"
        );
        insta::assert_snapshot!(rbd_arguments("one/x", None, None, None, true).join(" "), @"map --read-only one/x");
        insta::assert_snapshot!(
            rbd_grow_arguments("one/x", Some("libvirt"), Some(conf), 64).join(" "),
            @"resize --no-progress --size=64M --conf /etc/ceph/two.conf --id libvirt one/x"
        );
        let output = r#"[{"id":"1","pool":"one","namespace":"","image":"one-7-54-0","snap":"-","device":"/dev/nbd0"},
                      {"id":"2","pool":"one","namespace":"","image":"one-7-54-01","snap":"-","device":"/dev/nbd1"}]"#;
        assert_eq!(rbd_devices(output, "one/one-7-54-0"), ["/dev/nbd0"]);
        assert_eq!(rbd_devices("", "one/x"), Vec::<String>::new());
    }

    #[test]
    fn tgid_is_parsed_from_thread_status() {
        let thread =
            "Name:\tqemu-nbd\nUmask:\t0022\nState:\tD (disk sleep)\nTgid:\t1106\nNgid:\t0\nPid:\t1109\n";
        assert_eq!(parse_tgid(thread), Some(1106));
        // The status is empty if the thread has already exited.
        assert_eq!(parse_tgid(""), None);
        let own = fs::read_to_string("/proc/thread-self/status").unwrap();
        assert_eq!(parse_tgid(&own), Some(std::process::id()));
    }
}
