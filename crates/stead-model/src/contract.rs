//! The sysctl.d(5) and modules-load.d(5) files that record the kernel settings applied to a host for its instances.
//!
//! `stead fleet sysctl apply` writes these files. On other distributions, the usual system services read them at boot.
//! A Stead node stores them with its engine's persistent state and applies them itself. Deciding which settings are
//! needed is left to the caller.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

/// The name of the sysctl file in a node's engine directory.
pub const PARAMETERS: &str = "stead-sysctl.conf";
/// The name of the kernel modules file in a node's engine directory.
pub const MODULES: &str = "stead-modules.conf";

/// The first line of both files. Stead does not manage a file that lacks it.
const MARK: &str = "# Written by `stead fleet sysctl apply`, which overwrites changes made here.";
/// The prefix of the comment that records a parameter's previous value.
const BEFORE: &str = "# before: ";

/// A kernel parameter that Stead has set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given {
    pub value: String,
    /// The value before Stead changed it.
    pub before: String,
}

/// Formats a sysctl file. Returns an empty string if there are no parameters.
pub fn parameters_text(given: &BTreeMap<String, Given>) -> String {
    let mut text = String::new();
    for (key, Given { value, before }) in given {
        let _ = write!(text, "{BEFORE}{before}\n{key} = {value}\n");
    }
    marked(text)
}

/// Formats a kernel modules file. Returns an empty string if there are no modules.
pub fn modules_text(names: &BTreeSet<String>) -> String {
    marked(names.iter().map(|name| format!("{name}\n")).collect())
}

fn marked(text: String) -> String {
    if text.is_empty() { text } else { format!("{MARK}\n{text}") }
}

/// Returns whether Stead wrote this file.
pub fn is_ours(text: &str) -> bool {
    text.lines().next() == Some(MARK)
}

/// Parses a sysctl file into its parameters, keyed by name.
pub fn parameters(text: &str) -> BTreeMap<String, Given> {
    let mut before = "";
    let mut given = BTreeMap::new();
    for line in text.lines().map(str::trim) {
        if let Some(value) = line.strip_prefix(BEFORE) {
            before = value;
        } else if !line.starts_with(['#', ';'])
            && let Some((key, value)) = line.split_once('=')
        {
            let value =
                Given { value: value.trim().to_owned(), before: std::mem::take(&mut before).to_owned() };
            given.insert(key.trim().to_owned(), value);
        }
    }
    given
}

/// Parses a kernel modules file.
pub fn modules(text: &str) -> BTreeSet<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']));
    lines.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        let given = |value: &str, before: &str| Given { value: value.into(), before: before.into() };
        let all = BTreeMap::from([
            ("net.ipv4.tcp_rmem".to_owned(), given("4096 131072 8388608", "4096 131072 6291456")),
            ("vm.max_map_count".to_owned(), given("262144", "65530")),
        ]);
        let text = parameters_text(&all);
        assert!(is_ours(&text) && text.ends_with("# before: 65530\nvm.max_map_count = 262144\n"), "{text}");
        assert_eq!(parameters(&text), all);
        let names = BTreeSet::from(["br_netfilter".to_owned(), "zfs".to_owned()]);
        assert_eq!(modules(&modules_text(&names)), names);
        // Empty settings produce empty text, so no file is written.
        assert_eq!((parameters_text(&BTreeMap::new()), modules_text(&BTreeSet::new())), Default::default());
        assert!(!is_ours("vm.max_map_count = 1\n") && !is_ours(""));
        // A line added by an administrator has no previous value.
        assert_eq!(parameters("vm.swappiness=10\n; x = 1\n")["vm.swappiness"], given("10", ""));
    }
}
