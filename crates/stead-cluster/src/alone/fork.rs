//! Clones a machine, including its root disk.
//!
//! Restoring from a boot snapshot, which makes forks start quickly, is left to the backend.

use super::{
    ROOT_DISK_SERIAL,
    detached::{Detached, MachineRecord, ROOT_DISK_FILE},
};
use crate::{ClusterError, Host};
use ipnet::Ipv4Net;
use rustix::process::{Pid, Signal, kill_process};
use std::{
    io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};
use stead_machine::{backend, host::HostFacts};
use stead_model::{NodeName, machine::NicKind};

impl Detached {
    /// Creates a copy of this machine without starting it.
    ///
    /// The fork gets its own copy of the root disk; a running source is paused during the copy. Published ports are not
    /// inherited, because a host port can be forwarded to only one machine.
    ///
    /// # Errors
    /// Fails if the name is taken, or if the two machines would share a writable disk or a tap device.
    pub fn fork(&self, host: &Host, facts: &HostFacts, name: &NodeName) -> Result<Self, ClusterError> {
        let mut request = self.record()?;
        let spec = self.spec()?;
        check_forkable(self.name(), &request)?;
        if spec.as_ref().is_some_and(|spec| !spec.backend.has_kernel()) && self.summary()?.pid.is_some() {
            return Err(ClusterError::Refused(format!(
                "cannot fork machine {0} while it is running: only VMs can be paused to copy their disk; \
                 run `stead machine stop {0}` first",
                self.name()
            )));
        }
        let file = &mut request.file;
        let root_disk = spec.as_ref().and_then(|spec| {
            spec.vm
                .drives
                .iter()
                .find(|drive| drive.serial == ROOT_DISK_SERIAL)
                .map(|drive| drive.path.clone())
        });
        (file.name, file.keep) = (None, None);
        file.publish.clear();
        let others = Self::list(host)?.into_iter().filter_map(|other| other.record().ok());
        let mut taken: Vec<Ipv4Net> =
            others.flat_map(|other| other.file.nics()).filter_map(|nic| nic.address).collect();
        for nic in file.nics.iter_mut().flatten() {
            nic.mac = None;
            if let Some(address) = &mut nic.address {
                *address = next_free(*address, &taken).ok_or_else(|| {
                    ClusterError::Refused(format!(
                        "cannot fork machine {}: no free IP address after {address}",
                        self.name()
                    ))
                })?;
                taken.push(*address);
            }
        }
        let supports_snapshots = |backend| backend::forks(backend, Some(true)).is_ok();
        if file.kernel.is_none()
            && file.metadata.is_none()
            && spec.is_some_and(|spec| supports_snapshots(spec.backend))
        {
            file.fork = Some(true);
        }
        let root_disk = root_disk.filter(|root_disk| root_disk.exists());
        Self::create_with(host, facts, name, &request, |dir| match &root_disk {
            Some(root_disk) => self.copy_root_disk(root_disk, &dir.join(ROOT_DISK_FILE)),
            None => Ok(()),
        })
    }

    fn copy_root_disk(&self, from: &Path, to: &Path) -> Result<(), ClusterError> {
        let _held = self.lock_root_disk()?;
        let summary = self.summary()?;
        let running = summary.pid.and_then(Pid::from_raw);
        if running.is_none() && summary.supervisor.is_some() {
            return Err(ClusterError::Refused(format!(
                "machine {} is starting or stopping; try the fork again in a moment",
                self.name()
            )));
        }
        let _paused = running
            .map(PauseGuard::pause)
            .transpose()
            .map_err(ClusterError::file("pause the machine to copy", from))?;
        stead_files::copy_sparse(from, to).map_err(ClusterError::file("copy", from))
    }
}

/// Returns the first unused address after `address` in the same subnet.
fn next_free(address: Ipv4Net, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let mut later = address.hosts().skip_while(|host| *host <= address.addr());
    let free = later.find(|host| taken.iter().all(|other| other.addr() != *host))?;
    Ipv4Net::new(free, address.prefix_len()).ok()
}

/// Fails if the machine has resources that cannot be shared with a fork.
fn check_forkable(name: &NodeName, request: &MachineRecord) -> Result<(), ClusterError> {
    let refuse = |reason: String| Err(ClusterError::Refused(format!("cannot fork machine {name}: {reason}")));
    if request.attended {
        return refuse("it is a temporary machine that runs a single command".to_owned());
    }
    if let Some(disk) = request.file.disks.iter().find(|disk| !disk.read_only) {
        return refuse(format!("both machines would write to {}", disk.path.display()));
    }
    match request
        .file
        .nics()
        .iter()
        .find_map(|nic| if let NicKind::Tap(tap) = &nic.kind { Some(tap) } else { None })
    {
        Some(tap) => refuse(format!("tap device {tap} cannot be shared")),
        None => Ok(()),
    }
}

/// Pauses a process until dropped. A watchdog child resumes the process if this one is killed first.
struct PauseGuard {
    pid: Pid,
    watchdog: Child,
}

impl PauseGuard {
    fn pause(pid: Pid) -> io::Result<Self> {
        // The watchdog's stdin closes when this process exits for any reason.
        let script = "read -r _; kill -CONT \"$0\"";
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

/// Returns the first `count` unused names of the form `SOURCE-1`, `SOURCE-2`, and so on.
///
/// # Errors
/// Fails if the suffix makes the name too long.
pub fn unused_names(host: &Host, source: &NodeName, count: usize) -> Result<Vec<NodeName>, ClusterError> {
    let taken = |name: &NodeName| Detached::find(host, name).is_ok();
    let all = (1..)
        .map(|n| NodeName::new(format!("{source}-{n}")).map_err(|e| ClusterError::Refused(e.to_string())));
    all.filter(|name| !name.as_ref().is_ok_and(taken)).take(count).collect()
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
