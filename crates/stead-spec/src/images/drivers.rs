//! The index of hardware drivers in a bare-metal initrd.
//!
//! The image builder writes the index, and the node uses it to load the kernel modules for its devices. Virtual
//! machines do not need it, because their devices are known in advance.

use std::{collections::BTreeMap, fmt::Write as _};

/// Maps device modaliases to kernel modules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Drivers {
    /// Pairs of a `modalias` pattern and a module name.
    aliases: Vec<(String, String)>,
    /// For each module, the files to load in order: first the module's dependencies, then the module itself.
    modules: BTreeMap<String, Vec<String>>,
}

impl Drivers {
    /// The file name of the index in the initrd.
    pub const FILE: &str = "modules.hardware.stead";

    /// Adds a module and its files, in load order.
    pub fn add(&mut self, module: &str, files: Vec<String>) {
        self.modules.insert(module.to_owned(), files);
    }

    /// Adds the lines of depmod's `modules.alias` that refer to modules in the index.
    pub fn add_aliases(&mut self, modules_alias: &str) {
        for line in modules_alias.lines() {
            let mut words = line.split_whitespace();
            if let (Some("alias"), Some(pattern), Some(module)) = (words.next(), words.next(), words.next())
                && self.modules.contains_key(module)
            {
                self.aliases.push((pattern.to_owned(), module.to_owned()));
            }
        }
    }

    /// Serializes the index.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (module, files) in &self.modules {
            let _ = writeln!(text, "module {module} {}", files.join(" "));
        }
        for (pattern, module) in &self.aliases {
            let _ = writeln!(text, "alias {pattern} {module}");
        }
        text
    }

    /// Parses an index, ignoring unrecognized lines.
    pub fn parse(text: &str) -> Self {
        let mut drivers = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            if let (Some("module"), Some(module)) = (words.next(), words.next()) {
                drivers.add(module, words.map(str::to_owned).collect());
            }
        }
        drivers.add_aliases(text);
        drivers
    }

    /// Returns all module files. Shared dependencies appear more than once.
    pub fn files(&self) -> impl Iterator<Item = &String> {
        self.modules.values().flatten()
    }

    /// Returns a module's files in load order. The result is empty if the module is built in or not in the index.
    pub fn files_of(&self, module: &str) -> &[String] {
        self.modules.get(module).map_or(&[][..], Vec::as_slice)
    }

    /// Returns the files to load for devices with the given modaliases, in order and without duplicates.
    pub fn files_for<'a>(&'a self, devices: &[String]) -> Vec<&'a str> {
        let mut files: Vec<&str> = Vec::new();
        for (pattern, module) in &self.aliases {
            if devices.iter().any(|device| matches(pattern.as_bytes(), device.as_bytes())) {
                for file in self.files_of(module) {
                    if !files.contains(&file.as_str()) {
                        files.push(file);
                    }
                }
            }
        }
        files
    }
}

/// Matches text against an fnmatch(3) pattern with `*`, `?` and `[0-9a]`, as modprobe does.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut p, mut t) = (0, 0);
    // The position of the last `*`, and the text position to backtrack to.
    let mut star = None;
    while t < text.len() {
        if pattern.get(p) == Some(&b'*') {
            star = Some((p, t));
            p += 1;
            continue;
        }
        if let Some(next) = match_byte(pattern, p, text[t]) {
            (p, t) = (next, t + 1);
            continue;
        }
        let Some((at, tried)) = star else { return false };
        star = Some((at, tried + 1));
        (p, t) = (at + 1, tried + 1);
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}

/// Matches one byte against the pattern element at `p`, and returns the position of the next element.
fn match_byte(pattern: &[u8], p: usize, byte: u8) -> Option<usize> {
    match *pattern.get(p)? {
        b'?' => Some(p + 1),
        b'[' => {
            let end = p + pattern[p..].iter().position(|b| *b == b']')?;
            let mut set = &pattern[p + 1..end];
            while let Some((first, rest)) = set.split_first() {
                let (last, rest) = match rest {
                    [b'-', last, rest @ ..] => (last, rest),
                    _ => (first, rest),
                };
                if (*first..=*last).contains(&byte) {
                    return Some(end + 1);
                }
                set = rest;
            }
            None
        }
        literal => (literal == byte).then_some(p + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Drivers {
        let mut drivers = Drivers::default();
        drivers.add("ahci", vec!["/libata.ko".into(), "/ahci.ko".into()]);
        drivers.add("sd_mod", vec!["/sd_mod.ko".into()]);
        drivers.add("usb_storage", vec!["/usb-storage.ko".into()]);
        drivers.add_aliases(
            "# Aliases extracted from modules themselves.\n\
             alias pci:v*d*sv*sd*bc01sc06i01* ahci\n\
             alias pci:v00001AF4d* virtio_pci\n\
             alias scsi:t-0x00* sd_mod\n\
             alias usb:v05ACp12[0-9A]*d* usb_storage\n",
        );
        drivers
    }

    #[test]
    fn devices_get_their_drivers_and_dependencies() {
        let drivers = sample();
        let disk = "scsi:t-0x00".to_owned();
        let controller = "pci:v00008086d00002922sv00001AF4sd00001100bc01sc06i01".to_owned();
        assert_eq!(drivers.files_for(&[disk, controller]), ["/libata.ko", "/ahci.ko", "/sd_mod.ko"]);
        // This device's driver is not in the index.
        assert!(drivers.files_for(&["pci:v00001AF4d00001001sv0sd0bc01sc00i00".to_owned()]).is_empty());
        assert_eq!(drivers.files_of("isofs"), [""; 0]);
    }

    #[test]
    fn patterns_match_like_modprobe() {
        for (pattern, text, fits) in [
            ("a*c", "abbc", true),
            ("a*c", "abcd", false),
            ("*", "", true),
            ("a?c", "abc", true),
            ("usb:v05ACp12[0-9A]*d*", "usb:v05ACp129Fd0001", true),
            ("usb:v05ACp12[0-9A]*d*", "usb:v05ACp12BFd0001", false),
            ("[", "[", false),
            ("*b*b", "abab", true),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), fits, "{pattern} {text}");
        }
    }

    proptest! {
        #[test]
        fn index_round_trips(text in "((alias|module) [a-z*]{1,4} [a-z]{1,3}\n){0,8}") {
            let drivers = Drivers::parse(&text);
            prop_assert_eq!(Drivers::parse(&drivers.to_text()), drivers);
        }
        #[test]
        fn matching_never_panics(pattern in "[a\\[\\]*?-]{0,12}", text in "[a-c]{0,12}") {
            let _ = matches(pattern.as_bytes(), text.as_bytes());
            let _ = Drivers::parse(&pattern).files_for(&[text]);
        }
    }
}
