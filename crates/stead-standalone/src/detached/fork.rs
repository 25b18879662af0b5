//! Clones a machine, including its root disk.
//!
//! Restoring from a boot snapshot, which makes forks start quickly, is left to the backend.

use super::{Detached, ROOT_DISK_FILE, record::MachineRecord};
use crate::{
    error::{ForkProblem, Result, StandaloneError},
    host::Host,
    resolve::disk::ROOT_DISK_SERIAL,
};
use ipnet::Ipv4Net;
use rustix::process::{Pid, Signal, kill_process};
use std::{
    io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};
use stead_core::NodeName;
use stead_files::state::StateError;
use stead_machine::{backend, host::HostFacts};
use stead_spec::machine::NicKind;

impl Detached {
    /// Returns the first `count` unused names of the form `NAME-1`, `NAME-2`, and so on.
    ///
    /// # Errors
    /// Fails if the suffix makes the name too long.
    pub fn fork_names(&self, host: &Host, count: usize) -> Result<Vec<NodeName>> {
        let is_taken = |name: &NodeName| Self::find(host, name).is_ok();
        let all = (1..).map(|n| NodeName::new(format!("{}-{n}", self.name)));
        Ok(all.filter(|name| !name.as_ref().is_ok_and(is_taken)).take(count).collect::<Result<_, _>>()?)
    }

    /// Creates a copy of this machine without starting it.
    ///
    /// The fork gets its own copy of the root disk. If this machine is running, it is paused during the copy. Published
    /// ports and the vsock socket are not inherited, because each can lead to only one machine.
    ///
    /// # Errors
    /// Fails if the name is taken, or if the two machines would share a writable disk or a tap device.
    pub(super) fn fork(&self, host: &Host, facts: &HostFacts, name: &NodeName) -> Result<Self> {
        let mut record = self.record()?;
        let spec = self.spec()?;
        check_forkable(self.name(), &record)?;
        if spec.as_ref().is_some_and(|spec| !spec.backend.has_kernel()) && self.summary()?.pid.is_some() {
            return Err(StandaloneError::ForkRunning(self.name().clone()));
        }
        let file = &mut record.file;
        let root_disk = spec.as_ref().and_then(|spec| {
            spec.drives.iter().find(|drive| drive.serial == ROOT_DISK_SERIAL).map(|drive| drive.path.clone())
        });
        (file.name, file.keep, file.vsock) = (None, None, None);
        file.publish.clear();
        let others = Self::list(host)?.into_iter().filter_map(|other| other.record().ok());
        let mut taken: Vec<Ipv4Net> =
            others.flat_map(|other| other.file.nics()).filter_map(|nic| nic.address).collect();
        for nic in file.nics.iter_mut().flatten() {
            nic.mac = None;
            if let Some(address) = &mut nic.address {
                *address = next_free(*address, &taken).ok_or_else(|| StandaloneError::Fork {
                    name: self.name().clone(),
                    problem: ForkProblem::NoFreeAddress(*address),
                })?;
                taken.push(*address);
            }
        }
        let supports_snapshots = |backend| backend::forks(backend, Some(true)).is_ok();
        if file.boots_node()
            && file.mounts.is_empty()
            && file.metadata.is_none()
            && file.jail.is_none()
            && spec.is_some_and(|spec| supports_snapshots(spec.backend))
        {
            file.fork = Some(true);
        }
        let root_disk = root_disk.filter(|root_disk| root_disk.exists());
        Self::create_with(host, facts, name, &record, |dir| match &root_disk {
            Some(root_disk) => self.copy_root_disk(root_disk, &dir.join(ROOT_DISK_FILE)),
            None => Ok(()),
        })
    }

    fn copy_root_disk(&self, from: &Path, to: &Path) -> Result<()> {
        let _held = self.lock_root_disk()?;
        let summary = self.summary()?;
        let running = summary.pid.and_then(Pid::from_raw);
        if running.is_none() && summary.supervisor.is_some() {
            return Err(StandaloneError::InTransition(self.name().clone()));
        }
        let _paused = running
            .map(PauseGuard::pause)
            .transpose()
            .map_err(StateError::io("pause the machine to copy", from))?;
        Ok(stead_files::copy_sparse(from, to).map_err(StateError::io("copy", from))?)
    }
}

/// Returns the first unused address after `address` in the same subnet.
fn next_free(address: Ipv4Net, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let mut later = address.hosts().skip_while(|host| *host <= address.addr());
    let free = later.find(|host| taken.iter().all(|other| other.addr() != *host))?;
    Ipv4Net::new(free, address.prefix_len()).ok()
}

/// Fails if the machine has resources that cannot be shared with a fork.
fn check_forkable(name: &NodeName, record: &MachineRecord) -> Result<()> {
    let refuse = |problem| Err(StandaloneError::Fork { name: name.clone(), problem });
    if record.attended {
        return refuse(ForkProblem::Temporary);
    }
    if let Some(disk) = record.file.disks.iter().find(|disk| !disk.read_only) {
        return refuse(ForkProblem::WritableDisk(disk.path.clone()));
    }
    match record
        .file
        .nics()
        .iter()
        .find_map(|nic| if let NicKind::Tap(tap) = &nic.kind { Some(tap) } else { None })
    {
        Some(tap) => refuse(ForkProblem::Tap(tap.clone())),
        None => Ok(()),
    }
}

/// Keeps a process paused until the guard is dropped. If the current process is killed first, a watchdog child resumes
/// the paused process.
struct PauseGuard {
    pid: Pid,
    watchdog: Child,
}

impl PauseGuard {
    fn pause(pid: Pid) -> io::Result<Self> {
        // The watchdog's stdin closes when this process exits for any reason.
        let script = "read -r _; kill -CONT \"$0\"";
        tracing::debug!("running a watchdog that resumes process {pid:?}");
        let mut guard = Command::new("sh");
        guard.args(["-c", script, &pid.as_raw_nonzero().to_string()]);
        guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // Use a separate process group, so that Ctrl-C or a terminal hangup does not kill the watchdog.
        guard.process_group(0);
        let paused = Self { pid, watchdog: guard.spawn()? };
        kill_process(pid, Signal::STOP)?;
        Ok(paused)
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let _ = kill_process(self.pid, Signal::CONT);
        drop(self.watchdog.stdin.take());
        let _ = self.watchdog.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fork_gets_next_free_address() {
        let net = |text: &str| text.parse::<Ipv4Net>().unwrap();
        let taken = [net("10.0.0.5/29"), net("10.0.0.3/24")];
        assert_eq!(next_free(net("10.0.0.2/29"), &taken), Some(net("10.0.0.4/29")));
        assert_eq!(next_free(net("10.0.0.6/29"), &taken), None);
    }
}
