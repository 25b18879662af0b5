//! The write-ahead journal of a rebalance. Each entry is one line of JSON, and is synced to disk before the action that
//! it describes begins.
//!
//! A later run reads it to finish interrupted moves, to restart instances that were left stopped ([`PendingRestart`]),
//! and to avoid members that rejected an instance for a reason that the API does not show. A file lock excludes
//! concurrent runs.

use crate::{instance::power::Power, observe::snapshot::Rejections};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    fs::{File, OpenOptions},
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};
use stead_core::{
    Failure,
    format::{self, FormatError},
};
pub use stead_instance::mover::PendingRestart;
use stead_os::{PathContext, PathError};
use stead_placement::{
    plan::{Move, Plan},
    snapshot::{Constraint, InstanceId, MemberName},
};

/// Size limit for reading a journal. A plan with 20,000 moves takes about 10 MB.
const MAX_BYTES: u64 = 256 << 20;

/// How long the planner avoids a member that has rejected an instance. After that the member is tried again, in case
/// the cause has been fixed.
const REJECTION_TTL_S: u64 = 24 * 3600;
/// The same for a placement scriptlet, whose decision usually depends on where other instances are, and for a
/// refused move, which keeps all instances away from the member.
const SCRIPTLET_REJECTION_TTL_S: u64 = 3600;

/// One line of a journal. `at_s` is Unix time, and `number` is a move's index in the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Entry {
    /// Starts a run. This is always the first line.
    Run {
        /// SHA-256 fingerprint of the cluster certificate.
        cluster: String,
        plan: Plan,
        /// Restarts that earlier runs left pending.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[serde(rename = "owed")]
        pending_restarts: Vec<PendingRestart>,
        /// Rejections recorded by earlier runs.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[serde(rename = "barred")]
        rejections: Vec<Rejection>,
        at_s: u64,
    },
    /// A move has started. From here on, the instance may be stopped or in transit.
    Begun {
        number: usize,
        /// The instance's power state before the move.
        power: Power,
        /// The instance's `volatile.uuid`, which LXD uses in its temporary name during a move.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        uuid: Option<String>,
        at_s: u64,
    },
    /// A move succeeded.
    Done { number: usize, at_s: u64 },
    /// A move failed. The instance is unchanged unless the reason says otherwise.
    Failed {
        number: usize,
        #[serde(rename = "why")]
        reason: String,
        at_s: u64,
    },
    /// An instance that was running is stopped and could not be started.
    #[serde(rename = "owed")]
    RestartPending(PendingRestart),
    /// A pending restart is resolved: the instance is running again or no longer exists.
    #[serde(rename = "paid")]
    RestartResolved { instance: InstanceId, at_s: u64 },
    /// A member rejected an instance.
    #[serde(rename = "barred")]
    Rejected(Rejection),
    /// The cause of a rejection has been removed.
    Cleared { instance: InstanceId, member: MemberName, at_s: u64 },
    /// The run finished. Moves that have no `Done` or `Failed` entry are left for the next run.
    Ended { at_s: u64 },
}

/// A member's refusal to accept an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rejection {
    pub instance: InstanceId,
    pub member: MemberName,
    #[serde(rename = "bar")]
    pub constraint: Constraint,
    /// Unix time.
    pub at_s: u64,
}

/// The work that earlier runs left in the journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalState {
    pub unfinished: Vec<UnfinishedMove>,
    pub pending_restarts: Vec<PendingRestart>,
    pub rejections: Vec<Rejection>,
}

impl JournalState {
    /// Returns the rejections that are still in effect at the Unix time `now_s`.
    pub fn active_rejections(&self, now_s: u64) -> Rejections {
        let ttl_s = |b: &Rejection| match b.constraint {
            Constraint::Scriptlet { .. } | Constraint::Refused(_) => SCRIPTLET_REJECTION_TTL_S,
            _ => REJECTION_TTL_S,
        };
        let fresh = self.rejections.iter().filter(|b| now_s.saturating_sub(b.at_s) < ttl_s(b));
        fresh.map(|b| ((b.instance.clone(), b.member.clone()), b.constraint.clone())).collect()
    }
}

/// A move that an earlier run started but did not finish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedMove {
    /// The move's index in that run's plan.
    pub number: usize,
    pub planned: Move,
    /// The instance's power state before the move.
    pub power: Power,
    /// The instance's `volatile.uuid`.
    pub uuid: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error(transparent)]
    File(#[from] PathError),
    #[error("another rebalance of this cluster is running and holds the lock on {}", .0.display())]
    Busy(PathBuf),
    /// A line is invalid or was written by a newer release.
    #[error("cannot read {}:{line}", path.display())]
    Damaged {
        path: PathBuf,
        /// 1-based line number.
        line: usize,
        #[source]
        source: FormatError,
    },
    #[error("{} is the journal of another cluster", .0.display())]
    OtherCluster(PathBuf),
}

impl Failure for JournalError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Busy(_) => {
                Some("wait for it to finish, or stop it and rerun this command to resume its work".into())
            }
            Self::Damaged { path, source: FormatError::Invalid { .. }, .. } => Some(format!(
                "check that no instance is being moved or was left stopped, then rename {} to start a new journal",
                path.display()
            )),
            _ => None,
        }
    }
}

/// An open journal, locked against other runs.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    file: File,
}

impl Journal {
    /// Reads the journal of `cluster` in `dir` without taking its lock.
    pub fn peek(dir: &Path, cluster: &str) -> Result<JournalState, JournalError> {
        let path = path(dir, cluster);
        let file = match File::open(&path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(JournalState::default()),
            file => file.at("open", &path)?,
        };
        let mut text = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut text).at("read", &path)?;
        replay(&text[..complete_len(&text)], &path, cluster)
    }

    /// Opens and locks the journal of `cluster` in `dir`, and returns the work that earlier runs left.
    pub fn open(dir: &Path, cluster: &str) -> Result<(Self, JournalState), JournalError> {
        let path = path(dir, cluster);
        fs::create_dir_all(dir).at("create directory", dir)?;
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path)
            .at("open", &path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(JournalError::Busy(path)),
            locked => locked.at("lock", &path)?,
        }
        let mut text = Vec::new();
        (&mut file).take(MAX_BYTES).read_to_end(&mut text).at("read", &path)?;
        // A line truncated by a power failure can be dropped, because its action starts only after the line is on disk.
        let complete = complete_len(&text);
        let state = replay(&text[..complete], &path, cluster)?;
        if complete < text.len() {
            file.set_len(complete as u64).at("truncate", &path)?;
        }
        Ok((Self { path, file }, state))
    }

    /// Starts a new run. Of the earlier entries, only the given pending restarts and rejections are carried over.
    pub fn begin(
        &mut self,
        cluster: &str,
        plan: &Plan,
        pending_restarts: Vec<PendingRestart>,
        rejections: Vec<Rejection>,
        at_s: u64,
    ) -> Result<(), JournalError> {
        // With pending restarts, append instead of truncating, so that a crash here cannot lose them.
        if pending_restarts.is_empty() {
            self.file
                .set_len(0)
                .and_then(|()| self.file.seek(SeekFrom::Start(0)))
                .at("truncate", &self.path)?;
        }
        self.write(&Entry::Run {
            cluster: cluster.to_owned(),
            plan: plan.clone(),
            pending_restarts,
            rejections,
            at_s,
        })
    }

    /// Appends an entry and syncs it to disk.
    pub fn write(&mut self, entry: &Entry) -> Result<(), JournalError> {
        let mut line =
            format::encode(entry).expect("a journal entry always serializes").to_string().into_bytes();
        line.push(b'\n');
        let before = self.file.metadata().at("write", &self.path)?.len();
        let written = self.file.write_all(&line).and_then(|()| self.file.sync_data());
        if written.is_err() {
            // Remove the partial line, because moves that are still running will append more entries.
            let _ = self.file.set_len(before);
        }
        Ok(written.at("write", &self.path)?)
    }
}

fn path(dir: &Path, cluster: &str) -> PathBuf {
    dir.join(format!("{cluster}.journal"))
}

/// Returns the length of `text` up to and including its last newline.
fn complete_len(text: &[u8]) -> usize {
    text.iter().rposition(|b| *b == b'\n').map_or(0, |n| n + 1)
}

fn replay(text: &[u8], path: &Path, cluster: &str) -> Result<JournalState, JournalError> {
    let mut moves: Vec<Move> = Vec::new();
    let mut begun: BTreeMap<usize, (Power, Option<String>)> = BTreeMap::new();
    let mut restarts: BTreeMap<InstanceId, PendingRestart> = BTreeMap::new();
    let mut rejected: BTreeMap<(InstanceId, MemberName), Rejection> = BTreeMap::new();
    let of_debt = |d: PendingRestart| (d.instance.clone(), d);
    let of_bar = |b: Rejection| ((b.instance.clone(), b.member.clone()), b);
    for (n, line) in text.split(|b| *b == b'\n').enumerate().filter(|(_, l)| !l.is_empty()) {
        let entry = format::decode(line).map_err(|source| JournalError::Damaged {
            path: path.to_owned(),
            line: n + 1,
            source,
        })?;
        match entry {
            Entry::Run { cluster: of, .. } if of != cluster => {
                return Err(JournalError::OtherCluster(path.to_owned()));
            }
            Entry::Run { plan, pending_restarts, rejections, .. } => {
                moves = plan.moves;
                begun.clear();
                restarts = pending_restarts.into_iter().map(of_debt).collect();
                rejected = rejections.into_iter().map(of_bar).collect();
            }
            Entry::Begun { number, power, uuid, .. } => {
                // If a move was begun twice, keep the power state from the first attempt. The exception is an instance
                // that was stopped at the first attempt and has since been started.
                if begun.get(&number).is_none_or(|(first, _)| *first == Power::Stopped) {
                    begun.insert(number, (power, uuid));
                }
            }
            Entry::Done { number, .. } => {
                begun.remove(&number);
                if let Some(done) = moves.get(number) {
                    restarts.remove(&done.instance);
                }
            }
            Entry::Failed { number, .. } => {
                begun.remove(&number);
            }
            Entry::RestartPending(restart) => {
                begun.retain(|n, _| moves.get(*n).is_none_or(|m| m.instance != restart.instance));
                restarts.extend([of_debt(restart)]);
            }
            Entry::RestartResolved { instance, .. } => {
                restarts.remove(&instance);
            }
            Entry::Rejected(rejections) => rejected.extend([of_bar(rejections)]),
            Entry::Cleared { instance, member, .. } => {
                rejected.remove(&(instance, member));
            }
            Entry::Ended { .. } => {}
        }
    }
    let unfinished = begun.into_iter().filter_map(|(number, (power, uuid))| {
        Some(UnfinishedMove { number, planned: moves.get(number)?.clone(), power, uuid })
    });
    Ok(JournalState {
        unfinished: unfinished.collect(),
        pending_restarts: restarts.into_values().collect(),
        rejections: rejected.into_values().collect(),
    })
}

impl UnfinishedMove {
    pub fn instance(&self) -> &InstanceId {
        &self.planned.instance
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_placement::{Policy, Snapshot, plan};

    fn a_plan() -> Plan {
        let json = r#"{"members":[
            {"name":"a","architectures":["x86_64"],"state":"online","schedulable":"all","memory_mib":4096,"cpu_milli":4000},
            {"name":"b","architectures":["x86_64"],"state":"online","schedulable":"all","memory_mib":4096,"cpu_milli":4000}],
          "instances":[
            {"workload":{"id":{"project":"default","name":"c1"},"kind":"container","architecture":"x86_64","limits":{"memory_mib":1024}},
             "member":"a","running":true,"migration":"stopped","size_mib":100},
            {"workload":{"id":{"project":"default","name":"c2"},"kind":"container","architecture":"x86_64","limits":{"memory_mib":1024}},
             "member":"a","running":true,"migration":"stopped","size_mib":100}]}"#;
        let plan = plan(&Snapshot::from_json("s.json", json).unwrap(), &Policy::default()).unwrap();
        assert_eq!(plan.moves.len(), 1);
        plan
    }

    #[test]
    fn reports_unfinished_moves() {
        let dir = tempfile::tempdir().unwrap();
        let plan = a_plan();
        let (mut journal, before) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(before, JournalState::default());
        journal.begin("f00", &plan, vec![], vec![], 1).unwrap();
        let uuid = Some("5eed".to_owned());
        journal
            .write(&Entry::Begun { number: 0, power: Power::Frozen, uuid: uuid.clone(), at_s: 2 })
            .unwrap();
        assert!(matches!(Journal::open(dir.path(), "f00"), Err(JournalError::Busy(_))));
        drop(journal);

        let (mut journal, left) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(Journal::peek(dir.path(), "f00").unwrap(), left, "peek must not need the lock");
        let want = UnfinishedMove { number: 0, planned: plan.moves[0].clone(), power: Power::Frozen, uuid };
        assert_eq!(left.unfinished, [want]);
        // The run that resumes the move begins it again. By then the instance is already stopped.
        journal.write(&Entry::Begun { number: 0, power: Power::Stopped, uuid: None, at_s: 3 }).unwrap();
        drop(journal);
        let (mut journal, left) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(left.unfinished[0].power, Power::Frozen);
        journal.write(&Entry::Done { number: 0, at_s: 4 }).unwrap();
        drop(journal);
        assert_eq!(Journal::open(dir.path(), "f00").unwrap().1, JournalState::default());
    }

    #[test]
    fn pending_restarts_persist_until_resolved() {
        let dir = tempfile::tempdir().unwrap();
        let plan = a_plan();
        let m = &plan.moves[0];
        let restart = PendingRestart {
            instance: m.instance.clone(),
            home: m.from.clone(),
            power: Power::Running,
            uuid: None,
            reason: "no such network".into(),
            shutting_down: false,
            at_s: 3,
        };
        let open = || Journal::open(dir.path(), "f00").unwrap();
        let (mut journal, _) = open();
        journal.begin("f00", &plan, vec![], vec![], 1).unwrap();
        journal.write(&Entry::Begun { number: 0, power: Power::Running, uuid: None, at_s: 2 }).unwrap();
        journal.write(&Entry::RestartPending(restart.clone())).unwrap();
        journal.write(&Entry::Ended { at_s: 4 }).unwrap();
        drop(journal);
        let (mut journal, state) = open();
        assert_eq!((state.unfinished.len(), state.pending_restarts.as_slice()), (0, &[restart.clone()][..]));
        // A power failure truncates the first entry of the next run.
        journal.begin("f00", &plan, state.pending_restarts, vec![], 5).unwrap();
        drop(journal);
        let path = dir.path().join("f00.journal");
        let text = fs::read(&path).unwrap();
        fs::write(&path, &text[..text.len() - 9]).unwrap();
        assert_eq!(open().1.pending_restarts.as_slice(), std::slice::from_ref(&restart));
        fs::write(&path, &text).unwrap();
        let (mut journal, state) = open();
        assert_eq!(state.pending_restarts, [restart]);
        journal.write(&Entry::RestartResolved { instance: m.instance.clone(), at_s: 6 }).unwrap();
        drop(journal);
        assert_eq!(open().1.pending_restarts, []);
    }

    #[test]
    fn rejections_expire_after_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let plan = a_plan();
        let m = &plan.moves[0];
        let bar = Constraint::LeftOver("default".into());
        let rejections = Rejection {
            instance: m.instance.clone(),
            member: m.to.clone(),
            constraint: bar.clone(),
            at_s: 100,
        };
        let open = || Journal::open(dir.path(), "f00").unwrap();
        let (mut journal, _) = open();
        journal.begin("f00", &plan, vec![], vec![], 1).unwrap();
        journal.write(&Entry::Rejected(rejections)).unwrap();
        drop(journal);
        let (mut journal, state) = open();
        let key = (m.instance.clone(), m.to.clone());
        assert_eq!(state.active_rejections(100), Rejections::from([(key, bar)]));
        assert_eq!(state.active_rejections(100 + REJECTION_TTL_S), Rejections::new());
        journal.begin("f00", &plan, vec![], state.rejections, 2).unwrap();
        drop(journal);
        assert_eq!(open().1.rejections.len(), 1);
        let cleared = Entry::Cleared { instance: m.instance.clone(), member: m.to.clone(), at_s: 3 };
        open().0.write(&cleared).unwrap();
        assert_eq!(open().1.rejections, []);
    }

    #[test]
    fn truncated_line_is_dropped_and_invalid_line_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(dir.path(), "f00").unwrap();
        journal.begin("f00", &a_plan(), vec![], vec![], 1).unwrap();
        drop(journal);
        let path = dir.path().join("f00.journal");
        let complete = fs::read(&path).unwrap();
        let torn = [&complete[..], br#"{"event":"begun","num"#].concat();
        fs::write(&path, torn).unwrap();
        let (mut journal, left) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(left, JournalState::default());
        journal.write(&Entry::Ended { at_s: 2 }).unwrap();
        drop(journal);
        assert!(fs::read(&path).unwrap().starts_with(&complete));
        assert!(Journal::open(dir.path(), "f00").is_ok());

        let unknown = br#"{"event":"ended","at_s":2,"of":"a later version"}"#;
        fs::write(&path, [&complete[..], unknown, b"\n"].concat()).unwrap();
        let error = Journal::open(dir.path(), "f00").unwrap_err();
        assert!(stead_os::chain(&error).contains("unknown field `of`"), "{error}");
        assert!(stead_os::chain(&error).contains("upgrade Stead") && error.hint().is_none(), "{error}");
        fs::write(&path, [&complete[..], b"{}\n"].concat()).unwrap();
        let error = Journal::open(dir.path(), "f00").unwrap_err();
        assert!(matches!(error, JournalError::Damaged { line: 2, .. }), "{error}");
        fs::copy(&path, dir.path().join("f11.journal")).unwrap();
        fs::write(dir.path().join("f11.journal"), complete).unwrap();
        assert!(matches!(Journal::open(dir.path(), "f11"), Err(JournalError::OtherCluster(_))));
    }
}
