//! Monitors a pod's running machine for full volumes, resized volumes and memory pressure.
//!
//! This module runs the loops and reports events. [`crate::volume`] and [`crate::memory`] compute the sizes.

use crate::file::PodMode;
use crate::{
    error::PodError, health::NodeHealth, kubernetes::Kubernetes, log::Log, memory, memory::Usage, plan::Plan,
    volume, volume::DiskWatcher,
};
use std::{
    fs,
    future::pending,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::Bytes;
use stead_machine::supervise;
use stead_os::{PathContext, chain, loop_device};
use stead_spec::machine::DiskArg;
use stead_standalone::{Adjustment, Detached, Phase, StandaloneError};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// If the machine has not paused for this long, the disk is assumed to have free space again. A machine that is paused
/// on a full disk retries every 3 s.
const SPACE_RECOVERY_DELAY: Duration = Duration::from_secs(10);
const VOLUME_POLL_INTERVAL: Duration = Duration::from_secs(15);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The machine to monitor, and the destinations for its events.
#[derive(Clone, Copy)]
pub(crate) struct Monitor<'a> {
    pub plan: &'a Plan,
    pub machine: &'a Detached,
    pub disks: &'a [PathBuf],
    pub health: &'a watch::Sender<NodeHealth>,
    pub kubernetes: Option<&'a Kubernetes>,
    pub log: Log<'a>,
}

impl Monitor<'_> {
    /// Monitors the machine until it stops.
    pub async fn run(self) {
        tokio::select! {
            () = self.exited() => {}
            () = self.watch_disk_space() => {}
            () = self.grow() => {}
            () = self.watch_memory() => {}
        }
    }

    /// Logs `text` and publishes it as a Kubernetes event.
    fn report(self, reason: &str, text: String, is_warning: bool) {
        if let Some(kubernetes) = self.kubernetes {
            kubernetes.publish_event(reason, &text, is_warning);
        }
        (self.log)(text);
    }

    async fn exited(self) {
        // A transient error reading the state files does not mean that the machine has stopped.
        while match self.machine.summary() {
            Ok(summary) => matches!(summary.phase, Phase::Starting | Phase::Running),
            Err(e) => !matches!(e, StandaloneError::NotFound(_)),
        } {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports when a volume fills up and when it has free space again. Never returns.
    async fn watch_disk_space(self) {
        let mut full_at: Option<Instant> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let is_paused = supervise::disk_full_marker(self.machine.dir()).exists();
            if is_paused {
                self.health.send_modify(|health| health.last_paused = Some(Instant::now()));
            }
            if is_paused
                || (!self.plan.pauses_when_full && self.disks.iter().any(|disk| volume::is_full(disk)))
            {
                if full_at.replace(Instant::now()).is_none() {
                    self.report("VolumeFull", self.volume_full_message(is_paused), true);
                }
            } else if full_at.take_if(|at| at.elapsed() > SPACE_RECOVERY_DELAY).is_some() {
                self.report("VolumeHasRoom", "the node's volumes have free space again".to_owned(), false);
            }
        }
    }

    fn volume_full_message(self, is_paused: bool) -> String {
        let full = self.disks.iter().filter(|disk| volume::is_full(disk));
        let full: Vec<String> = full.map(|disk| disk.display().to_string()).collect();
        // With thin provisioning or quotas, writes can fail although no volume appears full.
        let disks = if full.is_empty() { "a disk".to_owned() } else { full.join(" and ") };
        let consequence = match is_paused {
            true => "the node is paused until space is freed",
            false => "the node cannot write to it",
        };
        format!("the volume that holds {disks} is full, and {consequence}; expand the volume")
    }

    /// Grows the machine's disks when their volumes are expanded. Never returns.
    async fn grow(self) {
        let mut watched: Vec<DiskWatcher> =
            self.disks.iter().flat_map(|disk| DiskWatcher::new(disk)).collect();
        loop {
            sleep(VOLUME_POLL_INTERVAL).await;
            for disk in &mut watched {
                let notified = match disk.poll().at("resize", &disk.path) {
                    Ok(None) => continue,
                    Ok(Some(size)) => {
                        self.report("DiskGrown", format!("resized {} to {size}", disk.path.display()), false);
                        self.notify_resize(&disk.path).await
                    }
                    Err(e) => Err(e.into()),
                };
                if let Err(e) = notified {
                    (self.log)(format!(
                        "cannot notify the node of the new disk size, which takes effect at its next restart: {}",
                        chain(&e)
                    ));
                }
            }
        }
    }

    /// Notifies the node that a disk was resized.
    async fn notify_resize(self, disk: &Path) -> Result<(), PodError> {
        if self.plan.mode == PodMode::Nested {
            return Ok(loop_device::find(disk)?
                .iter()
                .try_for_each(|attached| loop_device::refresh_size(&attached.device))?);
        }
        let word = DiskArg { path: disk.to_owned(), ..DiskArg::default() };
        Ok(self.machine.adjust(&Adjustment { disks: vec![word], ..Adjustment::default() }, drop).await?)
    }

    /// Inflates the balloon to keep the pod under its memory limit, and deflates the balloon when possible. Never
    /// returns.
    async fn watch_memory(self) {
        if !self.plan.has_balloon {
            return pending().await;
        }
        let (mut current, mut last_error) = (Bytes(0), None);
        loop {
            sleep(MEMORY_POLL_INTERVAL).await;
            let Some(usage) = Usage::observe().filter(|usage| usage.is_near_limit() || current.0 > 0) else {
                continue;
            };
            let Some((memory, resident)) = self.vm_memory() else { continue };
            let target = usage.balloon(memory, resident);
            if !memory::should_resize(current, target) {
                continue;
            }
            let left = Bytes(memory.0 - target.0);
            let (used, limit) = (usage.used.0 >> 20, usage.limit.0 >> 20);
            let state = format!("memory pressure: the pod uses {used} MiB of its {limit} MiB limit");
            match self
                .machine
                .adjust(&Adjustment { balloon: Some(target), ..Adjustment::default() }, drop)
                .await
            {
                Ok(()) if target > current => {
                    let text = format!(
                        "{state}; reduced the node to {} MiB of {} MiB; raise the pod's memory limit or \
                         lower the node's memory",
                        left.0 >> 20,
                        memory.0 >> 20
                    );
                    self.report("MemoryPressure", text, true);
                }
                Ok(()) => self.report(
                    "MemoryReturned",
                    format!("returned memory to the node, which now has {} MiB", left.0 >> 20),
                    false,
                ),
                Err(e) => {
                    let error = chain(&e);
                    if last_error.replace(error.clone()).as_ref() != Some(&error) {
                        self.report(
                            "MemoryPressure",
                            format!("{state}; cannot reclaim memory from the node: {error}"),
                            true,
                        );
                    }
                    continue;
                }
            }
            current = target;
        }
    }

    /// Returns the VM's configured memory and how much of it is resident.
    fn vm_memory(self) -> Option<(Bytes, Bytes)> {
        let summary = self.machine.summary().ok()?;
        let (memory, pid) = summary.memory.zip(summary.pid)?;
        let smaps = fs::read_to_string(format!("/proc/{pid}/smaps")).ok()?;
        Some((memory, memory::resident(&smaps, memory)?))
    }
}
