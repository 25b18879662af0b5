//! Requests that work alike on an instance's root disk and on a custom volume.

use super::{instances, migration::Peer, storage};
use crate::{
    Body, Dialect, Request,
    dialect::Header,
    request::{TRANSFER_TIMEOUT, encode},
    types::{Config, Devices},
};
use serde_json::{Value, json};
use std::fmt;

/// Overrides `snapshots.expiry`.
const NEVER: &str = "0001-01-01T00:00:00Z";
/// The name of the engine's backup object, which is deleted together with its disk.
const EXPORT: &str = "stead";

/// What a [`Disk`] belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskKind {
    /// The root disk of a container.
    Container,
    /// The root disk of a virtual machine.
    VirtualMachine,
    /// A custom volume.
    Custom,
}

/// An instance with its root disk, or a custom volume, on one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// What the disk belongs to.
    pub kind: DiskKind,
    /// The project that stores it. For a custom volume, this can differ from the project of its instance.
    pub project: String,
    /// The name of the instance or the custom volume.
    pub name: String,
    /// The member that has it.
    pub member: String,
    /// The storage pool.
    pub pool: String,
    /// The pool's storage driver.
    pub driver: String,
}

/// The settings of a new [`Disk`]. A new instance has no profiles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskSettings {
    /// The configuration keys.
    pub config: Config,
    /// A free-form description.
    pub description: String,
    /// Only for an instance.
    pub devices: Devices,
    /// Only for an instance.
    pub architecture: String,
    /// Only for a custom volume.
    pub content_type: String,
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.is_custom() { "volume" } else { "instance" };
        write!(f, "{what} {} on {}", self.name, self.member)
    }
}

impl Disk {
    /// Returns whether this is a custom volume.
    pub fn is_custom(&self) -> bool {
        self.kind == DiskKind::Custom
    }

    /// Returns the engine's name for the type of volume.
    pub fn volume_type(&self) -> &'static str {
        match self.kind {
            DiskKind::Container => "container",
            DiskKind::VirtualMachine => "virtual-machine",
            DiskKind::Custom => "custom",
        }
    }

    /// Returns a disk in the same pool with another name or on another member.
    #[must_use]
    pub fn at(&self, name: &str, member: &str) -> Self {
        Self { name: name.to_owned(), member: member.to_owned(), ..self.clone() }
    }

    fn request(&self, below: &str, method: impl FnOnce(String) -> Request) -> Request {
        let request = method(match self.is_custom() {
            true => storage::volume_path(&self.pool, "custom", &self.name) + below,
            false => instances::path(&self.name, below),
        });
        // For an instance, a target would ask for a move.
        request.query("project", &self.project).query_if("target", self.is_custom().then_some(&self.member))
    }

    fn post(&self, below: &str, body: &Value) -> Request {
        self.request(below, |path| Request::post(path, body)).with_timeout(TRANSFER_TIMEOUT)
    }

    fn creation(&self, method: impl FnOnce(String) -> Request) -> Request {
        let request = method(match self.is_custom() {
            true => format!("{}/volumes/custom", storage::path(&self.pool)),
            false => "/1.0/instances".to_owned(),
        });
        request.query("project", &self.project).query("target", &self.member).with_timeout(TRANSFER_TIMEOUT)
    }

    fn create(&self, settings: &DiskSettings, source: &Value) -> Request {
        let mut body = json!({
            "name": self.name, "type": self.volume_type(), "source": source,
            "config": settings.config, "description": settings.description,
        });
        if self.is_custom() {
            body["content_type"] = json!(settings.content_type);
        } else {
            body["devices"] = json!(settings.devices);
            body["architecture"] = json!(settings.architecture);
            body["profiles"] = json!([]);
        }
        self.creation(|path| Request::post(path, &body))
    }

    /// Gets the instance or the volume.
    pub fn get(&self) -> Request {
        self.request("", Request::get)
    }
    /// Deletes the disk with its snapshots.
    pub fn delete(&self) -> Request {
        self.request("", Request::delete).with_timeout(TRANSFER_TIMEOUT)
    }
    /// Renames the disk. For a custom volume, the engine also changes the devices that refer to it, even in profiles.
    pub fn rename(&self, name: &str) -> Request {
        self.post("", &json!({ "name": name }))
    }
    /// Lists the URLs of the snapshots.
    pub fn snapshots(&self) -> Request {
        self.request("/snapshots", Request::get)
    }
    /// Creates a snapshot that does not expire.
    pub fn create_snapshot(&self, snapshot: &str) -> Request {
        self.post("/snapshots", &json!({ "name": snapshot, "expires_at": NEVER }))
    }
    /// Deletes a snapshot.
    pub fn delete_snapshot(&self, snapshot: &str) -> Request {
        self.request(&format!("/snapshots/{}", encode(snapshot)), Request::delete)
    }
    /// Restores a snapshot. An instance also gets the snapshot's settings.
    pub fn restore_snapshot(&self, snapshot: &str) -> Request {
        let body = json!({ "restore": snapshot });
        self.request("", |path| Request::put_untagged(path, &body)).with_timeout(TRANSFER_TIMEOUT)
    }
    /// Creates this disk from `source` on the same member, without snapshots. An instance inherits the settings and devices
    /// that `settings` does not override.
    pub fn copy_from(&self, source: &Self, settings: &DiskSettings) -> Request {
        let name = &source.name;
        let source = match self.is_custom() {
            true => json!({ "type": "copy", "name": name, "pool": source.pool, "volume_only": true }),
            false => json!({ "type": "copy", "source": name, "instance_only": true }),
        };
        self.create(settings, &source)
    }
    /// Offers the disk and its snapshots to another member. A running instance is not paused.
    pub fn send(&self) -> Request {
        let body = json!({ "name": self.name, "migration": true, "live": false, "allow_inconsistent": true });
        self.post("", &body)
    }
    /// Creates this disk from the offer of [`Self::send`]. With `refresh`, it exists, and keeps its settings.
    pub fn receive(&self, from: &Peer, settings: &DiskSettings, refresh: bool) -> Request {
        let source = json!({
            "type": "migration", "mode": "pull", "refresh": refresh,
            "operation": from.operation, "certificate": from.certificate, "secrets": from.secrets,
        });
        self.create(settings, &source)
    }
    /// Lists the API paths of the engine's backups of the disk.
    pub fn backups(&self) -> Request {
        self.request("/backups", Request::get)
    }
    /// Writes an uncompressed export without snapshots to the member's disk.
    pub fn create_export(&self) -> Request {
        let body = json!({
            "name": EXPORT, "compression_algorithm": "none", "instance_only": true, "volume_only": true,
        });
        self.post("/backups", &body)
    }
    /// Downloads the result of [`Self::create_export`]. The response is a tar file.
    pub fn download_export(&self) -> Request {
        self.request(&format!("/backups/{EXPORT}/export"), Request::get)
    }
    /// Creates this disk from an export, which is the body. An instance is created on the member that receives the request.
    pub fn import(&self, dialect: Dialect) -> Request {
        self.creation(|path| Request::upload(path, Body::None))
            .header(dialect.header(Header::Name), &self.name)
            .header(dialect.header(Header::Pool), &self.pool)
    }
}
