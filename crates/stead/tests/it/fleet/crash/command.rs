//! Holds a fleet command at a step, either its own or one inside the engine's move, and injects a fault there.

use super::{Fault, Lab, SOURCE, TARGET, guest::Guest, lab::RECOVERY_TIMEOUT};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    path::PathBuf,
    process::Child,
    thread,
    time::{Duration, Instant},
};
use stead_fleet::hold;
use stead_testkit::wait::within;

/// The steps of the engine's move. The test sees them on the members' disks, and suspends a process there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineStep {
    /// The target has begun to receive the volume.
    Receiving,
    /// The engine has accepted the target's volume, and has deleted the first snapshot on the source.
    Deleting,
    /// The engine has deleted the volume on the source, and the command has not noticed yet.
    Done,
}

pub const ENGINE_STEPS: [EngineStep; 3] = [EngineStep::Receiving, EngineStep::Deleting, EngineStep::Done];

/// A running fleet command.
pub struct Running<'a> {
    lab: &'a Lab,
    child: Child,
    /// Has the command's output, and the files that hold it.
    directory: tempfile::TempDir,
    suspended: Option<Pid>,
}

impl<'a> Running<'a> {
    /// Starts `stead fleet ARGUMENTS`. It stops at `step`, if that is given.
    pub fn start(lab: &'a Lab, arguments: &[&str], step: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        if let Some(step) = step {
            File::create(directory.path().join(format!("{step}.hold"))).unwrap();
        }
        let log = File::create(directory.path().join("log")).unwrap();
        let mut command = lab.f.w.command(&[&["fleet"], arguments].concat());
        if !arguments.contains(&"--socket") {
            command.args(["--cluster", lab.f.name]);
        }
        command.env(hold::VARIABLE, directory.path()).stdout(log.try_clone().unwrap()).stderr(log);
        Self { lab, child: command.spawn().unwrap(), directory, suspended: None }
    }

    /// Runs a command until it has reached `step` this many times, once for each parallel move.
    pub fn held_at(lab: &'a Lab, arguments: &[&str], step: &str, times: usize) -> Self {
        Self::until_reached(lab, arguments, Some(step), |running| {
            let reached = running.directory.path().join(format!("{step}.reached"));
            running.poll(Duration::from_millis(20), || {
                fs::read(&reached).is_ok_and(|lines| lines.len() >= times)
            })
        })
    }

    /// Like [`Self::held_at`], while the members `off` have no power. A cluster that has just regained its quorum can fail a run.
    pub fn held_at_without(lab: &'a Lab, arguments: &[&str], step: &str, off: &[&str]) -> Self {
        stead_testkit::wait::wait_for_value(RECOVERY_TIMEOUT / 3, "the command reaches the step", || {
            lab.await_members(off);
            let mut running = Self::start(lab, arguments, Some(step));
            let reached = running.directory.path().join(format!("{step}.reached"));
            running.poll(Duration::from_millis(20), || reached.exists()).then_some(running)
        })
    }

    /// Runs a command that moves `guest` until the engine has reached `step`.
    pub fn held_in_engine(lab: &'a Lab, arguments: &[&str], guest: &Guest<'_>, step: EngineStep) -> Self {
        let source_volume = lab.path_on(SOURCE, &guest.volume());
        let snapshots =
            lab.path_on(SOURCE, &guest.volume().replace("/containers/", "/containers-snapshots/"));
        let target_volumes = lab.path_on(TARGET, &guest.volume()).parent().unwrap().to_owned();
        let entries = |directory: &PathBuf| fs::read_dir(directory).map_or(0, Iterator::count);
        let snapshots_before = entries(&snapshots);
        let volumes_before = entries(&target_volumes);
        let daemon = lab.daemon(if step == EngineStep::Receiving { TARGET } else { SOURCE });
        Self::until_reached(lab, arguments, None, |running| {
            let interval = Duration::from_micros(500);
            let is_reached = match step {
                EngineStep::Deleting => running.poll(interval, || entries(&snapshots) < snapshots_before),
                _ => running.poll(interval, || entries(&target_volumes) > volumes_before),
            };
            if is_reached && step == EngineStep::Done {
                running.suspend(Pid::from_child(&running.child));
                within(RECOVERY_TIMEOUT, "the engine ends its move", || {
                    !source_volume.exists() && guest.instance().is_some_and(|now| now.location == TARGET)
                });
            } else if is_reached {
                running.suspend(daemon);
            }
            is_reached
        })
    }

    /// A member that missed a heartbeat in the previous cell is briefly marked offline, and the command then does nothing.
    pub fn until_reached(
        lab: &'a Lab,
        arguments: &[&str],
        step: Option<&str>,
        mut reach: impl FnMut(&mut Self) -> bool,
    ) -> Self {
        for _ in 0..3 {
            let mut running = Self::start(lab, arguments, step);
            if reach(&mut running) {
                return running;
            }
            drop(running);
            lab.await_members(&[]);
        }
        panic!("the command did not reach the step");
    }

    /// Returns false if the command exits first.
    pub fn poll(&mut self, interval: Duration, is_reached: impl Fn() -> bool) -> bool {
        let began = Instant::now();
        while !is_reached() {
            if self.child.try_wait().unwrap().is_some() {
                return false;
            }
            assert!(began.elapsed() < RECOVERY_TIMEOUT, "the command neither reaches the step nor exits");
            thread::sleep(interval);
        }
        true
    }

    fn suspend(&mut self, process: Pid) {
        kill_process(process, Signal::STOP).unwrap();
        self.suspended = Some(process);
    }

    /// Kills the command and the suspended daemon, which its member then starts again.
    pub fn kill_with_daemon(mut self) {
        self.child.kill().unwrap();
        kill_process(self.suspended.take().expect("a daemon is suspended"), Signal::KILL).unwrap();
    }

    /// Injects `fault`, lets everything continue, and waits until the command has ended and the members are up. Returns
    /// whether the command succeeded.
    pub fn inject(mut self, fault: Fault, off: &[&str]) -> bool {
        if matches!(fault, Fault::KillCommand | Fault::CutAll) {
            self.child.kill().unwrap();
        }
        self.lab.cut_power(fault, off);
        self.release();
        self.lab.restore_power(fault, off);
        within(RECOVERY_TIMEOUT, "the command ends", || self.child.try_wait().unwrap().is_some());
        self.lab.await_members(off);
        self.child.wait().unwrap().success()
    }

    /// Like [`Self::inject`], but the command never continues, so that a rerun meets the later steps.
    pub fn kill_and_inject(mut self, fault: Fault, off: &[&str]) {
        self.child.kill().unwrap();
        self.inject(fault, off);
    }

    /// Lets the command continue without a fault. Returns whether it succeeded.
    pub fn finish(mut self) -> bool {
        self.release();
        within(RECOVERY_TIMEOUT, "the command ends", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().success()
    }

    fn release(&mut self) {
        if let Some(process) = self.suspended.take() {
            // A power cut may have ended it.
            let _ = kill_process(process, Signal::CONT);
        }
        for file in fs::read_dir(self.directory.path()).unwrap().flatten().map(|entry| entry.path()) {
            if file.extension().is_some_and(|extension| extension == "hold") {
                fs::remove_file(file).unwrap();
            }
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        self.release();
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        println!("the held command ended with {:?}:\n{log}", self.child.wait().map(|status| status.code()));
    }
}
