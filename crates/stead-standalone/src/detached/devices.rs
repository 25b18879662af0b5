//! Hotplugs devices and changes rate limits on an existing machine.
//!
//! Each change is applied to the running machine and saved for later starts. The backend does the actual hotplug.

use super::{Detached, record::MachineRecord};
use crate::{
    error::{Result, StandaloneError},
    resolve::{
        disk::{check_disk_unlocked, disk_serial, resolve_disk},
        nic::{mac_seed, resolve_link},
    },
};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_agent::{Client, exec::CommandOutput};
use stead_core::{Bytes, MacAddress};
use stead_files::{state, state::StateError};
use stead_machine::{
    MachineError, StandaloneMachine, backend,
    backend::{ChangedDevices, Device},
    machine::{Drive, Machine, Nic},
    stored, supervise,
};
use stead_spec::{
    agent::ExecRequest,
    machine::{DiskArg, NicArg, NicKind},
};
use tokio::time::timeout;

/// New limits for a machine's devices, in machine file syntax. Other device options cannot be changed.
#[derive(Debug, Default)]
pub struct Adjustment {
    /// Disks, identified by absolute path. The guest is also notified if the disk image was resized.
    pub disks: Vec<DiskArg>,
    /// NICs, identified by the tap or switch that they are connected to.
    pub nics: Vec<NicArg>,
    /// The amount of memory to reclaim from the guest.
    pub balloon: Option<Bytes>,
}

/// Devices to attach or detach, in machine file syntax. Disk paths must be absolute.
#[derive(Debug, Default)]
pub struct Devices {
    pub disks: Vec<DiskArg>,
    pub nics: Vec<NicArg>,
}

const NOT_ADJUSTABLE: &str =
    "options other than rate limits have no effect; detach and attach the device to change them";

/// Waits for the disk with serial `$1` and prints its device path. Also creates the disk's `by-serial` link, like the
/// links of the disks that were present at boot.
const FIND_DISK_SCRIPT: &str = r#"
tries=0
while [ $((tries += 1)) -le 120 ]; do
    for disk in /sys/block/*; do
        [ "$(cat "$disk/serial" 2>/dev/null)" = "$1" ] || continue
        ln -sfn "../../${disk##*/}" "/dev/disk/by-serial/$1" 2>/dev/null
        echo "/dev/${disk##*/}"
        exit 0
    done
    sleep 0.5
done
exit 1
"#;

/// Timeout for a query to the guest. It is short because the caller holds the lock on all machines.
const GUEST_QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// Time allowed for the guest to detect a new disk. PCI Express hotplug has a one-second delay, and an emulated guest
/// may be starved of CPU.
const DISK_DETECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Exits 0 if the disk with serial `$1` is mounted, used as swap, or held by another block device.
const DISK_IN_USE_SCRIPT: &str = r#"
for disk in /sys/block/*; do
    [ "$(cat "$disk/serial" 2>/dev/null)" = "$1" ] || continue
    name=${disk##*/}
    for holder in "$disk"/holders/* "$disk"/*/holders/*; do [ -e "$holder" ] && exit 0; done
    grep -qE "^/dev/$name[0-9]* " /proc/mounts /proc/swaps && exit 0
done
exit 1
"#;

impl Detached {
    /// Changes device limits. The change applies immediately if the machine is running, and persists. `warn` gets a
    /// message for each device with other options, which are ignored.
    pub async fn adjust(&self, adjustment: &Adjustment, warn: impl Fn(String)) -> Result<()> {
        let missing = |device| StandaloneError::NoDevice { name: self.name().clone(), device };
        let _lock = self.lock()?;
        let (mut record, spec) = (self.record()?, self.spec()?);
        let mut spec = spec.ok_or_else(|| StandaloneError::NotRunning(self.name().clone()))?;
        let mut changed = ChangedDevices::default();
        for word @ DiskArg { path, limits, .. } in &adjustment.disks {
            let at = record.file.disks.iter().position(|disk| record.base.join(&disk.path) == *path);
            let at = at.ok_or_else(|| missing(format!("disk {}", path.display())))?;
            let disk = &record.file.disks[at];
            if word.read_only && !disk.read_only
                || word.is_async && !disk.is_async
                || word.has_backing && !disk.has_backing
            {
                warn(format!("{word}: {NOT_ADJUSTABLE}"));
            }
            record.file.disks[at].limits = *limits;
            let drive = spec.drives.iter().position(|drive| drive.path == *path);
            let drive = drive.ok_or_else(|| missing(format!("drive {}", path.display())))?;
            spec.drives[drive].limits = *limits;
            changed.drives.push(drive);
        }
        let mut nics = record.file.nics();
        for word in &adjustment.nics {
            let matches = |at: &usize| {
                nics[*at].kind == word.kind && word.mac.is_none_or(|mac| mac == self.mac(&nics, *at))
            };
            let at = (0..nics.len()).find(matches);
            let at = at.ok_or_else(|| missing(format!("interface {word}")))?;
            let nic = &nics[at];
            if word.mtu.is_some() && word.mtu != nic.mtu
                || word.address.is_some() && word.address != nic.address
                || word.has_metadata && !nic.has_metadata
            {
                warn(format!("{word}: {NOT_ADJUSTABLE}"));
            }
            (nics[at].rx, nics[at].tx) = (word.rx, word.tx);
            let mac = self.mac(&nics, at);
            let nic = spec.nics.iter().position(|nic| nic.mac == mac);
            let nic = nic.ok_or_else(|| missing(format!("interface {mac}")))?;
            (spec.nics[nic].rx, spec.nics[nic].tx) = (word.rx, word.tx);
            changed.nics.push(nic);
        }
        if !adjustment.nics.is_empty() {
            record.file.nics = Some(nics);
        }
        if let Some(balloon) = adjustment.balloon {
            if spec.extras.balloon.is_none() {
                return Err(StandaloneError::NoBalloon(self.name().clone()));
            }
            if balloon >= spec.ram() {
                return Err(StandaloneError::BalloonTooLarge { balloon, memory: spec.ram() });
            }
            (record.file.balloon, spec.extras.balloon) = (Some(balloon), Some(balloon));
            changed.balloon = true;
        }
        backend::launch_plan(&spec).map_err(|e| self.change_failed(e))?;
        if supervise::observe(self.dir()).is_some() {
            backend::adjust(&spec, &changed).await.map_err(|e| self.change_failed(e))?;
        }
        self.save(Some(&spec), &record)
    }

    /// Attaches devices, using hotplug if the machine is running. The change persists.
    ///
    /// Returns the guest's device paths for the new disks, if the agent reports them.
    ///
    /// # Errors
    /// Stops at the first device that cannot be attached. Earlier devices stay attached.
    pub async fn attach(&self, devices: Devices, warn: impl Fn(String)) -> Result<Vec<String>> {
        let mut names = Vec::new();
        let _lock = self.lock()?;
        let (mut record, mut spec) = (self.record()?, self.running_spec()?);
        for word in devices.disks {
            let mut drive = resolve_disk(0, &word, &record.base)?;
            let is_same = |other: &Path| canonical(other) == canonical(&drive.path);
            let known = record.file.disks.iter().map(|disk| record.base.join(&disk.path));
            let used = spec.iter().flat_map(|spec| &spec.drives).map(|drive| drive.path.clone());
            if known.chain(used).any(|path| is_same(&path)) {
                return Err(StandaloneError::AlreadyAttached { name: self.name().clone(), path: drive.path });
            }
            check_disk_unlocked(&drive)?;
            let serials: Vec<String> = (0..record.file.disks.len()).map(|at| record.serial(at)).collect();
            let mut free = (0..).map(disk_serial).filter(|serial| !serials.contains(serial));
            drive.serial = free.next().unwrap_or_default();
            record.serials.insert(drive.path.clone(), drive.serial.clone());
            record.file.disks.push(word);
            let Some(spec) = &mut spec else {
                self.save(None, &record)?;
                continue;
            };
            drive.slot = Some(self.free_slot(spec)?);
            self.hotplug(spec, &record, Device::Drive(drive.clone())).await?;
            if let Ok(agent) = self.agent()
                && let Ok(Ok(Some(output))) =
                    timeout(DISK_DETECTION_TIMEOUT, run_script(&agent, FIND_DISK_SCRIPT, &drive.serial)).await
                && output.code == 0
            {
                names.push(output.stdout.trim().to_owned());
            }
        }
        for mut word in devices.nics {
            if matches!(&word.kind, NicKind::Tap(tap) if tap == "none") {
                return Err(StandaloneError::AttachNoNic);
            }
            if word.address.is_some() {
                return Err(StandaloneError::AttachStaticAddress(word.to_string()));
            }
            if word.has_metadata && record.file.metadata.is_none() {
                warn(format!("{word}: /allow-mmds has no effect, because the machine has no `metadata`"));
            } else if word.has_metadata && spec.is_some() {
                warn(format!("{word}: /allow-mmds has no effect until the machine is stopped and started"));
            }
            if word.kind == NicKind::User {
                return Err(StandaloneError::AttachUserNic);
            }
            let mut nics = record.file.nics();
            let taken: Vec<_> = spec.iter().flat_map(|spec| &spec.nics).map(|nic| nic.mac).collect();
            let own = (nics.len()..).map(|at| self.default_mac(at));
            let mac = word.mac.or_else(|| {
                own.into_iter()
                    .find(|mac| !taken.contains(mac) && !nics.iter().any(|nic| nic.mac == Some(*mac)))
            });
            let link = resolve_link(&word.kind, &record.base, &[])?;
            if let Some(mac) = mac.filter(|mac| taken.contains(mac)) {
                return Err(StandaloneError::DuplicateMac { name: self.name().clone(), mac });
            }
            let (mtu, rx, tx) = (word.mtu, word.rx, word.tx);
            // Pin the MAC address, so that it does not depend on the NIC's position at later starts.
            word.mac = mac;
            nics.push(word);
            record.file.nics = Some(nics);
            let (Some(spec), Some(mac)) = (&mut spec, mac) else {
                self.save(None, &record)?;
                continue;
            };
            let nic = Nic { mtu, rx, tx, slot: Some(self.free_slot(spec)?), ..Nic::new(mac, link) };
            self.hotplug(spec, &record, Device::Nic(nic)).await?;
        }
        Ok(names)
    }

    /// Detaches devices, using hot-unplug if the machine is running. The change persists.
    ///
    /// # Errors
    /// Fails if the guest does not release a device. Unless `force` is set, also fails if a disk is in use or the guest
    /// cannot confirm that it is unused.
    pub async fn detach(&self, devices: Devices, force: bool) -> Result<()> {
        let missing = |device| StandaloneError::NoDevice { name: self.name().clone(), device };
        let _lock = self.lock()?;
        let (mut record, mut spec) = (self.record()?, self.running_spec()?);
        for DiskArg { path, .. } in devices.disks {
            let at = record.file.disks.iter().position(|disk| record.base.join(&disk.path) == path);
            let at = at.ok_or_else(|| missing(format!("disk {}", path.display())))?;
            if let Some(spec) = &mut spec
                && let Some(drive) = spec.drives.iter().position(|drive| drive.path == path)
            {
                if !force {
                    self.check_disk_unused(&spec.drives[drive]).await?;
                }
                let device = Device::Drive(spec.drives[drive].clone());
                backend::detach(spec, &device).await.map_err(|e| self.change_failed(e))?;
                spec.drives.remove(drive);
            }
            // Default serials depend on a disk's position, so record the current serials of the disks after the removed
            // one.
            for later in at + 1..record.file.disks.len() {
                let (path, serial) = (record.base.join(&record.file.disks[later].path), record.serial(later));
                record.serials.insert(path, serial);
            }
            record.serials.remove(&path);
            record.file.disks.remove(at);
            self.save(spec.as_ref(), &record)?;
        }
        for word in devices.nics {
            let mut nics = record.file.nics();
            let matches =
                |nic: &NicArg| nic.kind == word.kind && word.mac.is_none_or(|mac| nic.mac == Some(mac));
            let at = nics.iter().position(matches).ok_or_else(|| missing(format!("interface {word}")))?;
            if let Some(spec) = &mut spec {
                let mac = self.mac(&nics, at);
                if let Some(nic) = spec.nics.iter().position(|nic| nic.mac == mac) {
                    let device = Device::Nic(spec.nics[nic].clone());
                    backend::detach(spec, &device).await.map_err(|e| self.change_failed(e))?;
                    spec.nics.remove(nic);
                }
            }
            nics.remove(at);
            // Default MAC addresses depend on a NIC's position, so record the current addresses of the NICs after the
            // removed one.
            for (index, nic) in nics.iter_mut().enumerate().skip(at) {
                nic.mac.get_or_insert_with(|| self.default_mac(index + 1));
            }
            record.file.nics = Some(nics);
            self.save(spec.as_ref(), &record)?;
        }
        Ok(())
    }

    /// Captures the machine's screen as a PNG image.
    pub async fn screenshot(&self) -> Result<Vec<u8>> {
        let _lock = self.lock()?;
        let spec = self.running_spec()?.ok_or_else(|| StandaloneError::NotRunning(self.name().clone()))?;
        if !spec.extras.screen {
            return Err(StandaloneError::NoDisplay(self.name().clone()));
        }
        let path = self.dir().join("screen.png");
        backend::screenshot(&spec, &path)
            .await
            .map_err(|e| StandaloneError::backend(self.name(), "show", e))?;
        let picture = fs::read(&path).map_err(StateError::io("read", &path));
        let _ = fs::remove_file(&path);
        Ok(picture?)
    }

    /// Returns the MAC address of the NIC at position `at` in the machine file.
    fn mac(&self, nics: &[NicArg], at: usize) -> MacAddress {
        nics[at].mac.unwrap_or_else(|| self.default_mac(at))
    }

    /// Returns the generated MAC address for the NIC at position `at`.
    fn default_mac(&self, at: usize) -> MacAddress {
        Nic::default_mac(&mac_seed(self.dir().parent().unwrap_or(self.dir()), self.name()), at)
    }

    /// Returns the spec if the machine is running. Fails if it is suspended.
    fn running_spec(&self) -> Result<Option<Machine>> {
        let spec = self.spec()?;
        if spec.as_ref().is_some_and(backend::is_suspended) {
            return Err(StandaloneError::Suspended(self.name().clone()));
        }
        Ok(spec.filter(|_| supervise::observe(self.dir()).is_some()))
    }

    fn change_failed(&self, error: MachineError) -> StandaloneError {
        StandaloneError::backend(self.name(), "change", error)
    }

    fn free_slot(&self, spec: &Machine) -> Result<u8> {
        backend::free_slot(spec).map_err(|e| self.change_failed(e))
    }

    /// Adds a device, which `record` already lists, to `spec` and to the running machine.
    ///
    /// The record is saved first, so that the device can still be detached if this command is killed.
    async fn hotplug(&self, spec: &mut Machine, record: &MachineRecord, device: Device) -> Result<()> {
        let (old_spec, old_record) = (spec.clone(), self.record()?);
        match device.clone() {
            Device::Drive(drive) => spec.drives.push(drive),
            Device::Nic(nic) => spec.nics.push(nic),
        }
        self.save(None, record)?;
        self.save(Some(spec), record)?;
        let Err(e) = backend::attach(spec, &device).await else { return Ok(()) };
        self.save(Some(&old_spec), &old_record)?;
        Err(self.change_failed(e))
    }

    fn save(&self, spec: Option<&Machine>, record: &MachineRecord) -> Result<()> {
        if let Some(spec) = spec {
            state::write_json(&stored::path(self.dir()), &StandaloneMachine(spec.clone()))?;
        }
        state::write_json(&self.record_file(), record)?;
        Ok(())
    }

    /// Fails unless the guest confirms that the disk is not in use.
    async fn check_disk_unused(&self, drive: &Drive) -> Result<()> {
        let unknown = || StandaloneError::DiskUseUnknown(drive.path.clone());
        let agent = self.agent().map_err(|_| unknown())?;
        let query = timeout(GUEST_QUERY_TIMEOUT, run_script(&agent, DISK_IN_USE_SCRIPT, &drive.serial));
        match query.await.map_err(|_| unknown())??.map(|output| output.code) {
            Some(1) => Ok(()),
            Some(0) => Err(StandaloneError::DiskInUse(drive.path.clone())),
            _ => Err(unknown()),
        }
    }
}

/// Runs a script in the guest with a disk serial as its argument. Returns `None` if the connection is lost.
async fn run_script(agent: &Client, script: &str, serial: &str) -> Result<Option<CommandOutput>> {
    Ok(agent.exec(&ExecRequest::new(["sh", "-c", script, "sh", serial])).await?.collect(b"").await.ok())
}

fn canonical(path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::format;
    use stead_files::Lock;
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn nic_is_recorded_before_the_hotplug_and_forgotten_if_it_fails() {
        let machines = tempfile::tempdir().unwrap();
        let machine = Detached::at(machines.path(), "web".parse().unwrap());
        let dir = machine.dir();
        let vm = serde_json::json!({
            "name": "web", "dir": dir, "arguments": "", "drives": [], "nics": [], "stop_timeout_s": 1,
        });
        let json = serde_json::json!({ "backend": "qemu", "vm": vm }).to_string();
        let StandaloneMachine(spec) = format::decode(json).unwrap();
        fs::create_dir(dir).unwrap();
        machine
            .save(Some(&spec), &MachineRecord::new(Default::default(), dir.into(), Default::default()))
            .unwrap();
        let _supervisor = Lock::take(&dir.join("lock"), Duration::ZERO).unwrap();
        let [qemu, _switch] =
            ["control.sock", "switch.sock"].map(|name| UnixListener::bind(dir.join(name)).unwrap());
        let attach = |mac: u8| {
            let mut nic: NicArg = "switch:switch.sock".parse().unwrap();
            nic.mac = Some(MacAddress([2, 0, 0, 0, 0, mac]));
            machine.attach(Devices { disks: Vec::new(), nics: vec![nic] }, drop)
        };
        let nics = || {
            let recorded = machine.record().unwrap().file.nics();
            (
                recorded.iter().filter(|nic| nic.mac.is_some()).count(),
                machine.spec().unwrap().unwrap().nics.len(),
            )
        };

        // Cancel the command as soon as it connects to QEMU.
        tokio::select! {
            ended = attach(1) => panic!("{ended:?}"),
            _ = qemu.accept() => assert_eq!(nics(), (1, 1)),
        }
        assert!(matches!(attach(1).await, Err(StandaloneError::DuplicateMac { .. })));
        let (failed, ()) = tokio::join!(attach(2), async { drop(qemu.accept().await) });
        assert!(matches!(failed, Err(StandaloneError::Machine { .. })), "{failed:?}");
        assert_eq!(nics(), (1, 1));
    }
}
