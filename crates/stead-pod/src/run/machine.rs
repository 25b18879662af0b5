//! Prepares the node's image and disks, starts its machine, and follows its console.

use super::{OnDrop, Pod};
use crate::file::Volume;
use crate::{
    error::PodError,
    facts::Facts,
    health::NodeHealth,
    log::Log,
    membership,
    plan::SERIALS,
    volume,
    volume::{History, Owner, Record},
};
use std::{
    fs::File,
    io::{Read, Write},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};
use stead_core::{EngineFacts, ImageName, NodeName};
use stead_machine::console;
use stead_os::PathContext;
use stead_standalone::{Detached, Host, MachineRecord, Phase, StandaloneError};
use tokio::sync::watch;

const CONSOLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Pod {
    pub(super) fn owner(&self) -> Owner {
        Owner { member: self.plan.name.clone(), lan: self.plan.address.trunc() }
    }

    pub(super) fn disks(&self, log: Log<'_>) -> Result<([volume::Disk; 2], History), PodError> {
        let (disks, history) = volume::prepare_disks(
            [&self.file.data, &self.file.storage],
            SERIALS,
            self.file.sizes(),
            &self.owner(),
        )?;
        if disks[0].path == disks[1].path {
            return Err(PodError::SameDisk(disks[0].path.clone()));
        }
        for disk in disks.iter().filter(|disk| disk.is_ephemeral) {
            log(format!(
                "warning: {} is not on a volume and will be lost when the pod is deleted",
                disk.path.display()
            ));
        }
        Ok((disks, history))
    }
}

/// Finds the node image and its engine.
pub(super) fn image(
    host: &Host,
    requested: Option<&ImageName>,
) -> Result<(ImageName, &'static EngineFacts), PodError> {
    let images = host.stores.readable().map_err(StandaloneError::from)?;
    let mut found = images
        .iter()
        .filter(|image| image.manifest.boot.is_some() && requested.is_none_or(|name| *name == image.name))
        .filter_map(|image| Some((image.name.clone(), image.manifest.engine.facts()?)))
        .filter(|(_, engine)| !engine.control_planes);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (Some(_), Some(_)) => Err(PodError::AmbiguousImage),
        (None, _) => Err(PodError::NoImage(requested.cloned())),
    }
}

/// Creates and starts the machine, replacing any machine that an earlier container of this pod left behind.
pub(super) fn start(
    host: &Host,
    facts: &Facts,
    name: &NodeName,
    record: &MachineRecord,
) -> Result<Detached, PodError> {
    if let Ok(old) = Detached::find(host, name) {
        if !old.is_member().unwrap_or(true) {
            return Err(PodError::NotAPodMachine(name.clone()));
        }
        old.remove(true)?;
    }
    let machine = Detached::create(host, &facts.host, name, record)?;
    machine.start(host, &facts.host)?;
    Ok(machine)
}

/// Fails if the machine stopped because it crashed.
pub(super) fn check_exit(machine: &Detached) -> Result<(), PodError> {
    let summary = machine.summary()?;
    match summary.phase {
        Phase::Failed | Phase::Lost => {
            let reason = summary.reason.unwrap_or_else(|| "it exited without recording a reason".to_owned());
            Err(PodError::NodeFailed { name: summary.name, reason })
        }
        _ => Ok(()),
    }
}

/// Records the node's membership on the data volume as soon as the node becomes a member. Never returns.
pub(super) async fn record_membership(
    data: &Volume,
    disks: &[PathBuf; 2],
    owner: Owner,
    mut health: watch::Receiver<NodeHealth>,
    log: Log<'_>,
) {
    let is_member = |health: &NodeHealth| {
        health.engine.as_ref().is_some_and(|engine| membership::is_member(engine.state))
    };
    if health.wait_for(is_member).await.is_ok()
        && let Err(e) = Record::write(data, [&disks[0], &disks[1]], owner)
    {
        log(stead_os::chain(&e));
    }
    std::future::pending().await
}

/// Copies a growing file until `is_over` disconnects, including everything that was written before then.
fn copy_until(path: &Path, screen: &mut impl Write, is_over: &mpsc::Receiver<()>) {
    let mut buffer = [0; 8192];
    let (mut file, mut is_last_pass) = (None, false);
    loop {
        file = file.or_else(|| File::open(path).ok());
        match file.as_mut().map_or(Ok(0), |file| file.read(&mut buffer)) {
            Ok(n @ 1..) => drop(screen.write_all(&buffer[..n]).and_then(|()| screen.flush())),
            _ if is_last_pass => return,
            _ => {
                is_last_pass =
                    is_over.recv_timeout(CONSOLE_POLL_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout)
            }
        }
    }
}

/// Copies the node's console to `screen` until the returned guard is dropped.
pub(super) fn follow_console<W: Write + Send + 'static>(
    machine: &Detached,
    mut screen: W,
) -> Result<impl Drop + use<W>, PodError> {
    let path = console::path(machine.dir());
    let (over, is_over) = mpsc::channel::<()>();
    let read = move || copy_until(&path, &mut screen, &is_over);
    let reader = thread::Builder::new().name("console".to_owned()).spawn(read);
    let mut reader = Some(reader.at("read the console in", machine.dir())?);
    let mut over = Some(over);
    Ok(OnDrop(move || {
        over.take();
        if let Some(reader) = reader.take() {
            let _ = reader.join();
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends the node's last line and ends the pod while the reader is between two polls.
    #[test]
    fn the_last_console_lines_are_copied() {
        let dir = tempfile::tempdir().unwrap();
        let (console, screen) = (dir.path().join("console"), dir.path().join("screen"));
        let mut log = File::create(&console).unwrap();
        log.write_all(b"services stopped\n").unwrap();
        let (over, is_over) = mpsc::channel();
        let mut to = File::create(&screen).unwrap();
        let reader = thread::spawn(move || copy_until(&console, &mut to, &is_over));
        while std::fs::read(&screen).unwrap().is_empty() {
            thread::sleep(Duration::from_millis(10));
        }
        log.write_all(b"reboot: Power down\n").unwrap();
        drop(over);
        reader.join().unwrap();
        assert_eq!(std::fs::read_to_string(screen).unwrap(), "services stopped\nreboot: Power down\n");
    }
}
