//! Validates the kernel arguments of bare-metal nodes, and defines the arguments that describe a machine's disks.
//!
//! Disks are described here instead of in the node spec, because older images reject unknown spec keys but ignore
//! unknown kernel arguments.

use crate::{DATA_SERIAL, DiskRole};
use std::{fmt, time::Duration};
use stead_core::{Failure, FailureKind};

/// `stead.disk=ROLE:SERIAL[:BYTES]`, repeated for each disk.
const DISK: &str = "stead.disk=";
/// `stead.disk_wait=SECONDS`
const WAIT: &str = "stead.disk_wait=";
/// `stead.state=new|existing`
const STATE: &str = "stead.state=";
const WATCHDOG_ON: &str = "stead.watchdog=on";
const WATCHDOG_OFF: &str = "stead.watchdog=off";
/// The default time to wait for disks. A controller with many drives can take this long to enumerate them.
const DEFAULT_WAIT: Duration = Duration::from_secs(60);
/// The maximum time to wait for disks, in seconds. The node may double the wait while devices keep appearing, and must
/// still finish before its boot ticket expires after 30 minutes.
const MAX_WAIT_S: u64 = 600;
/// The maximum length of the arguments, in bytes. The amd64 kernel truncates at 2047 bytes, and Stead adds up to 240.
pub const MAX_BYTES: usize = 1800;

/// The kernel arguments are invalid or would not reach the kernel unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CmdlineError {
    #[error("kernel arguments: the character {0:?} cannot be passed through a boot loader")]
    Character(char),
    #[error("kernel arguments: iPXE would interpret {0:?} instead of passing it to the kernel")]
    IpxeSyntax(String),
    /// The kernel would truncate the arguments.
    #[error("kernel arguments: {0} bytes exceed the limit of {MAX_BYTES}")]
    TooLong(usize),
    /// A `stead.` argument is unknown or malformed.
    #[error(
        "kernel arguments: {0:?} is not one of {DISK}data|storage|other:SERIAL[:BYTES], {WAIT}0..{MAX_WAIT_S}, {WATCHDOG_ON}|off and {STATE}new|existing"
    )]
    Invalid(String),
}

impl Failure for CmdlineError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

/// Checks that the user's arguments pass through an iPXE script unchanged. GRUB has additional rules.
pub fn check(arguments: &str) -> Result<(), CmdlineError> {
    if arguments.len() > MAX_BYTES {
        return Err(CmdlineError::TooLong(arguments.len()));
    }
    if let Some(c) = arguments.chars().find(|c| !c.is_ascii_graphic() && *c != ' ') {
        return Err(CmdlineError::Character(c));
    }
    for argument in arguments.split(' ') {
        // Reject variables, command separators, comments and line continuations (https://ipxe.org/scripting).
        if argument.contains("${")
            || ["||", "&&", ";"].contains(&argument)
            || argument.starts_with('#')
            || argument.ends_with('\\')
        {
            return Err(CmdlineError::IpxeSyntax(argument.to_owned()));
        }
        // Stead sets all other `stead.` arguments itself, so a value from the user would be ignored.
        let is_known = [DISK, WAIT, STATE].iter().any(|key| argument.starts_with(key))
            || [WATCHDOG_ON, WATCHDOG_OFF].contains(&argument);
        if argument.starts_with("stead.") && !is_known {
            return Err(CmdlineError::Invalid(argument.to_owned()));
        }
    }
    DiskArguments::parse(arguments).map(drop)
}

/// Returns whether a kernel command line enables the hardware watchdog. The last argument wins.
pub fn wants_watchdog(command_line: &str) -> bool {
    let mut arguments = command_line.split_ascii_whitespace();
    arguments.rfind(|argument| [WATCHDOG_ON, WATCHDOG_OFF].contains(argument)) == Some(WATCHDOG_ON)
}

/// Whether a machine should already have a data disk from an earlier boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallState {
    /// The machine is being installed or reinstalled.
    New,
    /// The machine was installed earlier.
    Existing,
    /// There is no record, as when booting from a CD.
    Unknown,
}

impl InstallState {
    /// Returns the kernel argument, which is empty for [`Self::Unknown`].
    pub fn argument(self) -> String {
        match self {
            Self::New => format!("{STATE}new"),
            Self::Existing => format!("{STATE}existing"),
            Self::Unknown => String::new(),
        }
    }
}

/// A disk that the operator identified by serial number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedDisk {
    pub role: DiskRole,
    /// The serial number. If the role is `data`, the special value [`DATA_SERIAL`] matches any disk.
    pub serial: String,
    /// The expected size in bytes, or 0 if unspecified.
    pub size: u64,
}

impl NamedDisk {
    /// Returns whether this entry matches any disk.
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

/// The disk settings on a kernel command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskArguments {
    /// The named disks. At most one has the role `data`: if several are specified, the last one is used.
    pub disks: Vec<NamedDisk>,
    /// The value of `stead.state`. If the argument is repeated, the last value takes effect.
    pub history: InstallState,
    /// How long to wait for missing disks.
    pub wait: Duration,
}

impl Default for DiskArguments {
    fn default() -> Self {
        Self { disks: Vec::new(), history: InstallState::Unknown, wait: DEFAULT_WAIT }
    }
}

impl DiskArguments {
    /// Parses the disk settings from a command line, ignoring all other arguments.
    pub fn parse(command_line: &str) -> Result<Self, CmdlineError> {
        let mut parsed = Self::default();
        for argument in command_line.split_ascii_whitespace() {
            let invalid = || CmdlineError::Invalid(argument.to_owned());
            if let Some(value) = argument.strip_prefix(DISK) {
                let disk = NamedDisk::parse(value).ok_or_else(invalid)?;
                parsed.disks.retain(|earlier| earlier.role != DiskRole::Data || disk.role != DiskRole::Data);
                parsed.disks.push(disk);
            } else if let Some(value) = argument.strip_prefix(WAIT) {
                let seconds = value.parse().ok().filter(|seconds| *seconds <= MAX_WAIT_S);
                parsed.wait = Duration::from_secs(seconds.ok_or_else(invalid)?);
            } else if argument.starts_with(STATE) {
                let history = [InstallState::New, InstallState::Existing]
                    .into_iter()
                    .find(|h| h.argument() == argument);
                parsed.history = history.ok_or_else(invalid)?;
            }
        }
        Ok(parsed)
    }
}

impl fmt::Display for NamedDisk {
    /// Writes the kernel argument.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            DiskRole::Data => "data",
            DiskRole::Storage => "storage",
            DiskRole::Other => "other",
        };
        write!(f, "{DISK}{role}:{}:{}", self.serial, self.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_arguments_are_rejected() {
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
