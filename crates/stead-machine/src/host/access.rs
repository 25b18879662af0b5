//! Finds out why a device cannot be opened, and whether this host is a container or a VM. Both determine the fix.

use rustix::{
    fs::{Access, Mode, OFlags, access, open},
    io::Errno,
    process::geteuid,
};
use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// The reason that a device cannot be opened for reading and writing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceProblem {
    /// The device node does not exist, or no driver is loaded for it.
    Absent,
    /// The device belongs to a group that this process is not in.
    Group {
        name: String,
        /// The user is listed in /etc/group, so a new login session would have the group.
        is_listed: bool,
    },
    /// The device's permissions exclude this user, and joining a group would not help.
    Mode,
    /// The permissions allow access, but a device cgroup or a security module denies it.
    Policy,
    Other(Errno),
}

impl DeviceProblem {
    /// Opens a device, and returns `None` if that succeeds.
    pub fn of(path: &str) -> Option<Self> {
        Some(match open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).err()? {
            Errno::NOENT | Errno::NODEV | Errno::NXIO => Self::Absent,
            Errno::ACCESS if access(path, Access::READ_OK | Access::WRITE_OK).is_err() => {
                let read = |file| fs::read_to_string(file).unwrap_or_default();
                let Ok(device) = fs::metadata(path) else { return Some(Self::Other(Errno::ACCESS)) };
                let accounts = Accounts { passwd: &read("/etc/passwd"), group: &read("/etc/group") };
                accounts.denial(geteuid().as_raw(), device.gid(), device.mode())
            }
            Errno::ACCESS | Errno::PERM => Self::Policy,
            other => Self::Other(other),
        })
    }
}

/// The contents of passwd(5) and group(5). A static binary cannot query other sources of accounts.
struct Accounts<'a> {
    passwd: &'a str,
    group: &'a str,
}

impl Accounts<'_> {
    /// Explains why user `uid` cannot open a device that has group `gid` and permissions `mode`.
    fn denial(&self, uid: u32, gid: u32, mode: u32) -> DeviceProblem {
        fn entry(file: &str, id: u32) -> Option<Vec<&str>> {
            let mut entries = file.lines().map(|line| line.split(':').collect::<Vec<_>>());
            entries.find(|fields| fields.len() > 3 && fields[2].parse() == Ok(id))
        }
        match entry(self.group, gid).filter(|_| gid != 0 && mode & 0o060 == 0o060) {
            Some(group) => {
                let user = entry(self.passwd, uid);
                let is_listed = user.is_some_and(|user| group[3].split(',').any(|member| member == user[0]));
                DeviceProblem::Group { name: group[0].to_owned(), is_listed }
            }
            None => DeviceProblem::Mode,
        }
    }
}

/// What this host runs on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Platform {
    /// Bare metal, or a hypervisor that does not identify itself.
    #[default]
    Physical,
    Vm,
    Container,
}

impl Platform {
    pub fn detect() -> Self {
        // Docker, Podman and systemd create these files.
        let markers = ["/.dockerenv", "/run/.containerenv", "/run/systemd/container"];
        let cpuinfo = || fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        if markers.iter().any(|marker| Path::new(marker).exists()) {
            Self::Container
        } else if cpuinfo().split_whitespace().any(|flag| flag == "hypervisor") {
            Self::Vm
        } else {
            Self::Physical
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_suggested_only_if_it_grants_access() {
        let accounts = Accounts {
            passwd: "ann:x:1000:1000::/:/bin/sh\nbo:x:1001:1001::/:/bin/sh\n",
            group: "root:x:0:\nbroken\nkvm:x:993:bob,ann\n",
        };
        let kvm = |is_listed| DeviceProblem::Group { name: "kvm".into(), is_listed };
        assert_eq!(accounts.denial(1000, 993, 0o660), kvm(true));
        assert_eq!(accounts.denial(1001, 993, 0o660), kvm(false));
        for (gid, mode) in [(993, 0o640), (0, 0o660), (77, 0o660)] {
            assert_eq!(accounts.denial(1000, gid, mode), DeviceProblem::Mode);
        }
    }
}
