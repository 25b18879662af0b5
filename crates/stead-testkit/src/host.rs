//! Helpers for the host that tests run on: running programs, creating scratch directories and loop devices, and
//! checking for leaked resources.

use crate::wait;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};
use stead_os::{command::find, poll::Poller};

/// Builds a command with no standard input. The program is also searched for in the sbin directories.
pub fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(find(program).unwrap_or_else(|| program.into()));
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Runs a program and returns its standard output. Panics if it fails.
#[track_caller]
pub fn run(program: &str, arguments: &[&str]) -> String {
    let output = command(program, arguments).output().unwrap_or_else(|e| panic!("{program}: {e}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {stderr}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A private directory that is removed on drop. It is on a real filesystem, which loop devices and FUSE require.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
}

impl Scratch {
    /// Creates the directory `/var/tmp/NAME-PID-NUMBER`.
    pub fn new(name: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let n = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = PathBuf::from(format!("/var/tmp/{name}-{}-{n}", std::process::id()));
        fs::create_dir_all(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        Self { path }
    }
}

impl std::ops::Deref for Scratch {
    type Target = Path;
    fn deref(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// A file that is attached to a loop device until this value is dropped. The file is attached with losetup rather than
/// with Stead's own loop device code, so that tests of that code can use this type too.
#[derive(Debug)]
pub struct LoopDisk {
    pub device: PathBuf,
    /// Kept open so that no other process can detach the device and reuse its number.
    _held: fs::File,
}

impl LoopDisk {
    /// Creates a blank file of `mib` MiB and attaches it.
    #[track_caller]
    pub fn blank(file: &Path, mib: u64) -> Self {
        fs::File::create(file).and_then(|f| f.set_len(mib << 20)).expect("a file for a disk");
        Self::attach(file)
    }

    /// Attaches an existing file.
    #[track_caller]
    pub fn attach(file: &Path) -> Self {
        let file = file.to_str().expect("a path as text");
        let device = PathBuf::from(run("losetup", &["--find", "--show", file]).trim());
        Self { _held: fs::File::open(&device).expect("the loop device"), device }
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = command("losetup", &["--detach", &self.device.to_string_lossy()]).status();
    }
}

/// Returns every network namespace, mount, loop device, process, cgroup and nftables table on the host that mentions
/// `needle`, each as `kind: text`.
pub fn traces(needle: &str) -> BTreeSet<String> {
    traces_matching(|_, text| text.contains(needle))
}

/// Like [`traces`], but returns every resource for which `matches(kind, text)` is true.
pub fn traces_matching(matches: impl Fn(&str, &str) -> bool) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut keep = |kind: &str, text: String| {
        if matches(kind, &text) {
            found.insert(format!("{kind}: {text}"));
        }
    };
    for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        keep("netns", entry.path().display().to_string());
    }
    // Match on the raw text, so that lines that Stead's parser rejects are found too.
    for line in fs::read_to_string("/proc/self/mountinfo").expect("mounts").lines() {
        keep("mount", line.to_owned());
    }
    for entry in fs::read_dir("/sys/block").expect("block devices").flatten() {
        let file = fs::read_to_string(entry.path().join("loop/backing_file")).unwrap_or_default();
        keep("loop", format!("{} {}", entry.file_name().to_string_lossy(), file.trim()));
    }
    for entry in fs::read_dir("/proc").expect("processes").flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
        if pid != std::process::id() {
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            keep("process", format!("{pid} {}", String::from_utf8_lossy(&line).replace('\0', " ")));
        }
    }
    for group in stead_os::cgroup::subtree(Path::new("/sys/fs/cgroup")) {
        keep("cgroup", group.display().to_string());
    }
    let tables = command("nft", &["list", "tables"]).output().map(|o| o.stdout).unwrap_or_default();
    for line in String::from_utf8_lossy(&tables).lines() {
        keep("nft", line.to_owned());
    }
    found
}

/// Waits until nothing on the host mentions `needle`. Panics on timeout.
#[track_caller]
pub fn assert_no_traces(needle: &str) {
    assert_gone(|| traces(needle));
}

/// Waits until `left` returns an empty set, and panics on timeout. The wait is needed because the kernel removes some
/// resources asynchronously.
#[track_caller]
pub fn assert_gone(mut left: impl FnMut() -> BTreeSet<String>) {
    let poller = Poller::new(wait::SOON, Duration::from_millis(20));
    loop {
        let left = left();
        if left.is_empty() {
            return;
        }
        assert!(poller.wait_blocking(), "left behind: {left:#?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_a_trace_until_it_exits() {
        let mark = format!("stead-testkit-trace-{}", std::process::id());
        let mut child = command("sh", &["-c", "read x; : $0", &mark]).stdin(Stdio::piped()).spawn().unwrap();
        wait::eventually("the process to appear", || {
            traces(&mark).iter().any(|t| t.starts_with("process: "))
        });
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_no_traces(&mark);
    }

    #[test]
    fn scratch_directories_are_unique_and_removed() {
        let (one, two) = (Scratch::new("stead-testkit"), Scratch::new("stead-testkit"));
        assert!(one.is_dir() && two.is_dir() && *one != *two);
        let path = one.to_owned();
        drop(one);
        assert!(!path.exists());
    }

    #[test]
    fn run_returns_standard_output() {
        assert_eq!(run("sh", &["-c", "echo $0", "a b"]), "a b\n");
    }
}
