//! The write-ahead journal of a rebalance: one JSON object per line, synced to disk before the action that it
//! announces.
//!
//! A later run reads it to finish interrupted moves, to restart instances that were left stopped ([`PendingRestart`]),
//! and to avoid members that rejected an instance for a reason that the API does not show. A file lock excludes
//! concurrent runs.

use crate::{power::Power, snapshot::Learned};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};
use stead_model::Failure;
use stead_model::format::{self, Format, FormatError, Stored};
use stead_os::{PathContext, PathError};
use stead_placement::{
    plan::{Move, Plan},
    snapshot::{Bar, InstanceId, MemberName},
};

/// Size limit for reading a journal. A plan with 20,000 moves takes about 10 MB.
const MAX_BYTES: u64 = 256 << 20;

/// Time for which a member that rejected an instance is avoided. After that it is tried again, in case it has been
/// cleaned up.
const BARRED_S: u64 = 24 * 3600;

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
        owed: Vec<Debt>,
        /// Rejections recorded by earlier runs.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        barred: Vec<Barred>,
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
    Done {
        number: usize,
        at_s: u64,
    },
    /// A move failed. The instance is unchanged unless the reason says otherwise.
    Failed {
        number: usize,
        why: String,
        at_s: u64,
    },
    /// An instance that was running is stopped and could not be started.
    Owed(Debt),
    /// A pending restart is resolved: the instance is running again or no longer exists.
    Paid {
        instance: InstanceId,
        at_s: u64,
    },
    /// A member rejected an instance.
    Barred(Barred),
    /// The cause of a rejection has been removed.
    Cleared {
        instance: InstanceId,
        member: MemberName,
        at_s: u64,
    },
    /// The run finished. Moves that have no `Done` or `Failed` entry are left for the next run.
    Ended {
        at_s: u64,
    },
}

impl Stored for Entry {
    const FORMAT: Format = Format::new("rebalance journal").migrations(&[running_becomes_power]);
}

/// Migrates version 1 to version 2, which replaces the boolean `running` with `power`.
fn running_becomes_power(entry: &mut Map<String, Value>) {
    if let Some(Value::Bool(running)) = entry.shift_remove("running") {
        entry.insert("power".to_owned(), if running { "running" } else { "stopped" }.into());
    }
}

/// An instance that a move left stopped and that must be started again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Debt {
    pub instance: InstanceId,
    /// The member on which the instance was running.
    pub home: MemberName,
    /// The power state to restore.
    pub power: Power,
    /// The instance's `volatile.uuid`, which may still be part of its temporary name on LXD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// The reason why the instance could not be started.
    pub why: String,
    /// The instance was still running when its shutdown timed out, and may stop later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Unix time.
    pub at_s: u64,
}

/// A member's refusal to accept an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Barred {
    pub instance: InstanceId,
    pub member: MemberName,
    pub bar: Bar,
    /// Unix time.
    pub at_s: u64,
}

/// The work that earlier runs left in the journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Past {
    pub unfinished: Vec<Unfinished>,
    pub owed: Vec<Debt>,
    pub barred: Vec<Barred>,
}

impl Past {
    /// Returns the rejections that are still in effect at the Unix time `now_s`.
    pub fn learned(&self, now_s: u64) -> Learned {
        let fresh = self.barred.iter().filter(|b| now_s.saturating_sub(b.at_s) < BARRED_S);
        fresh.map(|b| ((b.instance.clone(), b.member.clone()), b.bar.clone())).collect()
    }
}

/// A move that an earlier run started but did not finish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfinished {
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
            Self::Busy(_) => Some("wait for it to finish, or stop it and rerun this command to resume its work".into()),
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
    pub fn peek(dir: &Path, cluster: &str) -> Result<Past, JournalError> {
        let path = path(dir, cluster);
        let file = match File::open(&path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Past::default()),
            file => file.at("open", &path)?,
        };
        let mut text = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut text).at("read", &path)?;
        past(&text[..whole(&text)], &path, cluster)
    }

    /// Opens and locks the journal of `cluster` in `dir`, and returns the work that earlier runs left.
    pub fn open(dir: &Path, cluster: &str) -> Result<(Self, Past), JournalError> {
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
        let whole = whole(&text);
        let past = past(&text[..whole], &path, cluster)?;
        if whole < text.len() {
            file.set_len(whole as u64).at("truncate", &path)?;
        }
        Ok((Self { path, file }, past))
    }

    /// Starts a new run. Of the earlier entries, only the given pending restarts and rejections are carried over.
    pub fn begin(
        &mut self,
        cluster: &str,
        plan: &Plan,
        owed: Vec<Debt>,
        barred: Vec<Barred>,
        at_s: u64,
    ) -> Result<(), JournalError> {
        // With pending restarts, append instead of truncating, so that a crash here cannot lose them.
        if owed.is_empty() {
            self.file.set_len(0).and_then(|()| self.file.seek(SeekFrom::Start(0))).at("truncate", &self.path)?;
        }
        self.write(&Entry::Run { cluster: cluster.to_owned(), plan: plan.clone(), owed, barred, at_s })
    }

    /// Appends an entry and syncs it to disk.
    pub fn write(&mut self, entry: &Entry) -> Result<(), JournalError> {
        let mut line = format::encode(entry).expect("a journal entry always serializes").to_string().into_bytes();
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
fn whole(text: &[u8]) -> usize {
    text.iter().rposition(|b| *b == b'\n').map_or(0, |n| n + 1)
}

fn past(text: &[u8], path: &Path, cluster: &str) -> Result<Past, JournalError> {
    let mut moves: Vec<Move> = Vec::new();
    let mut begun: BTreeMap<usize, (Power, Option<String>)> = BTreeMap::new();
    let mut debts: BTreeMap<InstanceId, Debt> = BTreeMap::new();
    let mut bars: BTreeMap<(InstanceId, MemberName), Barred> = BTreeMap::new();
    let of_debt = |d: Debt| (d.instance.clone(), d);
    let of_bar = |b: Barred| ((b.instance.clone(), b.member.clone()), b);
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
            Entry::Run { plan, owed, barred, .. } => {
                moves = plan.moves;
                begun.clear();
                debts = owed.into_iter().map(of_debt).collect();
                bars = barred.into_iter().map(of_bar).collect();
            }
            Entry::Begun { number, power, uuid, .. } => {
                // If a move was started twice, keep the original power state, unless the instance was started in
                // between.
                if begun.get(&number).is_none_or(|(first, _)| *first == Power::Stopped) {
                    begun.insert(number, (power, uuid));
                }
            }
            Entry::Done { number, .. } => {
                begun.remove(&number);
                if let Some(done) = moves.get(number) {
                    debts.remove(&done.instance);
                }
            }
            Entry::Failed { number, .. } => {
                begun.remove(&number);
            }
            Entry::Owed(debt) => {
                begun.retain(|n, _| moves.get(*n).is_none_or(|m| m.instance != debt.instance));
                debts.extend([of_debt(debt)]);
            }
            Entry::Paid { instance, .. } => {
                debts.remove(&instance);
            }
            Entry::Barred(barred) => bars.extend([of_bar(barred)]),
            Entry::Cleared { instance, member, .. } => {
                bars.remove(&(instance, member));
            }
            Entry::Ended { .. } => {}
        }
    }
    let unfinished = begun.into_iter().filter_map(|(number, (power, uuid))| {
        Some(Unfinished { number, planned: moves.get(number)?.clone(), power, uuid })
    });
    Ok(Past {
        unfinished: unfinished.collect(),
        owed: debts.into_values().collect(),
        barred: bars.into_values().collect(),
    })
}

impl Unfinished {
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
    fn tells_what_was_on_its_way() {
        let dir = tempfile::tempdir().unwrap();
        let plan = a_plan();
        let (mut journal, before) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(before, Past::default());
        journal.begin("f00", &plan, vec![], vec![], 1).unwrap();
        let uuid = Some("5eed".to_owned());
        journal
            .write(&Entry::Begun { number: 0, power: Power::Frozen, uuid: uuid.clone(), at_s: 2 })
            .unwrap();
        assert!(matches!(Journal::open(dir.path(), "f00"), Err(JournalError::Busy(_))));
        drop(journal);

        let (mut journal, left) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(Journal::peek(dir.path(), "f00").unwrap(), left, "peek must not need the lock");
        let want = Unfinished { number: 0, planned: plan.moves[0].clone(), power: Power::Frozen, uuid };
        assert_eq!(left.unfinished, [want]);
        // The resuming run starts the move again, with the instance already stopped.
        journal.write(&Entry::Begun { number: 0, power: Power::Stopped, uuid: None, at_s: 3 }).unwrap();
        drop(journal);
        let (mut journal, left) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(left.unfinished[0].power, Power::Frozen);
        journal.write(&Entry::Done { number: 0, at_s: 4 }).unwrap();
        drop(journal);
        assert_eq!(Journal::open(dir.path(), "f00").unwrap().1, Past::default());
    }

    #[test]
    fn debts_are_kept_until_they_are_paid() {
        let dir = tempfile::tempdir().unwrap();
        let plan = a_plan();
        let m = &plan.moves[0];
        let debt = Debt {
            instance: m.instance.clone(),
            home: m.from.clone(),
            power: Power::Running,
            uuid: None,
            why: "no such network".into(),
            shutting_down: false,
            at_s: 3,
        };
        let open = || Journal::open(dir.path(), "f00").unwrap();
        let (mut journal, _) = open();
        journal.begin("f00", &plan, vec![], vec![], 1).unwrap();
        journal.write(&Entry::Begun { number: 0, power: Power::Running, uuid: None, at_s: 2 }).unwrap();
        journal.write(&Entry::Owed(debt.clone())).unwrap();
        journal.write(&Entry::Ended { at_s: 4 }).unwrap();
        drop(journal);
        let (mut journal, past) = open();
        assert_eq!((past.unfinished.len(), past.owed.as_slice()), (0, &[debt.clone()][..]));
        // A power failure truncates the first entry of the next run.
        journal.begin("f00", &plan, past.owed, vec![], 5).unwrap();
        drop(journal);
        let path = dir.path().join("f00.journal");
        let text = fs::read(&path).unwrap();
        fs::write(&path, &text[..text.len() - 9]).unwrap();
        assert_eq!(open().1.owed.as_slice(), std::slice::from_ref(&debt));
        fs::write(&path, &text).unwrap();
        let (mut journal, past) = open();
        assert_eq!(past.owed, [debt]);
        journal.write(&Entry::Paid { instance: m.instance.clone(), at_s: 6 }).unwrap();
        drop(journal);
        assert_eq!(open().1.owed, []);
    }

    #[test]
    fn members_that_refused_are_remembered_for_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let plan = a_plan();
        let m = &plan.moves[0];
        let bar = Bar::LeftOver("default".into());
        let barred =
            Barred { instance: m.instance.clone(), member: m.to.clone(), bar: bar.clone(), at_s: 100 };
        let open = || Journal::open(dir.path(), "f00").unwrap();
        let (mut journal, _) = open();
        journal.begin("f00", &plan, vec![], vec![], 1).unwrap();
        journal.write(&Entry::Barred(barred)).unwrap();
        drop(journal);
        let (mut journal, past) = open();
        let key = (m.instance.clone(), m.to.clone());
        assert_eq!(past.learned(100), Learned::from([(key, bar)]));
        assert_eq!(past.learned(100 + BARRED_S), Learned::new());
        journal.begin("f00", &plan, vec![], past.barred, 2).unwrap();
        drop(journal);
        assert_eq!(open().1.barred.len(), 1);
        let cleared = Entry::Cleared { instance: m.instance.clone(), member: m.to.clone(), at_s: 3 };
        open().0.write(&cleared).unwrap();
        assert_eq!(open().1.barred, []);
    }

    #[test]
    fn a_line_cut_short_is_no_line_and_nonsense_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(dir.path(), "f00").unwrap();
        journal.begin("f00", &a_plan(), vec![], vec![], 1).unwrap();
        drop(journal);
        let path = dir.path().join("f00.journal");
        let whole = fs::read(&path).unwrap();
        let torn = [&whole[..], br#"{"event":"begun","num"#].concat();
        fs::write(&path, torn).unwrap();
        let (mut journal, left) = Journal::open(dir.path(), "f00").unwrap();
        assert_eq!(left, Past::default());
        journal.write(&Entry::Ended { at_s: 2 }).unwrap();
        drop(journal);
        assert!(fs::read(&path).unwrap().starts_with(&whole));
        assert!(Journal::open(dir.path(), "f00").is_ok());

        let unknown = br#"{"event":"ended","at_s":2,"of":"a later version"}"#;
        fs::write(&path, [&whole[..], unknown, b"\n"].concat()).unwrap();
        let error = Journal::open(dir.path(), "f00").unwrap_err();
        assert!(stead_os::chain(&error).contains("unknown field `of`"), "{error}");
        assert!(stead_os::chain(&error).contains("upgrade Stead") && error.hint().is_none(), "{error}");
        fs::write(&path, [&whole[..], b"{}\n"].concat()).unwrap();
        let error = Journal::open(dir.path(), "f00").unwrap_err();
        assert!(matches!(error, JournalError::Damaged { line: 2, .. }), "{error}");
        fs::copy(&path, dir.path().join("f11.journal")).unwrap();
        fs::write(dir.path().join("f11.journal"), whole).unwrap();
        assert!(matches!(Journal::open(dir.path(), "f11"), Err(JournalError::OtherCluster(_))));
    }
}
