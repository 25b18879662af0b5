//! Wipes the disks of a server that is being retired.
//!
//! A wipe is part of a shutdown, and begins when all processes have ended and no filesystem is writable. The agent keeps
//! running, so that the host sees the result. The server powers off at the next stop request after that.

mod overwrite;

use crate::sys::blocking::blocking;
use std::{io, path::PathBuf, sync::OnceLock};
use stead_os::PathError;
use stead_spec::agent::{WipeRequest, WipeState, WipeStatus};
use tokio::sync::watch;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The serial number, or the device if there is none.
    pub name: String,
    pub device: PathBuf,
}

/// Why a wipe was not started.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this node is not a server that uses a disk")]
    NoDisks,
    #[error("the request does not name exactly the server's disks, which are {0}")]
    OtherDisks(String),
    #[error("the server is already shutting down")]
    Stopping,
}

/// A server's disks, and the state of wiping them.
#[derive(Debug, Default)]
pub struct Wipe {
    disks: OnceLock<Vec<Disk>>,
    state: watch::Sender<WipeState>,
    /// Whether a further stop request has arrived since the wipe was requested.
    is_released: watch::Sender<bool>,
}

impl Wipe {
    /// Records the disks once the boot has set them up.
    pub fn set_disks(&self, disks: Vec<Disk>) {
        let _ = self.disks.set(disks);
    }

    pub fn status(&self) -> WipeStatus {
        let disks = self.disks.get().into_iter().flatten().map(|disk| disk.name.clone()).collect();
        WipeStatus { disks, state: self.state.borrow().clone() }
    }

    /// Makes the wipe part of the next shutdown. Returns whether the caller must now request that shutdown.
    pub(crate) fn request(&self, request: &WipeRequest, is_stopping: bool) -> Result<bool, Refusal> {
        let WipeStatus { disks, state } = self.status();
        match state {
            _ if disks.is_empty() => Err(Refusal::NoDisks),
            _ if disks != request.disks => Err(Refusal::OtherDisks(disks.join(", "))),
            WipeState::Idle if is_stopping => Err(Refusal::Stopping),
            WipeState::Idle => {
                self.state.send_replace(WipeState::Running { percent: 0 });
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Lets the server power off once the wipe has ended.
    pub(crate) fn release(&self) {
        self.is_released.send_replace(true);
    }

    /// Wipes the disks if that was requested, and then waits for [`Self::release`].
    pub(crate) async fn perform(&self) {
        if *self.state.borrow() == WipeState::Idle {
            return;
        }
        let (disks, state) = (self.disks.get().cloned().unwrap_or_default(), self.state.clone());
        let wiped = blocking(move || {
            lock_memory().map_err(PathError::new("lock the memory of", "stead-node".as_ref()))?;
            overwrite::all(&disks, |percent| drop(state.send_replace(WipeState::Running { percent })))
        });
        self.state.send_replace(match wiped.await {
            Ok(()) => WipeState::Done,
            Err(e) => WipeState::Failed { error: stead_os::chain(&e) },
        });
        let _ = self.is_released.subscribe().wait_for(|is_released| *is_released).await;
    }
}

/// Loads all of this program into memory, because it may have been started from one of the disks.
fn lock_memory() -> io::Result<()> {
    // SAFETY: mlockall(2) takes no pointer, and does not change the contents of memory.
    #[allow(unsafe_code)]
    let result = unsafe { libc::mlockall(libc::MCL_CURRENT) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wipe_starts_once_and_only_for_the_named_disks() {
        let (wipe, naming) = (Wipe::default(), |name: &str| WipeRequest { disks: vec![name.to_owned()] });
        assert_eq!(wipe.request(&WipeRequest { disks: Vec::new() }, false), Err(Refusal::NoDisks));
        wipe.set_disks(vec![Disk { name: "SSD-1".into(), device: "/dev/sda".into() }]);
        assert_eq!(wipe.request(&naming("SSD-2"), false), Err(Refusal::OtherDisks("SSD-1".into())));
        assert_eq!(wipe.request(&naming("SSD-1"), true), Err(Refusal::Stopping));
        assert_eq!(wipe.status().state, WipeState::Idle);
        assert_eq!(wipe.request(&naming("SSD-1"), false), Ok(true));
        assert_eq!(wipe.request(&naming("SSD-1"), true), Ok(false));
    }
}
