//! The state directories of tests that run clusters and machines.
//!
//! Supervisors outlive a killed test. Each directory is named after its test's process, so that a later test or the
//! runner can remove what such a test left running.

use serde_json::Value;
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

const PARENT: &str = "/var/lib/stead/tests";

/// Creates an empty state directory for this process.
pub fn create() -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let name = format!("{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let dir = Path::new(PARENT).join(name);
    fs::create_dir_all(&dir).unwrap();
    dir
}

/// Returns the directories whose tests have exited, each with a lock that keeps other callers from returning it too.
pub fn abandoned() -> impl Iterator<Item = (PathBuf, File)> {
    fs::read_dir(PARENT).into_iter().flatten().flatten().filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.split_once('-')?.0.parse().ok()?;
        let lock = File::open(entry.path()).ok()?;
        let has_exited = !Path::new("/proc").join(pid.to_string()).exists();
        (has_exited && lock.try_lock().is_ok()).then(|| (entry.path(), lock))
    })
}

/// Returns the names of the clusters in a state directory.
pub fn clusters(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir.join("clusters")).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| !name.starts_with('.')).collect()
}

/// Returns the names of the standalone machines in a state directory.
pub fn machines(stead: &Path, dir: &Path) -> Vec<String> {
    let listed: Vec<Value> =
        serde_json::from_slice(&run(stead, dir, &["machine", "ls", "--json"]).stdout).unwrap_or_default();
    listed.iter().filter_map(|machine| Some(machine["name"].as_str()?.to_owned())).collect()
}

/// Removes a state directory with its clusters and machines, and returns any errors. After an error the directory is
/// kept, because it is the only way to find the supervisors.
pub fn remove(stead: &Path, dir: &Path) -> Vec<String> {
    let error_of = |arguments: &[&str]| {
        let output = run(stead, dir, arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        (!output.status.success()).then(|| format!("`stead {}` failed: {stderr}", arguments.join(" ")))
    };
    let mut errors: Vec<String> = clusters(dir).iter().filter_map(|name| error_of(&["down", name])).collect();
    for name in machines(stead, dir) {
        // A machine removes itself when its command exits, so it may already be gone.
        errors.extend(error_of(&["machine", "rm", "--force", &name]).filter(|e| !e.contains("not found")));
    }
    if errors.is_empty() {
        let _ = fs::remove_dir_all(dir);
    }
    errors
}

fn run(stead: &Path, dir: &Path, arguments: &[&str]) -> Output {
    Command::new(stead).arg("--state-dir").arg(dir).args(arguments).stdin(Stdio::null()).output().unwrap()
}
