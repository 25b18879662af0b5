//! Kernel arguments of bare-metal nodes: which ones are valid, and those that describe the machine's disks.
//!
//! Disks are described here and not in the node spec, because nodes of older images refuse unknown keys in a spec but ignore
//! unknown kernel arguments.

use crate::{
    Failure, FailureKind,
    cluster::{DATA_SERIAL, DiskRole, ResolvedNode},
};
use std::time::Duration;

/// `stead.disk=ROLE:SERIAL[:BYTES]`, once for each disk.
const DISK: &str = "stead.disk=";
/// `stead.disk_wait=SECONDS`
const WAIT: &str = "stead.disk_wait=";
/// `stead.state=new|existing`
const STATE: &str = "stead.state=";
/// Controllers with many drives can take this long to list them.
const DEFAULT_WAIT: Duration = Duration::from_secs(60);
/// Longest wait: with its extension for busy buses it must end before the boot ticket expires, after 30 minutes.
const MAX_WAIT_S: u64 = 600;
/// Longest list of arguments, in bytes. The kernel truncates at 2047 on amd64, and Stead adds up to 200.
pub const MAX_BYTES: usize = 1800;

/// Kernel arguments that cannot be passed on unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CmdlineError {
    /// A boot loader would interpret the character.
    #[error("kernel arguments: {0:?} cannot be passed through a boot loader")]
    Character(char),
    /// iPXE would interpret the word.
    #[error("kernel arguments: iPXE would interpret {0:?} instead of passing it to the kernel")]
    Word(String),
    /// The kernel would truncate them.
    #[error("kernel arguments: {0} bytes are more than the limit of {MAX_BYTES}")]
    TooLong(usize),
    /// An argument that begins with `stead.` is unknown or malformed.
    #[error(
        "kernel arguments: {0:?} is not one of {DISK}data|storage|other:SERIAL[:BYTES], {WAIT}0..{MAX_WAIT_S} and {STATE}new|existing"
    )]
    Invalid(String),
}

impl Failure for CmdlineError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

/// Checks that a user's arguments reach the kernel unchanged through an iPXE script. GRUB has further rules.
///
/// # Errors
/// [`CmdlineError`].
pub fn check(arguments: &str) -> Result<(), CmdlineError> {
    if arguments.len() > MAX_BYTES {
        return Err(CmdlineError::TooLong(arguments.len()));
    }
    if let Some(c) = arguments.chars().find(|c| !c.is_ascii_graphic() && *c != ' ') {
        return Err(CmdlineError::Character(c));
    }
    for word in arguments.split(' ') {
        // Settings, command separators, comments and line continuations (https://ipxe.org/scripting).
        if word.contains("${")
            || ["||", "&&", ";"].contains(&word)
            || word.starts_with('#')
            || word.ends_with('\\')
        {
            return Err(CmdlineError::Word(word.to_owned()));
        }
        // Stead sets the others itself, and a second value would be ignored.
        if word.starts_with("stead.") && ![DISK, WAIT, STATE].iter().any(|key| word.starts_with(key)) {
            return Err(CmdlineError::Invalid(word.to_owned()));
        }
    }
    DiskArguments::parse(arguments).map(drop)
}

/// The arguments that a cluster file gives a node: its disks, then its `kernel_arguments`.
pub fn of_node(node: &ResolvedNode) -> String {
    let disks = node.disks.iter().map(|disk| {
        let role = match disk.role {
            _ if disk.keeps_state() => "data",
            DiskRole::Storage => "storage",
            _ => "other",
        };
        format!("{DISK}{role}:{}:{}", disk.name, disk.size.0)
    });
    disks.chain(node.kernel_arguments.iter().cloned()).collect::<Vec<_>>().join(" ")
}

/// Whether a machine is known to have a data disk from an earlier boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    /// It is being set up, for the first time or again.
    New,
    /// It was set up before.
    Existing,
    /// Nothing records it, as with a CD.
    Unknown,
}

impl History {
    /// The kernel argument; empty for [`Self::Unknown`].
    pub fn argument(self) -> String {
        match self {
            Self::New => format!("{STATE}new"),
            Self::Existing => format!("{STATE}existing"),
            Self::Unknown => String::new(),
        }
    }
}

/// A disk that the operator named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedDisk {
    /// What it is reserved for.
    pub role: DiskRole,
    /// Its serial number. With the role `data`, [`DATA_SERIAL`] stands for any disk.
    pub serial: String,
    /// Its expected size in bytes; 0 if none was given.
    pub size: u64,
}

impl NamedDisk {
    /// Whether it stands for any disk.
    pub fn is_any(&self) -> bool {
        self.role == DiskRole::Data && self.serial == DATA_SERIAL
    }

    fn parse(value: &str) -> Option<Self> {
        let mut parts = value.splitn(3, ':');
        let role = match parts.next()? {
            "data" => DiskRole::Data,
            "storage" => DiskRole::Storage,
            "other" => DiskRole::Other,
            _ => return None,
        };
        let serial = parts.next().filter(|serial| !serial.is_empty())?.to_owned();
        Some(Self { role, serial, size: parts.next().map_or(Some(0), |size| size.parse().ok())? })
    }
}

/// What a kernel command line says about the machine's disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskArguments {
    /// At most one has the role `data`: the last one given.
    pub disks: Vec<NamedDisk>,
    /// The last value given.
    pub history: History,
    /// How long missing disks are waited for.
    pub wait: Duration,
}

impl Default for DiskArguments {
    fn default() -> Self {
        Self { disks: Vec::new(), history: History::Unknown, wait: DEFAULT_WAIT }
    }
}

impl DiskArguments {
    /// Reads them from a command line and skips all other arguments.
    ///
    /// # Errors
    /// [`CmdlineError::Invalid`].
    pub fn parse(command_line: &str) -> Result<Self, CmdlineError> {
        let mut parsed = Self::default();
        for word in command_line.split_ascii_whitespace() {
            let invalid = || CmdlineError::Invalid(word.to_owned());
            if let Some(value) = word.strip_prefix(DISK) {
                let disk = NamedDisk::parse(value).ok_or_else(invalid)?;
                parsed.disks.retain(|earlier| earlier.role != DiskRole::Data || disk.role != DiskRole::Data);
                parsed.disks.push(disk);
            } else if let Some(value) = word.strip_prefix(WAIT) {
                let seconds = value.parse().ok().filter(|seconds| *seconds <= MAX_WAIT_S);
                parsed.wait = Duration::from_secs(seconds.ok_or_else(invalid)?);
            } else if word.starts_with(STATE) {
                let history = [History::New, History::Existing].into_iter().find(|h| h.argument() == word);
                parsed.history = history.ok_or_else(invalid)?;
            }
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterSpec;

    #[test]
    fn a_node_reads_the_disks_of_its_cluster_file() {
        let yaml = "name: c\nimage: x\nnodes: 1\nmachine:\n  kernel_arguments: [stead.disk_wait=5]\n  disks:\n\
            \x20 - {name: SSD-1, size: 1GiB, role: data}\n  - {name: WD-1, size: 2GiB, role: storage}\n  - {name: WD-2, size: 1GiB}\n";
        let arguments = of_node(&ClusterSpec::from_yaml("c.yaml", yaml).unwrap().resolve()[0]);
        check(&arguments).unwrap();
        let parsed =
            DiskArguments::parse(&format!("quiet {} {arguments}", History::Existing.argument())).unwrap();
        let disks: Vec<_> = parsed.disks.iter().map(|d| (d.role, d.serial.as_str(), d.size >> 30)).collect();
        assert_eq!(
            disks,
            [(DiskRole::Data, "SSD-1", 1), (DiskRole::Storage, "WD-1", 2), (DiskRole::Other, "WD-2", 1)]
        );
        assert_eq!((parsed.history, parsed.wait.as_secs()), (History::Existing, 5));
        let overridden = DiskArguments::parse(&format!("{arguments} stead.disk=data:X")).unwrap();
        let data = overridden.disks.iter().filter(|disk| disk.role == DiskRole::Data);
        assert_eq!(data.map(|disk| disk.serial.as_str()).collect::<Vec<_>>(), ["X"]);
    }

    #[test]
    fn arguments_that_would_not_reach_the_kernel_are_refused() {
        check(r#"console=ttyS1,115200 memmap=1M$2M dyndbg="file a.c +p" a=b;c"#).unwrap();
        let long = "a".repeat(MAX_BYTES + 1);
        for bad in [
            "a\nshell",
            "a\rb",
            "ip=${ip}",
            "a || shell",
            "a && b",
            "a ; b",
            "a #b",
            "a\\",
            "ä",
            &long,
            "stead.image=medium",
            "stead.disk=pool:X",
            "stead.disk=data:",
            "stead.disk=data:X:big",
            "stead.disk_wait=601",
            "stead.state=old",
        ] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }
}
