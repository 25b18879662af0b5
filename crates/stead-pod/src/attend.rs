//! Monitors a pod's running machine for full volumes, resized volumes and memory pressure.
//!
//! This module runs the loops and reports events. [`crate::volume`] and [`crate::memory`] compute the sizes.

use crate::{
    error::PodError,
    health::View,
    kubernetes::Kubernetes,
    membership::Say,
    memory::{self, Usage},
    plan::Plan,
    volume::{self, Growing},
};
use std::{
    fs,
    future::pending,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_cluster::{
    ClusterError,
    alone::{
        detached::{Detached, Phase},
        devices::Adjustment,
    },
};
use stead_machine::supervise;
use stead_model::{Bytes, machine::DiskWord, pod::PodMode};
use stead_os::{PathContext, chain, loops};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

const GLANCE: Duration = Duration::from_millis(250);
/// A machine paused on a full disk retries every 3 s. After this long without a pause, the disk has free space again.
const ROOM_AGAIN: Duration = Duration::from_secs(10);
const GROWTH: Duration = Duration::from_secs(15);
const MEMORY: Duration = Duration::from_secs(1);

/// The machine to monitor, and the destinations for its events.
#[derive(Clone, Copy)]
pub(crate) struct Attendant<'a> {
    pub plan: &'a Plan,
    pub machine: &'a Detached,
    pub disks: &'a [PathBuf],
    pub view: &'a watch::Sender<View>,
    pub kubernetes: Option<&'a Kubernetes>,
    pub say: Say<'a>,
}

impl Attendant<'_> {
    /// Monitors the machine until it stops.
    pub async fn until_it_ends(self) {
        tokio::select! {
            () = self.ended() => {}
            () = self.watch_room() => {}
            () = self.grow() => {}
            () = self.watch_memory() => {}
        }
    }

    /// Logs `text` and publishes it as a Kubernetes event.
    fn report(self, reason: &str, text: String, is_trouble: bool) {
        if let Some(kubernetes) = self.kubernetes {
            kubernetes.tell(reason, &text, is_trouble);
        }
        (self.say)(text);
    }

    async fn ended(self) {
        // A transient error reading the state files does not mean that the machine has stopped.
        while match self.machine.summary() {
            Ok(summary) => matches!(summary.phase, Phase::Starting | Phase::Running),
            Err(e) => !matches!(e, ClusterError::NoMachine(_)),
        } {
            sleep(GLANCE).await;
        }
    }

    /// Reports when a volume fills up and when it has free space again. Never returns.
    async fn watch_room(self) {
        let mut short_at: Option<Instant> = None;
        loop {
            sleep(GLANCE).await;
            let stands = supervise::no_room(self.machine.dir()).exists();
            if stands {
                self.view.send_modify(|view| view.stood_still = Some(Instant::now()));
            }
            // In nested mode the machine is not paused: writes to the loop device fail instead.
            let is_nested = self.plan.mode == PodMode::Nested;
            if stands || (is_nested && self.disks.iter().any(|disk| volume::is_full(disk))) {
                if short_at.replace(Instant::now()).is_none() {
                    self.report("VolumeFull", self.no_room(stands), true);
                }
            } else if short_at.take_if(|at| at.elapsed() > ROOM_AGAIN).is_some() {
                self.report("VolumeHasRoom", "the node's volumes have free space again".to_owned(), false);
            }
        }
    }

    fn no_room(self, stands: bool) -> String {
        let full = self.disks.iter().filter(|disk| volume::is_full(disk));
        let full: Vec<String> = full.map(|disk| disk.display().to_string()).collect();
        // With thin provisioning or quotas, no volume appears full.
        let disks = if full.is_empty() { "a disk".to_owned() } else { full.join(" and ") };
        let then = match stands {
            true => "the node is paused until space is freed",
            false => "the node cannot write to it",
        };
        format!("the volume that holds {disks} is full, and {then}; expand the volume")
    }

    /// Grows the machine's disks when their volumes are expanded. Never returns.
    async fn grow(self) {
        let mut watched: Vec<Growing> = self.disks.iter().flat_map(|disk| Growing::new(disk)).collect();
        loop {
            sleep(GROWTH).await;
            for disk in &mut watched {
                let told = match disk.look().at("resize", &disk.path) {
                    Ok(None) => continue,
                    Ok(Some(size)) => {
                        self.report("DiskGrown", format!("resized {} to {size}", disk.path.display()), false);
                        self.show_size(&disk.path).await
                    }
                    Err(e) => Err(e.into()),
                };
                if let Err(e) = told {
                    (self.say)(format!("cannot notify the node of the new disk size, which takes effect at its next restart: {}", chain(&e)));
                }
            }
        }
    }

    /// Notifies the node that a disk was resized.
    async fn show_size(self, disk: &Path) -> Result<(), PodError> {
        if self.plan.mode == PodMode::Nested {
            return Ok(loops::find(disk)?
                .iter()
                .try_for_each(|attached| loops::refresh_size(&attached.device))?);
        }
        let word = DiskWord { path: disk.to_owned(), ..DiskWord::default() };
        Ok(self.machine.adjust(&Adjustment { disks: vec![word], ..Adjustment::default() }).await?)
    }

    /// Inflates the balloon to keep the pod under its memory limit, and deflates it when possible. Never returns.
    async fn watch_memory(self) {
        if !self.plan.has_balloon {
            return pending().await;
        }
        let (mut taken, mut failed) = (Bytes(0), None);
        loop {
            sleep(MEMORY).await;
            let Some(usage) = Usage::observe().filter(|usage| usage.is_near() || taken.0 > 0) else {
                continue;
            };
            let Some((memory, resident)) = self.machines_memory() else { continue };
            let wanted = usage.balloon(memory, resident);
            if !memory::is_worth(taken, wanted) {
                continue;
            }
            let left = Bytes(memory.0 - wanted.0);
            let (used, limit) = (usage.used.0 >> 20, usage.limit.0 >> 20);
            let state = format!("memory pressure: the pod uses {used} MiB of its {limit} MiB limit");
            match self.machine.adjust(&Adjustment { balloon: Some(wanted), ..Adjustment::default() }).await {
                Ok(()) if wanted > taken => {
                    let text = format!(
                        "{state}; reduced the node to {} MiB of {} MiB; raise the pod's memory limit or \
                         lower the node's memory",
                        left.0 >> 20,
                        memory.0 >> 20
                    );
                    self.report("MemoryPressure", text, true);
                }
                Ok(()) => {
                    self.report("MemoryReturned", format!("returned memory to the node, which now has {} MiB", left.0 >> 20), false)
                }
                Err(e) => {
                    let why = chain(&e);
                    if failed.replace(why.clone()).as_ref() != Some(&why) {
                        self.report(
                            "MemoryPressure",
                            format!("{state}; cannot reclaim memory from the node: {why}"),
                            true,
                        );
                    }
                    continue;
                }
            }
            taken = wanted;
        }
    }

    /// Returns the VM's configured memory and how much of it is resident.
    fn machines_memory(self) -> Option<(Bytes, Bytes)> {
        let summary = self.machine.summary().ok()?;
        let (memory, pid) = summary.memory.zip(summary.pid)?;
        let smaps = fs::read_to_string(format!("/proc/{pid}/smaps")).ok()?;
        Some((memory, memory::resident(&smaps, memory)?))
    }
}
