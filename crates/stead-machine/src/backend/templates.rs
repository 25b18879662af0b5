//! Stores boot snapshots (templates), for all backends that support them. To create a template, a machine is booted up
//! to the point where it needs its own identity, and is then saved. A machine that is restored from a template is
//! called a fork.
//!
//! Each template is a directory, whose contents are left to the backend. Templates are invalid after a host reboot,
//! because they need not be synced to disk and the host's kernel may have changed.

use crate::{
    host::host_boot,
    machine::{Drive, Machine},
};
use sha2::{Digest, Sha256};
use std::{
    fs,
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use stead_os::{PathContext, PathError};
use stead_spec::node::{Fork, VmBoot};
use stead_supervisor::files;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The interval for polling the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Templates unused for this long are deleted when another template is created.
const MAX_UNUSED_AGE: Duration = Duration::from_secs(24 * 3600);
/// The prefix of the console line that a node prints when it cannot continue to boot. This happens if the node's image
/// is too old to support templates.
const RESCUE: &str = "rescue: ";

/// Returns the directory in `templates` for the template of `vm`, whether or not it exists yet.
///
/// `template` is the template machine, `program` is its VMM, and `settings` is everything that the VMM is configured
/// with.
pub(super) fn locate<'a>(
    templates: &Path,
    vm: &Machine,
    template: &Machine,
    program: &Path,
    settings: impl IntoIterator<Item = &'a [u8]>,
) -> Result<PathBuf, PathError> {
    let mut hasher = Sha256::new();
    for word in settings {
        hasher.update(word);
        hasher.update([0]);
    }
    let files = [Some(program), vm.kernel.as_deref(), vm.initrd.as_deref()].into_iter().flatten();
    for drive in &vm.drives {
        hasher.update(fork_size(drive)?.to_ne_bytes());
    }
    let shared = vm.drives.iter().zip(&template.drives).filter(|(own, drive)| own == drive);
    for file in files.chain(shared.map(|(drive, _)| drive.path.as_path())) {
        let found = fs::metadata(file).at("read", file)?;
        for number in [found.dev(), found.ino(), found.len(), found.mtime() as u64, found.mtime_nsec() as u64]
        {
            hasher.update(number.to_ne_bytes());
        }
    }
    let digest: String = hasher.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(templates.join(format!("{}-{digest}", this_boot())))
}

/// Creates the template `dir` if it does not exist. `create` fills a temporary directory. Cancel-safe.
pub(super) async fn ensure<E: From<PathError>>(
    dir: &Path,
    create: impl AsyncFnOnce(&Path) -> Result<(), E>,
) -> Result<(), E> {
    // This also marks the template as recently used.
    let exists = || File::open(dir).and_then(|dir| dir.set_modified(SystemTime::now())).is_ok();
    if exists() {
        return Ok(());
    }
    let templates = dir.parent().unwrap_or(Path::new("/"));
    files::private_dir(templates).at("create", templates)?;
    let path = templates.join("lock");
    let _lock = files::wait_for_lock(&path, POLL_INTERVAL).await.at("lock", &path)?;
    if exists() {
        return Ok(());
    }
    sweep(templates);
    let new = dir.with_extension("new");
    files::private_dir(&new).at("create", &new)?;
    create(&new).await.inspect_err(|_| drop(fs::remove_dir_all(&new)))?;
    Ok(fs::rename(&new, dir).at("rename", &new)?)
}

/// Creates the blank placeholders for the drives of `vm` in its template.
pub(super) fn create_blank_drives(vm: &Machine, template: &Machine) -> Result<(), PathError> {
    for (own, blank) in vm.drives.iter().zip(&template.drives).filter(|(own, blank)| own != blank) {
        let size = fork_size(own)?;
        File::create(&blank.path).and_then(|file| file.set_len(size)).at("create", &blank.path)?;
    }
    Ok(())
}

/// Generates the time, random seed and MAC addresses that give a fork its own identity. The values are generated again
/// for each start.
pub(super) fn identity(vm: &Machine) -> io::Result<Fork> {
    let mut seed = [[0; 8]; 4];
    rustix::rand::getrandom(seed.as_flattened_mut(), rustix::rand::GetRandomFlags::empty())?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let template = vm.template(Path::new("/"), true);
    let macs = template.nics.iter().zip(&vm.nics).map(|(template, own)| (template.mac, own.mac));
    Ok(Fork { time_us: now.as_micros() as u64, seed: seed.map(u64::from_ne_bytes), macs: macs.collect() })
}

/// Reads the console until the node reports that it is ready. On failure, returns the end of the console output.
pub(super) async fn startup_failure(console: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut text = Vec::new();
    loop {
        let read = console.read_buf(&mut text).await.unwrap_or(0);
        let printed = |what: &str| text.windows(what.len()).any(|part| part == what.as_bytes());
        if printed(VmBoot::READY) {
            return None;
        }
        if read == 0 || printed(RESCUE) {
            return Some(String::from_utf8_lossy(&text[text.len().saturating_sub(500)..]).trim().to_owned());
        }
    }
}

/// Returns the size that a drive has in a fork, in bytes.
fn fork_size(drive: &Drive) -> Result<u64, PathError> {
    if drive.serial == VmBoot::SPEC_SERIAL { Ok(VmBoot::FORK_DRIVE) } else { drive.visible_size() }
}

/// Returns the first digits of the host's boot ID.
fn this_boot() -> String {
    host_boot().unwrap_or_default().chars().take(8).collect()
}

/// Deletes templates that are incomplete, unused or from an earlier host boot. Running forks are unaffected, because
/// they hold their files open.
fn sweep(templates: &Path) {
    let boot = this_boot();
    for entry in fs::read_dir(templates).into_iter().flatten().flatten() {
        let is_used = entry
            .metadata()
            .and_then(|found| found.modified())
            .is_ok_and(|at| at.elapsed().is_ok_and(|age| age < MAX_UNUSED_AGE));
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name != "lock" && !(is_used && name.starts_with(&boot) && !name.ends_with(".new")) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
