//! Checks that a new backup can be restored, by reading it back and planning its restore. Only the backup's own files
//! are read, so obstacles that arise later, such as a new member, are left to the restore.

use super::{
    Backup,
    plan::{Observed, Plan},
    records::Tables,
};
use crate::database::{
    archive,
    backup::{BackupError, Defect, Manifest},
    hosts::Host,
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use stead_placement::snapshot::MemberName;

/// The evidence that a backup is intact and that a restore accepts it. A backup has its final name only after it has
/// been synced, so it is also durable.
#[derive(Debug)]
pub struct Restorable {
    dir: PathBuf,
    tables: Tables,
    lacking: Vec<MemberName>,
}

impl Restorable {
    /// Checks the backup in `dir`. `replicas` are the members that were known to hold an up-to-date database.
    pub async fn check(dir: &Path, replicas: &[MemberName]) -> Result<Self, BackupError> {
        let manifest = Manifest::read(dir)?;
        let unrestorable = |source| BackupError::Unrestorable { dir: dir.to_owned(), source };
        let has_database = |member: &MemberName| {
            manifest.members.get(member).is_some_and(|archive| archive.position.is_some())
        };
        // A member that has lost its role still has the database as it was then.
        if !replicas.is_empty() && !replicas.iter().any(has_database) {
            return Err(unrestorable(Defect::Outdated));
        }
        let owned = dir.to_owned();
        let checked = tokio::task::spawn_blocking(move || Self::read(owned, manifest)).await;
        checked.unwrap_or(Err(Defect::NoDatabase)).map_err(unrestorable)
    }

    fn read(dir: PathBuf, manifest: Manifest) -> Result<Self, Defect> {
        let backup = Backup::read(dir, manifest)?;
        let mut hosts = BTreeMap::new();
        for (member, kept) in &backup.manifest.members {
            let path = backup.dir.join(&kept.file);
            archive::verify(&path).map_err(|source| Defect::Archive { member: member.clone(), source })?;
            if let Some(server) = trusted_certificate(&backup.tables, &path) {
                hosts.insert(member.clone(), Host { server, ..Host::default() });
            }
        }
        if hosts.is_empty() {
            return Err(Defect::NoTrust);
        }
        let plan = Plan::new(&Observed {
            backup: &backup.tables,
            current: Some(&backup.tables),
            hosts: &hosts,
            later_members: Some(&BTreeMap::new()),
            operator: None,
        });
        if !plan.obstacles.is_empty() {
            return Err(Defect::Blocked(plan.obstacles));
        }
        let lacking = backup.members().into_iter().filter(|member| !hosts.contains_key(member)).collect();
        Ok(Self { dir: backup.dir, tables: backup.tables, lacking })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the members whose keys the backup lacks: it has no archive of them, or the cluster does not trust the
    /// certificate in the archive.
    pub fn lacking(&self) -> &[MemberName] {
        &self.lacking
    }

    /// Returns whether another backup's archive is from a member of this cluster. The cluster certificate cannot show
    /// that, because it changes with each renewal. Does blocking I/O.
    pub(crate) fn has_member_of(&self, archive: &Path) -> bool {
        trusted_certificate(&self.tables, archive).is_some()
    }

    /// Returns evidence for a cluster that trusts one server certificate.
    #[cfg(test)]
    pub(crate) fn example(dir: &Path, fingerprint: &str, lacking: &[MemberName]) -> Self {
        let tables = Tables::parse(&format!("certificates fingerprint={fingerprint}"));
        Self { dir: dir.to_owned(), tables, lacking: lacking.to_vec() }
    }
}

/// Returns the fingerprint of the server certificate in an archive, if the database trusts it.
fn trusted_certificate(tables: &Tables, path: &Path) -> Option<String> {
    archive::certificate(path, "server.crt").filter(|server| tables.trusts(server))
}
