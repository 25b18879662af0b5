//! Operations on a running machine: counters, limits and suspend.

use super::{
    Firecracker, api,
    api::{API_SOCKET, MEMORY, NEW_SNAPSHOT, Request, SNAPSHOT},
    client, counters,
    error::FirecrackerError,
};
use crate::{
    MachineError,
    backend::driver::{ChangedDevices, LiveControl, OnPaused, Traffic},
    machine::{Drive, Machine},
    markers::suspend_lock,
};
use futures_util::future::LocalBoxFuture;
use std::{fs, path::Path, time::Duration};
use stead_core::format::Plain;
use stead_files::Lock;
use stead_os::{PathContext, chain, note, poll::Poller};
use stead_supervisor::{files, files::Durability};
use tokio::time::{Instant, sleep};

/// The marker file that exists while a suspend or a cluster snapshot may have paused the machine.
pub(super) const SUSPENDING: &str = "run/suspending";
/// The sizes in bytes that the guest was last told for its drives. Firecracker's API does not report them.
const DRIVE_SIZES: &str = "run/drive-sizes.json";
/// How long to wait for Firecracker to flush its metrics. This normally takes milliseconds.
const METRICS_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the supervisor checks for an interrupted suspend.
const SUSPEND_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl LiveControl for Firecracker {
    fn traffic<'a>(&self, vm: &'a Machine) -> LocalBoxFuture<'a, Option<Traffic>> {
        Box::pin(async {
            let before = counters::totals(&vm.dir);
            send(&vm.dir, &[Request::flush_metrics()]).await.ok()?;
            let poller = Poller::new(METRICS_TIMEOUT, METRICS_TIMEOUT / 30);
            // The totals do not change if there was no new I/O, so wait for a change only until the timeout.
            while counters::totals(&vm.dir) == before && poller.wait().await {}
            counters::totals(&vm.dir)
        })
    }

    fn adjust<'a>(
        &self,
        vm: &'a Machine,
        changed: &'a ChangedDevices,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async {
            let now = drive_sizes(vm)?;
            // A supervisor of an earlier release did not record the sizes. A cluster's disks grow only at a boot.
            let known = files::read_json(&vm.dir.join(DRIVE_SIZES)).map(|Plain::<Vec<u64>>(sizes)| sizes);
            let is_resized = |at: &usize| match &known {
                Some(known) => known.get(*at) != now.get(*at),
                None => vm.cluster.is_none() && !vm.drives[*at].is_async,
            };
            let resized: Vec<usize> = changed.drives.iter().copied().filter(is_resized).collect();
            send(&vm.dir, &api::adjust(vm, changed, &resized)?).await?;
            let Some(mut known) = known.filter(|known| known.len() == now.len()) else { return Ok(()) };
            resized.iter().for_each(|at| known[*at] = now[*at]);
            write_drive_sizes(vm, known)
        })
    }

    fn suspend<'a>(
        &self,
        vm: &'a Machine,
        on_paused: OnPaused<'a>,
    ) -> LocalBoxFuture<'a, Result<(), MachineError>> {
        Box::pin(async move {
            let marker = vm.dir.join(SUSPENDING);
            fs::write(&marker, "").at("write", marker)?;
            let save = async {
                send(&vm.dir, &api::suspend()).await?;
                on_paused().at("inspect the disks of", &vm.dir)?;
                let path = vm.dir.join(SNAPSHOT);
                Ok(fs::rename(vm.dir.join(NEW_SNAPSHOT), &path).at("write", path)?)
            };
            let saved = save.await;
            if saved.is_err() {
                // If this fails too, the supervisor repeats it.
                let _ = undo_suspend(&vm.dir).await;
            }
            saved
        })
    }

    fn is_suspended(&self, dir: &Path) -> bool {
        dir.join(SNAPSHOT).exists()
    }

    fn suspended_files(&self) -> &'static [&'static str] {
        &[SNAPSHOT, MEMORY]
    }
}

/// Sends API requests to the running machine in `dir`.
pub(super) async fn send(dir: &Path, requests: &[Request]) -> Result<(), MachineError> {
    let sent = client::send(&dir.join(API_SOCKET), Instant::now(), requests).await;
    Ok(sent.map_err(FirecrackerError::Api)?)
}

/// Records the current sizes of the drives as those that the guest boots with.
pub(super) fn record_drive_sizes(vm: &Machine) -> Result<(), MachineError> {
    write_drive_sizes(vm, drive_sizes(vm)?)
}

fn drive_sizes(vm: &Machine) -> Result<Vec<u64>, MachineError> {
    // Only disks can be adjusted, and the files of the other drives may have been deleted.
    let first_disk = vm.drives.len() - vm.disks().count();
    let disks = vm.disks().map(Drive::visible_size);
    Ok((0..first_disk).map(|_| Ok(0)).chain(disks).collect::<Result<_, _>>()?)
}

fn write_drive_sizes(vm: &Machine, sizes: Vec<u64>) -> Result<(), MachineError> {
    let path = vm.dir.join(DRIVE_SIZES);
    Ok(files::write_json(&path, &Plain(sizes), Durability::Volatile).at("write", &path)?)
}

/// Resumes the machine and deletes its incomplete snapshot.
pub(super) async fn undo_suspend(dir: &Path) -> Result<(), MachineError> {
    send(dir, &[Request::resume()]).await?;
    for file in [NEW_SNAPSHOT, MEMORY, SUSPENDING] {
        let _ = fs::remove_file(dir.join(file));
    }
    Ok(())
}

/// Watches for suspend commands that were killed, and rolls them back. Returns if such a command has left a complete
/// snapshot, in which case the caller must stop Firecracker. Cancel-safe.
pub(super) async fn abandoned_suspend(dir: &Path) {
    loop {
        sleep(SUSPEND_POLL_INTERVAL).await;
        if !dir.join(SUSPENDING).exists() || Lock::is_held(&suspend_lock(dir)).unwrap_or(true) {
            continue;
        }
        if Firecracker.is_suspended(dir) {
            return note("the suspend command was killed after saving the state; completing the suspend");
        }
        match undo_suspend(dir).await {
            Ok(()) => {
                note("a suspend or snapshot command was killed before saving the state; resumed the machine")
            }
            Err(e) => note(chain(&e)),
        }
    }
}
