//! The two images on a bare machine's disk: which one runs, which one boots next, and how a new one gets there.
//!
//! A new image boots once. It stays when the node is well and its operator reaches it; else the old one boots again ([`verdict`]). Nothing
//! of that is needed to fall back: GRUB takes the choice of the new image back before it tries it.

use crate::{
    blocking::blocking,
    files,
    handle::{Handle, Stop},
};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_model::{
    Digest,
    agent::{EventKind, NodePhase},
    metal::{Choice, Contents, Slot, SlotStatus},
};

/// Where the node's first process leaves [`Slots`] for the others.
const PATH: &str = "/run/stead/slots.json";
/// The beginning of an image, written last: without it, nothing can read the rest.
const BEGINNING: usize = 4096;
/// Pieces in which an image is written, in bytes.
const PIECE: usize = 1 << 20;
/// The state's partition is read whole: no other one is meant.
const MOST_STATE: u64 = 16 << 20;

/// How long a node may take until it is well with a new image, and somebody has reached it: Kubernetes and slow disks take minutes.
const TRIAL: Duration = Duration::from_secs(600);
/// How long a node says why it failed before it boots the old image: an operator's next question comes within a second.
const LAST_WORDS: Duration = Duration::from_secs(10);
/// How long its services have to end then.
const GRACE: Duration = Duration::from_secs(25);
/// Pause between two looks at the node.
const LOOK: Duration = Duration::from_secs(1);

/// The slots of the disk that the node was booted from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slots {
    /// The one that runs.
    pub running: Slot,
    /// What it has, if it can be read.
    pub contents: Option<Contents>,
    /// The partition with the choice.
    pub state: PathBuf,
    /// The partition of the other slot.
    pub other: PathBuf,
}

/// An image was not installed. The one that runs boots again, whatever the reason.
#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    /// The node was not booted from such a disk.
    #[error("this node has no slots for images: it was not booted from a disk that `stead image disk` made")]
    NoSlots,
    /// Reading or writing failed.
    #[error("cannot {what} {device}")]
    Device {
        /// What was tried, a verb.
        what: &'static str,
        /// Where.
        device: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The partition has no choice of a slot.
    #[error("{0} does not say which image boots")]
    NoChoice(PathBuf),
    /// The new image must wait.
    #[error("{0}")]
    Refused(&'static str),
    /// It does not fit.
    #[error("the image has {size} bytes, and the slot {room}")]
    TooLarge {
        /// The image's.
        size: u64,
        /// The slot's.
        room: u64,
    },
    /// Other bytes arrived than were sent.
    #[error("the image arrived damaged: its digest is {found}, not {wanted}")]
    Damaged {
        /// Of what arrived.
        found: Digest,
        /// Of what was sent.
        wanted: Digest,
    },
}

impl Slots {
    /// Those of this node.
    ///
    /// # Errors
    /// [`SlotError::NoSlots`].
    pub fn of_this_node() -> Result<Self, SlotError> {
        let text = fs::read(PATH).map_err(|_| SlotError::NoSlots)?;
        serde_json::from_slice(&text).map_err(|_| SlotError::NoSlots)
    }

    /// Leaves them for [`Slots::of_this_node`].
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn publish(&self) -> io::Result<()> {
        files::replace(Path::new(PATH), &serde_json::to_vec(self)?)
    }

    /// The present state.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn status(&self) -> Result<SlotStatus, SlotError> {
        let (_, choice) = self.read_choice()?;
        Ok(SlotStatus { running: self.running, choice, contents: self.contents.clone() })
    }

    /// Where the choice is in its partition, and what it is.
    fn read_choice(&self) -> Result<(u64, Choice), SlotError> {
        let mut bytes = Vec::new();
        let file = File::open(&self.state).map_err(self.at_state("open"))?;
        file.take(MOST_STATE).read_to_end(&mut bytes).map_err(self.at_state("read"))?;
        let found = Choice::find(&bytes).and_then(|at| Some((at as u64, Choice::from_block(&bytes[at..])?)));
        found.ok_or_else(|| SlotError::NoChoice(self.state.clone()))
    }

    /// Changes the choice in its place. It is in one sector, which a disk writes whole or not at all.
    fn choose(&self, choice: Choice) -> Result<(), SlotError> {
        let (at, _) = self.read_choice()?;
        let file = File::options().write(true).open(&self.state).map_err(self.at_state("open"))?;
        file.write_all_at(&choice.to_block(), at)
            .and_then(|()| file.sync_all())
            .map_err(self.at_state("write"))
    }

    fn at_state(&self, what: &'static str) -> impl FnOnce(io::Error) -> SlotError + use<> {
        let device = self.state.clone();
        move |source| SlotError::Device { what, device, source }
    }

    /// Writes a new image to the slot that does not run, and has it tried at the next boot.
    ///
    /// # Errors
    /// [`SlotError`]. A refused image changes nothing; after a failed transfer the running image boots next.
    pub fn install(&self, image: &mut impl Read, size: u64, digest: &Digest) -> Result<(), SlotError> {
        let at = |what| {
            let device = self.other.clone();
            move |source| SlotError::Device { what, device, source }
        };
        let mut device = File::options().write(true).open(&self.other).map_err(at("open"))?;
        // The digest covers the received bytes, so it would not reveal a second writer.
        match flock(&device, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Err(SlotError::Refused("another image is being installed")),
            locked => locked.map_err(io::Error::from).map_err(at("lock"))?,
        }
        let (_, choice) = self.read_choice()?;
        let next = choice.try_other(self.running).map_err(SlotError::Refused)?;
        let room = device.seek(SeekFrom::End(0)).map_err(at("look at"))?;
        if size > room {
            return Err(SlotError::TooLarge { size, room });
        }
        // From here on the other slot's image is incomplete.
        self.choose(Choice::settle(self.running))?;
        device.write_all_at(&[0; BEGINNING], 0).and_then(|()| device.sync_all()).map_err(at("write"))?;
        let mut beginning = Vec::new();
        Read::by_ref(image)
            .take(BEGINNING as u64)
            .read_to_end(&mut beginning)
            .map_err(at("receive an image for"))?;
        let mut hash = Sha256::new_with_prefix(&beginning);
        device.seek(SeekFrom::Start(beginning.len() as u64)).map_err(at("write"))?;
        let mut piece = vec![0; PIECE];
        let mut left = size.saturating_sub(beginning.len() as u64);
        while left > 0 {
            let most = PIECE.min(usize::try_from(left).unwrap_or(PIECE));
            let n = match image.read(&mut piece[..most]) {
                Ok(0) => break,
                Ok(n) => n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(at("receive an image for")(e)),
            };
            hash.update(&piece[..n]);
            device.write_all(&piece[..n]).map_err(at("write"))?;
            left -= n as u64;
        }
        let found = Digest::from_bytes(&hash.finalize().into());
        if found != *digest {
            return Err(SlotError::Damaged { found, wanted: digest.clone() });
        }
        device.sync_all().map_err(at("write"))?;
        device.write_all_at(&beginning, 0).and_then(|()| device.sync_all()).map_err(at("write"))?;
        self.choose(next)
    }
}

/// What becomes of an image that is being tried.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// It stays.
    Good,
    /// Not known yet.
    Wait,
    /// The old one boots again, for this reason.
    Back(String),
}

/// Decides. `is_reached`: a client with a certificate of the cluster has asked the agent, or there is no agent to ask. Without that the
/// node may be well, and out of reach for ever.
fn verdict(phase: NodePhase, is_reached: bool, since_boot: Duration) -> Verdict {
    match phase {
        NodePhase::Rescue => Verdict::Back("the boot failed".to_owned()),
        NodePhase::Running if is_reached => Verdict::Good,
        NodePhase::Stopping => Verdict::Wait,
        _ if since_boot < TRIAL => Verdict::Wait,
        NodePhase::Running => Verdict::Back(format!("nobody reached the agent in {} s", TRIAL.as_secs())),
        _ => Verdict::Back(format!("its services were not ready in {} s", TRIAL.as_secs())),
    }
}

/// Decides on the running image, if it is being tried.
pub async fn watch(slots: Slots, handle: Handle) {
    let looked = slots.clone();
    match blocking(move || looked.status()).await {
        Ok(status) if status.is_trial() => {}
        Ok(_) => return,
        Err(e) => return handle.warn(format!("images: {}", crate::chain(&e))),
    }
    let name = slots.contents.as_ref().map_or("unknown", |contents| contents.name.as_str()).to_owned();
    handle.note(EventKind::Boot, format!("image {name} is tried in slot {}", slots.running));
    loop {
        let since_boot = Duration::from_millis(handle.uptime_ms());
        match verdict(handle.status().phase, handle.is_reached(), since_boot) {
            Verdict::Wait => tokio::time::sleep(LOOK).await,
            Verdict::Good => {
                let chosen = blocking(move || slots.choose(Choice::settle(slots.running))).await;
                return match chosen {
                    Ok(()) => handle.note(EventKind::Boot, format!("image {name} is well, and stays")),
                    Err(e) => handle.warn(format!("image {name} is well, but: {}", crate::chain(&e))),
                };
            }
            Verdict::Back(why) => {
                handle.note(
                    EventKind::Boot,
                    format!("image {name} is given up, the one before it boots: {why}"),
                );
                tokio::time::sleep(LAST_WORDS).await;
                return handle.request_stop(Stop::Reboot(GRACE));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Slots in files, with a state as a boot left it.
    fn slots(dir: &Path, running: Slot, choice: Choice) -> Slots {
        let mut state = vec![0; 8192];
        state[2048..3072].copy_from_slice(&choice.to_block());
        fs::write(dir.join("state"), state).unwrap();
        File::create(dir.join("other")).unwrap().set_len(1 << 20).unwrap();
        Slots { running, contents: None, state: dir.join("state"), other: dir.join("other") }
    }

    fn digest(bytes: &[u8]) -> Digest {
        Digest::from_bytes(&Sha256::digest(bytes).into())
    }

    #[test]
    fn a_new_image_is_tried_once_it_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let slots = slots(dir.path(), Slot::A, Choice::settle(Slot::A));
        let image: Vec<u8> = (0..100_000u32).flat_map(u32::to_le_bytes).collect();
        let install = |bytes: &[u8], size| slots.install(&mut &bytes[..], size, &digest(&image));
        install(&image, image.len() as u64).unwrap();
        assert!(fs::read(dir.path().join("other")).unwrap()[..image.len()] == image[..]);
        assert_eq!(slots.status().unwrap().choice, Choice { good: Slot::A, once: Some(Slot::B) });
        // A refused image leaves the installed one pending.
        assert!(matches!(install(&image, 2 << 20), Err(SlotError::TooLarge { .. })));
        let writer = File::open(dir.path().join("other")).unwrap();
        flock(&writer, FlockOperation::LockExclusive).unwrap();
        assert!(matches!(install(&image, image.len() as u64), Err(SlotError::Refused(_))));
        flock(&writer, FlockOperation::Unlock).unwrap();
        assert_eq!(slots.status().unwrap().choice.once, Some(Slot::B));
        // One that breaks off takes the place of that one, and is not tried.
        assert!(matches!(install(&image[..50_000], image.len() as u64), Err(SlotError::Damaged { .. })));
        assert_eq!(slots.status().unwrap().choice, Choice::settle(Slot::A));
        assert!(fs::read(dir.path().join("other")).unwrap()[..BEGINNING].iter().all(|b| *b == 0));
    }

    #[test]
    fn the_old_image_is_kept_while_the_new_one_is_tried() {
        let dir = tempfile::tempdir().unwrap();
        // B runs, and is not good yet: the other slot has the only image that was ever well.
        let slots = slots(dir.path(), Slot::B, Choice::settle(Slot::A));
        assert!(slots.status().unwrap().is_trial());
        let refused = slots.install(&mut &b"x"[..], 1, &digest(b"x")).unwrap_err();
        assert!(matches!(refused, SlotError::Refused(_)), "{refused}");
        slots.choose(Choice::settle(Slot::B)).unwrap();
        assert!(!slots.status().unwrap().is_trial());
        // Everything else of the filesystem is as it was.
        let state = fs::read(dir.path().join("state")).unwrap();
        assert!(state[..2048].iter().chain(&state[3072..]).all(|b| *b == 0));
    }

    #[test]
    fn an_image_stays_when_its_node_is_well_and_reached() {
        use NodePhase::{Booting, Degraded, Rescue, Running};
        let (soon, late) = (Duration::from_secs(5), TRIAL);
        assert_eq!(verdict(Running, true, soon), Verdict::Good);
        assert_eq!(verdict(Running, true, late), Verdict::Good);
        for phase in [Booting, Degraded, Running] {
            assert_eq!(verdict(phase, false, soon), Verdict::Wait);
            assert!(matches!(verdict(phase, false, late), Verdict::Back(_)));
        }
        assert!(matches!(verdict(Rescue, true, soon), Verdict::Back(_)));
    }
}
