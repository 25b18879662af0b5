//! What a container's program may do: its capabilities, and the restrictions that it cannot remove.

use serde::{Deserialize, Serialize};

/// The names of capabilities(7) without `CAP_`, in the order of their numbers.
const NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// A set of capabilities, with the kernel's bit for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Capabilities(pub u64);

impl Capabilities {
    /// Includes those of future kernels.
    pub const ALL: Self = Self(u64::MAX);
    /// CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP, NET_BIND_SERVICE, NET_RAW, SYS_CHROOT, MKNOD,
    /// AUDIT_WRITE and SETFCAP.
    pub const DOCKER: Self = Self(0xa804_25fb);

    /// Accepts `ALL`, and a name in any case, with or without `CAP_`.
    pub fn named(name: &str) -> Option<Self> {
        let name = name.to_ascii_uppercase();
        if name == "ALL" {
            return Some(Self::ALL);
        }
        let name = name.strip_prefix("CAP_").unwrap_or(&name);
        NAMES.iter().position(|known| *known == name).map(|bit| Self(1 << bit))
    }

    /// Applies `cap_add` and `cap_drop` to Docker's default. A single name takes precedence over `ALL`.
    pub fn adjusted(added: Self, dropped: Self) -> Self {
        match (added, dropped) {
            (Self::ALL, Self::ALL) => Self::ALL,
            (Self::ALL, _) => Self(!dropped.0),
            _ => Self(Self::DOCKER.0 & !dropped.0 | added.0),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Privileges {
    /// The bounding set. Only root has these capabilities in effect.
    pub capabilities: Capabilities,
    /// Whether a filter refuses the system calls that Docker's default profile refuses.
    pub has_seccomp_filter: bool,
    /// Whether set-user-ID programs and file capabilities have no effect.
    pub no_new_privileges: bool,
}

impl Privileges {
    pub const CAPABILITIES_OPTION: &str = "--capabilities=";
    pub const SECCOMP_OPTION: &str = "--seccomp";
    pub const NO_NEW_PRIVILEGES_OPTION: &str = "--no-new-privileges";

    pub const UNRESTRICTED: Self =
        Self { capabilities: Capabilities::ALL, has_seccomp_filter: false, no_new_privileges: false };

    /// Returns the options of `stead-node as`.
    pub fn options(self) -> Vec<String> {
        let mut words = vec![format!("{}{:x}", Self::CAPABILITIES_OPTION, self.capabilities.0)];
        words.extend(self.has_seccomp_filter.then(|| Self::SECCOMP_OPTION.to_owned()));
        words.extend(self.no_new_privileges.then(|| Self::NO_NEW_PRIVILEGES_OPTION.to_owned()));
        words
    }

    /// Applies one of [`Self::options`]. Returns false for any other word.
    pub fn apply_option(&mut self, option: &str) -> bool {
        let bits = option.strip_prefix(Self::CAPABILITIES_OPTION).map(|hex| u64::from_str_radix(hex, 16));
        match (option, bits) {
            (Self::SECCOMP_OPTION, _) => self.has_seccomp_filter = true,
            (Self::NO_NEW_PRIVILEGES_OPTION, _) => self.no_new_privileges = true,
            (_, Some(Ok(bits))) => self.capabilities = Capabilities(bits),
            _ => return false,
        }
        true
    }
}
