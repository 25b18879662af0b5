//! Gathers the evidence that a leftover volume is not needed. This deletes nothing.

use super::{Host, Leftover, VolumeError, VolumePath, Volumes};
use crate::{deletion::Evidence, id_of, query::Connection, temporary::LXD_MOVE_PREFIX, uuid_of};
use std::collections::BTreeSet;
use stead_core::engine_names::InstanceId;
use stead_core::text::one_line;
use stead_incus::types::Instance;

/// Runs the function `describe` in the volume `$1` and in each snapshot in `$2`. The engines rewrite `backup.yaml`.
const FOR_EACH_PART: &str = r#"status=0
for part in "$1" "$2"/* "$2"/.[!.]* "$2"/..?*; do
  [ -d "$part" ] || continue
  if [ "$part" = "$1" ]; then printf 'part \000'; else printf 'part %s\000' "${part##*/}"; fi
  (cd "$part" && describe -mindepth 1 ! -path ./backup.yaml) || status=1
done
[ "$3" = lenient ] || exit $status"#;

/// What a comparison reads. The metadata is much quicker, and shows most damage.
#[derive(Debug, Clone, Copy)]
enum Depth {
    Metadata,
    Contents,
}

impl Depth {
    /// An empty file has no size entry and no checksum, so it matches any file with its name, mode and owner.
    fn function(self) -> &'static str {
        match self {
            Self::Metadata => {
                r#"describe() { find . "$@" -printf '%y %m %U:%G %l  %p\000' -type f -size +0 -printf '%s  %p\000'; }"#
            }
            Self::Contents => r#"describe() { find . "$@" -type f -size +0 -exec sha256sum -z {} +; }"#,
        }
    }
}

/// One fact about one file.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FileFact {
    /// Empty for the volume itself.
    snapshot: String,
    path: String,
    fact: String,
}

/// Describes the files of a volume and of its snapshots. With `is_lenient`, unreadable files are left out.
async fn describe(
    host: &Host<'_>,
    volume: &VolumePath,
    depth: Depth,
    is_lenient: bool,
) -> Result<BTreeSet<FileFact>, VolumeError> {
    let script = format!("{}\n{FOR_EACH_PART}", depth.function());
    let mode = if is_lenient { "lenient" } else { "strict" };
    let arguments = [&volume.to_string(), &volume.snapshots(), mode];
    let output = host.script("read a volume", &script, &arguments).await?;
    let mut snapshot = "";
    let mut facts = BTreeSet::new();
    for entry in output.split_terminator('\0') {
        if let Some(name) = entry.strip_prefix("part ") {
            snapshot = name;
            continue;
        }
        let (fact, path) = entry.split_once("  ./").unwrap_or((entry, ""));
        facts.insert(FileFact {
            snapshot: snapshot.to_owned(),
            path: path.to_owned(),
            fact: fact.to_owned(),
        });
    }
    Ok(facts)
}

/// A volume on a member.
#[derive(Clone, Copy)]
struct Side<'a> {
    host: &'a Host<'a>,
    path: &'a VolumePath,
}

/// Syncs `other`, and checks that it has every file of `leftover`.
async fn compare(leftover: Side<'_>, other: Side<'_>) -> Result<Evidence, VolumeError> {
    other.host.sync(other.path).await?;
    for depth in [Depth::Metadata, Depth::Contents] {
        // The files of a running instance come and go. One that is left out cannot make the comparison succeed.
        let (needed, present) = tokio::try_join!(
            describe(leftover.host, leftover.path, depth, false),
            describe(other.host, other.path, depth, true)
        )?;
        let lacking: BTreeSet<_> = needed.difference(&present).map(|f| (&f.snapshot, &f.path)).collect();
        let Some((snapshot, path)) = lacking.first() else { continue };
        let place = if snapshot.is_empty() { String::new() } else { format!(" in snapshot {snapshot}") };
        return Err(VolumeError::MayBeNeeded(one_line(format!(
            "the instance's volume on {} lacks or differs in {} of its files, such as {path:?}{place}",
            other.host.member,
            lacking.len()
        ))));
    }
    Ok(Evidence::Compared { with: other.host.member.clone() })
}

impl Volumes<'_> {
    /// Returns the evidence that `leftover` can be deleted, or [`VolumeError::MayBeNeeded`]. `others` are leftovers
    /// that have not been deleted.
    pub async fn prove_redundant(
        self,
        leftover: &Leftover,
        others: &[Leftover],
    ) -> Result<Evidence, VolumeError> {
        let host = self.host_of(leftover).await?;
        if leftover.path.is_scratch() {
            return Ok(Evidence::Unused);
        }
        if !has_files(&host, &leftover.path).await? {
            return Ok(Evidence::Empty);
        }
        let Some(instance) = self.instance(&leftover.instance).await? else {
            return Err(VolumeError::MayBeNeeded("it may be the only copy of the instance's data; if the instance was renamed, rename it back first".into()));
        };
        let reason = match self.prove_by(leftover, &instance).await {
            Err(VolumeError::MayBeNeeded(reason)) => reason,
            decided => return decided,
        };
        let is_beside = |other: &&Leftover| {
            other.instance == leftover.instance
                && other.member == leftover.member
                && other.path.is_safety_copy()
        };
        let Some(copy) = others.iter().find(is_beside).filter(|_| !leftover.path.is_safety_copy()) else {
            return Err(VolumeError::MayBeNeeded(reason));
        };
        // What the engine has left of a volume is a part of the safety copy, and is redundant if that is.
        let remains = Side { host: &host, path: &leftover.path };
        if compare(remains, Side { host: &host, path: &copy.path }).await.is_err() {
            return Err(VolumeError::MayBeNeeded(reason));
        }
        self.prove_by(copy, &instance).await.map_err(|_| {
            VolumeError::MayBeNeeded(format!(
                "{reason}; the safety copy on this member has all its files, so prefer that"
            ))
        })
    }

    /// Returns the evidence that the volume of `instance` makes `leftover` redundant.
    pub(crate) async fn prove_by(
        self,
        leftover: &Leftover,
        instance: &Instance,
    ) -> Result<Evidence, VolumeError> {
        let host = self.host_of(leftover).await?;
        let home = self.host(&instance.location).await?;
        let own = match home.place_of(instance) {
            Some(own) if home.exists(&own.to_string()).await? => own,
            _ => {
                return Err(VolumeError::MayBeNeeded(format!(
                    "the instance has no volume on {}",
                    home.member
                )));
            }
        };
        if leftover.path.is_safety_copy() {
            if home.member != host.member && home.was_received(&leftover.path, &own).await? {
                return Ok(Evidence::Received { by: home.member });
            }
            if home.member == host.member
                && host.is_origin(&leftover.path, &own).await?
                && self.lxd_copy_of(instance).await?.is_none()
            {
                return Ok(Evidence::Unused);
            }
        }
        if leftover.recorded && self.is_newer_than_own(leftover, &home).await? {
            home.sync(&own).await?;
            return Ok(Evidence::Unused);
        }
        let evidence =
            compare(Side { host: &host, path: &leftover.path }, Side { host: &home, path: &own }).await?;
        // The links are on another disk, and a power cut may have erased them.
        home.link(&own).await?;
        Ok(evidence)
    }

    /// Returns the evidence that the volume of `other` has every file of the volume of `instance`.
    pub(crate) async fn prove_contained(
        self,
        instance: &Instance,
        other: &Instance,
    ) -> Result<Evidence, VolumeError> {
        let host = self.host(&instance.location).await?;
        let other_host = self.host(&other.location).await?;
        let Some((path, other_path)) = host.place_of(instance).zip(other_host.place_of(other)) else {
            return Err(VolumeError::MayBeNeeded("its pool is unknown".into()));
        };
        compare(Side { host: &host, path: &path }, Side { host: &other_host, path: &other_path }).await
    }

    /// Returns the copy that LXD makes of an instance during its move. While it exists, LXD may have begun to delete
    /// the instance's own volume (`instancePostClusteringMigrate` in lxd/instance_post.go).
    pub(crate) async fn lxd_copy_of(self, instance: &Instance) -> Result<Option<Instance>, VolumeError> {
        let Some(uuid) = uuid_of(instance) else { return Ok(None) };
        let name = format!("{LXD_MOVE_PREFIX}{uuid}");
        self.instance(&InstanceId { name, ..id_of(instance) }).await
    }

    /// Returns whether the leftover's record was created after that of the instance's own volume. The leftover is then
    /// the target of a move that the engine never committed. An older one is the source of a committed move.
    async fn is_newer_than_own(self, leftover: &Leftover, home: &Host<'_>) -> Result<bool, VolumeError> {
        let database =
            Connection { shell: self.shell, member: &home.member.0, dialect: self.client.dialect() };
        let clauses = format!(
            "WHERE {} AND id > (SELECT id FROM storage_volumes WHERE {})",
            leftover.record_on(&leftover.member),
            leftover.record_on(&home.member)
        );
        Ok(!database.select(&["id"], "storage_volumes", &clauses).await?.is_empty())
    }
}

pub(super) async fn has_files(host: &Host<'_>, volume: &VolumePath) -> Result<bool, VolumeError> {
    let script =
        r#"for dir; do [ ! -e "$dir" ] || find "$dir" -mindepth 1 ! -type d -print -quit || exit; done"#;
    let first = host.script("read a volume", script, &[&volume.to_string(), &volume.snapshots()]).await?;
    Ok(!first.is_empty())
}
