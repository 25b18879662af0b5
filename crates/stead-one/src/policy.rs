//! Decides which requests of a VM's template need the administrator's permission, and checks them against `:allow:` in lxdrc.
//!
//! The driver cannot rely on `VM_RESTRICTED_ATTR` in oned.conf. Its default list omits the `LXD_` attributes and NIC/TARGET.
//! Its entries `PCI` and, before `RAW/DATA` replaced it, `RAW` match only single attributes and never these sections
//! (`Template::check_restricted`).

use crate::{
    document::{Disk, DiskKind, Nic, Role, Vm},
    ids::VmId,
    instance::{
        AUTOSTART_KEY, DEFAULT_PROFILE, DELETE_PROTECTION_KEY, InstanceError, NESTING_KEY, PRIVILEGED_KEY,
        template_settings,
    },
};
use std::{collections::BTreeSet, fmt};
use stead_core::instance::{EVACUATE, is_true};
use stead_incus::types::Config;

/// The settings that RAW may always set. The driver overrides the last three.
///
/// `environment.*` is not among them, because LXC passes those variables to hooks that see the host's files. Nor is
/// `limits.*`, because RAW would lift the limits of the profile.
const HARMLESS_SETTINGS: [&str; 5] =
    ["user.*", "cloud-init.*", AUTOSTART_KEY, DELETE_PROTECTION_KEY, EVACUATE];
/// The prefix of the `user.*` settings that Stead's commands act on, such as the marks of an unfinished move.
pub(crate) const STEAD_PREFIX: &str = "user.stead";
/// The configuration that Ceph reads without CEPH_CONF.
const DEFAULT_CEPH_CONF: &str = "/etc/ceph/ceph.conf";
/// Only root can listen on lower ports, so clients trust them to belong to the host's own services.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The permissions under `:allow:` in lxdrc. An entry of a list that ends with `*` matches every name with that prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Allowed {
    pub privileged: bool,
    pub nesting: bool,
    /// The profiles other than `default` that LXD_PROFILE may name.
    pub profiles: Vec<String>,
    /// The keys that RAW may set, in addition to the harmless ones.
    pub raw: Vec<String>,
    /// PCI addresses such as `0000:01:00.0`.
    pub pci: Vec<String>,
    /// The host interface names that NIC/TARGET may choose instead of OpenNebula's default.
    pub nic_targets: Vec<String>,
    /// The paths other than the default one that DISK/CEPH_CONF may name.
    pub ceph_confs: Vec<String>,
    /// The pools that a volatile disk may use although none of the VM's images is in them.
    pub ceph_pools: Vec<String>,
    /// The instances that can be imported under a release that lets every user import.
    pub imports: Vec<String>,
    /// Allows writable raw files on a filesystem without locks.
    pub unlocked_disks: bool,
}

/// A request that reaches beyond the VM's own resources.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    Privileged,
    Nesting,
    Profile(String),
    Setting(String),
    Pci(String),
    NicTarget(String),
    CephConf(String),
    CephPool(String),
    Import(String),
    /// A console on a port below 1024, which cannot be allowed.
    ConsolePort(u16),
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Privileged => f.write_str("a privileged container (:privileged:)"),
            Self::Nesting => f.write_str("nested containers (:nesting:)"),
            Self::Profile(name) => write!(f, "the profile {name:?} (:profiles:)"),
            Self::Setting(key) => write!(f, "the setting {key:?} (:raw:)"),
            Self::Pci(address) => write!(f, "the PCI device {address} (:pci:)"),
            Self::NicTarget(name) => write!(f, "the host interface name {name} (:nic_targets:)"),
            Self::CephConf(path) => write!(f, "the Ceph configuration {path:?} (:ceph_confs:)"),
            Self::CephPool(name) => write!(f, "a volatile disk in the Ceph pool {name} (:ceph_pools:)"),
            Self::Import(name) => write!(f, "importing the instance {name} (:imports:)"),
            Self::ConsolePort(port) => {
                write!(
                    f,
                    "a console on port {port} (ports below {FIRST_UNPRIVILEGED_PORT} are never allowed)"
                )
            }
        }
    }
}

/// The permissions that a VM lacks. The set is never empty.
#[derive(Debug, thiserror::Error)]
#[error(
    "this host does not allow {}: change the VM's template, or ask the administrator to set the key under :allow: in lxdrc",
    self.list()
)]
pub struct NotAllowed(BTreeSet<Permission>);

impl NotAllowed {
    /// Returns the missing permissions, separated by commas.
    pub fn list(&self) -> String {
        self.0.iter().map(Permission::to_string).collect::<Vec<_>>().join(", ")
    }
}

impl Allowed {
    /// Fails unless all of these permissions are granted.
    pub fn require(&self, permissions: impl IntoIterator<Item = Permission>) -> Result<(), NotAllowed> {
        let missing: BTreeSet<Permission> = permissions.into_iter().filter(|p| !self.grants(p)).collect();
        if missing.is_empty() { Ok(()) } else { Err(NotAllowed(missing)) }
    }

    fn grants(&self, permission: &Permission) -> bool {
        match permission {
            Permission::Privileged => self.privileged,
            Permission::Nesting => self.nesting,
            Permission::Profile(name) => name == DEFAULT_PROFILE || matches(&self.profiles, name),
            Permission::Setting(key) => is_harmless(key) || matches(&self.raw, key),
            Permission::Pci(address) => matches(&self.pci, address),
            Permission::NicTarget(name) => matches(&self.nic_targets, name),
            Permission::CephConf(path) => path == DEFAULT_CEPH_CONF || matches(&self.ceph_confs, path),
            Permission::CephPool(name) => matches(&self.ceph_pools, name),
            Permission::Import(name) => matches(&self.imports, name),
            Permission::ConsolePort(_) => false,
        }
    }
}

fn is_harmless(key: &str) -> bool {
    matches(&HARMLESS_SETTINGS, key) && !key.starts_with(STEAD_PREFIX)
}

fn matches(patterns: &[impl AsRef<str>], name: &str) -> bool {
    patterns.iter().map(AsRef::as_ref).any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}

/// Returns the permissions that a deploy of `vm` needs. Fails if its RAW section is invalid.
pub fn needed_by(vm: &Vm) -> Result<Vec<Permission>, InstanceError> {
    let low_port = vm.graphics.as_ref().map(|g| g.port).filter(|port| *port < FIRST_UNPRIVILEGED_PORT);
    let mut needed: Vec<Permission> = low_port.map(Permission::ConsolePort).into_iter().collect();
    needed.extend(vm.nics.iter().filter_map(|nic| needed_by_nic(vm.id, nic)));
    // An imported instance keeps its own settings and devices.
    if !vm.is_imported() {
        needed.extend(needed_by_settings(&template_settings(vm)?));
        needed.extend(vm.profile.clone().map(Permission::Profile));
        needed.extend(vm.disks.iter().flat_map(|disk| needed_by_disk(vm, disk)));
        needed.extend(vm.pci.iter().map(|device| Permission::Pci(device.address.clone())));
    }
    Ok(needed)
}

/// Returns the permissions for the cluster and the pool of a Ceph disk. Another cloud's images there can have the same names.
///
/// oned copies CEPH_CONF and POOL_NAME from the datastore only if the template does not set them
/// (`Datastore::disk_attribute`). It always replaces the SOURCE of an image, so the pools of images are trusted.
pub fn needed_by_disk(vm: &Vm, disk: &Disk) -> Vec<Permission> {
    let DiskKind::Rbd { conf, .. } = &disk.kind else { return Vec::new() };
    let has_image = |name: &str| vm.disks.iter().any(|d| d.role == Role::Image && ceph_pool(d) == Some(name));
    let pool =
        ceph_pool(disk).filter(|name| !has_image(name)).map(|name| Permission::CephPool(name.to_owned()));
    conf.iter().map(|path| Permission::CephConf(path.display().to_string())).chain(pool).collect()
}

fn ceph_pool(disk: &Disk) -> Option<&str> {
    let DiskKind::Rbd { image, .. } = &disk.kind else { return None };
    image.rsplit_once('/').map(|(pool, _)| pool)
}

/// Returns the permission for a host interface name other than OpenNebula's default. With such a name, a VM could take over
/// the filters of another VM's interface, or remove one of the host's interfaces from Open vSwitch.
pub fn needed_by_nic(vm: VmId, nic: &Nic) -> Option<Permission> {
    nic.target.clone().filter(|name| !name.starts_with(&format!("one-{vm}-"))).map(Permission::NicTarget)
}

/// Returns the permissions for instance settings that a template has chosen.
pub fn needed_by_settings(settings: &Config) -> impl Iterator<Item = Permission> {
    settings.iter().filter_map(|(key, value)| match key.as_str() {
        PRIVILEGED_KEY => is_true(Some(value)).then_some(Permission::Privileged),
        NESTING_KEY => is_true(Some(value)).then_some(Permission::Nesting),
        _ => Some(Permission::Setting(key.clone())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(lxdrc: &str, template: &str, user: &str) -> Result<(), String> {
        let text = format!(
            "<VM><ID>7</ID><TEMPLATE>{template}</TEMPLATE><USER_TEMPLATE>{user}</USER_TEMPLATE></VM>"
        );
        let vm = crate::document::read(&text).unwrap().0;
        let allowed = crate::lxdrc::parse("lxdrc", &format!(":allow:\n  {lxdrc}\n")).unwrap().0.allow;
        allowed.require(needed_by(&vm).unwrap()).map_err(|missing| missing.list())
    }

    fn raw(data: &str) -> String {
        format!("<RAW><TYPE>lxd</TYPE><DATA>{data}</DATA></RAW>")
    }

    /// Returns an image in the pool `one`, and a volatile disk in `pool`.
    fn ceph(conf: &str, pool: &str) -> String {
        let both =
            format!("<DISK_TYPE>RBD</DISK_TYPE><CEPH_CONF>{conf}</CEPH_CONF><POOL_NAME>{pool}</POOL_NAME>");
        format!(
            "<DISK><DISK_ID>0</DISK_ID><SOURCE>one/one-5</SOURCE>{both}</DISK>\
             <DISK><DISK_ID>1</DISK_ID><TYPE>fs</TYPE><SOURCE>{pool}/one-5</SOURCE>{both}</DISK>"
        )
    }

    #[test]
    fn each_request_needs_its_own_permission() {
        let nic = |target| format!("<NIC><NIC_ID>0</NIC_ID><TARGET>{target}</TARGET></NIC>");
        let cases = [
            (":privileged: true", String::new(), "<LXD_SECURITY_PRIVILEGED>yes</LXD_SECURITY_PRIVILEGED>"),
            (":privileged: true", raw(r#""security.privileged": "ON""#), ""),
            (":nesting: true", String::new(), "<LXD_SECURITY_NESTING>1</LXD_SECURITY_NESTING>"),
            (":nesting: true", raw(r#""security.nesting": true"#), ""),
            (":profiles: [big]", String::new(), "<LXD_PROFILE>big</LXD_PROFILE>"),
            (":raw: [raw.lxc]", raw(r#""raw.lxc": "lxc.cap.drop=""#), ""),
            (":raw: ['limits.*']", raw(r#""limits.cpu": 64"#), ""),
            (":raw: ['limits.*']", raw(r#""limits.processes": 1000000"#), ""),
            (":raw: ['user.stead.*']", raw(r#""user.stead.copy-of": "db""#), ""),
            (":raw: ['environment.*']", raw(r#""environment.BASH_ENV": "/x""#), ""),
            (":pci: ['0000:01:00.0']", "<PCI><ADDRESS>0000:01:00:0</ADDRESS></PCI>".to_owned(), ""),
            (":ceph_confs: [/etc/ceph/second.conf]", ceph("/etc/ceph/second.conf", "one"), ""),
            (":ceph_pools: [other]", ceph("", "other"), ""),
            (":nic_targets: [eth0]", nic("eth0"), ""),
            (":nic_targets: ['one-7*']", nic("one-70-0"), ""),
        ];
        for (needed, template, user) in &cases {
            assert!(check("", template, user).is_err(), "{template}{user}");
            for (granted, ..) in &cases {
                let is_accepted = check(granted, template, user).is_ok();
                assert_eq!(is_accepted, granted == needed, "{granted} for {template}{user}");
            }
        }
    }

    #[test]
    fn an_ordinary_template_needs_no_permission() {
        let settings = raw(r#""user.a": "b", "security.privileged": "false""#);
        let template = format!(
            "{settings}<NIC><NIC_ID>0</NIC_ID><TARGET>one-7-0</TARGET></NIC>\
             <GRAPHICS><TYPE>vnc</TYPE><PORT>5907</PORT></GRAPHICS>"
        );
        let user = "<LXD_PROFILE>default</LXD_PROFILE><LXD_SECURITY_NESTING>no</LXD_SECURITY_NESTING>";
        assert_eq!(check("", &template, user), Ok(()));
        for conf in ["", "/etc/ceph/ceph.conf"] {
            assert_eq!(check("", &ceph(conf, "one"), ""), Ok(()));
        }
    }

    #[test]
    fn a_wildcard_for_raw_allows_neither_privileges_nor_low_ports() {
        let template =
            raw(r#""security.privileged": "true""#) + "<GRAPHICS><TYPE>vnc</TYPE><PORT>22</PORT></GRAPHICS>";
        assert_eq!(
            check(":raw: ['*']", &template, "").unwrap_err(),
            "a privileged container (:privileged:), a console on port 22 (ports below 1024 are never allowed)"
        );
    }
}
