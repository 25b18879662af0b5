//! Lists and reads the files of the source tree. Paths are relative to its root.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Directories with build output.
const IGNORED: [&str; 4] = [".git", "build", "fuzz/corpus", "fuzz/artifacts"];

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns all regular files, sorted. It does not use Git, so that it also works in a source archive.
pub fn files() -> Vec<String> {
    let mut files = Vec::new();
    let mut directories = vec![String::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root().join(&directory)).unwrap().map(Result::unwrap) {
            let path = format!("{directory}{}", entry.file_name().to_string_lossy());
            let kind = entry.file_type().unwrap();
            if kind.is_file() {
                files.push(path);
            } else if kind.is_dir() && entry.file_name() != "target" && !IGNORED.contains(&path.as_str()) {
                directories.push(path + "/");
            }
        }
    }
    files.sort();
    files
}

pub fn markdown_files() -> Vec<String> {
    files().into_iter().filter(|path| path.ends_with(".md")).collect()
}

pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("cannot read {path}: {e}"))
}

/// Fails with one problem per line, unless there are none.
#[track_caller]
pub fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}
