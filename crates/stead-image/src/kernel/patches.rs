//! Reads kernel patches, and applies them with GNU patch.

use crate::{
    archive::compression::decompressed,
    digest,
    error::{ImageError, IoContext, Result},
    store::Scratch,
    tools,
    tools::Tool,
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};
use stead_core::Digest;
use stead_files::input;
use stead_os::{Program, command::output_tail};

pub(super) const PATCH: Tool = Tool { name: "patch", package: "patch" };
/// Size limit for all patches of a kernel after decompression. They are held in memory.
const MAX_TOTAL_BYTES: u64 = 256 << 20;
/// The file in which quilt lists the patches of a directory.
const SERIES: &str = "series";
const MAX_SERIES_BYTES: u64 = 1 << 20;
/// `git format-patch --cover-letter` writes this file, which contains no changes.
const COVER_LETTER: &str = "0000-cover-letter.patch";

/// A patch, read once so that the build applies exactly the text that the cache key covers.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Patch {
    pub path: PathBuf,
    /// Digest of the decompressed text.
    pub digest: Digest,
    text: Arc<[u8]>,
}

fn invalid(path: &Path, reason: impl ToString) -> ImageError {
    ImageError::input(format!("patch {}", path.display()), reason.to_string())
}

/// Reads patch files and directories of patches, in order. `paths` are relative to `dir`.
pub(super) fn read(paths: &[String], dir: &Path) -> Result<Vec<Patch>> {
    let mut patches = Vec::new();
    let mut remaining = MAX_TOTAL_BYTES;
    for path in paths.iter().map(|path| dir.join(path)) {
        for path in if path.is_dir() { list(&path)? } else { vec![path] } {
            let text = input::open(&path).and_then(decompressed);
            let text =
                text.and_then(|text| input::read_from(text, remaining)).map_err(|e| match e.kind() {
                    io::ErrorKind::FileTooLarge => invalid(
                        &path,
                        format!("the patches exceed the limit of {} MiB", MAX_TOTAL_BYTES >> 20),
                    ),
                    _ => invalid(&path, e),
                })?;
            // GNU patch accepts an empty file, which usually results from a failed `git diff`.
            if text.is_empty() {
                return Err(invalid(&path, "the file is empty"));
            }
            remaining -= text.len() as u64;
            // Windows PowerShell writes the output of `git diff` as UTF-16.
            let text = input::decode_if_text(text);
            patches.push(Patch { path, digest: digest::of_bytes(&text), text: text.into() });
        }
    }
    Ok(patches)
}

/// Returns the patches that a directory's `series` file lists, or else its `.patch` and `.diff` files by name.
fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let series = dir.join(SERIES);
    let mut paths = Vec::new();
    if series.exists() {
        let text = input::read_text(&series, MAX_SERIES_BYTES).map_err(|e| invalid(&series, e))?;
        for (index, line) in text.lines().enumerate() {
            match line.split_whitespace().take_while(|word| !word.starts_with('#')).collect::<Vec<_>>()[..] {
                [] => {}
                [name] | [name, "-p1"] => paths.push(dir.join(name)),
                _ => {
                    let subject = format!("{}:{}", series.display(), index + 1);
                    return Err(ImageError::input(subject, "expected a file name, and no option except -p1"));
                }
            }
        }
    } else {
        for entry in fs::read_dir(dir).at("list", dir)? {
            paths.push(entry.at("list", dir)?.path());
        }
        paths.retain(|path| {
            path.extension().is_some_and(|suffix| suffix == "patch" || suffix == "diff")
                && !path.ends_with(COVER_LETTER)
        });
        paths.sort();
    }
    if paths.is_empty() {
        return Err(invalid(dir, "the directory has no patches: expected a series file, *.patch or *.diff"));
    }
    Ok(paths)
}

/// Returns the command that applies the patch `file` to `tree`. As with `git apply`, the context of a hunk must match
/// exactly, but may have moved.
///
/// GNU patch replaces each file that it changes, so `tree` may consist of hard links to a shared tree.
pub(super) fn command(tree: &Path, file: &Path) -> Program {
    let patch = Program::new(PATCH.name).package(PATCH.package).timeout(tools::TIMEOUT);
    let patch = patch.args(["--unified", "--strip=1", "--fuzz=0", "--batch", "--forward"]);
    let patch = patch.args(["--no-backup-if-mismatch", "--reject-file=-"]);
    // 1 means that a hunk failed, and 2 that the patch is malformed.
    patch.arg("--directory").arg(tree).arg("--input").arg(file).accept(1).accept(2)
}

impl Patch {
    /// Applies the patch. After an error, `tree` is partly patched and must be discarded.
    pub fn apply(&self, tree: &Path, scratch: &Scratch) -> Result<()> {
        let file = scratch.path("current.patch");
        fs::write(&file, &self.text).at("write", &file)?;
        let output = tools::output(&command(tree, &file))?;
        if output.code == 0 {
            return Ok(());
        }
        let mut problems = problems(&output.text());
        if problems.is_empty() || !output.stderr.is_empty() {
            problems.push(output_tail(&output.stderr, &output.stdout).replace("patch: **** ", ""));
        }
        Err(ImageError::KernelPatch { patch: self.path.clone(), problems })
    }
}

/// Extracts the failures from the output of GNU patch, each as `FILE: reason`.
fn problems(output: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut file = "";
    for line in output.lines() {
        let after = |prefix| line.strip_prefix(prefix);
        if let Some(name) = after("patching file ") {
            file = name;
        } else if let Some(header) = after("|--- ").or_else(|| after("|+++ ")) {
            // If a file is missing, patch quotes the header instead of naming the file.
            if !header.starts_with("/dev/null") {
                file = header.split('\t').next().unwrap_or(header);
                file = file.split_once('/').map_or(file, |(_, rest)| rest);
            }
        } else if line.starts_with("No file to patch") {
            problems.push(format!("{file}: no such file in the source"));
        } else if let Some((hunk, at)) = after("Hunk #").and_then(|rest| rest.split_once(" FAILED at ")) {
            problems.push(format!("{file}: hunk {hunk} does not match at line {}", at.trim_end_matches('.')));
        } else if line.starts_with("Reversed (or previously applied)") {
            problems.push(format!("{file}: the change is already applied, or the patch is reversed"));
        } else if let Some(name) = after("The next patch would create the file ") {
            problems.push(format!("{}: the new file already exists", name.trim_end_matches(',')));
        } else if let Some(name) = after("The next patch would delete the file ") {
            problems.push(format!("{}: no such file in the source", name.trim_end_matches(',')));
        } else if let Some(problem) = after("File ") {
            // For example, "File logo.png: git binary diffs are not supported."
            problems.push(problem.trim_end_matches('.').to_owned());
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::Failure;

    #[test]
    fn directories_are_read_in_series_or_name_order() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
        let all = || read(&[".".to_owned()], dir.path());
        let texts = || all().unwrap().iter().map(|patch| patch.text[0]).collect::<Vec<_>>();
        assert!(all().unwrap_err().to_string().contains("has no patches"));
        write("2.patch", b"b");
        write("1.diff", b"a");
        write("3.zst", &zstd::encode_all(&b"c"[..], 1).unwrap());
        write(COVER_LETTER, b"x");
        assert_eq!(texts(), b"ab");
        write(SERIES, b"# comment\n3.zst\n\n2.patch -p1 # why\n");
        assert_eq!(texts(), b"cb");
        write("empty", b"");
        for (series, expected) in [
            ("2.patch\n1.diff -R\n", "series:2: expected a file name"),
            ("4.patch\n", "4.patch: No such file"),
            ("empty\n", "empty: the file is empty"),
        ] {
            write(SERIES, series.as_bytes());
            let error = all().unwrap_err();
            assert!(error.is_bad_input() && error.to_string().contains(expected), "{error}");
        }
    }
}
