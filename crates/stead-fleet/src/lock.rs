//! Ensures that only one operator changes a cluster at a time.
//!
//! The lock consists of a key in the server configuration and a lock file on this host. The key is written with
//! `If-Match`. The server's compare and write are not atomic, so the key is read back before the lock counts as
//! acquired. A holder that crashes keeps the lock, and the next run from the same state directory reuses it.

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

/// The server configuration key that holds the lock.
pub const KEY: &str = "user.stead.lock";
/// Maximum number of attempts if the key disappears after being written.
const TRIES: u32 = 5;
/// Delay before the read-back, long enough for a competing write that was based on the earlier value to arrive.
const SETTLE: Duration = Duration::from_millis(300);

/// Time allowed for a member's daemon to shut down. The cluster rejects configuration changes during that time.
const SHUTS_DOWN: Duration = Duration::from_secs(90);

/// Start of the engines' error message when a member did not accept a configuration change.
const UNTOLD: &str = "failed to notify peer";

/// The holder of a cluster lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// `user@host`.
    pub by: String,
    /// The operation, such as `upgrade`.
    pub doing: String,
    pub since: Timestamp,
    /// Identifies the holder's state directory.
    pub id: String,
}

impl Stored for Holder {
    const FORMAT: Format = Format::implicit("cluster lock");
}

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("the cluster is locked by {} since {} ({})", .0.by, .0.since.strftime("%F %T UTC"), .0.doing)]
    Held(Holder),
    /// The lock was written by a newer release.
    #[error("cannot read {KEY}")]
    Newer(#[source] NewerFormat),
    #[error("another command on this host is changing this cluster and holds the lock on {}", .0.display())]
    Here(PathBuf),
    #[error("the cluster lock was written {TRIES} times but disappeared each time")]
    Vanishes,
    #[error(transparent)]
    File(#[from] PathError),
    #[error("cannot {what} the cluster lock")]
    Ask {
        what: &'static str,
        #[source]
        source: Box<Error>,
    },
}

impl LockError {
    /// Returns whether the lock is free but cannot be written, because the cluster rejects configuration changes while
    /// a member's daemon is starting.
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
                Some("if that command is no longer running and will not be resumed, pass --take-over".into())
            }
            Self::Here(_) => Some("wait for it to finish, or stop it and rerun this command to resume its work".into()),
            Self::Vanishes => Some(format!("another program is overwriting the server configuration; make it preserve {KEY}")),
            Self::Ask { source, .. } if matches!(**source, Error::Timeout { .. }) => Some(
                "the cluster rejects configuration changes while a member's daemon hangs; find that member \
                 with `stead fleet health` and stop its daemon".into(),
            ),
            Self::Ask { source, .. } => source.hint(),
            Self::File(_) | Self::Newer(_) => None,
        }
    }
}

/// A request for the cluster lock.
#[derive(Debug, Clone, Copy)]
pub struct Claim<'a> {
    /// The `fleet` subdirectory of the state directory.
    pub directory: &'a Path,
    /// `user@host`.
    pub by: &'a str,
    /// The operation, such as `upgrade`.
    pub doing: &'a str,
    pub now: Timestamp,
    /// Take the lock even if another operator holds it.
    pub take_over: bool,
}

/// A held cluster lock.
#[derive(Debug)]
pub struct Lock {
    holder: Holder,
    /// The lock file on this host, released on drop.
    _here: stead_files::Lock,
}

impl Lock {
    pub async fn take(client: &Client, claim: Claim<'_>) -> Result<Self, LockError> {
        let server = client.server_info().await.map_err(asking("read"))?;
        let here = here(claim.directory, &server.environment.certificate_fingerprint)?;
        let id = own_id(claim.directory)?;
        let holder = Holder { by: claim.by.into(), doing: claim.doing.into(), since: claim.now, id };
        // Reuse an interrupted run's lock without writing it. No setting can be written while a member waits for an
        // engine upgrade.
        let config = client.server().await.map_err(asking("read"))?.value.config;
        if let Some(Err(FormatError::Newer(newer))) = config.get(KEY).map(format::decode::<Holder>) {
            return Err(LockError::Newer(newer));
        }
        let left = held(&config);
        if let Some(holder) = left.filter(|left| (&left.id, &left.doing) == (&holder.id, &holder.doing)) {
            return Ok(Self { holder, _here: here });
        }
        let text = format::encode(&holder).expect("a lock holder always serializes").to_string();
        let wanted = Config::from([(KEY.to_owned(), text)]);
        let taken = |now: &Config| match held(now) {
            Some(other) if other.id != holder.id && !claim.take_over => None,
            now => (now.as_ref() != Some(&holder)).then(|| wanted.clone()),
        };
        let write_and_read = async || {
            write(client, taken).await.map_err(asking("acquire"))?;
            tokio::time::sleep(SETTLE).await;
            Ok(held(&client.server().await.map_err(asking("read"))?.value.config))
        };
        confirm(&holder, write_and_read).await?;
        Ok(Self { holder, _here: here })
    }

    /// Releases the lock unless another operator has taken it over. If this fails, the next run from this state
    /// directory reuses the lock.
    pub async fn give_back(self, client: &Client) -> Result<(), LockError> {
        let given_back = |now: &Config| {
            let is_ours = held(now).as_ref() == Some(&self.holder);
            is_ours.then(|| Config::from([(KEY.to_owned(), String::new())]))
        };
        write(client, given_back).await.map_err(asking("release"))
    }
}

/// Updates the server configuration, retrying while a member shuts down. An interrupted upgrade may have just started a
/// reboot.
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

/// Writes the lock until reading it back shows a holder, and fails if that is another operator.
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

/// Returns the lock's current holder. An unreadable value still counts as a lock, since another release may have
/// written it.
pub fn held(config: &Config) -> Option<Holder> {
    let text = config.get(KEY).filter(|text| !text.is_empty())?;
    Some(format::decode(text).unwrap_or_else(|_| Holder {
        by: "an unknown operator".into(),
        doing: text.chars().take(80).collect(),
        since: Timestamp::UNIX_EPOCH,
        id: String::new(),
    }))
}

/// Takes the lock file that excludes other runs on this host.
fn here(directory: &Path, cluster: &str) -> Result<stead_files::Lock, LockError> {
    stead_files::private_dir(directory).at("create directory", directory)?;
    let path = directory.join(format!("{cluster}.lock"));
    stead_files::Lock::take(&path, Duration::ZERO).at("lock", &path)?.ok_or(LockError::Here(path))
}

/// Returns the ID of this state directory, creating it on first use. Later runs use it to recognize their own lock.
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

        // An interrupted run keeps the lock for its state directory.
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
