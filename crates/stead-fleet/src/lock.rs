//! One operator at a time: a lock in the cluster itself, and one on this host.
//!
//! Owns the server's setting in which the lock is, and its rules. The setting is changed only if no other has been since it was read
//! (`If-Match`); because servers compare first and write afterwards, it is read again before the lock counts as taken. A holder that
//! dies keeps its lock: the next run from the same state directory goes on with it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_files::Durability;
use stead_incus::{Client, Error, types::Config};
use stead_model::format::{self, Format, FormatError, NewerFormat, Plain, Stored};
use stead_model::{Failure, FailureKind};
use stead_os::{PathContext, PathError};

/// The server's setting.
pub const KEY: &str = "user.stead.lock";
/// How often the lock is taken anew because it has vanished meanwhile.
const TRIES: u32 = 5;
/// How long after a write that of another operator may follow who had read the setting before it.
const SETTLE: Duration = Duration::from_millis(300);

/// How long a member's daemon may take to shut down. Meanwhile the cluster changes no setting.
const SHUTS_DOWN: Duration = Duration::from_secs(90);

/// How an engine begins to say that a member has not taken a change of the settings.
const UNTOLD: &str = "failed to notify peer";

/// Who holds a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// `user@host`.
    pub by: String,
    /// What for, as in `upgrade`.
    pub doing: String,
    /// Since when.
    pub since: Timestamp,
    /// The state directory that it is held from.
    pub id: String,
}

impl Stored for Holder {
    const FORMAT: Format = Format::implicit("cluster lock");
}

/// Why a lock is not taken.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Somebody else has it.
    #[error("{} has been working on this cluster since {} ({})", .0.by, .0.since.strftime("%F %T UTC"), .0.doing)]
    Held(Holder),
    /// A newer Stead wrote it.
    #[error("cannot read {KEY}")]
    Newer(#[source] NewerFormat),
    /// Another run on this host has it.
    #[error("another run on this host is working on this cluster (it holds {})", .0.display())]
    Here(PathBuf),
    /// It was written each time, and was gone when it was read.
    #[error("the cluster's lock was written {TRIES} times, and was removed each time")]
    Vanishes,
    /// The file of this host's lock cannot be used.
    #[error(transparent)]
    File(#[from] PathError),
    /// The cluster does not answer.
    #[error("cannot {what} the cluster's lock")]
    Ask {
        /// What was tried.
        what: &'static str,
        /// Why.
        #[source]
        source: Box<Error>,
    },
}

impl LockError {
    /// Whether the lock is free, and nobody can take it: a cluster changes no setting while the daemon of a member is starting.
    pub fn is_for_nobody(&self) -> bool {
        matches!(self, Self::Ask { source, .. } if source.code() == Some(503) && source.to_string().contains(UNTOLD))
    }
}

impl Failure for LockError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Ask { source, .. } => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Held(_) => {
                Some("if that run has ended and nobody will go on with it, --take-over takes its lock".into())
            }
            Self::Here(_) => Some("wait until it ends, or stop it: the next run continues".into()),
            Self::Vanishes => Some(format!("another program rewrites the server's settings: have it keep {KEY}")),
            Self::Ask { source, .. } if matches!(**source, Error::Timeout { .. }) => Some(
                "the cluster changes no setting while the daemon of a member hangs: `stead fleet health` shows which one; end it".into(),
            ),
            Self::Ask { source, .. } => source.hint(),
            Self::File(_) | Self::Newer(_) => None,
        }
    }
}

/// Who wants a lock.
#[derive(Debug, Clone, Copy)]
pub struct Claim<'a> {
    /// The state directory's part for fleets.
    pub directory: &'a Path,
    /// `user@host`.
    pub by: &'a str,
    /// What for.
    pub doing: &'a str,
    /// When.
    pub now: Timestamp,
    /// Take it from whoever holds it.
    pub take_over: bool,
}

/// A lock that is held.
#[derive(Debug)]
pub struct Lock {
    holder: Holder,
    /// Locked while this exists.
    _here: stead_files::Lock,
}

impl Lock {
    /// Takes the lock of a cluster.
    ///
    /// # Errors
    /// [`LockError`].
    pub async fn take(client: &Client, claim: Claim<'_>) -> Result<Self, LockError> {
        let server = client.server_info().await.map_err(asking("read"))?;
        let here = here(claim.directory, &server.environment.certificate_fingerprint)?;
        let id = own_id(claim.directory)?;
        let holder = Holder { by: claim.by.into(), doing: claim.doing.into(), since: claim.now, id };
        // That of a killed run is not written again: while a member waits for its engine's version, no setting can be.
        let config = client.server().await.map_err(asking("read"))?.value.config;
        if let Some(Err(FormatError::Newer(newer))) = config.get(KEY).map(format::decode::<Holder>) {
            return Err(LockError::Newer(newer));
        }
        let left = held(&config);
        if let Some(holder) = left.filter(|left| (&left.id, &left.doing) == (&holder.id, &holder.doing)) {
            return Ok(Self { holder, _here: here });
        }
        let text = format::encode(&holder).expect("a holder is a plain tree").to_string();
        let wanted = Config::from([(KEY.to_owned(), text)]);
        let taken = |now: &Config| match held(now) {
            Some(other) if other.id != holder.id && !claim.take_over => None,
            now => (now.as_ref() != Some(&holder)).then(|| wanted.clone()),
        };
        let write_and_read = async || {
            write(client, taken).await.map_err(asking("take"))?;
            tokio::time::sleep(SETTLE).await;
            Ok(held(&client.server().await.map_err(asking("read"))?.value.config))
        };
        confirm(&holder, write_and_read).await?;
        Ok(Self { holder, _here: here })
    }

    /// Gives the lock back, unless somebody else has taken it over.
    ///
    /// # Errors
    /// The cluster does not answer: the lock stays, and the next run from here goes on with it.
    pub async fn give_back(self, client: &Client) -> Result<(), LockError> {
        let given_back = |now: &Config| {
            let is_ours = held(now).as_ref() == Some(&self.holder);
            is_ours.then(|| Config::from([(KEY.to_owned(), String::new())]))
        };
        write(client, given_back).await.map_err(asking("give back"))
    }
}

/// Changes the server's settings, also while a member shuts down: a killed upgrade may have just begun its reboot.
async fn write(client: &Client, changed: impl Fn(&Config) -> Option<Config>) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        match client.change_config(&changed).await {
            Err(Error::Api { message, .. }) if message.contains(UNTOLD) && began.elapsed() < SHUTS_DOWN => {
                tokio::time::sleep(SETTLE).await;
            }
            done => return done,
        }
    }
}

/// Writes the lock until it is read back with a holder, which must be this one.
async fn confirm(
    holder: &Holder,
    write_and_read: impl AsyncFn() -> Result<Option<Holder>, LockError>,
) -> Result<(), LockError> {
    for _ in 0..TRIES {
        match write_and_read().await? {
            Some(now) if now == *holder => return Ok(()),
            Some(other) => return Err(LockError::Held(other)),
            None => {}
        }
    }
    Err(LockError::Vanishes)
}

fn asking(what: &'static str) -> impl Fn(Error) -> LockError {
    move |e| LockError::Ask { what, source: Box::new(e) }
}

/// Who holds the lock. What cannot be read was written by another version, and is somebody's all the same.
pub fn held(config: &Config) -> Option<Holder> {
    let text = config.get(KEY).filter(|text| !text.is_empty())?;
    Some(format::decode(text).unwrap_or_else(|_| Holder {
        by: "somebody".into(),
        doing: text.chars().take(80).collect(),
        since: Timestamp::UNIX_EPOCH,
        id: String::new(),
    }))
}

/// Keeps other runs on this host away.
fn here(directory: &Path, cluster: &str) -> Result<stead_files::Lock, LockError> {
    stead_files::private_dir(directory).at("make directory", directory)?;
    let path = directory.join(format!("{cluster}.lock"));
    stead_files::Lock::take(&path, Duration::ZERO).at("lock", &path)?.ok_or(LockError::Here(path))
}

/// By which a later run from this directory knows its own lock again.
fn own_id(directory: &Path) -> Result<String, LockError> {
    let path = directory.join("operator.json");
    if let Some(Plain(id)) = stead_files::read_json(&path).at("read", &path)? {
        return Ok(id);
    }
    let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid").at("read", Path::new("/proc"))?;
    let id = id.trim().to_owned();
    stead_files::write_json(&path, &Plain(id.clone()), Durability::Durable).at("write", &path)?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use stead_incus::Dialect;
    use stead_testkit::fake::{Fake, Fault};

    fn claim<'a>(directory: &'a tempfile::TempDir, by: &'a str) -> Claim<'a> {
        Claim { directory: directory.path(), by, doing: "upgrade", now: Timestamp::now(), take_over: false }
    }

    #[tokio::test]
    async fn a_lock_that_is_never_read_back_is_not_taken() {
        let ann =
            Holder { by: "ann".into(), doing: String::new(), since: Timestamp::UNIX_EPOCH, id: "a".into() };
        let never = confirm(&ann, async || Ok(None)).await;
        assert!(matches!(never, Err(LockError::Vanishes)), "{never:?}");
        let tries = Cell::new(0);
        let at_last = async || Ok((tries.replace(tries.get() + 1) == TRIES - 1).then(|| ann.clone()));
        confirm(&ann, at_last).await.unwrap();
    }

    #[tokio::test]
    async fn a_member_that_shuts_down_is_waited_for() {
        let (fake, dir) = (Fake::cluster(Dialect::Incus, 3).start(), tempfile::tempdir().unwrap());
        let message =
            "failed to notify peer 10.0.0.4:8443: Failed to begin transaction: sql: database is closed";
        fake.inject(Fault::Refuse { request: "PATCH /1.0".into(), code: 500, message: message.into() }, 2);
        Lock::take(&fake.client(), claim(&dir, "ann")).await.unwrap();
    }

    #[tokio::test]
    async fn one_of_two_operators_gets_the_lock() {
        let fake = Fake::cluster(Dialect::Incus, 3).start();
        let (client, [ann, bob]) = (fake.client(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
        let (a, b) = (claim(&ann, "ann"), claim(&bob, "bob"));
        let (lock, named, winner, loser) = match tokio::join!(Lock::take(&client, a), Lock::take(&client, b))
        {
            (Ok(lock), Err(LockError::Held(named))) => (lock, named, a, b),
            (Err(LockError::Held(named)), Ok(lock)) => (lock, named, b, a),
            both => panic!("{both:?}"),
        };
        assert_eq!(named.by, winner.by);
        assert!(matches!(Lock::take(&client, winner).await, Err(LockError::Here(_))));

        // A killed run keeps the lock for its state directory.
        drop(lock);
        assert!(matches!(Lock::take(&client, loser).await, Err(LockError::Held(_))));
        let (request, message) = ("PATCH /1.0".to_owned(), "no setting can be changed".to_owned());
        fake.inject(Fault::Refuse { request, code: 500, message }, 1);
        let continued = Lock::take(&client, winner).await.unwrap();
        client.change_config(|_| Some(Config::new())).await.unwrap_err();

        let taken_over = Lock::take(&client, Claim { take_over: true, ..loser }).await.unwrap();
        let holder = async || held(&client.server().await.unwrap().value.config).map(|holder| holder.by);
        continued.give_back(&client).await.unwrap();
        assert_eq!(holder().await.as_deref(), Some(loser.by));
        taken_over.give_back(&client).await.unwrap();
        assert_eq!(holder().await, None);
    }
}
