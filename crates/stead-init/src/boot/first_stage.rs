//! The first boot stage: discovers the machine's drives, assembles the root filesystem and switches to it.

use super::{
    BootError, BootPlan, Device, Facts, SELF_PATH, Step, apparmor,
    apply::{StepError, apply},
    fork, metal, plan,
    spec_archive::{SpecFiles, read_spec_tar},
};
use crate::{
    data_disk, disks,
    handle::print_console,
    modules::{self, Module},
    state::{BootState, MetalState, Mode, Upper},
    sys::{
        cgroups::Layout,
        mounts::{self, mount_filesystem},
        sysctl,
    },
};
use rustix::{
    fs::{FileType, major, minor, stat},
    system::{RebootCommand, reboot},
};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use stead_core::text;
use stead_os::{PathContext, chain, poll::Poller};
use stead_spec::{
    DATA_SERIAL,
    metal::ImageLocation,
    node::{LAYER_KEYS, NamespaceBoot, NodeSpec, RootUpper, VmBoot},
};

/// How long to wait for drives. Virtio drives normally appear within milliseconds, but can take seconds under emulation
/// or on a slow host.
const DRIVES_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

const SYS_BLOCK: &str = "/sys/block";
const VIRTIO_DEVICES: &str = "/sys/bus/virtio/devices";

/// Runs the first stage as the initrd's `/init`. If the root cannot be assembled, the returned state holds the reason.
///
/// The second stage continues in the same process, because an exec would cost an emulated machine half a second of
/// binary translation.
pub fn vm() -> BootState {
    let mut state = BootState::new(Mode::Vm);
    for (source, target, filesystem) in
        [("proc", "/proc", "proc"), ("sysfs", "/sys", "sysfs"), ("devtmpfs", "/dev", "devtmpfs")]
    {
        let _ = fs::create_dir_all(target);
        let _ = mount_filesystem(source, Path::new(target), filesystem, &[], "");
    }
    // Some VMMs request shutdown with Ctrl-Alt-Del, which would otherwise reset the machine immediately.
    let _ = reboot(RebootCommand::CadOff);
    open_console();
    quiet_kernel();
    state.event("init began");
    let (now, later) = modules::split(modules::listed(), Path::new(VIRTIO_DEVICES));
    modules::load(&now).into_iter().for_each(|error| state.warn(error));
    crate::vsock::load_driver().into_iter().for_each(|error| state.warn(error));
    state.event("modules loaded");
    state.deferred_modules = later.into_iter().map(Module::opened).collect();
    if let Err(e) = vm_root(&mut state) {
        enter_rescue(&mut state, Path::new("/stead"), &e);
    }
    state
}

/// Attaches stdio to the console. The initrd has no /dev/console when the kernel starts init, so output would be lost.
fn open_console() {
    if let Ok(console) = fs::OpenOptions::new().read(true).write(true).open("/dev/console") {
        let _ = rustix::stdio::dup2_stdin(&console);
        let _ = rustix::stdio::dup2_stdout(&console);
        let _ = rustix::stdio::dup2_stderr(&console);
    }
}

/// Limits the kernel console to warnings and errors. Each line costs a millisecond on an emulated serial console.
fn quiet_kernel() {
    let _ = fs::write("/proc/sys/kernel/printk", "4 4 1 4");
}

fn read_line(path: &str) -> String {
    fs::read_to_string(path).map(|t| t.trim().to_owned()).unwrap_or_default()
}

fn vm_root(state: &mut BootState) -> Result<(), BootError> {
    let command_line = read_line("/proc/cmdline");
    if let Some(location) = ImageLocation::from_cmdline(&command_line) {
        return metal_root(state, &location.map_err(|e| BootError::ImageArgument(e.into()))?, &command_line);
    }
    let sys_block = Path::new(SYS_BLOCK);
    let spec_drive = wait_for(&[VmBoot::SPEC_SERIAL.to_owned()], sys_block)?.remove(0);
    let template = VmBoot::template(&command_line);
    if let Some(layers) = template {
        state.load_deferred_modules();
        if layers > 0 {
            mount_vm_root(state, layers, Upper::Tmpfs(None))?;
        }
        fork::wait(&spec_drive, sys_block).map_err(BootError::ForkSpec)?;
        state.restart_timeline();
    }
    let (spec, layers) = read_vm_spec(state, &spec_drive)?;
    let upper = match spec.root {
        // The root was already mounted before the boot snapshot was taken.
        RootUpper::Tmpfs if template.is_some_and(|layers| layers > 0) => return Ok(()),
        RootUpper::Tmpfs => Upper::Tmpfs(None),
        RootUpper::Disk(serial) => {
            // The driver for the data disk's filesystem is one of the deferred modules.
            state.load_deferred_modules();
            Upper::Disk(wait_for(&[serial], sys_block)?.remove(0))
        }
    };
    mount_vm_root(state, layers, upper)
}

/// Reads the node spec and the number of layers from the spec drive.
fn read_vm_spec(state: &mut BootState, spec_drive: &Path) -> Result<(NodeSpec, u32), BootError> {
    let drive = fs::File::open(spec_drive).at("open spec drive", spec_drive)?;
    let SpecFiles { node, boot, layer_keys } = read_spec_tar(io::BufReader::new(drive))?;
    state.layer_keys = layer_keys;
    let boot = boot.map(|text| text::from_json::<VmBoot>(VmBoot::FILE, &text));
    if let Some(Ok(VmBoot { fork: Some(fork), .. })) = &boot {
        fork::reset_clock_and_rng(fork).map_err(BootError::ForkIdentity)?;
        state.macs.clone_from(&fork.macs);
    }
    // The kernel generates the boot ID on first read, so it must not be read before a boot snapshot is taken.
    state.boot_id = read_line("/proc/sys/kernel/random/boot_id");
    // The spec holds the agent's certificates, so from here on a node in rescue mode can serve the API.
    let spec = read_spec(&node)?;
    state.spec = Some(spec.clone());
    let boot = boot.ok_or(BootError::SpecFileMissing(VmBoot::FILE))??;
    if boot.layers == 0 {
        return Err(BootError::NoLayers(VmBoot::FILE.into()));
    }
    Ok((spec, boot.layers))
}

fn mount_vm_root(state: &mut BootState, layers: u32, upper: Upper) -> Result<(), BootError> {
    let limit = super::MAX_LAYERS + 1;
    let serials: Vec<String> = (0..layers).take(limit).map(VmBoot::layer_serial).collect();
    let layers = wait_for(&serials, Path::new(SYS_BLOCK))?;
    state.event("drives found");
    mount_root_from_devices(state, layers, disks_by_serial(), upper)
}

/// Returns the attached disks by serial, excluding the layer and spec drives.
fn disks_by_serial() -> BTreeMap<String, Device> {
    disks::serials(Path::new(SYS_BLOCK))
        .into_iter()
        .filter(|(serial, _)| !disks::is_machine_drive(serial))
        .filter_map(|(serial, path)| Some((serial, device_at(&path)?)))
        .collect()
}

/// Mounts the root of a machine that runs its own kernel.
fn mount_root_from_devices(
    state: &mut BootState,
    layers: Vec<PathBuf>,
    disks: BTreeMap<String, Device>,
    upper: Upper,
) -> Result<(), BootError> {
    let facts = vm_facts(state, layers, disks, upper.clone());
    mount_root(state, &facts)?;
    state.upper = Some(upper);
    Ok(())
}

/// Replaces the in-memory root of a netbooted machine with one that has these squashfs files on top.
pub(crate) fn add_layers(state: &mut BootState, files: &[PathBuf]) -> Result<(), BootError> {
    let added = files.iter().map(|file| metal::attach_layer(file)).collect::<Result<Vec<_>, _>>()?;
    if let Some(metal) = &mut state.metal {
        metal.layers.extend(added.iter().map(|device| device.path().to_owned()));
    }
    replace_root(state, Upper::Tmpfs(None))
}

/// Replaces the in-memory root of a netbooted machine. All changes to it are lost, so no program may be running.
pub(crate) fn replace_root(state: &mut BootState, upper: Upper) -> Result<(), BootError> {
    let layers = state.metal.iter().flat_map(|metal| metal.layers.clone()).collect();
    // The links to the disks are in devtmpfs, which both roots share.
    let mut plan = plan(&vm_facts(state, layers, BTreeMap::new(), upper.clone()))?;
    // Unlike the initramfs, the old root can be unmounted.
    plan.0.retain(|planned| planned.step != Step::FreeInitrd);
    for planned in &mut plan.0 {
        if let Step::MoveRoot { root } = &planned.step {
            planned.step = Step::PivotRoot { root: root.clone() };
        }
    }
    apply_plan(state, &plan)?;
    state.upper = Some(upper);
    Ok(())
}

fn vm_facts(state: &BootState, layers: Vec<PathBuf>, disks: BTreeMap<String, Device>, upper: Upper) -> Facts {
    Facts {
        mode: Mode::Vm,
        layers,
        layer_keys: state.layer_keys.iter().flat_map(|text| text.lines()).map(str::to_owned).collect(),
        staging: staging("/stead"),
        upper,
        cgroups: Layout::unified(),
        disks,
        volumes: BTreeMap::new(),
        devices: Vec::new(),
        console: None,
        apparmor_namespace: false,
        has_volumes: state.spec.as_ref().is_some_and(|spec| spec.container.is_some()),
        shadowed_sysctls: Vec::new(),
    }
}

/// Mounts the root of a bare-metal machine. If there is no spec yet, the second stage fetches it.
fn metal_root(state: &mut BootState, location: &ImageLocation, command_line: &str) -> Result<(), BootError> {
    // The deferred modules include the loop driver and disk filesystems.
    state.load_deferred_modules();
    state.boot_id = read_line("/proc/sys/kernel/random/boot_id");
    let (mut machine, mut warnings) = (MetalState::default(), Vec::new());
    let found = metal::find(location, command_line, &mut machine, &mut |warning| warnings.push(warning));
    warnings.into_iter().for_each(|warning| state.warn(warning));
    machine.layers = found.iter().flat_map(|found| found.layers.clone()).collect();
    // Record the machine's details even if no image was found, so that the node can fall back to the other A/B slot.
    state.metal = Some(machine.clone());
    let found = found?;
    state.event("image found");
    state.layer_keys.clone_from(&found.layer_keys);
    let spec = found.spec.as_deref().map(read_spec).transpose()?;
    state.spec.clone_from(&spec);
    let is_from_disk = matches!(location, ImageLocation::Disk { .. });
    // A persistent root needs the data disk now. For any other root, the second stage selects the data disk.
    if let Some(spec) = spec.as_ref().filter(|spec| !is_from_disk && spec.root != RootUpper::Tmpfs) {
        machine.data = data_disk::select_for_root(spec)?;
        state.metal = Some(machine.clone());
    }
    let mut disks = disks_by_serial();
    if !is_from_disk {
        disks.remove(DATA_SERIAL);
    }
    if let Some(data) = machine.data.as_deref().and_then(device_at) {
        disks.insert(DATA_SERIAL.to_owned(), data);
    }
    let upper = match spec.map(|spec| spec.root) {
        Some(RootUpper::Disk(serial)) => {
            let disk = disks.get(&serial).map(|disk| Path::new("/dev").join(&disk.name));
            Upper::Disk(disk.ok_or(BootError::DiskMissing(serial))?)
        }
        Some(RootUpper::Tmpfs) => Upper::Tmpfs(None),
        None if machine.ticket.is_some() => Upper::Tmpfs(None),
        None => return Err(BootError::NoSpec),
    };
    mount_root_from_devices(state, found.layers.clone(), disks, upper)
}

/// Returns the directory in which the root is assembled, creating it if necessary.
fn staging(path: &str) -> PathBuf {
    let _ = fs::create_dir_all(path);
    path.into()
}

fn mount_root(state: &mut BootState, facts: &Facts) -> Result<(), BootError> {
    apply_plan(state, &plan(facts)?)
}

fn apply_plan(state: &mut BootState, plan: &BootPlan) -> Result<(), BootError> {
    let mut warnings = Vec::new();
    let result = apply(plan, |w| warnings.push(w));
    for warning in warnings {
        state.warn(warning);
    }
    result?;
    state.event("root mounted");
    Ok(())
}

/// Switches to an in-memory root that contains only this binary, so that the node can still report why it failed.
/// `directory` is used for staging.
fn enter_rescue(state: &mut BootState, directory: &Path, error: &BootError) {
    let reason = chain(error);
    print_console(format_args!("rescue: {reason}"));
    state.rescue = Some(reason);
    state.is_root_damaged = matches!(error, BootError::Step(StepError::Disk(e)) if e.is_damage());
    let _ = fs::create_dir_all(directory);
    let facts = Facts {
        mode: state.mode,
        layers: Vec::new(),
        layer_keys: Vec::new(),
        staging: directory.to_owned(),
        upper: Upper::Tmpfs(None),
        cgroups: Layout::default(),
        disks: BTreeMap::new(),
        volumes: BTreeMap::new(),
        devices: Vec::new(),
        console: None,
        apparmor_namespace: false,
        has_volumes: false,
        shadowed_sysctls: Vec::new(),
    };
    if let Err(e) = mount_root(state, &facts) {
        state.warn(format!("cannot mount the rescue root: {}", chain(&e)));
    }
}

/// Re-executes this binary in the new root. Returns only if that fails.
fn exec_second_stage(mut state: BootState) -> BootState {
    if let Err(e) = close_inherited().and_then(|()| state.save()) {
        state.warn(format!("cannot pass the boot state to the second stage: {e}"));
        return state;
    }
    let error = Command::new(SELF_PATH).arg("run").env_clear().exec();
    state.warn(format!("cannot start {SELF_PATH}: {error}"));
    state.rescue.get_or_insert_with(|| format!("cannot start {SELF_PATH}: {error}"));
    state
}

/// Marks inherited file descriptors close-on-exec, because they could give access to the host's filesystem.
fn close_inherited() -> io::Result<()> {
    let open: Vec<i32> = fs::read_dir("/proc/self/fd")?
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd > 2)
        .collect();
    for fd in open {
        // SAFETY: the descriptor is borrowed only to set a flag. If it is already closed, the call fails with EBADF and
        // has no effect. That happens for the descriptor that was used to list the directory.
        #[allow(unsafe_code)]
        let fd = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
        let _ = rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::CLOEXEC);
    }
    Ok(())
}

/// Waits for the drives with the given serials and returns their devices in the same order.
fn wait_for(serials: &[String], sys_block: &Path) -> Result<Vec<PathBuf>, BootError> {
    let poller = Poller::new(DRIVES_TIMEOUT, POLL_INTERVAL);
    loop {
        let present = disks::serials(sys_block);
        let find = |serial: &String| {
            present.iter().find(|(s, d)| s == serial && d.exists()).map(|(_, device)| device.clone())
        };
        let found: Vec<Option<PathBuf>> = serials.iter().map(find).collect();
        if found.iter().all(Option::is_some) {
            return Ok(found.into_iter().flatten().collect());
        }
        if !poller.wait_blocking() {
            let missing: Vec<&str> =
                serials.iter().zip(&found).filter(|(_, f)| f.is_none()).map(|(w, _)| w.as_str()).collect();
            let seen: Vec<&str> = present.iter().map(|(s, _)| s.as_str()).collect();
            let present = if seen.is_empty() { "none".to_owned() } else { seen.join(", ") };
            return Err(BootError::DrivesMissing {
                missing: missing.join(", "),
                present,
                timeout: DRIVES_TIMEOUT,
            });
        }
    }
}

fn read_spec(text: &str) -> Result<NodeSpec, BootError> {
    Ok(NodeSpec::from_json("node.json", text)?)
}

/// Runs the first stage as PID 1 of a namespace machine. `file` contains a [`NamespaceBoot`]. Returns only if the
/// second stage could not be executed.
pub fn namespace(file: &Path) -> BootState {
    // If this fails, the node shows the uptime of the host.
    let _ = super::uptime::start_at_zero();
    let mut state = BootState::new(Mode::Namespace);
    state.boot_id = read_line("/proc/sys/kernel/random/uuid");
    state.event("init began");
    let mut staging = PathBuf::from("/tmp");
    if let Err(e) = namespace_root(&mut state, file, &mut staging) {
        enter_rescue(&mut state, &staging, &e);
    }
    exec_second_stage(state)
}

/// Mounts the root of a namespace machine. Updates `staging`, the directory in which a rescue root would be built, as
/// soon as a better location is known.
fn namespace_root(state: &mut BootState, file: &Path, staging: &mut PathBuf) -> Result<(), BootError> {
    let text = fs::read_to_string(file).at("read", file)?;
    let boot: NamespaceBoot = text::from_json(&file.display().to_string(), &text)?;
    let spec_dir = fs::canonicalize(&boot.spec_dir).at("resolve", &boot.spec_dir)?;
    // The spec directory exists, and its contents are not needed after the spec is read.
    staging.clone_from(&spec_dir);
    let path = spec_dir.join("node.json");
    let text = fs::read_to_string(&path).at("read", &path)?;
    let spec = read_spec(&text)?;
    state.spec = Some(spec.clone());
    state.neighbours.clone_from(&boot.neighbours);
    if boot.layers.is_empty() {
        return Err(BootError::NoLayers(file.to_owned()));
    }
    for layer in &boot.layers {
        if !layer.is_dir() {
            return Err(BootError::LayerNotDirectory(layer.clone()));
        }
    }
    let upper = match &spec.root {
        RootUpper::Tmpfs => Upper::Tmpfs(boot.root_limit.map(|b| b.0)),
        RootUpper::Disk(serial) => match boot.disks.get(serial) {
            Some(device) => Upper::Disk(device.clone()),
            None => return Err(BootError::DiskMissing(serial.clone())),
        },
    };
    let (volumes, disks): (BTreeMap<_, _>, _) = boot.disks.into_iter().partition(|(_, path)| path.is_dir());
    let mut attached = BTreeMap::new();
    for (serial, path) in &disks {
        let device = device_at(path)
            .ok_or_else(|| BootError::NotDevice { serial: serial.clone(), path: path.clone() })?;
        attached.insert(serial.clone(), device);
    }
    let apparmor_namespace = apparmor::enter_namespace(&boot.layers).unwrap_or_else(|e| {
        state.warn(format!("no AppArmor policy namespace: {}", chain(&e)));
        false
    });
    let has_kubelet = boot
        .layers
        .iter()
        .any(|layer| KUBELETS.iter().any(|path| layer.join(path).symlink_metadata().is_ok()));
    // On the host itself, each layer is mounted at its key.
    let layer_keys = match fs::read_to_string(spec_dir.join(LAYER_KEYS)) {
        Ok(text) => text.lines().map(str::to_owned).collect(),
        Err(_) => boot.layers.iter().filter_map(|dir| Some(dir.file_name()?.to_str()?.to_owned())).collect(),
    };
    let facts = Facts {
        mode: Mode::Namespace,
        shadowed_sysctls: sysctl::to_shadow(spec.system.sysctl.keys(), has_kubelet),
        layer_keys,
        layers: boot.layers,
        staging: spec_dir,
        upper: upper.clone(),
        cgroups: Layout::of_host(&mounts::current()),
        disks: attached,
        volumes,
        devices: OPTIONAL_DEVICES
            .iter()
            .filter(|_| spec.container.is_none())
            .filter_map(|name| device_at(&Path::new("/dev").join(name)))
            .collect(),
        console: console(),
        apparmor_namespace,
        has_volumes: spec.container.is_some(),
    };
    mount_root(state, &facts)?;
    state.upper = Some(upper);
    Ok(())
}

const KUBELETS: [&str; 2] = ["usr/bin/kubelet", "usr/local/bin/kubelet"];

/// Devices passed through to a namespace node if the host has them. Engines need them for VM instances and file-backed
/// pools. A container gets none.
const OPTIONAL_DEVICES: [&str; 6] =
    ["kvm", "vhost-net", "vhost-vsock", "loop-control", "btrfs-control", "vsock"];

/// Describes the device node at `path`, with its name relative to /dev.
fn device_at(path: &Path) -> Option<Device> {
    let path = fs::canonicalize(path).ok()?;
    let found = stat(&path).ok()?;
    let kind = FileType::from_raw_mode(found.st_mode);
    if kind != FileType::BlockDevice && kind != FileType::CharacterDevice {
        return None;
    }
    let name = path.strip_prefix("/dev").unwrap_or(Path::new(path.file_name()?));
    Some(Device {
        name: name.to_str()?.to_owned(),
        block: kind == FileType::BlockDevice,
        major: major(found.st_rdev),
        minor: minor(found.st_rdev),
        mode: found.st_mode & 0o777,
    })
}

/// Returns the path of the terminal on stdout, if it is visible in this mount namespace.
fn console() -> Option<PathBuf> {
    if !rustix::termios::isatty(io::stdout()) {
        return None;
    }
    let path = fs::read_link("/proc/self/fd/1").ok()?;
    let (opened, at_path) = (rustix::fs::fstat(io::stdout()).ok()?, stat(&path).ok()?);
    (opened.st_rdev == at_path.st_rdev && opened.st_ino == at_path.st_ino).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_at_describes_only_device_nodes() {
        let dir = tempfile::tempdir().unwrap();
        assert!(wait_for(&[], dir.path()).unwrap().is_empty());
        assert_eq!(
            device_at(Path::new("/dev/null")).unwrap(),
            Device { name: "null".into(), block: false, major: 1, minor: 3, mode: 0o666 }
        );
        assert_eq!(device_at(dir.path()), None);
    }
}
