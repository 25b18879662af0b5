//! Records bootstrap progress in a file. The file is in the engine's state directory, so it exists exactly as long as
//! the engine's state does.

use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_core::format::{self, Format, FormatError, Stored};
use stead_init::sys::files;

const FILE: &str = "stead-bootstrap.json";

/// The bootstrap phase that this node's engine has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Bootstrap has not started.
    #[default]
    Fresh,
    /// The engine is starting for the first time and has never responded, so it holds no user data. If this start is
    /// interrupted, the engine may never recover, because Incus mistakes the half-created database for a database from
    /// an older version.
    Starting,
    /// Initialisation has started but not succeeded. The engine holds no user data.
    Initialising,
    /// A join has started but not succeeded. The engine holds no user data.
    Joining,
    /// The engine has been an online cluster member at least once.
    Member,
    /// The member was removed from its cluster. It can rejoin with a new token, but never forms its own cluster.
    Removed,
}

#[derive(Debug, Clone)]
pub struct Journal {
    directory: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Content {
    phase: Phase,
}

impl Stored for Content {
    const FORMAT: Format = Format::implicit("bootstrap journal");
}

impl Journal {
    /// Returns the journal of the engine whose state is in `directory`.
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned() }
    }
    /// Returns the recorded phase, or [`Phase::Fresh`] if there is no file. An unreadable or malformed file yields
    /// [`Phase::Member`], the phase in which nothing is ever discarded.
    pub fn read(&self) -> Phase {
        match fs::read(self.directory.join(FILE)) {
            Ok(bytes) => format::decode::<Content>(&bytes).map_or(Phase::Member, |c| c.phase),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Phase::Fresh,
            Err(_) => Phase::Member,
        }
    }
    /// Fails if the file was written in a newer format by a newer image.
    pub fn check_version(&self) -> io::Result<()> {
        match fs::read(self.directory.join(FILE)).map(|bytes| format::decode::<Content>(&bytes)) {
            Ok(Err(FormatError::Newer(newer))) => {
                Err(io::Error::other(format!("{newer}, and rebuild the image")))
            }
            _ => Ok(()),
        }
    }
    /// Records [`Phase::Starting`] if the engine has never been started. Call this while the engine is not running.
    pub fn record_first_start(&self) -> io::Result<()> {
        let never_started = self.directory.is_dir() && !self.directory.join("database").exists();
        if never_started && self.read() == Phase::Fresh { self.write(Phase::Starting) } else { Ok(()) }
    }
    /// Replaces the file atomically and syncs it to disk.
    pub fn write(&self, phase: Phase) -> io::Result<()> {
        self.check_version()?;
        if phase == Phase::Member {
            // The engine does not sync its certificates or a new pool, and a member cannot start without them.
            let pools = fs::read_dir(self.directory.join("storage-pools")).into_iter().flatten().flatten();
            for dir in
                pools.map(|pool| pool.path()).chain([self.directory.clone()]).filter(|dir| dir.is_dir())
            {
                files::sync_filesystem(&dir)?;
            }
        }
        files::replace(&self.directory.join(FILE), &serde_json::to_vec(&Content { phase })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_phase_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::new(dir.path());
        assert_eq!(journal.read(), Phase::Fresh);
        for phase in [
            Phase::Starting,
            Phase::Initialising,
            Phase::Joining,
            Phase::Member,
            Phase::Removed,
            Phase::Fresh,
        ] {
            journal.write(phase).unwrap();
            assert_eq!(journal.read(), phase);
        }
        fs::write(dir.path().join(FILE), "{").unwrap();
        assert_eq!(journal.read(), Phase::Member);
        fs::write(dir.path().join(FILE), r#"{"schema":2,"phase":"starting"}"#).unwrap();
        assert_eq!(journal.read(), Phase::Member);
        assert!(journal.write(Phase::Removed).unwrap_err().to_string().contains("upgrade Stead"));
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Content>("bootstrap.");
    }
}
