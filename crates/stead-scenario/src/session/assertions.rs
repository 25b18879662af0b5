//! Gathers the files of assertions from the nodes' logs and from the commands on this host.

use crate::history::AssertionLog;
use std::{collections::BTreeMap, fs, path::Path};
use stead_operations::support::Bundle;
use stead_os::separate_opens::may_have_lost_data;

/// A file of this size may have lost its start, because no more of it is saved at a power cut.
const FULL_BYTES: usize = 250 << 10;
/// Stead collects no more files from one boot of a node.
const FULL_FILES: usize = 190;
const MAX_HOST_FILE_BYTES: u64 = 64 << 20;

pub(super) fn gather(bundle: &Bundle, host_directory: Option<&Path>) -> AssertionLog {
    let mut log = AssertionLog::default();
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, text) in bundle.unredacted_files() {
        let Some((directory, file)) = name.split_once("/assertions/") else { continue };
        // The name is `nodes/NODE/…/assertions/PROGRAM.NUMBER.PROCESS.log`.
        let node = directory.split('/').nth(1).unwrap_or(directory);
        let program = file.rsplitn(4, '.').last().unwrap_or(file);
        let source = format!("{program} on {node}");
        if directory.contains("/before-") && text.len() >= FULL_BYTES {
            log.add_gap(format!("the file of {source} is too long"));
        }
        let count = counts.entry(directory).or_default();
        *count += 1;
        if *count >= FULL_FILES {
            log.add_gap(format!("{node} has too many files of assertions"));
        }
        add_file(&mut log, &source, file, text, bundle);
    }
    if let Some(missing) = bundle.missing().iter().find(|missing| missing.item.contains("/assertions/")) {
        log.add_gap(format!("{} could not be read", missing.item));
    }
    if let Some(directory) = host_directory {
        add_host_files(&mut log, directory, bundle);
    }
    log
}

/// `bundle` is needed only to remove secrets.
fn add_host_files(log: &mut AssertionLog, directory: &Path, bundle: &Bundle) {
    // The directory exists only if a command has run on this host.
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        // Opening a file that no process has opened yet would replace it.
        if entry.metadata().is_ok_and(|file| file.is_file() && file.len() == 0) {
            continue;
        }
        // Opening a FIFO would block.
        if !entry.path().is_file() {
            log.add_gap("a command on this host has replaced its file of assertions".to_owned());
            continue;
        }
        let text = stead_files::tail(&entry.path(), MAX_HOST_FILE_BYTES);
        if text.len() as u64 >= MAX_HOST_FILE_BYTES {
            log.add_gap("the file of a command on this host is too long".to_owned());
        }
        add_file(log, "a command on this host", &entry.file_name().to_string_lossy(), &text, bundle);
    }
}

fn add_file(log: &mut AssertionLog, source: &str, name: &str, text: &str, bundle: &Bundle) {
    if may_have_lost_data(name, text) {
        log.add_gap(format!(
            "several processes of {source} may have overwritten each other's assertions; give each its own file, by \
             appending a suffix such as `.2.log` to the variable"
        ));
    }
    log.add_file(source, text, |text| bundle.redact(text));
}
