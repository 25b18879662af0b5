//! Converts the commands of LinuxKit's `format` and `mount` containers into one disk rule.

use std::collections::BTreeMap;
use stead_spec::recipe::{DiskMatch, DiskRule, Filesystem};

/// The longest label that a disk rule accepts, in bytes.
const MAX_LABEL: usize = 12;

/// What the containers specify about the disk.
#[derive(Default)]
pub(super) struct Disk {
    /// `None` if there is no `format` container.
    filesystem: Option<Filesystem>,
    label: Option<String>,
    mount: Option<String>,
}

impl Disk {
    /// Converts a `format` command. Returns the arguments that have no effect, or `None` for a second disk.
    pub(super) fn format(&mut self, command: &[&str]) -> Option<Vec<String>> {
        if self.filesystem.is_some() {
            return None;
        }
        self.filesystem = Some(Filesystem::Ext4);
        Some(self.apply(command.get(1..).unwrap_or_default()))
    }

    /// Like [`Self::format`], for a `mountie` command. Also returns `None` for a loop or encrypted device.
    pub(super) fn mount(&mut self, command: &[&str]) -> Option<Vec<String>> {
        let [_, arguments @ .., path] = command else { return None };
        let is_virtual =
            |argument: &&str| argument.contains("/dev/loop") || argument.contains("/dev/mapper/");
        if self.mount.is_some() || !path.starts_with('/') || command.iter().any(is_virtual) {
            return None;
        }
        self.mount = Some((*path).to_owned());
        Some(self.apply(arguments))
    }

    /// Applies arguments in the syntax of Go's `flag` package, and returns those that have no effect.
    fn apply(&mut self, arguments: &[&str]) -> Vec<String> {
        let (mut unused, mut words) = (Vec::new(), arguments.iter().copied());
        while let Some(word) = words.next() {
            let (flag, value) =
                word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value)));
            let Some(name @ ("type" | "label")) = flag.strip_prefix("--").or(flag.strip_prefix('-')) else {
                unused.push(word.to_owned());
                continue;
            };
            match (name, value.or_else(|| words.next()).unwrap_or_default()) {
                ("type", "ext4") => {}
                ("type", "xfs") => self.filesystem = Some(Filesystem::Xfs),
                ("type", "btrfs") => self.filesystem = Some(Filesystem::Btrfs),
                ("label", label) if !label.is_empty() => {
                    let shortened = || label[..label.floor_char_boundary(MAX_LABEL)].to_owned();
                    if self.label.get_or_insert_with(shortened) != label {
                        unused.push(format!("{flag} {label}"));
                    }
                }
                (_, value) => unused.push(format!("{flag} {value}")),
            }
        }
        unused
    }

    /// Returns whether the configuration mounts a disk that it never formats.
    pub(super) fn is_only_mounted(&self) -> bool {
        self.mount.is_some() && self.filesystem.is_none()
    }

    /// Returns the rule, and the package with the tools for its filesystem.
    pub(super) fn rule(self) -> Option<(DiskRule, &'static str)> {
        let filesystem = self.filesystem.or(self.mount.is_some().then_some(Filesystem::Ext4))?;
        let package = match filesystem {
            Filesystem::Ext4 => "e2fsprogs",
            Filesystem::Xfs => "xfsprogs",
            Filesystem::Btrfs => "btrfs-progs",
        };
        let label = self.label.unwrap_or_else(|| "linuxkit".to_owned());
        let rule = DiskRule {
            name: "data".to_owned(),
            matches: DiskMatch::LabelOrFirstBlank(label.clone()),
            filesystem,
            label,
            mount: self.mount,
            binds: BTreeMap::new(),
        };
        Some((rule, package))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_argument_is_converted_or_returned() {
        for (command, filesystem, label, unused) in [
            ("format -type=xfs --label=DATA -force", Filesystem::Xfs, "DATA", "-force"),
            ("format -type vfat /dev/sdb", Filesystem::Ext4, "linuxkit", "-type vfat /dev/sdb"),
            ("format -label persistent-data", Filesystem::Ext4, "persistent-d", "-label persistent-data"),
            ("mountie -label MINE /var/x", Filesystem::Ext4, "MINE", ""),
            ("mountie -uuid 12 /var/x", Filesystem::Ext4, "linuxkit", "-uuid 12"),
        ] {
            let (mut disk, words) = (Disk::default(), Vec::from_iter(command.split(' ')));
            let returned = if words[0] == "format" { disk.format(&words) } else { disk.mount(&words) };
            let (rule, _) = disk.rule().unwrap();
            assert_eq!(
                (rule.filesystem, &*rule.label, &*returned.unwrap().join(" ")),
                (filesystem, label, unused)
            );
        }
    }
}
