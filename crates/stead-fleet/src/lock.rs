//! Ensures that only one operator changes a cluster at a time.
//!
//! The lock consists of a key in the server configuration and a lock file on this host. The key is written with
//! `If-Match`. The server's compare and write are not atomic, so the key is read back before the lock counts as
//! acquired. A holder that crashes keeps the lock, and the next run from the same state directory reuses it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{
    Failure, FailureKind,
    format::{self, Format, FormatError, NewerFormat, Plain, Stored},
};
use stead_files::Durability;
use stead_incus::{Client, Error, types::Config};
use stead_os::{PathContext, PathError, poll::Poller};

/// The server configuration key that holds the lock.
pub const KEY: &str = "user.stead.lock";
/// Maximum number of attempts to write the lock key, in case it disappears after being written.
const MAX_ATTEMPTS: u32 = 5;
/// Delay between writing the lock key and reading it back. It gives a competing write, based on the key's previous
/// value, time to arrive.
const SETTLE_DELAY: Duration = Duration::from_millis(300);

/// Time allowed for a member's daemon to shut down. The cluster rejects configuration changes during that time.
const MEMBER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(90);
/// The same after a failed command, whose error is not printed until the lock is released. A member that waits for an
/// engine upgrade rejects changes indefinitely.
const RELEASE_AFTER_FAILURE_TIMEOUT: Duration = Duration::from_secs(10);

/// The operations that timers run. They hold the lock briefly, so other commands wait for them.
pub const REPLICATE: &str = "replicate";
pub const BACKUP: &str = "backup-instances";
/// The operation that does not wait for them, because their host may be the dead one.
pub const FAILOVER: &str = "failover";
const ROUTINE_TIMEOUT: Duration = Duration::from_secs(600);
/// A command has the lock file for a moment before and after it has the key.
const UNKNOWN_HOLDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Start of the engines' error message when a member did not accept a configuration change.
const PEER_NOTIFY_FAILED: &str = "failed to notify peer";

/// The holder of a cluster lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// `user@host`.
    pub by: String,
    /// The operation, such as `upgrade`.
    #[serde(rename = "doing")]
    pub operation: String,
    pub since: Timestamp,
    /// Identifies the holder's state directory.
    pub id: String,
}

impl Holder {
    fn is_routine(&self) -> bool {
        [REPLICATE, BACKUP].contains(&self.operation.as_str())
    }
}

impl Stored for Holder {
    const FORMAT: Format = Format::implicit("cluster lock");
}

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("the cluster is locked by {} since {} ({})", .0.by, .0.since.strftime("%F %T UTC"), .0.operation)]
    Held(Holder),
    /// The lock was written by a newer release.
    #[error("cannot read {KEY}")]
    Newer(#[source] NewerFormat),
    #[error("another command on this host is changing this cluster and holds the lock on {}", .0.display())]
    HeldLocally(PathBuf),
    #[error("the cluster lock was written {MAX_ATTEMPTS} times but disappeared each time")]
    Vanishes,
    #[error(transparent)]
    File(#[from] PathError),
    #[error("cannot {action} the cluster lock")]
    Request {
        action: &'static str,
        #[source]
        source: Box<Error>,
    },
}

impl LockError {
    /// Returns whether the lock is free but cannot be written, because the cluster rejects configuration changes while
    /// a member's daemon is starting.
    pub fn is_unwritable(&self) -> bool {
        matches!(self, Self::Request { source, .. } if source.code() == Some(503) && source.to_string().contains(PEER_NOTIFY_FAILED))
    }
}

impl Failure for LockError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Request { source, .. } => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Held(_) => {
                Some("if that command is no longer running and will not be resumed, pass --take-over".into())
            }
            Self::HeldLocally(_) => {
                Some("wait for it to finish, or stop it and rerun this command to resume its work".into())
            }
            Self::Vanishes => Some(format!(
                "another program is overwriting the server configuration; make it preserve {KEY}"
            )),
            Self::Request { source, .. } if matches!(**source, Error::Timeout { .. }) => Some(
                "every online member must accept a configuration change; rerun the command if one has just \
                 started, or find the member that hangs with `stead fleet health` and stop its daemon"
                    .into(),
            ),
            Self::Request { source, .. } => source.hint(),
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
    pub operation: &'a str,
    pub now: Timestamp,
    /// Take the lock even if another operator holds it.
    pub take_over: bool,
}

/// A held cluster lock.
#[derive(Debug)]
pub struct Lock {
    holder: Holder,
    /// The lock file on this host, released on drop.
    _local: stead_files::Lock,
}

impl Lock {
    /// Takes the lock, after waiting for a replication or a backup that holds it.
    pub async fn acquire(client: &Client, claim: Claim<'_>) -> Result<Self, LockError> {
        let poller = Poller::new(ROUTINE_TIMEOUT, SETTLE_DELAY);
        let mut routine_at = Duration::ZERO;
        loop {
            let error = match Self::try_acquire(client, claim).await {
                Err(error @ (LockError::Held(_) | LockError::HeldLocally(_))) => error,
                ended => return ended,
            };
            match current_holder(&client.server().await.map_err(request_failed("read"))?.value.config) {
                Some(holder) if holder.is_routine() => routine_at = poller.elapsed(),
                None if poller.elapsed() < routine_at + UNKNOWN_HOLDER_TIMEOUT => {}
                _ => return Err(error),
            }
            if !poller.wait().await {
                return Err(error);
            }
        }
    }

    async fn try_acquire(client: &Client, claim: Claim<'_>) -> Result<Self, LockError> {
        let server = client.server_info().await.map_err(request_failed("read"))?;
        let local = lock_locally(claim.directory, &server.environment.certificate_fingerprint)?;
        let id = operator_id(claim.directory)?;
        let holder = Holder { by: claim.by.into(), operation: claim.operation.into(), since: claim.now, id };
        // If an interrupted run left its lock in place, reuse the lock without rewriting the key. No setting can be
        // written while a member waits for an engine upgrade.
        let config = client.server().await.map_err(request_failed("read"))?.value.config;
        if let Some(Err(FormatError::Newer(newer))) = config.get(KEY).map(format::decode::<Holder>) {
            return Err(LockError::Newer(newer));
        }
        let existing = current_holder(&config);
        if let Some(holder) =
            existing.filter(|existing| (&existing.id, &existing.operation) == (&holder.id, &holder.operation))
        {
            return Ok(Self { holder, _local: local });
        }
        let text = format::encode(&holder).expect("a lock holder always serializes").to_string();
        let wanted = Config::from([(KEY.to_owned(), text)]);
        let yields = |other: &Holder| claim.take_over || claim.operation == FAILOVER && other.is_routine();
        let taken = |now: &Config| match current_holder(now) {
            Some(other) if other.id != holder.id && !yields(&other) => None,
            now => (now.as_ref() != Some(&holder)).then(|| wanted.clone()),
        };
        let write_and_read = async || {
            write(client, taken).await.map_err(request_failed("acquire"))?;
            tokio::time::sleep(SETTLE_DELAY).await;
            Ok(current_holder(&client.server().await.map_err(request_failed("read"))?.value.config))
        };
        confirm(&holder, write_and_read).await?;
        Ok(Self { holder, _local: local })
    }

    /// Releases the lock unless another operator has taken it over. If this fails, the next run from this state
    /// directory reuses the lock.
    pub async fn release(self, client: &Client) -> Result<(), LockError> {
        let cleared = |now: &Config| {
            let is_still_held = current_holder(now).as_ref() == Some(&self.holder);
            is_still_held.then(|| Config::from([(KEY.to_owned(), String::new())]))
        };
        write(client, cleared).await.map_err(request_failed("release"))
    }
}

/// Fails if another command holds the lock. Unlike taking the lock, this works while a member's daemon hangs.
pub async fn check_free(client: &Client, directory: &Path, take_over: bool) -> Result<(), LockError> {
    let server = client.server().await.map_err(request_failed("read"))?.value;
    let _local = lock_locally(directory, &server.environment.certificate_fingerprint)?;
    match current_holder(&server.config) {
        Some(other) if !take_over && other.id != operator_id(directory)? => Err(LockError::Held(other)),
        _ => Ok(()),
    }
}

/// Like [`check_free`], but accepts a replication or a backup, which [`Lock::acquire`] deals with.
pub async fn check_available(client: &Client, directory: &Path, take_over: bool) -> Result<(), LockError> {
    let Err(error) = check_free(client, directory, take_over).await else { return Ok(()) };
    match current_holder(&client.server().await.map_err(request_failed("read"))?.value.config) {
        Some(holder) if !holder.is_routine() => Err(error),
        _ => Ok(()),
    }
}

/// Runs `action` under the cluster lock. Neither `action` nor `abort` is polled before the lock is acquired.
///
/// If `abort` completes first, its error is returned and the lock stays in place, because the action's work is
/// unfinished. The next run from the same state directory reuses the lock.
pub async fn with_lock<T, E: From<LockError>>(
    client: &Client,
    claim: Claim<'_>,
    action: impl Future<Output = Result<T, E>>,
    abort: impl Future<Output = E>,
) -> Result<T, E> {
    let lock = Lock::acquire(client, claim).await?;
    let result = tokio::select! {
        // Poll `abort` first, so that it can install signal handlers before the action starts.
        biased;
        error = abort => return Err(error),
        result = action => result,
    };
    match result {
        Ok(_) => lock.release(client).await?,
        Err(_) => drop(tokio::time::timeout(RELEASE_AFTER_FAILURE_TIMEOUT, lock.release(client)).await),
    }
    result
}

/// Updates the server configuration, retrying while a member shuts down. This can happen if an interrupted upgrade has
/// just started to reboot that member.
async fn write(client: &Client, changed: impl Fn(&Config) -> Option<Config>) -> Result<(), Error> {
    let is_shutting_down =
        |e: &Error| matches!(e, Error::Api { message, .. } if message.contains(PEER_NOTIFY_FAILED));
    let poller = Poller::new(MEMBER_SHUTDOWN_TIMEOUT, SETTLE_DELAY);
    poller.retry(|| client.change_config(&changed), is_shutting_down).await
}

/// Writes the lock key and reads it back, retrying while the key is missing. Fails if the key shows that another
/// operator holds the lock.
async fn confirm(
    holder: &Holder,
    write_and_read: impl AsyncFn() -> Result<Option<Holder>, LockError>,
) -> Result<(), LockError> {
    for _ in 0..MAX_ATTEMPTS {
        match write_and_read().await? {
            Some(now) if now == *holder => return Ok(()),
            Some(other) => return Err(LockError::Held(other)),
            None => {}
        }
    }
    Err(LockError::Vanishes)
}

fn request_failed(action: &'static str) -> impl Fn(Error) -> LockError {
    move |e| LockError::Request { action, source: Box::new(e) }
}

/// Returns the lock's current holder. An unreadable value still counts as a lock, since another release may have
/// written it.
fn current_holder(config: &Config) -> Option<Holder> {
    let text = config.get(KEY).filter(|text| !text.is_empty())?;
    Some(format::decode(text).unwrap_or_else(|_| Holder {
        by: "an unknown operator".into(),
        operation: text.chars().take(80).collect(),
        since: Timestamp::UNIX_EPOCH,
        id: String::new(),
    }))
}

/// Takes the lock file that excludes other runs on this host.
pub(crate) fn lock_locally(directory: &Path, cluster: &str) -> Result<stead_files::Lock, LockError> {
    stead_files::private_dir(directory).at("create directory", directory)?;
    let path = directory.join(format!("{cluster}.lock"));
    stead_files::Lock::take(&path, Duration::ZERO).at("lock", &path)?.ok_or(LockError::HeldLocally(path))
}

/// Returns the ID of this state directory, creating it on first use. Later runs use it to recognize their own lock.
fn operator_id(directory: &Path) -> Result<String, LockError> {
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
        Claim {
            directory: directory.path(),
            by,
            operation: "upgrade",
            now: Timestamp::now(),
            take_over: false,
        }
    }

    #[tokio::test]
    async fn lock_is_released_after_a_failure_but_not_after_an_abort() {
        let (fake, dir) = (Fake::cluster(Dialect::Incus, 3).start(), tempfile::tempdir().unwrap());
        let (client, claim) = (fake.client(), claim(&dir, "ann"));
        let is_held = async || current_holder(&client.server().await.unwrap().value.config).is_some();
        let failing = async {
            assert!(is_held().await);
            Err::<(), _>(LockError::Vanishes)
        };
        with_lock(&client, claim, failing, std::future::pending()).await.unwrap_err();
        assert!(!is_held().await);
        let abort = async { LockError::Vanishes };
        with_lock(&client, claim, async { Ok(()) }, abort).await.unwrap_err();
        assert!(is_held().await);
    }

    #[tokio::test]
    async fn lock_is_not_acquired_until_read_back() {
        let ann = Holder {
            by: "ann".into(),
            operation: String::new(),
            since: Timestamp::UNIX_EPOCH,
            id: "a".into(),
        };
        let never = confirm(&ann, async || Ok(None)).await;
        assert!(matches!(never, Err(LockError::Vanishes)), "{never:?}");
        let tries = Cell::new(0);
        let at_last = async || Ok((tries.replace(tries.get() + 1) == MAX_ATTEMPTS - 1).then(|| ann.clone()));
        confirm(&ann, at_last).await.unwrap();
    }

    #[tokio::test]
    async fn acquire_waits_for_a_member_that_is_shutting_down() {
        let (fake, dir) = (Fake::cluster(Dialect::Incus, 3).start(), tempfile::tempdir().unwrap());
        let message =
            "failed to notify peer 10.0.0.4:8443: Failed to begin transaction: sql: database is closed";
        fake.inject(Fault::Refuse { request: "PATCH /1.0".into(), code: 500, message: message.into() }, 2);
        Lock::acquire(&fake.client(), claim(&dir, "ann")).await.unwrap();
    }

    #[tokio::test]
    async fn one_of_two_operators_gets_the_lock() {
        let fake = Fake::cluster(Dialect::Incus, 3).start();
        let (client, [ann, bob]) = (fake.client(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
        let (a, b) = (claim(&ann, "ann"), claim(&bob, "bob"));
        let (lock, named, winner, loser) =
            match tokio::join!(Lock::acquire(&client, a), Lock::acquire(&client, b)) {
                (Ok(lock), Err(LockError::Held(named))) => (lock, named, a, b),
                (Err(LockError::Held(named)), Ok(lock)) => (lock, named, b, a),
                both => panic!("{both:?}"),
            };
        assert_eq!(named.by, winner.by);
        assert!(matches!(Lock::acquire(&client, winner).await, Err(LockError::HeldLocally(_))));

        // An interrupted run keeps the lock for its state directory.
        drop(lock);
        assert!(matches!(Lock::acquire(&client, loser).await, Err(LockError::Held(_))));
        let (request, message) = ("PATCH /1.0".to_owned(), "no setting can be changed".to_owned());
        fake.inject(Fault::Refuse { request, code: 500, message }, 1);
        let continued = Lock::acquire(&client, winner).await.unwrap();
        client.change_config(|_| Some(Config::new())).await.unwrap_err();

        let taken_over = Lock::acquire(&client, Claim { take_over: true, ..loser }).await.unwrap();
        let holder =
            async || current_holder(&client.server().await.unwrap().value.config).map(|holder| holder.by);
        continued.release(&client).await.unwrap();
        assert_eq!(holder().await.as_deref(), Some(loser.by));
        taken_over.release(&client).await.unwrap();
        assert_eq!(holder().await, None);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Holder>("fleet-lock.");
    }
}
