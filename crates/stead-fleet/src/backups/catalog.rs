//! Chooses the backups to restore from the repository's snapshots. This module does no I/O.

use super::{BackupError, restic::Snapshot};
use jiff::Timestamp;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use stead_placement::snapshot::InstanceId;

#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The instances, or none for all.
    pub names: Vec<String>,
    /// Ignores the backups that are newer.
    pub before: Option<Timestamp>,
    /// The cluster that made the backups, as restic's host.
    pub source: Option<String>,
}

/// A backup in the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Stored {
    pub instance: InstanceId,
    pub snapshot: String,
    pub source: String,
}

/// Returns the name of the file in an instance's snapshots. An instance's name has no dot.
pub(super) fn file_of(id: &InstanceId) -> String {
    format!("{}.{}.tar", id.project, id.name)
}

fn instance_of(snapshot: &Snapshot) -> Option<InstanceId> {
    let (project, name) =
        snapshot.paths.first()?.strip_prefix('/')?.strip_suffix(".tar")?.rsplit_once('.')?;
    Some(InstanceId { project: project.to_owned(), name: name.to_owned() })
}

impl Selection {
    /// Returns the instances that only other clusters have backed up, each with such a cluster, if all were asked for.
    pub(super) fn left_out(&self, all: &[Snapshot], chosen: &[Stored]) -> BTreeMap<InstanceId, String> {
        let found =
            all.iter().filter_map(|snapshot| Some((instance_of(snapshot)?, snapshot.hostname.clone())));
        let is_other = |(id, source): &(InstanceId, String)| {
            chosen.iter().all(|it| it.instance != *id && it.source != *source)
        };
        found.filter(|_| self.names.is_empty() && self.source.is_none()).filter(is_other).collect()
    }

    /// Returns the newest backup of each instance. They are from the cluster `own` if it has made any.
    pub(super) fn choose(&self, mut all: Vec<Snapshot>, own: &str) -> Result<Vec<Stored>, BackupError> {
        let is_wanted =
            |id: InstanceId| self.names.is_empty() || self.names.iter().any(|name| id.is_named(name));
        all.retain(|s| {
            instance_of(s).is_some_and(is_wanted) && self.before.is_none_or(|before| s.time <= before)
        });
        all.sort_by_key(|snapshot| snapshot.time);
        let sources = BTreeSet::from_iter(all.iter().map(|snapshot| snapshot.hostname.as_str()));
        let source = match (&self.source, Vec::from_iter(sources)) {
            (Some(source), _) => source,
            (None, sources) if sources.is_empty() || sources.contains(&own) => own,
            (None, sources) if sources.len() == 1 => sources[0],
            (None, sources) => {
                let names = sources.join(", ");
                return Err(BackupError::Selection(format!(
                    "several clusters have made backups; choose one of {names} with --from"
                )));
            }
        };
        let own = all.iter().filter(|snapshot| snapshot.hostname == source);
        let newest = BTreeMap::from_iter(own.filter_map(|snapshot| Some((instance_of(snapshot)?, snapshot))));
        let missing =
            self.names.iter().find(|name| !newest.keys().any(|id| id.is_named(name))).map(String::as_str);
        if let Some(name) = missing.or(newest.is_empty().then_some("any instance")) {
            let before = self.before.map(|before| format!(" from before {before}")).unwrap_or_default();
            return Err(BackupError::Selection(format!(
                "the repository has no backup of {name}{before} by {source}"
            )));
        }
        let stored = |(instance, snapshot): (InstanceId, &Snapshot)| Stored {
            instance,
            snapshot: snapshot.id.clone(),
            source: source.to_owned(),
        };
        Ok(newest.into_iter().map(stored).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backup_of_one_cluster_is_chosen() {
        let snapshot = |(second, host, file): (i64, &str, &str)| Snapshot {
            id: second.to_string(),
            time: Timestamp::from_second(second).unwrap(),
            hostname: host.into(),
            paths: vec![format!("/{file}.tar")],
        };
        let all =
            [(3, "a", "default.db"), (1, "a", "default.db"), (2, "a", "my.shop.db"), (4, "b", "default.db")]
                .map(snapshot);
        let choose = |names: &[&str], before: Option<i64>, own: &str| {
            let names = names.iter().map(|name| (*name).into()).collect();
            let selection =
                Selection { names, before: before.map(|s| Timestamp::from_second(s).unwrap()), source: None };
            let chosen = selection.choose(all.to_vec(), own).map_err(|error| error.to_string())?;
            Ok::<_, String>(String::from_iter(chosen.into_iter().map(|stored| stored.snapshot)))
        };
        assert_eq!(choose(&[], None, "a").unwrap(), "32");
        assert_eq!(choose(&["db"], Some(2), "new").unwrap(), "1");
        assert_eq!(choose(&["my.shop/db"], None, "new").unwrap(), "2");
        assert!(choose(&["db"], None, "new").unwrap_err().contains("one of a, b"));
        assert!(choose(&["web"], None, "a").unwrap_err().contains("no backup of web"));
    }
}
