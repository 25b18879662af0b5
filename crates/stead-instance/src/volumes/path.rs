//! The paths of instance volumes.
//!
//! Stead keeps a volume in `POOL/stead-kept/LABEL`, which has the layout of a pool. The engines ignore that directory.

use crate::{
    id_from_host_name, migrate,
    shell::to_argv,
    temporary::{COPY_PREFIX, ORIGINAL_PREFIX},
    volume_path,
};
use jiff::Timestamp;
use std::fmt;
use stead_core::engine_names::InstanceId;
use stead_incus::types::Instance;

const KEPT: &str = "stead-kept";
/// The label of a safety copy has this reason.
pub(super) const BEFORE_MOVE: &str = "before-move";
/// The suffix of a label while its directory is being filled or deleted. An instance's name has no dot.
const SCRATCH: &str = ".tmp";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumePath {
    /// `None` for a volume in the engine's own directories. These sort first.
    pub(super) label: Option<String>,
    /// The directory on which the pool is mounted.
    pub(super) pool_dir: String,
    /// `containers` or `virtual-machines`.
    pub(super) kind: String,
    /// `NAME` or `PROJECT_NAME`.
    pub(super) name: String,
}

impl VolumePath {
    /// Returns the place of an instance's volume in `pool`, for an engine whose state is in `engine_dir`.
    pub(super) fn of(engine_dir: &str, pool: &str, instance: &Instance) -> Option<Self> {
        let pool_dir = pool_dir(engine_dir, pool);
        Self::parse(&pool_dir, &volume_path(engine_dir, pool, instance)?)
    }

    pub(super) fn parse(pool_dir: &str, path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.strip_prefix(pool_dir)?.strip_prefix('/')?.split('/').collect();
        let (label, kind, name) = match parts[..] {
            [kind, name] => (None, kind, name),
            [KEPT, label, kind, name] => (Some(label.to_owned()), kind, name),
            _ => return None,
        };
        Some(Self { label, pool_dir: pool_dir.to_owned(), kind: kind.to_owned(), name: name.to_owned() })
    }

    /// Returns a new place to keep this volume. `reason` becomes part of the label.
    pub(super) fn kept(&self, reason: &str) -> Self {
        let label = format!("{}-{reason}-{}", Timestamp::now().as_millisecond(), self.name);
        Self { label: Some(label), ..self.clone() }
    }

    /// Returns when this volume was put aside, by the operator's clock.
    pub(crate) fn kept_at(&self) -> Option<Timestamp> {
        let (milliseconds, _) = self.label.as_ref()?.split_once('-')?;
        Timestamp::from_millisecond(milliseconds.parse().ok()?).ok()
    }

    /// Returns the place of this kept volume while it is being deleted.
    pub(super) fn scratch(&self) -> Self {
        let label = self.label.as_ref().map(|label| format!("{}{SCRATCH}", label.trim_end_matches(SCRATCH)));
        Self { label, ..self.clone() }
    }

    /// Returns whether this is an incomplete safety copy, or a volume whose deletion has begun.
    pub(crate) fn is_scratch(&self) -> bool {
        self.label.as_ref().is_some_and(|label| label.ends_with(SCRATCH))
    }

    /// Returns whether this is a complete copy that Stead made on the source of a move.
    pub(crate) fn is_safety_copy(&self) -> bool {
        let suffix = format!("-{BEFORE_MOVE}-{}", self.name);
        self.label.as_ref().is_some_and(|label| label.ends_with(&suffix))
    }

    /// Returns whether the volume is in the engine's own directories.
    pub fn is_in_place(&self) -> bool {
        self.label.is_none()
    }

    /// Returns the directory that contains the directory [`Self::kind`].
    pub(super) fn base(&self) -> String {
        match &self.label {
            Some(label) => format!("{}/{KEPT}/{label}", self.pool_dir),
            None => self.pool_dir.clone(),
        }
    }

    pub(super) fn snapshots(&self) -> String {
        format!("{}/{}-snapshots/{}", self.base(), self.kind, self.name)
    }

    /// Returns the instance whose data the volume has. A power cut can leave it under a temporary name.
    pub(super) fn instance(&self) -> InstanceId {
        let InstanceId { project, name } = id_from_host_name(migrate::volume_name(&self.name));
        let plain = name.strip_prefix(COPY_PREFIX).or(name.strip_prefix(ORIGINAL_PREFIX)).unwrap_or(&name);
        InstanceId { name: plain.to_owned(), project }
    }
}

impl fmt::Display for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.base(), self.kind, self.name)
    }
}

pub(super) fn pool_dir(engine_dir: &str, pool: &str) -> String {
    format!("{engine_dir}/storage-pools/{pool}")
}

/// Returns a command that prints something if any pool below `engine_dir` has a kept volume. It needs no running engine.
pub fn find_kept(engine_dir: &str) -> Vec<String> {
    let script = r#"for path in "$1"/storage-pools/*/"$2"/*; do [ ! -e "$path" ] || echo "$path"; done"#;
    to_argv(&["sh", "-c", script, "sh", engine_dir, KEPT])
}

/// Returns whether a storage driver stores volumes as directories.
pub fn has_directories(driver: &str) -> bool {
    matches!(driver, "btrfs" | "dir")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_and_renamed_volumes_belong_to_their_instance() {
        let parse = |rest: &str| VolumePath::parse("/pool", &format!("/pool/{rest}")).unwrap();
        for name in ["shop_db", "shop_stead-copy-of-db", "shop_stead-original-of-db", ".stead-left-shop_db"] {
            assert_eq!(parse(&format!("containers/{name}")).instance().to_string(), "shop/db");
        }
        let copy = parse("containers/shop_db").kept(BEFORE_MOVE);
        assert_eq!(VolumePath::parse("/pool", &copy.to_string()), Some(copy.clone()));
        assert!(copy.is_safety_copy() && !copy.is_scratch());
        assert!(!copy.scratch().is_safety_copy() && copy.scratch().is_scratch());
        assert_eq!(copy.scratch().scratch(), copy.scratch());
        assert_eq!(VolumePath::parse("/pool", "/pool2/containers/db"), None);
    }
}
