//! Builds the command that installs missing programs on the host's distribution.

use std::{collections::BTreeSet, fs};

/// A distribution's package manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackageManager {
    Apt,
    /// apt on Debian 12, where virtiofsd is part of QEMU.
    AptBookworm,
    Dnf,
}

/// Debian packages that have a different name in Fedora.
const FEDORA_NAMES: [(&str, &str); 6] = [
    ("debian-archive-keyring", "debian-keyring"),
    ("dnsmasq-base", "dnsmasq"),
    ("qemu-system-arm", "qemu-system-aarch64-core"),
    ("qemu-system-x86", "qemu-system-x86-core"),
    ("uidmap", "shadow-utils"),
    ("xz-utils", "xz"),
];

impl PackageManager {
    /// Returns this host's package manager, or `None` if the distribution is unknown.
    pub fn detect() -> Option<Self> {
        let text = ["/etc/os-release", "/usr/lib/os-release"].iter().find_map(|f| fs::read_to_string(f).ok());
        Self::from_os_release(&text?)
    }

    /// Parses `ID` and `ID_LIKE` of os-release(5).
    fn from_os_release(text: &str) -> Option<Self> {
        let values =
            text.lines().filter_map(|l| l.strip_prefix("ID=").or_else(|| l.strip_prefix("ID_LIKE=")));
        values.flat_map(|value| value.split([' ', '"', '\''])).find_map(|id| match id {
            "debian" if text.contains("CODENAME=bookworm") => Some(Self::AptBookworm),
            "debian" | "ubuntu" => Some(Self::Apt),
            "fedora" | "rhel" | "centos" => Some(Self::Dnf),
            _ => None,
        })
    }

    /// Translates the name of a Debian package.
    fn package(self, debian: &'static str) -> &'static str {
        let renamed: &[(&str, &str)] = match self {
            Self::Apt => &[],
            Self::AptBookworm => &[("virtiofsd", "qemu-system-common")],
            Self::Dnf => &FEDORA_NAMES,
        };
        renamed.iter().find(|(name, _)| *name == debian).map_or(debian, |(_, own)| own)
    }
}

/// Returns one command that installs all `packages`, which are named as in Debian. For an unknown distribution, returns
/// a sentence that lists them.
pub(super) fn install_command(
    manager: Option<PackageManager>,
    is_root: bool,
    packages: impl IntoIterator<Item = &'static str>,
) -> String {
    let names: BTreeSet<&str> = packages.into_iter().map(|p| manager.map_or(p, |m| m.package(p))).collect();
    let names = Vec::from_iter(names).join(" ");
    let sudo = if is_root { "" } else { "sudo " };
    match manager {
        Some(PackageManager::Apt | PackageManager::AptBookworm) => {
            format!("{sudo}apt-get install --no-install-recommends {names}")
        }
        Some(PackageManager::Dnf) => format!("{sudo}dnf install {names}"),
        None => format!("install your distribution's equivalents of these Debian packages: {names}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_fits_the_distribution() {
        let command = |os_release, is_root| {
            let packages = ["xz-utils", "dnsmasq-base", "passt", "passt"];
            install_command(PackageManager::from_os_release(os_release), is_root, packages)
        };
        assert_eq!(
            command("ID=debian\n", true),
            "apt-get install --no-install-recommends dnsmasq-base passt xz-utils"
        );
        assert!(
            command("ID=pop\nID_LIKE=\"ubuntu debian\"\n", false)
                .starts_with("sudo apt-get install --no-install-recommends ")
        );
        assert_eq!(command("VERSION_ID=42\nID=fedora\n", false), "sudo dnf install dnsmasq passt xz");
        assert!(command("ID=\"rocky\"\nID_LIKE=\"rhel centos\"\n", true).starts_with("dnf install "));
        assert!(command("ID=arch\n", true).ends_with("Debian packages: dnsmasq-base passt xz-utils"));
    }

    #[test]
    fn virtiofsd_has_a_package_only_after_debian_12() {
        for (suite, package) in [("bookworm", "qemu-system-common"), ("trixie", "virtiofsd")] {
            let manager = PackageManager::from_os_release(&format!("VERSION_CODENAME={suite}\nID=debian\n"));
            assert!(install_command(manager, true, ["virtiofsd"]).ends_with(package));
        }
    }
}
