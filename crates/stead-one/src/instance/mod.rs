//! Translates a VM document into an instance specification for the engine.
//!
//! The result depends only on the document and on the observed host and server state ([`Facts`]). Mounting the disks is
//! left to [`crate::disks`].
//!
//! RAW takes precedence over the template, and the template takes precedence over the profile. [`crate::policy`] decides
//! whether the template may make its requests.

mod pci;
mod profile;
pub mod raw;

pub use pci::{HostPci, PciError};
pub use profile::is_nic;

use crate::{
    disks::{Mapped, plan},
    document::{Disk, DiskLimits, Nic, Vm},
    ids::DiskId,
    instance::raw::RawError,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_core::instance::{EVACUATE, is_true};
use stead_incus::{
    Dialect,
    types::{Config, Devices, Profile},
};

/// The configuration key that stores an instance's [`Visibility`].
pub const STATUS_KEY: &str = "user.one_status";
/// Controls whether monitoring reports an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// A script is changing the instance, so it is not reported.
    Busy,
    /// The instance is reported.
    Visible,
    /// The VM is saved. It is not reported, and OpenNebula does not expect it to be.
    Saved,
}

impl Visibility {
    /// Returns the value to store in [`STATUS_KEY`].
    pub fn value(self) -> &'static str {
        match self {
            Self::Busy => "0",
            Self::Visible => "1",
            Self::Saved => "saved",
        }
    }
    /// Reads the visibility from an instance's configuration. A missing key, or a value written by OpenNebula's own
    /// driver, means visible.
    pub fn from_config(config: &Config) -> Self {
        let value = config.get(STATUS_KEY).map(String::as_str);
        [Self::Busy, Self::Saved].into_iter().find(|s| value == Some(s.value())).unwrap_or(Self::Visible)
    }
}

/// The configuration key that stores the base64-encoded VM document.
pub const DOCUMENT_KEY: &str = "user.xml";
/// The configuration key that stores the datastore's mount point at deploy time. It is used to detect an unmounted
/// datastore.
pub const DATASTORE_KEY: &str = "user.one_datastore";
/// The configuration key for the ID map that the root filesystem is currently shifted to.
pub const IDMAP_KEY: &str = "volatile.last_state.idmap";
/// The configuration key for the ID map that the next start will use.
const NEXT_IDMAP_KEY: &str = "volatile.idmap.next";
/// UIDs at or above this value are treated as shifted by an ID map. Lower UIDs belong to the image's own users.
const FIRST_SHIFTED: u64 = 65536;
/// The default size of an instance's ID range in both engines.
const SHIFTED_IDS: u64 = 1_000_000_000;
/// The configuration key that makes the engine start an instance at boot.
pub const AUTOSTART_KEY: &str = "boot.autostart";
/// The configuration key that makes root in an instance the host's root.
pub const PRIVILEGED_KEY: &str = "security.privileged";
/// The configuration key that lets an instance mount the host's /proc and /sys, which nested containers need.
pub const NESTING_KEY: &str = "security.nesting";
/// The setting that masks the CD drive. OpenNebula's context service would wait 90 s for it. Only systemd reads this.
const NO_CD_DRIVE: (&str, &str) = ("environment.SYSTEMD_PROC_CMDLINE", "systemd.mask=dev-sr0.device");
/// The configuration key that makes the engine refuse to delete an instance.
pub const DELETE_PROTECTION_KEY: &str = "security.protection.delete";
/// The settings that keep the engine from deleting an instance, and from moving it in an evacuation. Both would empty the
/// root disk.
pub const PROTECTION: [(&str, &str); 2] = [(DELETE_PROTECTION_KEY, "true"), (EVACUATE, "stop")];
/// The ID map of a filesystem whose owners are not shifted.
const UNSHIFTED: &str = "[]";
/// The profile of a VM without LXD_PROFILE. It always exists in both engines.
pub const DEFAULT_PROFILE: &str = "default";

/// Returns the configuration key that enables the engine's guest API. Through that API, root in an instance can read
/// [`DOCUMENT_KEY`], which has the console password and details of the host and the datastores.
pub fn guest_api_key(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Incus => "security.guestapi",
        Dialect::Lxd => "security.devlxd",
    }
}

/// Returns true if the driver or the engine gives instances this setting, without a request in RAW.
pub fn is_driver_setting(key: &str, value: &str) -> bool {
    ["limits.cpu", "limits.cpu.allowance", "limits.memory", "migration.stateful"].contains(&key)
        || key.starts_with("volatile.")
        || key.starts_with("image.")
        || (key, value) == NO_CD_DRIVE
        || (value == "false" && [Dialect::Incus, Dialect::Lxd].map(guest_api_key).contains(&key))
}

/// The host and server state that the translation depends on.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The engine on this host, which determines the name of some settings.
    pub dialect: Option<Dialect>,
    /// The profile that the VM names, or `None` if the server does not have it.
    pub profile: Option<Profile>,
    /// The storage pool in which to create the instance.
    pub pool: String,
    /// The local cluster member, or `None` if the engine is not clustered.
    pub member: Option<String>,
    /// The host mount point of each non-root disk, including the context disk.
    pub mountpoints: BTreeMap<DiskId, PathBuf>,
    /// The disks that can use an idmapped mount in an unprivileged instance.
    pub shiftable: BTreeSet<DiskId>,
    /// The disks that have other partitions mounted inside them.
    pub nested: BTreeSet<DiskId>,
    /// The host's devices at the PCI addresses that the document lists.
    pub pci: BTreeMap<String, HostPci>,
    /// The ID map saved by the previous deploy.
    pub idmap: Option<String>,
    /// The mount point that contains the VM's datastore.
    pub datastore_mount: Option<PathBuf>,
}

impl Facts {
    /// Records the properties of a mounted disk. `supports_shift` is true if the engine supports idmapped mounts.
    pub fn record_mapped(&mut self, disk: DiskId, mapped: &Mapped, supports_shift: bool) {
        let mut all = std::iter::once(&mapped.filesystem).chain(&mapped.submounts);
        if supports_shift && all.all(|kind| plan::is_shiftable(kind)) {
            self.shiftable.insert(disk);
        }
        if !mapped.submounts.is_empty() {
            self.nested.insert(disk);
        }
    }
}

/// The instance to request from the engine. It is created empty, and the root disk is then mounted into it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct InstanceSpec {
    pub name: String,
    pub config: Config,
    pub devices: Devices,
}

/// The VM document cannot be translated into a valid instance.
#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    #[error(transparent)]
    Raw(#[from] RawError),
    #[error(transparent)]
    Pci(#[from] PciError),
    #[error("profile {0:?} (set in LXD_PROFILE) not found on this host")]
    NoProfile(String),
    #[error("NIC {0} has no BRIDGE attribute")]
    NoBridge(String),
    #[error("VM {0} has no disk that can be used as its root filesystem")]
    NoRoot(crate::ids::VmId),
    #[error("two of the VM's disks use the same mount point, {}", .0.display())]
    SamePath(PathBuf),
}

/// Builds the instance specification for a VM. Also returns warnings for the VM's log.
pub fn build_spec(
    vm: &Vm,
    document: &str,
    facts: &Facts,
) -> Result<(InstanceSpec, Vec<String>), InstanceError> {
    let mut warnings = Vec::new();
    let mut config = Config::new();
    apply_limits(vm, &mut config);
    // Without this key, LXD assumes that the files mounted into an empty instance are already shifted.
    config.insert(IDMAP_KEY.into(), facts.idmap.clone().unwrap_or_else(|| UNSHIFTED.to_owned()));
    if vm.context.is_some() {
        config.insert(NO_CD_DRIVE.0.into(), NO_CD_DRIVE.1.into());
    }
    config.extend(template_settings(vm)?);
    // Disable autostart. After a host reboot the disks are not mounted until OpenNebula deploys the VM again.
    if config
        .insert(AUTOSTART_KEY.into(), "false".into())
        .is_some_and(|requested| requested != "false" && requested != "0")
    {
        warnings.push(format!(
            "ignoring {AUTOSTART_KEY} in RAW: after a host reboot, OpenNebula must start the VM so that \
             its disks are mounted"
        ));
    }
    for (key, value) in PROTECTION {
        if config.insert(key.into(), value.into()).is_some_and(|requested| requested != value) {
            warnings.push(format!("ignoring {key} in RAW: only OpenNebula may move or delete the instance"));
        }
    }
    // Set these last so that RAW cannot override them. The driver uses them to recognise its instances.
    config.insert(STATUS_KEY.into(), Visibility::Busy.value().into());
    config.insert(DOCUMENT_KEY.into(), encode(document));
    if let Some(mount) = &facts.datastore_mount {
        config.insert(DATASTORE_KEY.into(), mount.display().to_string());
    }

    let privileged = is_true(config.get(PRIVILEGED_KEY).map(String::as_str));
    let mut devices = Devices::new();
    for nic in &vm.nics {
        devices.insert(nic.name(), nic_device(nic)?);
    }
    let root = vm.root.ok_or(InstanceError::NoRoot(vm.id))?;
    for disk in vm.disks.iter().filter(|d| !d.is_swap()) {
        if disk.id == root {
            devices.insert("root".into(), root_device(disk, &facts.pool));
        } else if let Some(device) = disk_device(disk, facts, privileged) {
            devices.insert(disk_name(disk.id), device);
        }
    }
    if let Some(swap) = vm.disks.iter().find(|d| d.is_swap()) {
        warnings.push(format!("skipping swap disk {}: containers cannot use swap disks", swap.id));
    }
    if let Some(source) = vm.context.as_ref().and_then(|c| facts.mountpoints.get(&c.disk)) {
        devices.insert("context".into(), context_device(source));
    }
    require_distinct_paths(&devices)?;
    for device in &vm.pci {
        devices.extend(pci::devices(device, facts.pci.get(&device.address))?);
    }

    match (&facts.profile, &vm.profile) {
        (Some(profile), _) => profile::inherit(profile, &mut config, &mut devices),
        (None, Some(name)) => return Err(InstanceError::NoProfile(name.clone())),
        (None, None) => {}
    }
    if let Some(dialect) = facts.dialect {
        config.entry(guest_api_key(dialect).into()).or_insert_with(|| "false".into());
    }
    Ok((InstanceSpec { name: vm.name.to_string(), config, devices }, warnings))
}

/// Returns the settings that the `LXD_SECURITY_` attributes and RAW choose.
pub fn template_settings(vm: &Vm) -> Result<Config, InstanceError> {
    let flags = [(PRIVILEGED_KEY, vm.privileged), (NESTING_KEY, vm.nesting)];
    let mut config =
        Config::from(flags.map(|(key, flag)| (key.to_owned(), flag.unwrap_or(false).to_string())));
    if let Some(raw) = &vm.raw {
        config.extend(raw::parse(raw)?);
    }
    Ok(config)
}

/// Encodes a VM document for storage in [`DOCUMENT_KEY`].
pub fn encode(document: &str) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(document)
}

/// One range of an ID map, in the engines' JSON format.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct IdRange {
    isuid: bool,
    isgid: bool,
    hostid: u64,
    nsid: u64,
    maprange: u64,
}

impl IdRange {
    fn contains_uid(&self, owner: u64) -> bool {
        self.isuid && (self.hostid..self.hostid.saturating_add(self.maprange)).contains(&owner)
    }
}

/// Parses the ID map stored under `key`. Returns an empty map if it is missing or invalid.
fn idmap(config: &Config, key: &str) -> Vec<IdRange> {
    config.get(key).and_then(|map| serde_json::from_str(map).ok()).unwrap_or_default()
}

/// Returns the host UID that root in an unprivileged instance will map to on the next start.
pub fn host_root(config: &Config) -> Option<u32> {
    let root = idmap(config, NEXT_IDMAP_KEY).into_iter().find(|r| r.isuid && r.nsid == 0)?;
    u32::try_from(root.hostid).ok()
}

/// Infers the ID map of a root filesystem from `owner`, the host UID that owns its top directory. Returns `None` if
/// [`IDMAP_KEY`] is already correct.
///
/// On start, the engine shifts all file owners from the map in that key to the map in `volatile.idmap.next`, so a wrong
/// value would corrupt file ownership.
pub fn infer_idmap(config: &Config, owner: u32) -> Option<String> {
    let owner = u64::from(owner);
    let assumed = idmap(config, IDMAP_KEY);
    let is_shifted = owner >= FIRST_SHIFTED;
    if assumed.iter().any(|r| r.contains_uid(owner)) || (assumed.is_empty() && !is_shifted) {
        return None;
    }
    if !is_shifted {
        return Some(UNSHIFTED.to_owned());
    }
    let mut map = idmap(config, NEXT_IDMAP_KEY);
    if !map.iter().any(|r| r.contains_uid(owner)) {
        // The files were shifted with another host's map. Only the root UID of that map is known.
        map = vec![IdRange { isuid: true, isgid: true, hostid: owner, nsid: 0, maprange: SHIFTED_IDS }];
    }
    serde_json::to_string(&map).ok()
}

/// Sets the CPU and memory limits, which are the only settings that `resize` changes.
pub fn apply_limits(vm: &Vm, config: &mut Config) {
    if let Some(memory_mib) = vm.memory_mib {
        // Use MiB, because LXD interprets MB as 10^6 bytes.
        config.insert("limits.memory".into(), format!("{memory_mib}MiB"));
    }
    if let Some(cpu) = vm.cpu {
        // Round, because 0.29 * 100 is 28.99… in floating point. Use at least 1%, because 0% means unlimited.
        config.insert("limits.cpu.allowance".into(), format!("{}%", ((cpu * 100.0).round() as u64).max(1)));
    }
    // Without VCPU, OpenNebula's other drivers give a guest one CPU. The engine would give it all of the host's.
    let cpus = pinned(&vm.pinned_cpus).unwrap_or_else(|| vm.vcpu.unwrap_or(1).to_string());
    config.insert("limits.cpu".into(), cpus);
}

/// Formats pinned CPUs for `limits.cpu`. The engines read a single number as a count, so one CPU is written as a range.
fn pinned(cpus: &[u32]) -> Option<String> {
    match cpus {
        [] => None,
        [one] => Some(format!("{one}-{one}")),
        many => Some(many.iter().map(u32::to_string).collect::<Vec<_>>().join(",")),
    }
}

/// Builds the engine device for a NIC. Fails if the NIC has no bridge.
pub fn nic_device(nic: &Nic) -> Result<Config, InstanceError> {
    let bridge = nic.bridge.as_ref().ok_or_else(|| InstanceError::NoBridge(nic.id.to_string()))?;
    let mut device = Config::from([("type".to_owned(), "nic".to_owned()), ("name".to_owned(), nic.name())]);
    if nic.open_vswitch && nic.target.is_some() {
        // The driver adds the interface to the bridge itself, so that the port outlives a reboot.
        device.insert("nictype".into(), "p2p".into());
    } else {
        device.extend([("nictype".into(), "bridged".into()), ("parent".into(), bridge.clone())]);
    }
    if let Some(target) = &nic.target {
        device.insert("host_name".into(), target.clone());
    }
    if let Some(mac) = &nic.mac {
        device.insert("hwaddr".into(), mac.clone());
    }
    // OpenNebula's rate limits are in bytes, and the engines' are in bits.
    for (key, kbytes) in [("limits.ingress", nic.inbound_kbytes), ("limits.egress", nic.outbound_kbytes)] {
        if let Some(kbytes) = kbytes.filter(|k| *k > 0) {
            device.insert(key.into(), format!("{}kbit", kbytes.saturating_mul(8)));
        }
    }
    Ok(device)
}

/// Returns the device name for a non-root disk.
pub fn disk_name(id: DiskId) -> String {
    format!("disk{id}")
}

fn root_device(disk: &Disk, pool: &str) -> Config {
    let mut device = Config::from([
        ("type".to_owned(), "disk".to_owned()),
        ("path".to_owned(), "/".to_owned()),
        ("pool".to_owned(), pool.to_owned()),
    ]);
    io_limits(&disk.limits, &mut device);
    if disk.readonly {
        device.insert("readonly".into(), "true".into());
    }
    device
}

/// Builds the engine device for a non-root disk. Returns `None` if the disk is not mounted.
pub fn disk_device(disk: &Disk, facts: &Facts, privileged: bool) -> Option<Config> {
    let source = facts.mountpoints.get(&disk.id)?;
    let path = disk.target.clone().unwrap_or_else(|| PathBuf::from(format!("/media/{}", disk.id)));
    let mut device = Config::from([
        ("type".to_owned(), "disk".to_owned()),
        ("source".to_owned(), source.display().to_string()),
        ("path".to_owned(), path.display().to_string()),
    ]);
    // Without `recursive`, the engines omit submounts. The engines reject `recursive` together with `readonly`, but a
    // read-only disk is already mounted read-only on the host and does not need that option.
    if facts.nested.contains(&disk.id) {
        device.insert("recursive".into(), "true".into());
    } else if disk.readonly {
        device.insert("readonly".into(), "true".into());
    }
    // Without `shift`, root in an unprivileged instance does not own the files on the disk.
    if !privileged && facts.shiftable.contains(&disk.id) {
        device.insert("shift".into(), "true".into());
    }
    io_limits(&disk.limits, &mut device);
    Some(device)
}

/// Builds the engine device for the context disk.
pub fn context_device(source: &std::path::Path) -> Config {
    Config::from([
        ("type".to_owned(), "disk".to_owned()),
        ("source".to_owned(), source.display().to_string()),
        ("path".to_owned(), "/context".to_owned()),
        ("readonly".to_owned(), "true".to_owned()),
    ])
}

/// Applies a disk's I/O limits. The engines accept only one limit per direction, so total limits take precedence over
/// read and write limits, and byte limits over IOPS limits.
fn io_limits(limits: &DiskLimits, device: &mut Config) {
    let limit = |bytes: Option<u64>, iops: Option<u64>| {
        let bytes = bytes.filter(|b| *b > 0).map(|b| b.to_string());
        bytes.or_else(|| iops.filter(|i| *i > 0).map(|i| format!("{i}iops")))
    };
    if let Some(total) = limit(limits.total_bytes, limits.total_iops) {
        device.insert("limits.max".into(), total);
        return;
    }
    for (key, bytes, iops) in [
        ("limits.read", limits.read_bytes, limits.read_iops),
        ("limits.write", limits.write_bytes, limits.write_iops),
    ] {
        if let Some(limit) = limit(bytes, iops) {
            device.insert(key.into(), limit);
        }
    }
}

fn require_distinct_paths(devices: &Devices) -> Result<(), InstanceError> {
    let mut paths = BTreeSet::new();
    for path in devices.values().filter_map(|d| d.get("path")) {
        if !paths.insert(path) {
            return Err(InstanceError::SamePath(PathBuf::from(path)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_root_maps_to_a_host_uid() {
        let map = r#"[{"Isuid":true,"Isgid":false,"Hostid":1000000,"Nsid":0,"Maprange":65536},{"Isuid":false,"Isgid":true,"Hostid":1000000,"Nsid":0,"Maprange":65536}]"#;
        let config = Config::from([("volatile.idmap.next".to_owned(), map.to_owned())]);
        assert_eq!(host_root(&config), Some(1_000_000));
        assert_eq!(host_root(&Config::new()), None);
    }

    #[test]
    fn idmap_is_inferred_from_file_owner() {
        let map = |root: u32| {
            format!(
                r#"[{{"Isuid":true,"Isgid":false,"Hostid":{root},"Nsid":0,"Maprange":65536}},{{"Isuid":false,"Isgid":true,"Hostid":{root},"Nsid":0,"Maprange":65536}}]"#
            )
        };
        let correct = |assumed: &str, owner: u32| {
            let next = (NEXT_IDMAP_KEY.to_owned(), map(1_000_000));
            infer_idmap(&Config::from([next, (IDMAP_KEY.to_owned(), assumed.to_owned())]), owner)
        };
        // The stored map is correct. The top directory need not be owned by root.
        for (assumed, owner) in [("[]", 0), ("[]", 1000), (&map(200_000), 200_000), (&map(200_000), 201_000)]
        {
            assert_eq!(correct(assumed, owner), None, "{assumed} {owner}");
        }
        // The image was replaced with a fresh, unshifted one.
        assert_eq!(correct(&map(1_000_000), 0).as_deref(), Some("[]"));
        // A persistent image was shifted by another VM, on this host or on a host with a different map.
        assert_eq!(correct("[]", 1_000_000), Some(map(1_000_000)));
        assert_eq!(
            correct("[]", 100_000).as_deref(),
            Some(r#"[{"Isuid":true,"Isgid":true,"Hostid":100000,"Nsid":0,"Maprange":1000000000}]"#)
        );
    }

    #[test]
    fn partitioned_disk_is_attached_recursively() {
        let text = "<VM><ID>7</ID><TEMPLATE><DISK><DISK_ID>0</DISK_ID></DISK><DISK><DISK_ID>1</DISK_ID></DISK>\
                    <DISK><DISK_ID>2</DISK_ID><READONLY>YES</READONLY></DISK></TEMPLATE></VM>";
        let vm = crate::document::read(text).unwrap().0;
        let device = |id: u32, filesystem: &str, inside: &[&str]| {
            let (disk, at) = (vm.disk(DiskId(id)).unwrap(), PathBuf::from("/at"));
            let mut facts = Facts::default();
            facts.mountpoints.insert(disk.id, at.clone());
            let inside = inside.iter().map(|f| (*f).to_owned()).collect();
            facts.record_mapped(
                disk.id,
                &Mapped { at, filesystem: filesystem.into(), submounts: inside },
                true,
            );
            let device = disk_device(disk, &facts, false).unwrap();
            ["recursive", "readonly", "shift"].map(|key| device.contains_key(key))
        };
        assert_eq!(device(1, "ext4", &[]), [false, false, true]);
        assert_eq!(device(1, "ext4", &["xfs"]), [true, false, true]);
        assert_eq!(device(1, "ext4", &["vfat"]), [true, false, false]);
        assert_eq!(device(2, "ext4", &[]), [false, true, true]);
        assert_eq!(device(2, "ext4", &["ext4"]), [true, false, true]);
    }
}
