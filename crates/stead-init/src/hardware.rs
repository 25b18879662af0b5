//! Detects devices and loads their drivers. VMs load a fixed list of modules, and need this only for a NIC that is not virtio.
//!
//! [`Loader`] loads disk drivers from the initrd. [`load_drivers`] loads all others from the root filesystem, with the
//! image's `modprobe`.

use crate::{
    modules::{self, Module},
    state::BootState,
    sys::{command, reaper::Reaper},
};
use std::{collections::BTreeSet, fs, path::Path, time::Duration};
use stead_core::MacAddress;
use stead_os::{Program, poll::Poller};
use stead_spec::drivers::Drivers;

/// The sysfs directory that lists buses and their devices.
pub const BUSES: &str = "/sys/bus";
/// Timeout for `modprobe`. It is long because network card drivers may load firmware.
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest chain of drivers in which each one reveals the next one's device.
const MAX_ROUNDS: usize = 8;
/// How long a NIC may take to appear, for example on USB or after loading its firmware.
const NIC_TIMEOUT: Duration = Duration::from_secs(30);
const NIC_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the modalias of every device that the kernel has detected.
pub fn modaliases(buses: &Path) -> Vec<String> {
    let all = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let names = all(buses).flat_map(|bus| all(&bus.join("devices")).collect::<Vec<_>>());
    let names = names.filter_map(|device| modalias(&device));
    let names: BTreeSet<String> =
        names.map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect();
    names.into_iter().collect()
}

/// Some devices, such as eMMC and SD cards, have their modalias only in `uevent`.
fn modalias(device: &Path) -> Option<String> {
    fs::read_to_string(device.join("modalias")).ok().or_else(|| {
        let uevent = fs::read_to_string(device.join("uevent")).ok()?;
        uevent.lines().find_map(|line| line.strip_prefix("MODALIAS=")).map(str::to_owned)
    })
}

/// Loads drivers from the initrd. Call it repeatedly, because one driver can reveal devices that need another.
#[derive(Debug, Default)]
pub struct Loader {
    drivers: Drivers,
    tried: BTreeSet<String>,
}

impl Loader {
    /// Creates a loader from the initrd's driver list.
    pub fn new() -> Self {
        let list = fs::read_to_string(Path::new("/").join(Drivers::FILE)).unwrap_or_default();
        Self { drivers: Drivers::parse(&list), tried: BTreeSet::new() }
    }

    /// Loads drivers for the detected devices, skipping those already tried. Returns the errors.
    pub fn load(&mut self) -> Vec<String> {
        let devices = modaliases(Path::new(BUSES));
        let files: Vec<String> = self.drivers.files_for(&devices).into_iter().map(str::to_owned).collect();
        self.load_files(&files)
    }

    /// Loads a module by name, if the initrd has it.
    pub fn load_named(&mut self, module: &str) -> Vec<String> {
        let files = self.drivers.files_of(module).to_vec();
        self.load_files(&files)
    }

    fn load_files(&mut self, files: &[String]) -> Vec<String> {
        let new: Vec<Module> =
            files.iter().filter(|file| self.tried.insert((*file).clone())).map(Module::new).collect();
        modules::load(&new)
    }
}

/// Loads drivers from the root filesystem for all present devices, and for the devices that those drivers reveal.
pub async fn load_drivers(reaper: &Reaper) {
    let mut tried = BTreeSet::new();
    for _ in 0..MAX_ROUNDS {
        let mut devices = modaliases(Path::new(BUSES));
        devices.retain(|device| tried.insert(device.clone()));
        if devices.is_empty() {
            return;
        }
        // Ignore the result: modprobe fails for devices that have no driver at all.
        let program = Program::new("modprobe").args(["-a", "-b", "-q", "--"]).args(devices);
        let _ = command::run(&program, MODPROBE_TIMEOUT, reaper).await;
    }
}

/// Waits until the NICs with these MAC addresses exist, and loads drivers meanwhile. The network setup reports any NIC
/// that is still missing after [`NIC_TIMEOUT`].
pub async fn await_nics(macs: &[MacAddress], state: &mut BootState, reaper: &Reaper) {
    let poller = Poller::new(NIC_TIMEOUT, NIC_POLL_INTERVAL);
    for mac in macs.iter().filter(|mac| !has_nic(**mac)) {
        state.event(&format!("waiting for the NIC {mac}"));
        while !has_nic(*mac) && poller.wait().await {
            load_drivers(reaper).await;
        }
    }
}

fn has_nic(mac: MacAddress) -> bool {
    let links = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let mut addresses = links.filter_map(|link| fs::read_to_string(link.path().join("address")).ok());
    addresses.any(|address| address.trim() == mac.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_found_on_all_buses() {
        let dir = tempfile::tempdir().unwrap();
        for (device, name) in
            [("pci/devices/0", "pci:v1\n"), ("scsi/devices/1", "scsi:t-0x00\n"), ("pci/devices/2", "")]
        {
            fs::create_dir_all(dir.path().join(device)).unwrap();
            fs::write(dir.path().join(device).join("modalias"), name).unwrap();
        }
        fs::create_dir_all(dir.path().join("cpu/devices/3")).unwrap();
        let card = dir.path().join("mmc/devices/4");
        fs::create_dir_all(&card).unwrap();
        fs::write(card.join("uevent"), "MMC_TYPE=SD\nMODALIAS=mmc:block\n").unwrap();
        assert_eq!(modaliases(dir.path()), ["mmc:block", "pci:v1", "scsi:t-0x00"]);
    }

    #[test]
    fn a_driver_is_tried_once() {
        let mut loader = Loader::default();
        loader.drivers.add("a", vec!["/nowhere/a.ko".into()]);
        assert_eq!(loader.load_named("a").len(), 1);
        assert!(loader.load_named("a").is_empty() && loader.load_named("b").is_empty());
    }
}
