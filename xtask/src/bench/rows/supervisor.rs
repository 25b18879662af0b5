//! Measures the overhead of `stead machine run`: the time until QEMU starts, and the supervisor's memory.

use crate::bench::{
    Bench,
    measure::{median, output, repeated, seconds},
    row::Row,
    stead::needs_program,
};
use anyhow::{Context, Result, ensure};
use rustix::{
    event::{PollFd, PollFlags, poll},
    fs::inotify,
};
use std::{
    fs,
    os::fd::OwnedFd,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

const QEMU: &str = "qemu-system-x86_64";
/// The maximum ratio of the time until QEMU's first instruction to the run time of `qemu-system-x86_64 --version`.
const START_GOAL: f64 = 0.5;
/// The goal for the supervisor's private memory, in MiB. The binary's pages are shared between supervisors.
const MEMORY_GOAL_MIB: f64 = 4.0;
const TIMEOUT: Duration = Duration::from_secs(20);
/// The number of runs. It can be high, because each run takes only a few milliseconds.
const RUNS: usize = 21;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_program(QEMU)?;
    bench.image("base")?;
    let log = tempfile::NamedTempFile::new()?;
    let qemu = stead_os::command::find(QEMU).context("QEMU not found")?;
    let (mut times, mut private, mut resident) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..RUNS {
        let opened = watch_for_exec(&qemu)?;
        let started = Instant::now();
        let mut command = bench.stead(["machine", "run", "base", "--nic", "none", "--console"]);
        let mut machine = KillOnDrop(
            command
                .arg(log.path())
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()?,
        );
        // Block until the kernel opens the QEMU binary. Polling in a loop would take CPU time from the supervisor.
        let waits = &mut [PollFd::new(&opened, PollFlags::IN)];
        let is_opened = poll(waits, Some(&TIMEOUT.try_into()?))? > 0;
        times.push(started.elapsed().as_secs_f64());
        ensure!(is_opened && machine.0.try_wait()?.is_none(), "QEMU did not start");
        // Let the supervisor become idle before reading its memory usage.
        thread::sleep(Duration::from_millis(200));
        let status = fs::read_to_string(format!("/proc/{}/status", machine.0.id()))?;
        let mib = |key: &str| -> Result<f64> {
            let line = status
                .lines()
                .find_map(|line| line.strip_prefix(key))
                .context("a memory field is missing from /proc/PID/status")?;
            Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
        };
        private.push(mib("RssAnon:")?);
        resident.push(mib("VmRSS:")?);
    }
    let floor = repeated(RUNS, || seconds(|| output(Command::new(&qemu).arg("--version"))))?;
    Ok(vec![
        Row::against("machine run to QEMU's start", "ms", median(times) * 1e3, floor * 1e3, START_GOAL),
        Row::limited("the supervisor's own memory", "MiB", median(private), MEMORY_GOAL_MIB),
        Row::without_goal("including its binary's pages", "MiB", median(resident)),
    ])
}

/// Returns an inotify descriptor that becomes readable when `program` is executed.
fn watch_for_exec(program: &Path) -> Result<OwnedFd> {
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&watch, program, inotify::WatchFlags::OPEN)?;
    Ok(watch)
}

/// Kills the machine when dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = output(Command::new("kill").args(["-QUIT", &self.0.id().to_string()]));
        let _ = self.0.wait();
    }
}
