//! Runs shell commands on the host that `make test-hosts` has installed the package on.
//!
//! That host is the reference host of `tools/reference-host.sh`, or this machine with `make test-hosts DIRECT=1`. The
//! tests always run on this machine, so they survive a logout or a reboot of the reference host.

mod guest;
pub mod pod;
mod target;

pub use guest::{CLOCK_TOLERANCE_S, Guest};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};
use stead_testkit::{
    released::checkout,
    skip::{Skip, skip},
};
use target::Target;

/// How long [`Login::wait`] polls. Nested guests under emulation are slow.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Each poll is a login, which takes CPU time from what the test is waiting for.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A host with the package and the images installed, and with no cluster or machine.
#[derive(Debug)]
pub struct Host {
    target: Target,
    started: Instant,
}

/// An account on the host. Each command runs in a new login session, which ends with the command.
#[derive(Debug, Clone, Copy)]
pub struct Login<'a> {
    host: &'a Host,
    root: bool,
}

impl Host {
    /// Returns the host for a test that only creates clusters, machines and files in the working directory.
    pub fn fresh() -> Self {
        Self::reset(Target::configured())
    }

    /// Returns the host for a test that reconfigures or reboots it. Skips the test in a direct run.
    pub fn disposable() -> Self {
        match Target::configured() {
            Target::Direct { .. } => {
                skip(Skip::Other("changes the host, so it needs the reference host".into()))
            }
            target => Self::reset(target),
        }
    }

    /// Returns the emulated arm64 host, which has no KVM. Skips the test if that host is not running.
    pub fn arm64() -> Self {
        Self::reset(Target::arm64())
    }

    fn reset(target: Target) -> Self {
        target.reset();
        Self { target, started: Instant::now() }
    }

    pub fn root(&self) -> Login<'_> {
        Login { host: self, root: true }
    }

    /// Returns the ordinary user, who can open `/dev/kvm`.
    pub fn user(&self) -> Login<'_> {
        Login { host: self, root: false }
    }

    /// Reboots a [disposable](Self::disposable) host and waits until it has booted.
    pub fn reboot(&self) {
        self.target.reboot();
    }

    /// Skips the test unless the host has all of these programs.
    pub fn require_programs(&self, programs: &[&str]) {
        let has = |program: &str| self.root().succeeds(&format!("command -v {program}"));
        if let Some(missing) = programs.iter().find(|program| !has(program)) {
            skip(Skip::MissingProgram((*missing).to_owned()));
        }
    }

    /// Returns the path on this machine of a file that commands on the host can read as `$SHARE/NAME`.
    pub fn shared(&self, name: &str) -> PathBuf {
        self.target.share().join(name)
    }

    /// Makes a file of the checkout readable as `$SHARE/NAME`, where `NAME` is its file name.
    pub fn share(&self, path: &str) {
        let name = Path::new(path).file_name().and_then(|name| name.to_str()).expect("a file name");
        fs::copy(checkout().join(path), self.shared(name)).expect(path);
    }

    /// Builds an image on this machine, and adds it to root's store on a [disposable](Self::disposable) host.
    pub fn import_image(&self, name: &str, recipe: &str) {
        let [file, archive] =
            ["import.yaml", "import.tar"].map(|file| self.shared(file).display().to_string());
        fs::write(&file, recipe).expect("the shared directory is writable");
        let _ = fs::remove_file(&archive);
        stead_here(&["image", "build", &file]);
        stead_here(&["image", "save", name, "-o", &archive]);
        self.root().run("stead image import $SHARE/import.tar");
        fs::remove_file(archive).expect("the archive exists");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if thread::panicking() {
            for login in [self.root(), self.user()] {
                login.output(include_str!("diagnose.sh"));
            }
        }
        self.target.release();
    }
}

impl Login<'_> {
    /// Runs a script with `bash -euo pipefail` in an empty directory that lasts for the test. The script and its
    /// output go to the test's log.
    pub fn output(self, script: &str) -> Output {
        let elapsed = || self.host.started.elapsed().as_secs();
        println!("[{:>4} s] {} {}", elapsed(), if self.root { '#' } else { '$' }, script.trim());
        let output =
            self.host.target.shell(self.root, script).stdin(Stdio::null()).output().expect("a login");
        // End every line, because the runner recognises a part's result only at the start of one.
        for line in text(&output.stdout).lines().chain(text(&output.stderr).lines()) {
            println!("{line}");
        }
        if !output.status.success() {
            println!("[{:>4} s] {}", elapsed(), output.status);
        }
        output
    }

    /// Runs a script that must succeed, and returns its trimmed standard output.
    #[track_caller]
    pub fn run(self, script: &str) -> String {
        let output = self.output(script);
        assert!(output.status.success(), "{}: {}", script.trim(), text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    }

    /// Runs a script that must exit with `code`, and returns its standard output followed by its standard error.
    #[track_caller]
    pub fn fails(self, code: i32, script: &str) -> String {
        let output = self.output(script);
        assert_eq!(output.status.code(), Some(code), "{}", script.trim());
        text(&output.stdout) + &text(&output.stderr)
    }

    /// Runs a script that must succeed and print one JSON value.
    #[track_caller]
    pub fn json(self, script: &str) -> Value {
        serde_json::from_str(&self.run(script)).expect("JSON")
    }

    pub fn succeeds(self, script: &str) -> bool {
        self.output(script).status.success()
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub fn wait(self, script: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.succeeds(script) {
            assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting for: {script}");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Writes a file. A relative path is in the directory of the scripts.
    #[track_caller]
    pub fn write(self, path: &str, content: &str) {
        self.run(&format!("printf %s {} >{}", quote(content), quote(path)));
    }
}

/// Runs `build/stead` on this machine, for work that would be slow under emulation, and returns its standard output.
#[track_caller]
pub fn stead_here(arguments: &[&str]) -> String {
    let mut command = Command::new(checkout().join("build/stead"));
    if let Some(state) =
        std::env::var_os("STEAD_TEST_STORE").and_then(|s| Some(Path::new(&s).parent()?.to_owned()))
    {
        command.env("STEAD_STATE_DIR", state);
    }
    let output = command.args(arguments).current_dir(checkout()).output().expect("build/stead");
    assert!(output.status.success(), "stead {arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// Quotes text as one word for the shell.
pub fn quote(word: &str) -> String {
    shlex::try_quote(word).expect("text without NUL").into_owned()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
