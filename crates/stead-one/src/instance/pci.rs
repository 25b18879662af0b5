//! Translates PCI passthrough into container devices. A container cannot own a PCI device, so it gets the device nodes
//! that the host's driver provides.

use crate::document::Pci;
use serde::Serialize;
use std::path::{Path, PathBuf};
use stead_incus::types::{Config, Devices};

/// The PCI base class of display controllers.
const DISPLAY: &str = "03";

/// A PCI device on the host, as found in sysfs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HostPci {
    /// The class in sysfs notation, such as `0x030000`.
    pub class: String,
    /// True if the device's driver provides a DRM graphics device.
    pub graphics: bool,
    /// The character devices that the device's driver provides.
    #[serde(rename = "characters")]
    pub char_devices: Vec<PathBuf>,
}

/// A PCI device cannot be passed to the instance.
#[derive(Debug, thiserror::Error)]
pub enum PciError {
    #[error("PCI device {0} not found on this host")]
    NotFound(String),
    #[error(
        "cannot pass PCI device {address} (class {class}) to a container: its host driver provides no GPU \
         or character device"
    )]
    NoNode { address: String, class: String },
}

/// Builds the engine devices for one PCI device.
pub(super) fn devices(pci: &Pci, host: Option<&HostPci>) -> Result<Devices, PciError> {
    let host = host.ok_or_else(|| PciError::NotFound(pci.address.clone()))?;
    let name = |n: usize| format!("pci-{}-{n}", pci.address.replace([':', '.'], "-"));
    let is_display = host.class.trim_start_matches("0x").starts_with(DISPLAY);
    if is_display && host.graphics {
        let gpu = [("type", "gpu"), ("gputype", "physical"), ("pci", pci.address.as_str())];
        let gpu: Config = gpu.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        return Ok(Devices::from([(name(0), gpu)]));
    }
    if host.char_devices.is_empty() {
        return Err(PciError::NoNode { address: pci.address.clone(), class: host.class.clone() });
    }
    let unix_char = |path: &PathBuf| {
        let path = path.display().to_string();
        Config::from([
            ("type".to_owned(), "unix-char".to_owned()),
            ("source".to_owned(), path.clone()),
            ("path".to_owned(), path),
        ])
    };
    Ok(host.char_devices.iter().enumerate().map(|(n, path)| (name(n), unix_char(path))).collect())
}

impl HostPci {
    /// Reads the device at `address` from the sysfs tree at `sys`. Returns `None` if there is no such device.
    pub fn observe(sys: &Path, address: &str) -> Option<Self> {
        let device = sys.join("bus/pci/devices").join(address);
        let class = std::fs::read_to_string(device.join("class")).ok()?.trim().to_owned();
        let mut characters = Vec::new();
        collect_nodes(&device, 0, &mut characters);
        characters.sort();
        Some(Self { class, graphics: device.join("drm").is_dir(), char_devices: characters })
    }
}

/// Collects the character device nodes under a sysfs directory. A node is a subdirectory with a `dev` file and a
/// DEVNAME in its `uevent`.
fn collect_nodes(directory: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    // Nodes are at device/class/node, with at most one bus level in between.
    const MAX_DEPTH: usize = 4;
    if depth > MAX_DEPTH || found.len() >= 64 {
        return;
    }
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        // Skip symlinks, which lead to other devices, and `block`, which has no character devices.
        if !entry.file_type().is_ok_and(|t| t.is_dir()) || entry.file_name() == "block" {
            continue;
        }
        if path.join("dev").is_file()
            && let Ok(uevent) = std::fs::read_to_string(path.join("uevent"))
            && let Some(name) = uevent.lines().find_map(|l| l.strip_prefix("DEVNAME="))
            && !name.contains("..")
        {
            found.push(Path::new("/dev").join(name));
        }
        collect_nodes(&path, depth + 1, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn character_devices_are_found_in_sysfs() {
        let sys = tempfile::tempdir().unwrap();
        let device = sys.path().join("bus/pci/devices/0000:01:00.0");
        let node = device.join("qat/qat_dev0");
        fs::create_dir_all(&node).unwrap();
        fs::create_dir_all(device.join("block/nvme0n1")).unwrap();
        fs::write(device.join("class"), "0x0b4000\n").unwrap();
        fs::write(node.join("dev"), "240:0\n").unwrap();
        fs::write(node.join("uevent"), "MAJOR=240\nMINOR=0\nDEVNAME=qat_dev0\n").unwrap();
        fs::write(device.join("block/nvme0n1/dev"), "259:0\n").unwrap();
        fs::write(device.join("block/nvme0n1/uevent"), "DEVNAME=nvme0n1\n").unwrap();
        let found = HostPci::observe(sys.path(), "0000:01:00.0").unwrap();
        assert_eq!(found.char_devices, [Path::new("/dev/qat_dev0")]);
        assert!(!found.graphics);
        assert_eq!(HostPci::observe(sys.path(), "0000:02:00.0"), None);
    }
}
