//! The sysctl.d(5) and modules-load.d(5) files in which Stead records the kernel settings that a host's instances
//! require.
//!
//! `stead fleet sysctl apply` writes these files. A Stead node stores them with its engine's persistent state and
//! applies them itself. On any other Linux host, the usual system services read them at boot. Deciding which settings
//! are needed is left to the caller.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

/// The name of the sysctl file in a node's engine directory.
pub const SYSCTL_FILE: &str = "stead-sysctl.conf";
/// The name of the kernel modules file in a node's engine directory.
pub const MODULES_FILE: &str = "stead-modules.conf";

/// The first line of both files. Stead manages a file only if it starts with this line.
const HEADER: &str = "# Written by `stead fleet sysctl apply`, which overwrites changes made here.";
/// The prefix of the comment that records a parameter's previous value.
const BEFORE: &str = "# before: ";

/// A kernel parameter that Stead has set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedSysctl {
    pub value: String,
    /// The value before Stead changed it.
    pub before: String,
}

/// Formats a sysctl file. Returns an empty string if there are no parameters.
pub fn format_parameters(applied: &BTreeMap<String, AppliedSysctl>) -> String {
    let mut text = String::new();
    for (key, AppliedSysctl { value, before }) in applied {
        let _ = write!(text, "{BEFORE}{before}\n{key} = {value}\n");
    }
    with_header(text)
}

/// Formats a kernel modules file. Returns an empty string if there are no modules.
pub fn format_modules(names: &BTreeSet<String>) -> String {
    with_header(names.iter().map(|name| format!("{name}\n")).collect())
}

fn with_header(text: String) -> String {
    if text.is_empty() { text } else { format!("{HEADER}\n{text}") }
}

/// Returns whether Stead wrote this file.
pub fn is_managed(text: &str) -> bool {
    text.lines().next() == Some(HEADER)
}

/// Parses a sysctl file into its parameters, keyed by name.
pub fn parse_parameters(text: &str) -> BTreeMap<String, AppliedSysctl> {
    let mut before = "";
    let mut applied = BTreeMap::new();
    for line in text.lines().map(str::trim) {
        if let Some(value) = line.strip_prefix(BEFORE) {
            before = value;
        } else if !line.starts_with(['#', ';'])
            && let Some((key, value)) = line.split_once('=')
        {
            let value = AppliedSysctl {
                value: value.trim().to_owned(),
                before: std::mem::take(&mut before).to_owned(),
            };
            applied.insert(key.trim().to_owned(), value);
        }
    }
    applied
}

/// Parses a kernel modules file.
pub fn parse_modules(text: &str) -> BTreeSet<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']));
    lines.map(str::to_owned).collect()
}

/// The top-level directories of /proc/sys, from Documentation/admin-guide/sysctl and from kernel modules.
const SYSCTL_DIRS: [&str; 11] =
    ["abi", "crypto", "debug", "dev", "fs", "kernel", "net", "sunrpc", "user", "vm", "xen"];

/// Returns whether `name` is a well-formed sysctl name. The separator is `/` if the name contains one, and `.`
/// otherwise.
pub fn is_sysctl(name: &str) -> bool {
    let parts: Vec<&str> = name.split(if name.contains('/') { '/' } else { '.' }).collect();
    parts.len() >= 2
        && SYSCTL_DIRS.contains(&parts[0])
        && parts.iter().all(|p| {
            !["", ".", ".."].contains(p)
                && p.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:@".contains(&b))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_round_trip() {
        let applied =
            |value: &str, before: &str| AppliedSysctl { value: value.into(), before: before.into() };
        let all = BTreeMap::from([
            ("net.ipv4.tcp_rmem".to_owned(), applied("4096 131072 8388608", "4096 131072 6291456")),
            ("vm.max_map_count".to_owned(), applied("262144", "65530")),
        ]);
        let text = format_parameters(&all);
        assert!(
            is_managed(&text) && text.ends_with("# before: 65530\nvm.max_map_count = 262144\n"),
            "{text}"
        );
        assert_eq!(parse_parameters(&text), all);
        let names = BTreeSet::from(["br_netfilter".to_owned(), "zfs".to_owned()]);
        assert_eq!(parse_modules(&format_modules(&names)), names);
        // Empty settings produce empty text, so no file is written.
        assert_eq!(
            (format_parameters(&BTreeMap::new()), format_modules(&BTreeSet::new())),
            Default::default()
        );
        assert!(!is_managed("vm.max_map_count = 1\n") && !is_managed(""));
        // A line added by an administrator has no previous value.
        assert_eq!(parse_parameters("vm.swappiness=10\n; x = 1\n")["vm.swappiness"], applied("10", ""));
    }
}
