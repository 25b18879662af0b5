//! A/B image updates on a bare-metal boot disk.
//!
//! A new image is written to the inactive slot and booted once on trial. It is marked good when the node is healthy and
//! an operator has contacted it; otherwise the node reboots into the old image. See [`verdict`]. The fallback works
//! even if this code never runs, because GRUB clears the trial flag before booting the new image.

use crate::{
    handle::{Handle, Stop},
    sys::{blocking::blocking, files},
};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{
    fs,
    fs::File,
    io,
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::Digest;
use stead_spec::{
    agent::{EventKind, NodePhase},
    metal::{BootChoice, ImageContents, Slot, SlotStatus},
};

/// File in which PID 1 publishes [`Slots`] for other `stead-node` processes.
const PATH: &str = "/run/stead/slots.json";
/// Size of the image header, which is written last so that a partial image cannot be mounted.
const HEADER_BYTES: usize = 4096;
/// Size of each write, in bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of bytes read from the state partition.
const MAX_STATE_BYTES: u64 = 16 << 20;

/// Time for a new image to become healthy and be contacted. Kubernetes and slow disks can take minutes.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay before rolling back, so that a polling client can read the reason.
const ROLLBACK_DELAY: Duration = Duration::from_secs(10);
/// Time for services to stop before a rollback.
const GRACE: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The A/B slots of the node's boot disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slots {
    /// The active slot.
    pub running: Slot,
    /// The active slot's image description, if it is readable.
    pub contents: Option<ImageContents>,
    /// The partition that stores the boot choice.
    pub state: PathBuf,
    /// The inactive slot's partition.
    pub other: PathBuf,
}

/// An A/B slot operation failed. After a failed install, the next boot uses the currently running image.
#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    #[error("this node has no A/B slots: it was not booted from a disk created by `stead image disk`")]
    NoSlots,
    #[error("cannot {what} {device}")]
    Device {
        /// The operation, as a verb phrase.
        what: &'static str,
        device: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("no boot slot selection found on {0}")]
    NoChoice(PathBuf),
    #[error("another image is being installed")]
    Busy,
    #[error(transparent)]
    OnTrial(#[from] stead_spec::metal::SlotOnTrial),
    #[error("the image ({size} bytes) does not fit in the slot ({capacity} bytes)")]
    TooLarge { size: u64, capacity: u64 },
    #[error("the image was corrupted in transit: its digest is {found}, expected {expected}")]
    DigestMismatch { found: Digest, expected: Digest },
}

impl Slots {
    /// Loads the slots that PID 1 published.
    pub fn load() -> Result<Self, SlotError> {
        let text = fs::read(PATH).map_err(|_| SlotError::NoSlots)?;
        serde_json::from_slice(&text).map_err(|_| SlotError::NoSlots)
    }

    /// Publishes the slots for [`Slots::load`].
    pub fn publish(&self) -> io::Result<()> {
        files::replace(Path::new(PATH), &serde_json::to_vec(self)?)
    }

    /// Reads the current boot choice from disk.
    pub fn status(&self) -> Result<SlotStatus, SlotError> {
        let (_, choice) = self.read_choice()?;
        Ok(SlotStatus { running: self.running, choice, contents: self.contents.clone() })
    }

    /// Returns the boot choice and its offset in the state partition.
    fn read_choice(&self) -> Result<(u64, BootChoice), SlotError> {
        let mut bytes = Vec::new();
        let file = File::open(&self.state).map_err(self.state_error("open"))?;
        file.take(MAX_STATE_BYTES).read_to_end(&mut bytes).map_err(self.state_error("read"))?;
        let found =
            BootChoice::find(&bytes).and_then(|at| Some((at as u64, BootChoice::from_block(&bytes[at..])?)));
        found.ok_or_else(|| SlotError::NoChoice(self.state.clone()))
    }

    /// Overwrites the boot choice in place. It fits in one sector, so the write is atomic.
    fn write_choice(&self, choice: BootChoice) -> Result<(), SlotError> {
        let (at, _) = self.read_choice()?;
        let file = File::options().write(true).open(&self.state).map_err(self.state_error("open"))?;
        file.write_all_at(&choice.to_block(), at)
            .and_then(|()| file.sync_all())
            .map_err(self.state_error("write"))
    }

    fn state_error(&self, what: &'static str) -> impl FnOnce(io::Error) -> SlotError + use<> {
        let device = self.state.clone();
        move |source| SlotError::Device { what, device, source }
    }

    /// Writes an image to the inactive slot and selects it for a trial at the next boot.
    ///
    /// # Errors
    /// If the image is rejected before the transfer, nothing changes. After a failed transfer, the next boot uses the
    /// currently running image.
    pub fn install(&self, image: &mut impl Read, size: u64, digest: &Digest) -> Result<(), SlotError> {
        let at = |what| {
            let device = self.other.clone();
            move |source| SlotError::Device { what, device, source }
        };
        let mut device = File::options().write(true).open(&self.other).map_err(at("open"))?;
        // Lock the slot. The digest is computed from the received bytes, so it would not detect a second process
        // writing to the slot.
        match flock(&device, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Err(SlotError::Busy),
            locked => locked.map_err(io::Error::from).map_err(at("lock"))?,
        }
        let (_, choice) = self.read_choice()?;
        let next = choice.try_other(self.running)?;
        let capacity = device.seek(SeekFrom::End(0)).map_err(at("get the size of"))?;
        if size > capacity {
            return Err(SlotError::TooLarge { size, capacity });
        }
        // Cancel any pending trial, because the inactive slot is about to be overwritten.
        self.write_choice(BootChoice::mark_good(self.running))?;
        device.write_all_at(&[0; HEADER_BYTES], 0).and_then(|()| device.sync_all()).map_err(at("write"))?;
        let mut header = Vec::new();
        Read::by_ref(image)
            .take(HEADER_BYTES as u64)
            .read_to_end(&mut header)
            .map_err(at("receive an image for"))?;
        let mut hash = Sha256::new_with_prefix(&header);
        device.seek(SeekFrom::Start(header.len() as u64)).map_err(at("write"))?;
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut left = size.saturating_sub(header.len() as u64);
        while left > 0 {
            let limit = CHUNK_BYTES.min(usize::try_from(left).unwrap_or(CHUNK_BYTES));
            let n = match image.read(&mut chunk[..limit]) {
                Ok(0) => break,
                Ok(n) => n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(at("receive an image for")(e)),
            };
            hash.update(&chunk[..n]);
            device.write_all(&chunk[..n]).map_err(at("write"))?;
            left -= n as u64;
        }
        let found = Digest::from_bytes(&hash.finalize().into());
        if found != *digest {
            return Err(SlotError::DigestMismatch { found, expected: digest.clone() });
        }
        device.sync_all().map_err(at("write"))?;
        device.write_all_at(&header, 0).and_then(|()| device.sync_all()).map_err(at("write"))?;
        self.write_choice(next)
    }
}

/// The decision on an image that is on trial.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// Mark the image good.
    Good,
    Wait,
    /// Reboot into the old image. Holds the reason.
    RollBack(String),
}

/// Decides whether to keep an image that is on trial. The node must be healthy, and a client must have contacted it.
/// Without the second condition, an image with broken networking would leave the node permanently unreachable.
fn verdict(phase: NodePhase, was_contacted: bool, since_boot: Duration) -> Verdict {
    match phase {
        NodePhase::Rescue => Verdict::RollBack("the boot failed".to_owned()),
        NodePhase::Running if was_contacted => Verdict::Good,
        NodePhase::Stopping => Verdict::Wait,
        _ if since_boot < TRIAL_TIMEOUT => Verdict::Wait,
        NodePhase::Running => {
            Verdict::RollBack(format!("no client contacted the agent within {} s", TRIAL_TIMEOUT.as_secs()))
        }
        _ => Verdict::RollBack(format!("its services were not ready within {} s", TRIAL_TIMEOUT.as_secs())),
    }
}

/// If the running image is on trial, either marks it good or rolls it back.
pub async fn supervise_trial(slots: Slots, handle: Handle) {
    let probe = slots.clone();
    match blocking(move || probe.status()).await {
        Ok(status) if status.is_trial() => {}
        Ok(_) => return,
        Err(e) => return handle.warn(format!("cannot read the A/B slots: {}", stead_os::chain(&e))),
    }
    let name = slots.contents.as_ref().map_or("unknown", |contents| contents.name.as_str()).to_owned();
    handle.event(EventKind::Boot, format!("image {name} is on trial in slot {}", slots.running));
    loop {
        let since_boot = Duration::from_millis(handle.uptime_ms());
        match verdict(handle.status().phase, handle.was_contacted(), since_boot) {
            Verdict::Wait => tokio::time::sleep(POLL_INTERVAL).await,
            Verdict::Good => {
                let chosen = blocking(move || slots.write_choice(BootChoice::mark_good(slots.running))).await;
                return match chosen {
                    Ok(()) => handle
                        .event(EventKind::Boot, format!("image {name} is healthy and has been marked good")),
                    Err(e) => handle.warn(format!(
                        "image {name} is healthy but cannot be marked good: {}",
                        stead_os::chain(&e)
                    )),
                };
            }
            Verdict::RollBack(reason) => {
                handle.event(
                    EventKind::Boot,
                    format!("rolling back from image {name} to the previous image: {reason}"),
                );
                tokio::time::sleep(ROLLBACK_DELAY).await;
                return handle.request_stop(Stop::Reboot(GRACE));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates file-backed slots with the given boot choice.
    fn slots(dir: &Path, running: Slot, choice: BootChoice) -> Slots {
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
    fn new_image_is_only_tried_once_complete() {
        let dir = tempfile::tempdir().unwrap();
        let slots = slots(dir.path(), Slot::A, BootChoice::mark_good(Slot::A));
        let image: Vec<u8> = (0..100_000u32).flat_map(u32::to_le_bytes).collect();
        let install = |bytes: &[u8], size| slots.install(&mut &bytes[..], size, &digest(&image));
        install(&image, image.len() as u64).unwrap();
        assert!(fs::read(dir.path().join("other")).unwrap()[..image.len()] == image[..]);
        assert_eq!(slots.status().unwrap().choice, BootChoice { good: Slot::A, once: Some(Slot::B) });
        // Rejecting an image does not cancel the pending trial of the image installed before it.
        assert!(matches!(install(&image, 2 << 20), Err(SlotError::TooLarge { .. })));
        let writer = File::open(dir.path().join("other")).unwrap();
        flock(&writer, FlockOperation::LockExclusive).unwrap();
        assert!(matches!(install(&image, image.len() as u64), Err(SlotError::Busy)));
        flock(&writer, FlockOperation::Unlock).unwrap();
        assert_eq!(slots.status().unwrap().choice.once, Some(Slot::B));
        // A truncated transfer overwrites the pending image and cancels its trial.
        assert!(matches!(
            install(&image[..50_000], image.len() as u64),
            Err(SlotError::DigestMismatch { .. })
        ));
        assert_eq!(slots.status().unwrap().choice, BootChoice::mark_good(Slot::A));
        assert!(fs::read(dir.path().join("other")).unwrap()[..HEADER_BYTES].iter().all(|b| *b == 0));
    }

    #[test]
    fn the_old_image_is_kept_while_the_new_one_is_tried() {
        let dir = tempfile::tempdir().unwrap();
        // B is on trial, so slot A holds the only known-good image.
        let slots = slots(dir.path(), Slot::B, BootChoice::mark_good(Slot::A));
        assert!(slots.status().unwrap().is_trial());
        let refused = slots.install(&mut &b"x"[..], 1, &digest(b"x")).unwrap_err();
        assert!(matches!(refused, SlotError::OnTrial(_)), "{refused}");
        slots.write_choice(BootChoice::mark_good(Slot::B)).unwrap();
        assert!(!slots.status().unwrap().is_trial());
        // The rest of the state partition is unchanged.
        let state = fs::read(dir.path().join("state")).unwrap();
        assert!(state[..2048].iter().chain(&state[3072..]).all(|b| *b == 0));
    }

    #[test]
    fn image_is_marked_good_when_healthy_and_contacted() {
        use NodePhase::{Booting, Degraded, Rescue, Running};
        let (soon, late) = (Duration::from_secs(5), TRIAL_TIMEOUT);
        assert_eq!(verdict(Running, true, soon), Verdict::Good);
        assert_eq!(verdict(Running, true, late), Verdict::Good);
        for phase in [Booting, Degraded, Running] {
            assert_eq!(verdict(phase, false, soon), Verdict::Wait);
            assert!(matches!(verdict(phase, false, late), Verdict::RollBack(_)));
        }
        assert!(matches!(verdict(Rescue, true, soon), Verdict::RollBack(_)));
    }
}
