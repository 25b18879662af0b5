//! Hotplug and rate limit changes for an existing machine.
//!
//! Each change is applied to the running machine and saved for later starts. The backend does the actual hotplug.

use super::{
    backend_error, check_disk_unlocked,
    detached::{Detached, MachineRecord},
    mac_seed, resolve_disk, resolve_link,
};
use crate::{ClusterError, state::files};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_agent::{Client, Event};
use stead_machine::{
    backend,
    backend::{ChangedDevices, Device},
    supervise,
    vm::{Drive, Nic, VmSpec},
};
use stead_model::{
    Bytes, MacAddress,
    agent::ExecRequest,
    machine::{DiskWord, NicKind, NicWord},
};
use tokio::time::timeout;

/// New limits for a machine's devices, in machine file syntax. Other device options cannot be changed.
#[derive(Debug, Default)]
pub struct Adjustment {
    /// Disks, identified by absolute path. The guest is also notified if the disk image was resized.
    pub disks: Vec<DiskWord>,
    /// NICs, identified by the tap or switch that they are connected to.
    pub nics: Vec<NicWord>,
    /// The amount of memory to reclaim from the guest.
    pub balloon: Option<Bytes>,
}

/// Devices to attach or detach, in machine file syntax. Disk paths must be absolute.
#[derive(Debug, Default)]
pub struct Devices {
    pub disks: Vec<DiskWord>,
    pub nics: Vec<NicWord>,
}

/// Waits for the disk with serial `$1`, prints its device path, and creates the `by-serial` link that disks present at
/// boot have.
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
    /// Changes device limits. The change applies immediately if the machine is running, and persists.
    pub async fn adjust(&self, adjustment: &Adjustment) -> Result<(), ClusterError> {
        let refuse = |what: String| ClusterError::Refused(format!("machine {} has no {what}", self.name()));
        let _lock = self.lock()?;
        let (mut request, spec) = (self.record()?, self.spec()?);
        let mut spec = spec.ok_or_else(|| ClusterError::MachineStopped(self.name().clone()))?;
        let mut changed = ChangedDevices::default();
        let not_adjustable = |device: &dyn std::fmt::Display| {
            ClusterError::Refused(format!(
                "{device}: only rate limits can be adjusted; detach and attach the device to change other options"
            ))
        };
        for word @ DiskWord { path, limits, .. } in &adjustment.disks {
            let at = request.file.disks.iter().position(|disk| request.base.join(&disk.path) == *path);
            let at = at.ok_or_else(|| refuse(format!("disk {}", path.display())))?;
            let disk = &request.file.disks[at];
            if word.read_only && !disk.read_only
                || word.is_async && !disk.is_async
                || word.has_backing && !disk.has_backing
            {
                return Err(not_adjustable(word));
            }
            request.file.disks[at].limits = *limits;
            let drive = spec.vm.drives.iter().position(|drive| drive.path == *path);
            let drive = drive.ok_or_else(|| refuse(format!("drive {}", path.display())))?;
            spec.vm.drives[drive].limits = *limits;
            changed.drives.push(drive);
        }
        let mut nics = request.file.nics();
        for word in &adjustment.nics {
            let matches = |at: &usize| {
                nics[*at].kind == word.kind && word.mac.is_none_or(|mac| mac == self.mac(&nics, *at))
            };
            let at = (0..nics.len()).find(matches);
            let at = at.ok_or_else(|| refuse(format!("interface {word}")))?;
            let nic = &nics[at];
            if word.mtu.is_some() && word.mtu != nic.mtu
                || word.address.is_some() && word.address != nic.address
                || word.has_metadata && !nic.has_metadata
            {
                return Err(not_adjustable(word));
            }
            (nics[at].rx, nics[at].tx) = (word.rx, word.tx);
            let mac = self.mac(&nics, at);
            let nic = spec.vm.nics.iter().position(|nic| nic.mac == mac);
            let nic = nic.ok_or_else(|| refuse(format!("interface {mac}")))?;
            (spec.vm.nics[nic].rx, spec.vm.nics[nic].tx) = (word.rx, word.tx);
            changed.nics.push(nic);
        }
        if !adjustment.nics.is_empty() {
            request.file.nics = Some(nics);
        }
        if let Some(balloon) = adjustment.balloon {
            if spec.vm.extras.balloon.is_none() {
                return Err(refuse(
                    "balloon device; create the machine with `stead machine run --balloon`".to_owned(),
                ));
            }
            if balloon >= spec.vm.memory {
                return Err(ClusterError::Refused(format!(
                    "balloon size {balloon} must be less than the machine's memory ({})",
                    spec.vm.memory
                )));
            }
            (request.file.balloon, spec.vm.extras.balloon) = (Some(balloon), Some(balloon));
            changed.balloon = true;
        }
        backend::launch_plan(spec.backend, &spec.vm).map_err(|e| backend_error(self.name(), "change", e))?;
        if supervise::observe(self.dir()).is_some() {
            backend::adjust(&spec, &changed).await.map_err(|e| backend_error(self.name(), "change", e))?;
        }
        files::write_json(&self.dir().join("machine.json"), &spec)?;
        files::write_json(&self.record_file(), &request).map(drop)
    }

    /// Attaches devices, using hotplug if the machine is running. The change persists.
    ///
    /// Returns the guest's device paths for the new disks, if the agent reports them.
    ///
    /// # Errors
    /// Stops at the first device that cannot be attached. Earlier devices stay attached.
    pub async fn attach(&self, devices: Devices) -> Result<Vec<String>, ClusterError> {
        let mut names = Vec::new();
        let _lock = self.lock()?;
        let (mut request, mut spec) = (self.record()?, self.running_spec()?);
        for word in devices.disks {
            let mut drive = resolve_disk(0, &word, &request.base)?;
            let is_same = |other: &Path| canonical(other) == canonical(&drive.path);
            let known = request.file.disks.iter().map(|disk| request.base.join(&disk.path));
            let used = spec.iter().flat_map(|spec| &spec.vm.drives).map(|drive| drive.path.clone());
            if known.chain(used).any(|path| is_same(&path)) {
                let reason = format!("machine {} already has disk {}", self.name(), drive.path.display());
                return Err(ClusterError::Refused(reason));
            }
            check_disk_unlocked(&drive)?;
            let serials: Vec<String> = (0..request.file.disks.len()).map(|at| request.serial(at)).collect();
            let mut free = (0..).map(super::disk_serial).filter(|serial| !serials.contains(serial));
            drive.serial = free.next().unwrap_or_default();
            request.serials.insert(drive.path.clone(), drive.serial.clone());
            request.file.disks.push(word);
            let Some(spec) = &mut spec else {
                self.save(None, &request)?;
                continue;
            };
            drive.slot = Some(self.free_slot(spec)?);
            // Save first, so that an interrupted attach leaves a disk that can be detached.
            spec.vm.drives.push(drive.clone());
            self.save(Some(spec), &request)?;
            if let Err(e) = self.hotplug(spec, &Device::Drive(drive.clone())).await {
                spec.vm.drives.pop();
                request.file.disks.pop();
                request.serials.remove(&drive.path);
                self.save(Some(spec), &request)?;
                return Err(e);
            }
            let command = ["sh", "-c", FIND_DISK_SCRIPT, "sh", &drive.serial];
            if let Ok(agent) = self.agent()
                && let Ok(Ok((Some(0), output))) =
                    timeout(DISK_DETECTION_TIMEOUT, run(&agent, &command)).await
            {
                names.push(output.trim().to_owned());
            }
        }
        for mut word in devices.nics {
            if matches!(&word.kind, NicKind::Tap(tap) if tap == "none") {
                return Err(ClusterError::Refused(
                    "cannot attach NIC `none`: specify a tap device or a switch".to_owned(),
                ));
            }
            if word.address.is_some() {
                let reason = format!(
                    "cannot attach {word} with a static address; attach it without one and configure the \
                     address in the guest"
                );
                return Err(ClusterError::Refused(reason));
            }
            if word.has_metadata && (spec.is_some() || request.file.metadata.is_none()) {
                let reason = format!("{word}: /allow-mmds requires a stopped machine that has `metadata`");
                return Err(ClusterError::Refused(reason));
            }
            if word.kind == NicKind::User {
                let reason =
                    "a `user` NIC cannot be attached; it must be configured when the machine is created"
                        .to_owned();
                return Err(ClusterError::Refused(reason));
            }
            let mut nics = request.file.nics();
            let taken: Vec<_> = spec.iter().flat_map(|spec| &spec.vm.nics).map(|nic| nic.mac).collect();
            let own = (nics.len()..).map(|at| self.default_mac(at));
            let mac = word.mac.or_else(|| {
                own.into_iter()
                    .find(|mac| !taken.contains(mac) && !nics.iter().any(|nic| nic.mac == Some(*mac)))
            });
            let link = resolve_link(&word.kind, &request.base, &[])?;
            if let (Some(spec), Some(mac)) = (&mut spec, mac) {
                let slot = Some(self.free_slot(spec)?);
                let nic = Nic { mtu: word.mtu, rx: word.rx, tx: word.tx, slot, ..Nic::new(mac, link) };
                self.hotplug(spec, &Device::Nic(nic.clone())).await?;
                spec.vm.nics.push(nic);
            }
            // Pin the MAC address, so that it does not depend on the NIC's position at later starts.
            word.mac = mac;
            nics.push(word);
            request.file.nics = Some(nics);
            self.save(spec.as_ref(), &request)?;
        }
        Ok(names)
    }

    /// Detaches devices, using hot-unplug if the machine is running. The change persists.
    ///
    /// # Errors
    /// Fails if the guest does not release a device. Unless `force` is set, also fails if a disk is or may be in use.
    pub async fn detach(&self, devices: Devices, force: bool) -> Result<(), ClusterError> {
        let refuse = |what: String| ClusterError::Refused(format!("machine {} has no {what}", self.name()));
        let _lock = self.lock()?;
        let (mut request, mut spec) = (self.record()?, self.running_spec()?);
        for DiskWord { path, .. } in devices.disks {
            let at = request.file.disks.iter().position(|disk| request.base.join(&disk.path) == path);
            let at = at.ok_or_else(|| refuse(format!("disk {}", path.display())))?;
            if let Some(spec) = &mut spec
                && let Some(drive) = spec.vm.drives.iter().position(|drive| drive.path == path)
            {
                if !force {
                    self.check_disk_unused(&spec.vm.drives[drive]).await?;
                }
                let device = Device::Drive(spec.vm.drives[drive].clone());
                backend::detach(spec, &device).await.map_err(|e| backend_error(self.name(), "change", e))?;
                spec.vm.drives.remove(drive);
            }
            // Pin the serials of the disks that follow.
            for later in at + 1..request.file.disks.len() {
                let (path, serial) =
                    (request.base.join(&request.file.disks[later].path), request.serial(later));
                request.serials.insert(path, serial);
            }
            request.serials.remove(&path);
            request.file.disks.remove(at);
            self.save(spec.as_ref(), &request)?;
        }
        for word in devices.nics {
            let mut nics = request.file.nics();
            let matches =
                |nic: &NicWord| nic.kind == word.kind && word.mac.is_none_or(|mac| nic.mac == Some(mac));
            let at = nics.iter().position(matches).ok_or_else(|| refuse(format!("interface {word}")))?;
            if let Some(spec) = &mut spec {
                let mac = self.mac(&nics, at);
                if let Some(nic) = spec.vm.nics.iter().position(|nic| nic.mac == mac) {
                    let device = Device::Nic(spec.vm.nics[nic].clone());
                    backend::detach(spec, &device)
                        .await
                        .map_err(|e| backend_error(self.name(), "change", e))?;
                    spec.vm.nics.remove(nic);
                }
            }
            nics.remove(at);
            // Pin the MAC addresses of the NICs that follow.
            for (index, nic) in nics.iter_mut().enumerate().skip(at) {
                nic.mac.get_or_insert_with(|| self.default_mac(index + 1));
            }
            request.file.nics = Some(nics);
            self.save(spec.as_ref(), &request)?;
        }
        Ok(())
    }

    /// Captures the machine's screen as a PNG image.
    pub async fn screenshot(&self) -> Result<Vec<u8>, ClusterError> {
        let _lock = self.lock()?;
        let spec = self.running_spec()?.ok_or_else(|| ClusterError::MachineStopped(self.name().clone()))?;
        if !spec.vm.extras.screen {
            let reason = format!("machine {} has no display; create it with --screen", self.name());
            return Err(ClusterError::Refused(reason));
        }
        let path = self.dir().join("screen.png");
        backend::screenshot(&spec, &path).await.map_err(|e| backend_error(self.name(), "show", e))?;
        let picture = fs::read(&path).map_err(ClusterError::file("read", &path));
        let _ = fs::remove_file(&path);
        picture
    }

    /// Returns the MAC address of the NIC at position `at` in the machine file.
    fn mac(&self, nics: &[NicWord], at: usize) -> MacAddress {
        nics[at].mac.unwrap_or_else(|| self.default_mac(at))
    }

    /// Returns the generated MAC address for the NIC at position `at`.
    fn default_mac(&self, at: usize) -> MacAddress {
        Nic::default_mac(&mac_seed(self.dir().parent().unwrap_or(self.dir()), self.name()), at)
    }

    /// Returns the spec if the machine is running. Fails if it is suspended.
    fn running_spec(&self) -> Result<Option<VmSpec>, ClusterError> {
        let spec = self.spec()?;
        if spec.as_ref().is_some_and(backend::is_suspended) {
            let reason =
                format!("machine {0} is suspended; resume it with `stead machine start {0}`", self.name());
            return Err(ClusterError::Refused(reason));
        }
        Ok(spec.filter(|_| supervise::observe(self.dir()).is_some()))
    }

    fn free_slot(&self, spec: &VmSpec) -> Result<u8, ClusterError> {
        backend::free_slot(spec).map_err(|e| backend_error(self.name(), "change", e))
    }

    async fn hotplug(&self, spec: &VmSpec, device: &Device) -> Result<(), ClusterError> {
        backend::attach(spec, device).await.map_err(|e| backend_error(self.name(), "change", e))
    }

    fn save(&self, spec: Option<&VmSpec>, request: &MachineRecord) -> Result<(), ClusterError> {
        if let Some(spec) = spec {
            files::write_json(&self.dir().join("machine.json"), spec)?;
        }
        files::write_json(&self.record_file(), request).map(drop)
    }

    /// Fails unless the guest confirms that the disk is not in use.
    async fn check_disk_unused(&self, drive: &Drive) -> Result<(), ClusterError> {
        let refuse = |reason: &str| ClusterError::Refused(format!("disk {} {reason}", drive.path.display()));
        let unknown = "may be in use, and the guest cannot be queried; unmount it, then pass --force";
        let agent = self.agent().map_err(|_| refuse(unknown))?;
        let command = ["sh", "-c", DISK_IN_USE_SCRIPT, "sh", &drive.serial];
        let query = timeout(GUEST_QUERY_TIMEOUT, run(&agent, &command));
        match query.await.map_err(|_| refuse(unknown))??.0 {
            Some(1) => Ok(()),
            Some(0) => Err(refuse("is in use; unmount it in the guest first")),
            _ => Err(refuse(unknown)),
        }
    }
}

/// Runs a command in the guest, and returns its exit code and standard output.
async fn run(agent: &Client, command: &[&str]) -> Result<(Option<i32>, String), ClusterError> {
    let request = ExecRequest {
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        environment: BTreeMap::new(),
        cwd: None,
        tty: None,
    };
    let (_input, mut output) = agent.exec(&request).await?.split();
    let mut said = String::new();
    while let Ok(Some(event)) = output.next().await {
        match event {
            Event::Stdout(bytes) => said.push_str(&String::from_utf8_lossy(&bytes)),
            Event::Stderr(_) => {}
            Event::Exit(exit) => return Ok((Some(exit.code), said)),
        }
    }
    Ok((None, said))
}

fn canonical(path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok()
}
