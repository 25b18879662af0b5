//! Parses the disks, NICs, PCI devices, context disk and console from a VM document.

use super::{DocumentError, xml::Element};
use crate::{
    ids,
    ids::{DatastoreId, DiskId, IdError, NicId, VmId},
};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The storage backend of a disk, derived from DISK_TYPE and TYPE.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskKind {
    /// A file in the VM's directory, or a symlink from there to an image datastore.
    File,
    /// A block device, such as an LVM volume, that is symlinked from the VM's directory.
    Block,
    /// An image in a Ceph pool.
    Rbd {
        /// The name as `pool/image`, including the suffix for a clone or volatile disk.
        image: String,
        /// From CEPH_USER.
        user: Option<String>,
        /// From CEPH_CONF. `None` selects Ceph's default configuration.
        conf: Option<PathBuf>,
    },
}

/// The directory that must contain the CEPH_CONF file. A Ceph configuration can load libraries, so it must be a file
/// that root controls.
const CEPH_DIRECTORY: &str = "/etc/ceph";

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageFormat {
    Raw,
    Qcow2,
    /// A format that needs a mapper in lxdrc. The name is in lower case.
    Other(String),
}

/// The purpose of a disk, from its TYPE attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// TYPE=fs: an empty disk that is formatted on the first deploy.
    Volatile,
    /// TYPE=swap, which containers cannot use.
    Swap,
    /// A disk created from an image.
    Image,
}

/// Whether the guest must get the space after a disk's last partition, or after its filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Grow {
    No,
    /// The image is persistent, so another VM may have resized it. OpenNebula then updates the image's size, and this VM's
    /// document shows no resize.
    IfPossible,
    /// SIZE exceeds ORIGINAL_SIZE, or the disk is volatile and so has no ORIGINAL_SIZE.
    Required,
}

/// Per-second I/O limits of a disk, from attributes such as TOTAL_BYTES_SEC and READ_IOPS_SEC. `None` means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DiskLimits {
    pub total_bytes: Option<u64>,
    pub total_iops: Option<u64>,
    pub read_bytes: Option<u64>,
    pub write_bytes: Option<u64>,
    pub read_iops: Option<u64>,
    pub write_iops: Option<u64>,
}

/// A DISK section of the VM document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Disk {
    pub id: DiskId,
    pub kind: DiskKind,
    pub role: Role,
    /// From FORMAT, falling back to DRIVER. The file is probed only if neither is set, because a guest can write a
    /// qcow2 header to its own raw disk.
    pub format: Option<ImageFormat>,
    /// The mount point in the instance. Set only if TARGET is an absolute path.
    pub target: Option<PathBuf>,
    pub readonly: bool,
    /// The cache mode for qcow2 images, such as `none` or `writeback`.
    pub cache: Option<String>,
    /// The filesystem type for a volatile disk, from FS.
    pub filesystem: Option<String>,
    pub grow: Grow,
    pub size_mib: Option<u64>,
    /// The image datastore, from DATASTORE_ID.
    pub datastore: Option<DatastoreId>,
    /// The image's file name in that datastore, which is the last component of SOURCE. It is `None` for other
    /// disks, whose SOURCE any user can set.
    pub image: Option<String>,
    pub limits: DiskLimits,
    /// True if ATTACH=YES, which marks the disk that `attach_disk` or `detach_disk` operates on.
    pub attach: bool,
}

impl Disk {
    pub(super) fn parse(vm: VmId, disk: Element<'_>) -> Result<Self, DocumentError> {
        let id: DiskId = disk.value("DISK_ID")?.ok_or(DocumentError::Missing("DISK/DISK_ID"))?;
        let role = match disk.text("TYPE").unwrap_or_default().to_ascii_lowercase().as_str() {
            "fs" => Role::Volatile,
            "swap" => Role::Swap,
            _ => Role::Image,
        };
        let format =
            match alphanumeric(disk, if disk.text("FORMAT").is_some() { "FORMAT" } else { "DRIVER" })? {
                None => None,
                Some(text) => match text.to_ascii_lowercase().as_str() {
                    "raw" => Some(ImageFormat::Raw),
                    "qcow2" => Some(ImageFormat::Qcow2),
                    other => Some(ImageFormat::Other(other.to_owned())),
                },
            };
        let (size, original) = (disk.number("SIZE")?, disk.number("ORIGINAL_SIZE")?);
        let grow =
            if role == Role::Volatile || size.zip(original).is_some_and(|(size, original)| size > original) {
                Grow::Required
            } else if disk.is_yes("PERSISTENT") {
                Grow::IfPossible
            } else {
                Grow::No
            };
        Ok(Self {
            id,
            kind: kind(vm, id, role, disk)?,
            role,
            format,
            target: target(disk)?,
            readonly: disk.is_yes("READONLY") || disk.text("DISK_TYPE").is_some_and(|t| t.ends_with("CDROM")),
            cache: alphanumeric(disk, "CACHE")?,
            filesystem: alphanumeric(disk, "FS")?,
            grow,
            size_mib: size,
            datastore: disk.value("DATASTORE_ID")?,
            image: disk
                .text("SOURCE")
                .filter(|_| role == Role::Image)
                .and_then(|s| Some(PathBuf::from(s).file_name()?.to_str()?.to_owned())),
            limits: DiskLimits {
                total_bytes: disk.number("TOTAL_BYTES_SEC")?,
                total_iops: disk.number("TOTAL_IOPS_SEC")?,
                read_bytes: disk.number("READ_BYTES_SEC")?,
                write_bytes: disk.number("WRITE_BYTES_SEC")?,
                read_iops: disk.number("READ_IOPS_SEC")?,
                write_iops: disk.number("WRITE_IOPS_SEC")?,
            },
            attach: disk.is_yes("ATTACH"),
        })
    }
    pub fn is_swap(&self) -> bool {
        self.role == Role::Swap
    }
}

fn kind(vm: VmId, id: DiskId, role: Role, disk: Element<'_>) -> Result<DiskKind, DocumentError> {
    // A swap disk is never opened, and has no SOURCE on Ceph.
    let text = disk.text("DISK_TYPE").filter(|_| role != Role::Swap).unwrap_or_default();
    match text.to_ascii_uppercase().as_str() {
        "" | "FILE" | "CDROM" => Ok(DiskKind::File),
        "BLOCK" => Ok(DiskKind::Block),
        "RBD" | "RBD_CDROM" => {
            let image = if role == Role::Volatile {
                let pool = disk.text("POOL_NAME").ok_or(DocumentError::Missing("DISK/POOL_NAME"))?;
                format!("{pool}/one-sys-{vm}-{id}")
            } else {
                let source = disk.text("SOURCE").ok_or(DocumentError::Missing("DISK/SOURCE"))?;
                if disk.is_yes("CLONE") { format!("{source}-{vm}-{id}") } else { source }
            };
            // Validate the name because it is passed to rbd-nbd. It must be `pool/image` or `pool/namespace/image`.
            let allowed = image.len() <= 200
                && !image.starts_with('-')
                && image.split('/').all(|part| !part.is_empty())
                && image.bytes().all(|b| b.is_ascii_alphanumeric() || b"/_.-".contains(&b));
            if !allowed {
                return Err(IdError::new("DISK/SOURCE", &image, "pool/image").into());
            }
            let user = disk.text("CEPH_USER");
            if let Some(bad) = user.as_ref().filter(|u| {
                u.starts_with('-') || !u.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
            }) {
                return Err(IdError::new("CEPH_USER", bad, "a Ceph user name").into());
            }
            let conf = disk.text("CEPH_CONF").map(|text| {
                let path = ids::path("CEPH_CONF", &text)?;
                if path.parent() == Some(Path::new(CEPH_DIRECTORY)) {
                    Ok::<_, DocumentError>(path)
                } else {
                    Err(IdError::new("CEPH_CONF", &text, "a file in /etc/ceph").into())
                }
            });
            Ok(DiskKind::Rbd { image, user, conf: conf.transpose()? })
        }
        _ => Err(IdError::new("DISK_TYPE", &text, "FILE, CDROM, BLOCK or RBD").into()),
    }
}

/// The instance mounts kernel filesystems at these paths, so a disk must not cover them.
const KERNEL_MOUNTS: [&str; 3] = ["/proc", "/sys", "/dev"];

/// Parses TARGET as a mount point in the instance. Device names such as `vdb` are ignored, since they mean nothing in a
/// container.
fn target(disk: Element<'_>) -> Result<Option<PathBuf>, DocumentError> {
    let Some(text) = disk.text("TARGET").filter(|t| t.starts_with('/')) else { return Ok(None) };
    let path = ids::path("TARGET", &text)?;
    let is_kernel_mount = KERNEL_MOUNTS.iter().any(|k| path.starts_with(k));
    if path.parent().is_none() || is_kernel_mount {
        return Err(
            IdError::new("TARGET", &text, "a path other than / and outside /proc, /sys and /dev").into()
        );
    }
    Ok(Some(path))
}

/// Reads a value of up to 32 letters and digits, which is safe to pass as a command argument.
fn alphanumeric(element: Element<'_>, name: &'static str) -> Result<Option<String>, DocumentError> {
    let Some(text) = element.text(name) else { return Ok(None) };
    if text.len() > 32 || !text.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return Err(IdError::new(name, &text, "at most 32 letters and digits").into());
    }
    Ok(Some(text))
}

/// A NIC section of the VM document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Nic {
    pub id: NicId,
    pub mac: Option<String>,
    pub bridge: Option<String>,
    /// The interface name on the host, from TARGET.
    pub target: Option<String>,
    /// From INBOUND_AVG_BW, in kB/s (1 kB = 1000 bytes).
    pub inbound_kbytes: Option<u64>,
    /// From OUTBOUND_AVG_BW, in kB/s (1 kB = 1000 bytes).
    pub outbound_kbytes: Option<u64>,
    /// From VLAN_ID, if the NIC is on Open vSwitch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u64>,
    /// True if VN_MAD is an Open vSwitch driver.
    pub open_vswitch: bool,
}

impl Nic {
    pub(super) fn parse(nic: Element<'_>) -> Result<Self, DocumentError> {
        let open_vswitch = nic.text("VN_MAD").is_some_and(|m| m.contains("ovswitch"));
        Ok(Self {
            id: nic.value("NIC_ID")?.ok_or(DocumentError::Missing("NIC/NIC_ID"))?,
            mac: nic.text("MAC").map(mac).transpose()?,
            bridge: interface(nic, "BRIDGE")?,
            target: interface(nic, "TARGET")?,
            inbound_kbytes: nic.number("INBOUND_AVG_BW")?,
            outbound_kbytes: nic.number("OUTBOUND_AVG_BW")?,
            vlan: if open_vswitch { nic.number("VLAN_ID")? } else { None },
            open_vswitch,
        })
    }
    /// Returns the interface name in the instance, which is also the name of the engine device.
    pub fn name(&self) -> String {
        format!("eth{}", self.id)
    }
}

/// Validates a MAC address and converts it to the lower-case form that the engines accept.
pub(crate) fn mac(text: String) -> Result<String, IdError> {
    let parts: Vec<&str> = text.split(':').collect();
    let hexadecimal = |p: &&str| p.len() == 2 && p.bytes().all(|b| b.is_ascii_hexdigit());
    if parts.len() != 6 || !parts.iter().all(hexadecimal) {
        return Err(IdError::new("MAC", &text, "a MAC address"));
    }
    Ok(text.to_ascii_lowercase())
}

/// Reads and validates a network interface name.
fn interface(nic: Element<'_>, name: &'static str) -> Result<Option<String>, DocumentError> {
    let Some(text) = nic.text(name) else { return Ok(None) };
    // The kernel allows 15 bytes (IFNAMSIZ minus the terminating NUL).
    let allowed = text.len() <= 15
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
        && !text.starts_with(['-', '.']);
    if !allowed {
        return Err(IdError::new(name, &text, "a network interface name").into());
    }
    Ok(Some(text))
}

/// A host PCI device that is assigned to the VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pci {
    /// The PCI address, such as `0000:01:00.0`.
    pub address: String,
    /// The PCI class in hexadecimal. For example, `0300` is a display controller.
    pub class: Option<String>,
}

impl Pci {
    pub(super) fn parse(pci: Element<'_>) -> Result<Self, DocumentError> {
        let text = pci.text("ADDRESS").ok_or(DocumentError::Missing("PCI/ADDRESS"))?;
        // OpenNebula writes `0000:01:00:0`, with a colon before the function.
        let parts: Vec<&str> = text.split([':', '.']).collect();
        let widths = [4, 2, 2, 1];
        let is_address = parts.len() == 4
            && parts
                .iter()
                .zip(widths)
                .all(|(p, width)| p.len() == width && p.bytes().all(|b| b.is_ascii_hexdigit()));
        if !is_address {
            return Err(IdError::new("PCI/ADDRESS", &text, "a PCI address such as 0000:01:00.0").into());
        }
        let address = format!("{}:{}:{}.{}", parts[0], parts[1], parts[2], parts[3]).to_ascii_lowercase();
        Ok(Self { address, class: alphanumeric(pci, "CLASS")? })
    }
}

/// The context disk, which carries OpenNebula's contextualisation data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Context {
    pub disk: DiskId,
}

impl Context {
    /// Returns `None` if the CONTEXT section has no DISK_ID, which means that there is no context disk.
    pub(super) fn parse(context: Element<'_>) -> Result<Option<Self>, DocumentError> {
        Ok(context.value("DISK_ID")?.map(|disk| Self { disk }))
    }
}

/// The console settings, from a GRAPHICS section of type vnc.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct Graphics {
    /// The address to listen on. `None` means all addresses.
    pub listen: Option<std::net::IpAddr>,
    pub port: u16,
    /// The VNC password, from PASSWD. It is omitted from serialised and debug output.
    #[serde(skip)]
    pub password: Option<String>,
    /// Overrides the console command that is configured in lxdrc.
    pub command: Option<String>,
}

impl std::fmt::Debug for Graphics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Graphics")
            .field("listen", &self.listen)
            .field("port", &self.port)
            .field("command", &self.command)
            .finish_non_exhaustive()
    }
}

impl Graphics {
    /// Returns `None` if PORT is not set. OpenNebula assigns the port at deploy time.
    pub(super) fn parse(graphics: Element<'_>) -> Result<Option<Self>, DocumentError> {
        let Some(port) = graphics.text("PORT") else { return Ok(None) };
        let port: u16 = match port.parse() {
            Ok(0) | Err(_) => {
                return Err(IdError::new("GRAPHICS/PORT", &port, "a port from 1 to 65535").into());
            }
            Ok(port) => port,
        };
        let listen = graphics.text("LISTEN");
        let listen = listen
            .map(|l| l.parse().map_err(|_| IdError::new("GRAPHICS/LISTEN", &l, "an IP address")))
            .transpose()?;
        Ok(Some(Self { listen, port, password: graphics.text("PASSWD"), command: graphics.text("COMMAND") }))
    }
}
