//! API types for storage pools and volumes.

use super::{Config, config, nullable};
use serde::{Deserialize, Serialize};

/// A storage pool.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct StoragePool {
    /// The pool name.
    pub name: String,
    /// The storage driver, such as `btrfs` or `dir`.
    pub driver: String,
    /// The pool's configuration keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// One of `Created`, `Pending` and `Errored`.
    #[serde(default)]
    pub status: String,
    /// The API paths of the objects that use the pool.
    #[serde(default, deserialize_with = "nullable")]
    pub used_by: Vec<String>,
    /// The members on which the pool exists. Empty if the server is not clustered.
    #[serde(default, deserialize_with = "nullable")]
    pub locations: Vec<String>,
}

/// The storage drivers that provide shared storage. These are the drivers for which `isRemote` is true in the
/// `storage/drivers` package of Incus and LXD.
const SHARED_DRIVERS: [&str; 10] = [
    "alletra",
    "ceph",
    "cephfs",
    "cephobject",
    "linstor",
    "lvmcluster",
    "powerflex",
    "powerstore",
    "pure",
    "truenas",
];

impl StoragePool {
    /// Returns whether the pool's driver is in the built-in list of shared storage drivers. To cover newer drivers too,
    /// use [`Client::shared_pools`](crate::Client::shared_pools), which queries the server.
    pub fn is_shared(&self) -> bool {
        SHARED_DRIVERS.contains(&self.driver.as_str())
    }
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> StoragePoolPut {
        StoragePoolPut { config: self.config.clone(), description: self.description.clone() }
    }
}

/// The fields of [`StoragePool`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct StoragePoolPut {
    /// The pool's configuration keys.
    pub config: Config,
    /// A free-form description.
    pub description: String,
}

/// A pool's disk usage on one member, from `GET /1.0/storage-pools/NAME/resources`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct StorageSpace {
    /// Disk space, in bytes.
    pub space: Amount,
    /// Inode counts, which are zero if the driver does not use inodes.
    pub inodes: Amount,
}

/// The used and total amount of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct Amount {
    /// The amount in use.
    pub used: u64,
    /// The total capacity.
    pub total: u64,
}

/// A storage volume.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Volume {
    /// The volume name. Snapshot volumes are named `instance/snapshot`.
    pub name: String,
    /// One of `container`, `virtual-machine`, `image` and `custom`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// One of `filesystem`, `block` and `iso`.
    #[serde(default)]
    pub content_type: String,
    /// The volume's configuration keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The member that stores the volume. This is `none` if the server is not clustered, and empty for shared storage.
    #[serde(default)]
    pub location: String,
    /// The volume's project. Old servers leave this empty.
    #[serde(default)]
    pub project: String,
    /// The API paths of the objects that use the volume.
    #[serde(default, deserialize_with = "nullable")]
    pub used_by: Vec<String>,
}

impl Volume {
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> VolumePut {
        VolumePut { config: self.config.clone(), description: self.description.clone() }
    }
}

/// The fields of [`Volume`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct VolumePut {
    /// The volume's configuration keys.
    pub config: Config,
    /// A free-form description.
    pub description: String,
}

/// The response to `GET …/volumes/TYPE/NAME/state`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct VolumeState {
    /// Disk usage in bytes, or `None` if the driver does not measure it.
    #[serde(default)]
    pub usage: Option<Amount>,
}
