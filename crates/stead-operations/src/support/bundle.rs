//! The contents of a support bundle, and its archive. Every file is redacted as it is added.

use flate2::{Compression, write::GzEncoder};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    fmt::Display,
    io,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};
use stead_cluster::{ClusterError, error::FileProblem};
use stead_core::{
    redaction::Redactor,
    text::{excerpt, one_line},
};

/// The size limit for one log. Longer logs lose their beginning.
pub(super) const MAX_LOG_BYTES: usize = 2 << 20;
/// The size limit for all files together, before compression.
const MAX_TOTAL_BYTES: usize = 128 << 20;
const MAX_REASON_BYTES: usize = 500;

/// The files of a support bundle.
#[derive(Debug, Default)]
pub struct Bundle {
    pub(super) redactor: Redactor,
    files: BTreeMap<String, String>,
    /// The texts that redaction has changed. They are never written.
    originals: BTreeMap<String, String>,
    bytes: usize,
    missing: Vec<Missing>,
}

/// An item that could not be collected.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Missing {
    pub item: String,
    pub reason: String,
}

impl Bundle {
    /// Adds a text file.
    pub fn add(&mut self, name: &str, text: &str) {
        let redacted = self.redact(text);
        if redacted != text {
            self.originals.insert(safe_path(name), text.to_owned());
        }
        self.insert(name, redacted);
    }

    pub fn redactor(&self) -> &Redactor {
        &self.redactor
    }

    pub fn redact(&self, text: &str) -> String {
        self.redactor.text(text)
    }

    /// Adds a JSON file.
    pub fn add_json(&mut self, name: &str, value: &impl Serialize) {
        match serde_json::to_value(value) {
            Ok(mut value) => {
                self.redactor.json(&mut value);
                self.insert(name, format!("{value:#}\n"));
            }
            Err(e) => self.skip(name, e),
        }
    }

    /// Adds the end of a log, or records why it is missing.
    pub(super) fn add_log(&mut self, name: &str, log: Result<String, String>) {
        match log {
            // The first line is incomplete, so a secret in it might not be recognised.
            Ok(log) if log.len() >= MAX_LOG_BYTES => {
                let rest = log.split_once('\n').map_or("", |(_, rest)| rest);
                self.add(name, &format!("[earlier lines omitted]\n{rest}"));
            }
            Ok(log) => self.add(name, &log),
            Err(reason) => self.skip(name, reason),
        }
    }

    /// Adds text that is already redacted.
    pub(super) fn insert(&mut self, name: &str, text: String) {
        if self.bytes + text.len() > MAX_TOTAL_BYTES {
            return self.skip(
                name,
                format_args!("the bundle has reached its limit of {} MiB", MAX_TOTAL_BYTES >> 20),
            );
        }
        self.bytes += text.len();
        self.files.insert(safe_path(name), text);
    }

    /// Records that an item could not be collected.
    pub(super) fn skip(&mut self, item: &str, reason: impl Display) {
        let reason = one_line(excerpt(&self.redactor.text(&reason.to_string()), MAX_REASON_BYTES));
        self.missing.push(Missing { item: one_line(item), reason });
    }

    pub fn missing(&self) -> &[Missing] {
        &self.missing
    }

    /// Returns the names of the collected files, sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }

    /// Returns the name and the text of each collected file.
    pub fn files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files.iter().map(|(name, text)| (name.as_str(), text.as_str()))
    }

    /// Like [`Self::files`], but with their secrets. Pass anything that is shown or saved through [`Self::redact`].
    pub fn unredacted_files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files().map(|(name, text)| (name, self.originals.get(name).map_or(text, String::as_str)))
    }

    /// Writes a gzip-compressed tar archive with mode 0600 and returns its size. The file appears only when it is
    /// complete, and never replaces another one.
    pub fn write(&self, path: &Path) -> Result<u64, ClusterError> {
        let missing: String = self.missing.iter().map(|m| format!("{}: {}\n", m.item, m.reason)).collect();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let write = || {
            let file = tempfile::Builder::new().prefix(".new-").tempfile_in(path.parent().unwrap_or(path))?;
            let mut tar = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
            for (name, text) in
                self.files.iter().map(|(n, t)| (n.as_str(), t)).chain([("missing.txt", &missing)])
            {
                let mut header = tar::Header::new_gnu();
                header.set_size(text.len() as u64);
                header.set_mode(0o600);
                header.set_mtime(now);
                header.set_uid(0);
                header.set_gid(0);
                tar.append_data(&mut header, format!("stead-support/{name}"), text.as_bytes())?;
            }
            let file = tar.into_inner()?.finish()?.persist_noclobber(path).map_err(|e| e.error)?;
            Ok(file.metadata()?.len())
        };
        write().map_err(|e: io::Error| match e.kind() {
            io::ErrorKind::AlreadyExists => FileProblem::Exists.at(path).into(),
            _ => ClusterError::file("write", path)(e),
        })
    }
}

/// Makes a name that came from a node safe to extract.
fn safe_path(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let parts = name.split('/').filter(|part| !["", ".", ".."].contains(part));
    parts.map(|part| part.replace(|c| !is_plain(c), "_")).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_sizes_are_limited() {
        let mut bundle = Bundle::default();
        bundle.add_log("nodes/a//../b\nc", Ok("x".repeat(MAX_LOG_BYTES) + "\nlast\n"));
        assert_eq!(bundle.files["nodes/a/b_c"], "[earlier lines omitted]\nlast\n");
        bundle.bytes = MAX_TOTAL_BYTES;
        bundle.add("late", "text");
        assert_eq!((bundle.names().count(), bundle.missing()[0].item.as_str()), (1, "late"));
    }
}
