//! The state that the first boot stage passes to the second. In a VM it stays in memory, and in a namespace machine it
//! is passed through a file.

use crate::{
    handle::print_console,
    modules::{self, Module},
    slots::Slots,
};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
    time::{Duration, Instant},
};
use stead_core::MacAddress;
use stead_spec::{
    agent::{EventKind, TimelineEvent},
    metal::{Lease, Ticket},
    node::NodeSpec,
};

/// The file that carries the state in a namespace. It contains the agent's key, so it has mode 0600 and is deleted once
/// read.
pub const STATE_PATH: &str = "/run/stead/boot.json";

/// The kind of machine, as far as it affects the boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// A VM or bare-metal machine, which runs its own kernel.
    Vm,
    /// A namespace machine, which shares the host's kernel.
    Namespace,
}

/// The backing store of the root overlay's writable layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Upper {
    /// Memory, with an optional limit in bytes. The default is half of RAM.
    Tmpfs(Option<u64>),
    /// The data disk on this device.
    Disk(PathBuf),
}

/// Boot state that is specific to bare metal.
#[derive(Debug, Clone, Default)]
pub struct MetalState {
    /// The A/B slots, if the machine booted from disk.
    pub slots: Option<Slots>,
    /// The netboot ticket and the DHCP lease that are needed to fetch the node spec.
    pub ticket: Option<(Ticket, Lease)>,
    /// The loop devices of the root's layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// The data disk or partition.
    pub data: Option<PathBuf>,
}

/// The text of a node spec. `Debug` hides it, because it contains keys.
#[derive(Clone)]
pub struct SpecText(pub String);

impl std::fmt::Debug for SpecText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SpecText(…)")
    }
}

/// The state passed between the boot stages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BootState {
    pub mode: Mode,
    /// When init started, on `CLOCK_BOOTTIME`.
    pub started_ns: u64,
    /// A random ID that changes with each boot.
    pub boot_id: String,
    /// The node spec, unless it could not be read.
    pub spec: Option<NodeSpec>,
    /// The reason why the boot failed, if it did.
    pub rescue: Option<String>,
    /// Whether the boot failed because the filesystem below the persistent root needs repair.
    pub is_root_damaged: bool,
    pub timeline: Vec<TimelineEvent>,
    pub warnings: Vec<String>,
    /// `None` until the root is mounted.
    pub upper: Option<Upper>,
    /// The contents of [`stead_spec::node::LAYER_KEYS`], if the machine has that file.
    #[serde(skip)]
    pub layer_keys: Option<String>,
    /// For a machine restored from a boot snapshot: each interface's current MAC address and its replacement.
    #[serde(skip)]
    pub macs: Vec<(MacAddress, MacAddress)>,
    /// Permanent neighbour entries to add.
    pub neighbours: Vec<stead_spec::node::Neighbour>,
    /// Modules from the initrd that are not loaded yet.
    #[serde(skip)]
    pub deferred_modules: Vec<Module>,
    #[serde(skip)]
    pub metal: Option<MetalState>,
    /// The node spec's text, if it was fetched from the netboot server.
    #[serde(skip)]
    pub fetched_spec: Option<SpecText>,
}

/// Returns `CLOCK_BOOTTIME` in nanoseconds.
pub fn boot_clock_ns() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

impl BootState {
    /// Creates the state for an init that starts now.
    pub fn new(mode: Mode) -> Self {
        Self {
            mode,
            started_ns: boot_clock_ns(),
            boot_id: String::new(),
            spec: None,
            rescue: None,
            is_root_damaged: false,
            timeline: Vec::new(),
            warnings: Vec::new(),
            upper: None,
            layer_keys: None,
            macs: Vec::new(),
            neighbours: Vec::new(),
            deferred_modules: Vec::new(),
            metal: None,
            fetched_spec: None,
        }
    }

    /// Restarts the timeline after a restore from a boot snapshot.
    pub fn restart_timeline(&mut self) {
        self.started_ns = boot_clock_ns();
        self.timeline.clear();
        self.event("restored from a boot snapshot");
    }

    /// Returns the time since init started.
    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(boot_clock_ns().saturating_sub(self.started_ns))
    }

    /// Returns when init started, as an `Instant`.
    pub fn started(&self) -> Instant {
        Instant::now().checked_sub(self.elapsed()).unwrap_or_else(Instant::now)
    }

    /// Records a boot event and prints it.
    pub fn event(&mut self, event: &str) {
        let at_ms = self.elapsed().as_millis() as u64;
        print_console(format_args!("[{at_ms:>6} ms] {event}"));
        self.timeline.push(TimelineEvent { at_ms, kind: EventKind::Boot, event: event.to_owned() });
    }

    /// Records a warning and prints it.
    pub fn warn(&mut self, warning: String) {
        print_console(format_args!("warning: {warning}"));
        self.warnings.push(warning);
    }

    pub fn load_deferred_modules(&mut self) {
        let modules = std::mem::take(&mut self.deferred_modules);
        modules::load(&modules).into_iter().for_each(|error| self.warn(error));
    }

    /// Saves the state for the second stage.
    pub fn save(&self) -> io::Result<()> {
        let file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(STATE_PATH)?;
        serde_json::to_writer(io::BufWriter::new(file), self).map_err(io::Error::other)
    }

    /// Loads the state that the first stage saved, and deletes the file.
    pub fn take() -> io::Result<Self> {
        let text = fs::read(STATE_PATH)?;
        fs::remove_file(STATE_PATH)?;
        serde_json::from_slice(&text).map_err(io::Error::other)
    }
}
