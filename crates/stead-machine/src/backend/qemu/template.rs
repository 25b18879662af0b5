//! Creates and restores QEMU's boot snapshots. A template holds the guest's memory and its device state. Forks map the
//! memory copy-on-write.

use super::{
    has_vhost,
    invocation::{
        CONTROL_SOCKET, Console, Invocation, LaunchContext, Netdev, PROGRAM, QMP_SOCKET, StartMode,
        invocation,
    },
    launch, log_tail,
};
use crate::{
    MachineError, backend,
    backend::{templates, templates::startup_failure},
    links,
    machine::{Machine, NodeFiles},
};
use rustix::process::Signal;
use std::{
    fs,
    fs::File,
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{FileExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use stead_os::{
    PathContext, PathError, command,
    qmp::{
        Cont, Migrate, MigrateIncoming, MigrateSetCapabilities, MigrationCapability, Qmp, QmpError,
        QueryMigrate, Quit, Stop,
    },
};
use stead_spec::{Backend, node::Fork};
use stead_supervisor::child::SupervisedChild;
use tokio::{
    io::{AsyncWriteExt, BufReader, copy_buf},
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

/// The timeout for a QMP command. QEMU normally responds immediately, but can be slow on an overloaded host.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The interval for polling a migration.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The buffer for saving a state. Each write goes through another thread, so small ones prolong the pause.
const BUFFER_BYTES: usize = 1 << 20;
/// Top layers up to this size, in bytes, are left out of a template. They are typically overlays with scripts and
/// settings. Layers are padded to 4 KiB, so most edits keep their size, and then the template remains valid.
const SMALL_LAYER: u64 = 1 << 20;

/// A failure to create a template or to restore a machine from one.
#[derive(Debug, thiserror::Error)]
pub(super) enum TemplateError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// QEMU could not be started.
    #[error(transparent)]
    Machine(#[from] Box<MachineError>),
    /// Saving or loading the state failed, with QEMU's error message.
    #[error("cannot transfer the machine state: {0}")]
    Migration(String),
    /// QEMU exited, with the end of its log.
    #[error("QEMU exited: {0}")]
    Exited(String),
    /// The machine exited, timed out or entered rescue mode before it was ready.
    #[error("the machine did not reach the snapshot point: {0}")]
    NotReady(String),
}

/// The location of a template, which may not exist yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template {
    dir: PathBuf,
}

impl Template {
    /// Returns the template that matches `vm`, whether or not it exists yet.
    pub(super) fn for_vm(vm: &Machine, templates: &Path) -> Result<Self, TemplateError> {
        let same = Path::new("/");
        let (mut descriptors, template) = (3.., template_machine(vm, same));
        let mut next = || descriptors.next().unwrap_or_default();
        let netdevs = template
            .nics
            .iter()
            .map(|nic| if nic.has_tap() { Netdev::Tap(next()) } else { Netdev::Connected(next()) });
        let qemu = template_invocation(&template, same, netdevs.collect(), 3)?;
        let program = command::find(PROGRAM.name).unwrap_or_default();
        let settings = qemu.argv.iter().map(|word| word.as_encoded_bytes());
        Ok(Self { dir: templates::locate(templates, vm, &template, &program, settings)? })
    }

    /// Returns the path of the guest memory file.
    pub(super) fn memory(&self) -> PathBuf {
        self.dir.join("memory")
    }

    fn state(&self) -> PathBuf {
        self.dir.join(STATE)
    }

    /// Creates the template if it does not exist. Cancel-safe.
    pub(super) async fn ensure(&self, vm: &Machine) -> Result<(), TemplateError> {
        templates::ensure(&self.dir, async |new| create(vm, &template_machine(vm, new)).await).await
    }

    /// Deletes the template. Running forks are not affected, because they keep its memory mapped.
    pub(super) fn remove(&self) {
        let _ = fs::remove_dir_all(&self.dir);
    }

    /// Opens the device state as a descriptor for QEMU to inherit.
    pub(super) fn open(&self) -> Result<OwnedFd, TemplateError> {
        Ok(open(&self.state())?)
    }

    /// See [`templates::identity`].
    pub(super) fn fork(vm: &Machine) -> io::Result<Fork> {
        templates::identity(vm)
    }
}

/// Returns the machine that boots the template of `vm` in `dir`. It assembles the root filesystem, unless the writable
/// layer is on a disk or there are [small overlays](SMALL_LAYER). Each fork then assembles its own.
fn template_machine(vm: &Machine, dir: &Path) -> Machine {
    let Some(node) = &vm.node else { return vm.template(dir, false) };
    let layers = vm.drives.iter().take(node.layers as usize).rev();
    let small = layers.take_while(|layer| layer.visible_size().is_ok_and(|size| size <= SMALL_LAYER)).count();
    // The lowest one is normally the image's own `files` layer. A wrong guess costs only time.
    let small = small.saturating_sub(1);
    let shared = NodeFiles { layers: node.layers - small as u32, ..node.clone() };
    Machine { node: Some(shared), ..vm.clone() }.template(dir, small == 0 && node.root_is_in_memory())
}

/// Returns a pipe for QEMU to inherit, which streams a file that was written by [`save`]. A pipe is needed because QEMU
/// 11 and later do not accept the descriptor of a regular file.
pub(super) fn open(state: &Path) -> Result<OwnedFd, PathError> {
    let mut file = File::open(state).at("open", state)?;
    let (end, mut pipe) = io::pipe().at("create a pipe for", state)?;
    // The thread cannot outlive QEMU, because the pipe closes when QEMU exits.
    let write = move || io::copy(&mut file, &mut pipe);
    thread::Builder::new().name("state".to_owned()).spawn(write).at("read", state)?;
    Ok(end.into())
}

/// Loads a template's device state into a waiting QEMU and resumes the guest as `vm`.
pub(super) async fn restore(qmp: &Qmp, state: i32, vm: &Machine) -> Result<(), TemplateError> {
    qmp.execute(&without_memory(), TIMEOUT).await?;
    load(qmp, state).await?;
    refresh_spec_drive(vm)?;
    qmp.execute(&Cont {}, TIMEOUT).await?;
    Ok(())
}

/// Writes a fork's spec drive, which includes the current time.
pub(super) fn write_spec_drive(vm: &Machine) -> Result<(), TemplateError> {
    let Some(node) = &vm.node else { return Ok(()) };
    let fork = Template::fork(vm).at("generate a random seed for", &vm.dir)?;
    Ok(node.write_drive(vm, Some(fork)).map_err(Box::new)?)
}

/// Updates the time on the spec drive of a paused fork. Its clock would otherwise stay behind by the time that QEMU took
/// to start.
fn refresh_spec_drive(vm: &Machine) -> Result<(), TemplateError> {
    if vm.node.is_none() {
        return Ok(());
    }
    // Writing the drive replaces the file, so copy the result into the file that QEMU has open.
    let path = NodeFiles::drive(&vm.dir);
    let attached = File::options().write(true).open(&path).at("open", &path)?;
    write_spec_drive(vm)?;
    Ok(fs::read(&path).and_then(|drive| attached.write_all_at(&drive, 0)).at("write", &path)?)
}

/// Loads a saved state from descriptor `state` into a waiting QEMU.
pub(super) async fn load(qmp: &Qmp, state: i32) -> Result<(), TemplateError> {
    qmp.execute(&MigrateIncoming { uri: format!("fd:{state}") }, TIMEOUT).await?;
    wait_for_migration(qmp).await
}

/// Returns the capability that excludes file-backed guest memory from the migration stream.
pub(super) fn without_memory() -> MigrateSetCapabilities {
    MigrateSetCapabilities {
        capabilities: vec![MigrationCapability { capability: "x-ignore-shared", state: true }],
    }
}

/// Waits until a migration is complete.
async fn wait_for_migration(qmp: &Qmp) -> Result<(), TemplateError> {
    loop {
        let migration = qmp.execute(&QueryMigrate {}, TIMEOUT).await?;
        match migration.status.as_deref() {
            Some("completed") => return Ok(()),
            Some("failed" | "cancelled") => {
                return Err(TemplateError::Migration(migration.error_desc.unwrap_or_default()));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the QEMU invocation that boots a template in `dir`. `console` is a connected socket.
fn template_invocation(
    template: &Machine,
    dir: &Path,
    netdevs: Vec<Netdev>,
    console: i32,
) -> Result<Invocation, TemplateError> {
    let (console, start) = (Console::Connected(console), StartMode::Template(dir.join("memory")));
    let facts = LaunchContext { vhost: has_vhost(), netdevs, console, start, virtiofs: None };
    Ok(invocation(template, &facts).map_err(Box::new)?)
}

/// Kills QEMU on drop, so that cancelling a template's creation stops it.
struct KillOnDrop(SupervisedChild);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
    }
}

/// Boots the template machine, waits until its node is ready for the snapshot, and saves it.
async fn create(vm: &Machine, template: &Machine) -> Result<(), TemplateError> {
    let dir = template.dir.as_path();
    let (mut console, theirs) = UnixStream::pair().at("create a template in", dir)?;
    let theirs = theirs.into_std().at("create a template in", dir)?;
    templates::create_blank_drives(vm, template)?;
    // Use the same kind of netdev as the forks, because it determines which offloads the guest negotiates.
    let (mut keep, mut far_ends) = (vec![OwnedFd::from(theirs)], Vec::new());
    let console_end = keep[0].as_raw_fd();
    let mut netdevs = Vec::new();
    for nic in &template.nics {
        let (end, far_end) = std::os::unix::net::UnixStream::pair().at("create a template in", dir)?;
        far_ends.push(far_end);
        let tap = nic.has_tap().then(links::open_idle_tap).transpose().at("create a tap for", dir)?;
        let number = tap.as_ref().map_or(end.as_raw_fd(), AsRawFd::as_raw_fd);
        netdevs.push(if tap.is_some() { Netdev::Tap(number) } else { Netdev::Connected(number) });
        keep.push(tap.unwrap_or_else(|| end.into()));
    }
    let command = template_invocation(template, dir, netdevs, console_end)?;
    let mut qemu = KillOnDrop(launch(&command, dir, None, keep).await.map_err(Box::new)?);
    let ready_timeout = backend::startup_timeouts(Backend::Qemu, template.accelerator).agent;
    let failure = timeout(ready_timeout, startup_failure(&mut console))
        .await
        .unwrap_or_else(|_| Some(format!("timed out after {} s", ready_timeout.as_secs())));
    if let Some(output) = failure {
        let log = log_tail(dir);
        let output: Vec<String> = [output, log].into_iter().filter(|text| !text.is_empty()).collect();
        return Err(TemplateError::NotReady(match output.is_empty() {
            true => "QEMU exited without any output; check whether the disk is full".to_owned(),
            false => output.join("; "),
        }));
    }
    let qmp = Qmp::connect(&dir.join(QMP_SOCKET), TIMEOUT).await?;
    qmp.execute(&Stop {}, TIMEOUT).await?;
    qmp.execute(&without_memory(), TIMEOUT).await?;
    save(&qmp, dir, STATE).await?;
    qmp.execute(&Quit {}, TIMEOUT).await?;
    let _ = qemu.0.wait().await;
    let placeholders =
        template.drives.iter().map(|drive| drive.path.as_path()).filter(|path| path.starts_with(dir));
    let runtime_files = [QMP_SOCKET, CONTROL_SOCKET, "qemu.log", SOCKET].map(|name| dir.join(name));
    for path in placeholders.chain(runtime_files.iter().map(PathBuf::as_path)) {
        let _ = fs::remove_file(path);
    }
    Ok(())
}

/// The socket to which QEMU streams its state.
pub(super) const SOCKET: &str = "state.sock";
/// The file that holds a template's device state.
const STATE: &str = "state";

/// Saves the state of the QEMU running in `dir` to the file `name` in that directory.
pub(super) async fn save(qmp: &Qmp, dir: &Path, name: &str) -> Result<(), TemplateError> {
    let handle = File::open(dir).at("open", dir)?;
    let _ = fs::remove_file(dir.join(SOCKET));
    // Bind through /proc, because the full path may be too long for a socket address.
    let listener =
        UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", handle.as_raw_fd())).at("listen in", dir)?;
    let path = dir.join(name);
    // The file can contain guest memory, so keep it private.
    let options = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
    let mut state = tokio::fs::File::from_std(options.at("write", &path)?);
    let write = async {
        let (from, _) = listener.accept().await?;
        copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut state).await?;
        state.flush().await
    };
    let write = async { Ok(write.await.at("write", &path)?) };
    let migrate = async {
        qmp.execute(&Migrate { uri: format!("unix:{SOCKET}") }, TIMEOUT).await?;
        wait_for_migration(qmp).await
    };
    tokio::try_join!(write, migrate).map(drop)
}
