//! Installs the driver's scripts and probes into OpenNebula's remotes directory, and uninstalls them.
//!
//! OpenNebula copies the remotes to its hosts and follows symlinks when it does. Each script is therefore a three-line
//! stub that runs the `stead` binary installed on the host. Replaced files are moved to a separate backup directory,
//! because OpenNebula runs every executable in a probe directory. [`uninstall`] restores them. Files that were edited
//! after installation are left alone.
//!
//! The directory layouts follow `install.sh` from OpenNebula 5.8 to 7.4, which gives each hypervisor its own copy of
//! the shared files.

mod migrate;

use crate::{driver::Driver, monitor::Probe, quoting::single_quoted, scripts::SCRIPTS};
use serde::Serialize;
use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};
use stead_core::{Failure, FailureKind};
use stead_os::{PathContext, PathError};

/// Marks every installed file. Files without this text were not installed by Stead.
const MARKER: &str = "Installed by stead one install";
/// The directory in the remotes that holds replaced files under their original relative paths.
const BACKUP_DIR: &str = "before-stead";
/// The plugin for OpenNebula's network drivers, which load every file in its directory.
pub(crate) const NETWORK_PLUGIN: &str = "vnm/vnmmad-load.d/stead.rb";
/// The hypervisors whose probes can serve as link targets, in order of preference. Every release includes the KVM
/// probes.
const REFERENCES: [&str; 3] = ["kvm", "lxc", "qemu"];

/// The probe directory layout of an OpenNebula release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// 5.8 and 5.10: all probes are directly in `im/<driver>-probes.d`.
    Flat,
    /// 5.12 and later: probes are grouped under `im/<driver>-probes.d/{host,vm}/`.
    Grouped,
}

const LAYOUTS: [Layout; 2] = [Layout::Grouped, Layout::Flat];

/// The result of inspecting a remotes directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    layout: Layout,
    /// The shared OpenNebula files that exist, with their paths relative to the remotes.
    sources: Vec<(SharedFile, PathBuf)>,
    /// Problems that do not prevent installation.
    pub warnings: Vec<String>,
}

/// One file, symlink or directory to install. All paths are relative to the remotes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// An executable stub or plugin.
    Script { path: PathBuf, text: String },
    /// A symlink to one of OpenNebula's scripts. It is skipped if the path already exists.
    Link {
        path: PathBuf,
        /// The link target.
        to: PathBuf,
    },
    /// An empty probe directory. OpenNebula's monitoring client exits if it is missing.
    Directory { path: PathBuf },
    /// Moves an OpenNebula probe to the backup directory because a Stead probe replaces it. If both probes ran, every
    /// value would be reported twice. On a host without LXD, the original would also make its whole probe group fail.
    #[serde(rename = "aside")]
    Backup { path: PathBuf },
    /// A configuration file. An existing file is not overwritten.
    Configuration { path: PathBuf, text: String },
}

impl Step {
    fn path(&self) -> &Path {
        match self {
            Self::Script { path, .. }
            | Self::Link { path, .. }
            | Self::Directory { path }
            | Self::Backup { path }
            | Self::Configuration { path, .. } => path,
        }
    }

    /// Returns true if any Stead release installed the file at this step's path, so that it is safe to remove.
    fn is_installed(&self, remotes: &Path) -> bool {
        let path = remotes.join(self.path());
        match self {
            Self::Script { .. } => fs::read_to_string(&path).is_ok_and(|t| t.contains(MARKER)),
            // Keep a configuration file that the administrator has edited.
            Self::Configuration { text, .. } => fs::read_to_string(&path).is_ok_and(|t| t == *text),
            // Keep a symlink unless it points to an OpenNebula probe of the same name.
            Self::Link { .. } => fs::read_link(&path).is_ok_and(|target| {
                let mut below =
                    target.iter().skip_while(|part| *part == "..").filter_map(|part| part.to_str());
                let is_source = |directory: &str| {
                    migrate::SOURCES.contains(&directory)
                        || directory
                            .split(['-', '.'])
                            .next()
                            .is_some_and(|driver| REFERENCES.contains(&driver))
                };
                target.starts_with("..")
                    && target.file_name() == path.file_name()
                    && below.next() == Some("im")
                    && below.next().is_some_and(is_source)
            }),
            Self::Directory { .. } | Self::Backup { .. } => false,
        }
    }
}

/// A change that [`install`] made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Installed(PathBuf),
    /// One of OpenNebula's files was moved to the backup directory.
    BackedUp {
        from: PathBuf,
        to: PathBuf,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error(transparent)]
    File(#[from] PathError),
    /// The directory does not match the layout of any known OpenNebula release.
    #[error(
        "{} is not an OpenNebula remotes directory: it contains neither im/run_monitord_client (5.12 and \
         later) nor im/run_probes (5.8, 5.10)",
        .0.display()
    )]
    NoRemotes(PathBuf),
    /// A shared probe that monitoring requires is missing.
    #[error(
        "the remotes in {} are incomplete: the driver needs {file}, which was not found in \
         im/{{{}}}{suffix}. Reinstall the remotes of OpenNebula's KVM driver (package opennebula)",
        .remotes.display(), REFERENCES.join(",")
    )]
    Missing {
        remotes: PathBuf,
        file: &'static str,
        /// The directory name suffix: `-probes.d` or `.d`.
        suffix: &'static str,
    },
}

impl Failure for InstallError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::File(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => FailureKind::BadInput,
                _ => FailureKind::Failed,
            },
            Self::NoRemotes(_) | Self::Missing { .. } => FailureKind::BadInput,
        }
    }
}

/// A file that OpenNebula installs once for each hypervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SharedFile {
    /// The suffix that follows the driver name in the directory name: `-probes.d` or `.d`.
    suffix: &'static str,
    /// The path relative to that directory.
    file: &'static str,
    /// True if every release with this layout has the file.
    required: bool,
}

const fn probe(file: &'static str) -> SharedFile {
    SharedFile { suffix: "-probes.d", file, required: true }
}
/// Describes a probe that exists only in later releases of a layout.
const fn optional_probe(file: &'static str) -> SharedFile {
    SharedFile { suffix: "-probes.d", file, required: false }
}
/// Describes a file of the monitoring client, which runs the probes.
const fn client(file: &'static str) -> SharedFile {
    SharedFile { suffix: ".d", file, required: true }
}

impl Layout {
    /// Returns the script that starts monitoring in this layout.
    fn entry_point(self) -> &'static str {
        match self {
            Self::Flat => "im/run_probes",
            Self::Grouped => "im/run_monitord_client",
        }
    }
    /// Returns the OpenNebula files to link. They collect the data that this driver does not report itself.
    ///
    /// In 5.12 and later, the shepherd script is omitted. It decides which of a hypervisor's monitoring clients to stop
    /// by reading a file that nothing writes.
    fn shared(self) -> &'static [SharedFile] {
        match self {
            Self::Flat => {
                const {
                    &[
                        probe("collectd-client-shepherd.sh"),
                        probe("monitor_ds.sh"),
                        optional_probe("numa.rb"),
                        probe("pci.rb"),
                        probe("version.sh"),
                        client("collectd-client.rb"),
                        client("collectd-client_control.sh"),
                    ]
                }
            }
            Self::Grouped => {
                const {
                    &[
                        probe("host/beacon/date.sh"),
                        probe("host/system/monitor_ds.rb"),
                        probe("host/system/numa_host.rb"),
                        probe("host/system/pci.rb"),
                        probe("host/system/version.sh"),
                        optional_probe("host/system/clean_db.rb"),
                        optional_probe("host/system/nfs_automounted.rb"),
                        probe("host/monitor/numa_usage.rb"),
                        optional_probe("host/monitor/prediction.sh"),
                        probe("vm/monitor/monitor_ds_vm.rb"),
                        client("monitord-client.rb"),
                        client("monitord-client_control.sh"),
                    ]
                }
            }
        }
    }
    /// Returns the probes of OpenNebula's LXD driver that Stead replaces.
    fn replaced(self) -> &'static [&'static str] {
        match self {
            Self::Flat => &["architecture.sh", "cpu.sh", "lxd.rb", "name.sh", "profiles.sh"],
            Self::Grouped => &[
                "host/monitor/linux_usage.rb",
                "host/system/architecture.sh",
                "host/system/cpu.sh",
                "host/system/linux_host.rb",
                "host/system/name.sh",
                "host/system/profiles.sh",
                "host/system/wild_vm.rb",
                "vm/monitor/poll.rb",
                "vm/status/state.rb",
            ],
        }
    }
    /// Returns Stead's probes as pairs of file name and `stead one run` arguments.
    fn stead_probes(self) -> Vec<(PathBuf, &'static str)> {
        match self {
            Self::Flat => [
                ("stead-system.sh", "host-system"),
                ("stead-usage.sh", "host-usage"),
                ("stead-remains.sh", "vm-remains"),
                // Reports all VMs in one call, replacing OpenNebula's probe of the same name.
                ("poll.sh", "poll -t"),
            ]
            .map(|(file, probe)| (PathBuf::from(file), probe))
            .into(),
            Self::Grouped => {
                let probes = Probe::ALL.into_iter();
                probes.map(|(_, dir, name)| (Path::new(dir).join(format!("stead-{name}.sh")), name)).collect()
            }
        }
    }
    /// Returns the directories that the monitoring client requires: `vm/snapshot` since 6.0 and `vm/execution` since
    /// 7.4.
    fn directories(self) -> &'static [&'static str] {
        match self {
            Self::Flat => &[],
            Self::Grouped => &["vm/execution", "vm/snapshot"],
        }
    }
}

impl SharedFile {
    fn path_for(&self, driver: &str) -> PathBuf {
        Path::new("im").join(format!("{driver}{}", self.suffix)).join(self.file)
    }
}

/// Detects the layout of the remotes and locates OpenNebula's shared files.
///
/// # Errors
/// Fails if the layout is unknown or a required file is missing. These checks are relaxed for an existing installation,
/// because Stead's first release did not perform them and its installations must remain upgradable.
pub fn inspect(remotes: &Path) -> Result<Inspection, InstallError> {
    let installed = LAYOUTS.into_iter().find(|layout| {
        let probes = remotes.join("im/lxd-probes.d");
        layout
            .stead_probes()
            .iter()
            .any(|(file, _)| fs::read_to_string(probes.join(file)).is_ok_and(|t| t.contains(MARKER)))
    });
    let layout = detect(remotes).or(installed).ok_or_else(|| InstallError::NoRemotes(remotes.to_owned()))?;
    let found = inspect_with_layout(remotes, layout);
    let is_missing =
        |shared: &&SharedFile| shared.required && !found.sources.iter().any(|(s, _)| s == *shared);
    match layout.shared().iter().find(is_missing).filter(|_| installed.is_none()) {
        Some(SharedFile { file, suffix, .. }) => {
            Err(InstallError::Missing { remotes: remotes.to_owned(), file, suffix })
        }
        None => Ok(found),
    }
}

/// Locates OpenNebula's shared files, assuming the given layout. Problems are reported as warnings.
pub fn inspect_with_layout(remotes: &Path, layout: Layout) -> Inspection {
    let mut found = Inspection { layout, sources: Vec::new(), warnings: Vec::new() };
    if let Some(detected) = detect(remotes).filter(|detected| *detected != layout) {
        let starter = detected.entry_point();
        found.warnings.push(format!(
            "the remotes contain {starter}, which will not run probes installed in the requested layout"
        ));
    }
    for shared in layout.shared() {
        let name = Path::new(shared.file).file_name().unwrap_or_default();
        let paths = REFERENCES.iter().map(|driver| shared.path_for(driver));
        let mut paths =
            paths.chain(migrate::SOURCES.map(|directory| Path::new("im").join(directory).join(name)));
        match paths.find(|path| remotes.join(path).is_file()) {
            Some(path) => found.sources.push((*shared, path)),
            None if shared.required => {
                found
                    .warnings
                    .push(format!("skipping the link to OpenNebula's {}: file not found", shared.file));
            }
            None => {}
        }
    }
    found
}

fn detect(remotes: &Path) -> Option<Layout> {
    LAYOUTS.into_iter().find(|layout| remotes.join(layout.entry_point()).exists())
}

/// Returns the installation steps. `program` is the path of the `stead` binary on the hosts.
pub fn plan(program: &Path, found: &Inspection) -> Vec<Step> {
    let layout = found.layout;
    let mut steps =
        vec![Step::Script { path: NETWORK_PLUGIN.into(), text: include_str!("network.rb").to_owned() }];
    for driver in [Driver::Lxd, Driver::Incus] {
        let vmm = Path::new("vmm").join(driver.name());
        for script in SCRIPTS {
            let path = vmm.join(script.name);
            steps.push(Step::Script { path, text: stub(program, script.name) });
        }
        let im = Path::new("im").join(format!("{}-probes.d", driver.name()));
        for (file, arguments) in layout.stead_probes() {
            steps.push(Step::Script { path: im.join(file), text: probe_stub(program, arguments) });
        }
        steps.extend(layout.replaced().iter().map(|file| Step::Backup { path: im.join(file) }));
        steps.extend(layout.directories().iter().map(|d| Step::Directory { path: im.join(d) }));
        for (shared, to) in &found.sources {
            steps.push(Step::Link { path: shared.path_for(driver.name()), to: to.clone() });
        }
        // OpenNebula's PCI probe fails without this file, which makes the entire probe group fail.
        let path = Path::new("etc/im").join(format!("{}-probes.d", driver.name())).join("pci.conf");
        steps.push(Step::Configuration { path, text: PCI.to_owned() });
        let path = Path::new("etc/vmm").join(driver.name()).join("lxdrc");
        steps.push(Step::Configuration { path, text: LXDRC.to_owned() });
    }
    steps
}

/// Returns a script stub that forwards its arguments. The binary derives the driver name from `$0`.
fn stub(program: &Path, name: &str) -> String {
    format!("#!/bin/sh\n# {MARKER}.\nexec {} one run --script \"$0\" {name} \"$@\"\n", quote_path(program))
}

/// Returns a probe stub. It drops the arguments that `run_probes` (5.8) or the monitoring client passes.
fn probe_stub(program: &Path, arguments: &str) -> String {
    format!("#!/bin/sh\n# {MARKER}.\nexec {} one run --script \"$0\" {arguments}\n", quote_path(program))
}

/// Quotes a path for the shell.
fn quote_path(path: &Path) -> String {
    single_quoted(&path.to_string_lossy())
}

/// The default `pci.conf`. Like OpenNebula's own default, it reports no PCI devices.
const PCI: &str = "\
# Installed by stead one install. As pci.conf of OpenNebula's other drivers: which PCI devices VMs can be given, by lspci's
# vendor:device:class, and by address or name.
:filter: '0:0'
:short_address: []
:device_name: []
";

/// The default lxdrc. Upgrade and uninstall compare files with this text to detect edits.
pub const LXDRC: &str = "\
# Installed by stead one install. Keys are those of OpenNebula's LXD driver, and a few more.

# The console: command in the instance, pixels, seconds without a key (0: never ends).
:vnc:
  :command: /bin/login
  :width: 800
  :height: 600
  :timeout: 300
  # Consoles without a password on addresses that others can reach.
  #:allow_no_password: true

# Filesystem of volatile disks: ext4, xfs or btrfs.
:filesystem: ext4

# Where the datastores are on this host.
:datastore_location: /var/lib/one/datastores

# Seconds that an instance has to shut down.
:shutdown_timeout: 120

# Storage pool (driver dir) that instances are made in; otherwise the profile's, or the first that can be used.
#:storage_pool: default

# The engine's socket; otherwise it is looked for in the usual places.
#:socket: /var/lib/incus/unix.socket
";

/// Applies the steps and returns the changes. Running it again changes nothing. Stops at the first I/O error.
pub fn install(remotes: &Path, steps: &[Step]) -> Result<Vec<Change>, InstallError> {
    let mut changed: Vec<Change> = migrate::upgrade(remotes)?.into_iter().map(Change::Installed).collect();
    for step in steps {
        let path = remotes.join(step.path());
        let parent = path.parent().unwrap_or(remotes);
        let done = match step {
            Step::Configuration { text, .. } => {
                !path.exists() && {
                    fs::create_dir_all(parent).at("create", parent)?;
                    write(&path, text, 0o644)?;
                    true
                }
            }
            Step::Script { text, .. } => {
                let same = fs::read_to_string(&path).is_ok_and(|t| t == *text)
                    && fs::metadata(&path).is_ok_and(|m| m.permissions().mode() & 0o777 == 0o755);
                !same && {
                    fs::create_dir_all(parent).at("create", parent)?;
                    back_up(remotes, step.path())?;
                    write(&path, text, 0o755)?;
                    true
                }
            }
            Step::Directory { .. } => {
                !path.is_dir() && {
                    fs::create_dir_all(&path).at("create", &path)?;
                    true
                }
            }
            Step::Backup { path } => {
                if let Some(to) = back_up(remotes, path)? {
                    changed.push(Change::BackedUp { from: remotes.join(path), to });
                }
                false
            }
            Step::Link { to, .. } => {
                !path.exists() && {
                    fs::create_dir_all(parent).at("create", parent)?;
                    // Replace a dangling symlink, which is left over from a release that had the file elsewhere.
                    if path.is_symlink() {
                        fs::remove_file(&path).at("remove", &path)?;
                    }
                    // Use a relative link, because OpenNebula copies the remotes to a different path on each host.
                    let up: PathBuf =
                        step.path().parent().into_iter().flat_map(Path::components).map(|_| "..").collect();
                    symlink(up.join(to), &path).at("link", &path)?;
                    true
                }
            }
        };
        if done {
            changed.push(Change::Installed(path));
        }
    }
    Ok(changed)
}

/// Removes everything that [`install`] created in either layout, restores the backups, and returns the removed paths.
/// Stops at the first I/O error.
pub fn uninstall(remotes: &Path) -> Result<Vec<PathBuf>, InstallError> {
    let mut removed = Vec::new();
    for step in migrate::steps().into_iter().chain(LAYOUTS.into_iter().flat_map(all_steps)) {
        let path = remotes.join(step.path());
        if step.is_installed(remotes) {
            fs::remove_file(&path).at("remove", &path)?;
            removed.push(path.clone());
        }
        let backup = remotes.join(BACKUP_DIR).join(step.path());
        if backup.symlink_metadata().is_ok() && path.symlink_metadata().is_err() {
            let parent = path.parent().unwrap_or(remotes);
            fs::create_dir_all(parent).and_then(|()| fs::rename(&backup, &path)).at("restore", &path)?;
        }
        // Remove directories that are now empty.
        for emptied in [&path.join("x"), &path, &backup] {
            let mut directory = emptied.parent();
            while let Some(d) = directory.filter(|d| *d != remotes && fs::remove_dir(d).is_ok()) {
                directory = d.parent();
            }
        }
    }
    Ok(removed)
}

/// Returns every step that an installation with this layout could contain.
fn all_steps(layout: Layout) -> Vec<Step> {
    let sources = layout.shared().iter().map(|s| (*s, s.path_for(REFERENCES[0]))).collect();
    plan(Path::new("stead"), &Inspection { layout, sources, warnings: Vec::new() })
}

/// Moves a file to the backup directory, unless Stead installed it. Returns the new path.
fn back_up(remotes: &Path, path: &Path) -> Result<Option<PathBuf>, InstallError> {
    let at = remotes.join(path);
    let is_stead_file = fs::read_to_string(&at).is_ok_and(|t| t.contains(MARKER));
    if is_stead_file || at.symlink_metadata().is_err() {
        return Ok(None);
    }
    let backup = remotes.join(BACKUP_DIR).join(path);
    let parent = backup.parent().unwrap_or(remotes);
    fs::create_dir_all(parent).at("create", parent)?;
    fs::rename(&at, &backup).at("back up", at)?;
    Ok(Some(backup))
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), PathError> {
    let temporary =
        path.with_file_name(format!(".{}.new", path.file_name().unwrap_or_default().to_string_lossy()));
    fs::write(&temporary, text)
        .and_then(|()| fs::set_permissions(&temporary, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::rename(&temporary, path))
        .at("write", path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(root: &Path) -> Vec<String> {
        let mut found = Vec::new();
        let mut directories = vec![root.to_owned()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).unwrap().flatten() {
                if entry.file_type().unwrap().is_dir() {
                    directories.push(entry.path());
                } else {
                    found.push(entry.path().strip_prefix(root).unwrap().display().to_string());
                }
            }
        }
        found.sort();
        found
    }

    /// Lists the executables in a probe directory. OpenNebula runs all of them, in name order.
    fn executables(probes: &Path) -> Vec<String> {
        let is_run = |path: &String| {
            fs::metadata(probes.join(path)).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0)
        };
        tree(probes).into_iter().filter(is_run).collect()
    }
    fn script(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fn contents(root: &Path) -> Vec<(String, String)> {
        tree(root).into_iter().map(|p| (p.clone(), fs::read_to_string(root.join(&p)).unwrap())).collect()
    }

    /// Creates a remotes directory the way a release's `install.sh` does, with a real copy of each file per hypervisor.
    fn release(root: &Path, version: &str) -> Layout {
        let (layout, lxd) = match version {
            "5.8" | "5.10" => (Layout::Flat, true),
            "5.12" | "6.6" => (Layout::Grouped, true),
            _ => (Layout::Grouped, false),
        };
        script(&root.join(layout.entry_point()), "OpenNebula's");
        let hypervisors: &[&str] = if lxd { &["kvm", "lxd"] } else { &["kvm", "lxc"] };
        for hypervisor in hypervisors {
            for shared in layout.shared() {
                if shared.required || version == "5.10" || version == "7.4" {
                    script(&root.join(shared.path_for(hypervisor)), shared.file);
                }
            }
        }
        if lxd {
            for file in layout.replaced() {
                script(&root.join("im/lxd-probes.d").join(file), "OpenNebula's");
            }
            script(&root.join("vmm/lxd/deploy"), "OpenNebula's");
            if layout == Layout::Flat {
                script(&root.join("im/lxd-probes.d/poll.sh"), "OpenNebula's");
            }
        }
        script(&root.join("vmm/kvm/deploy"), "KVM's");
        layout
    }

    #[test]
    fn install_avoids_duplicate_probes_and_uninstall_restores_every_layout() {
        for version in ["5.8", "5.10", "5.12", "6.6", "6.10", "7.4"] {
            let remotes = tempfile::tempdir().unwrap();
            let root = remotes.path();
            let layout = release(root, version);
            let before = contents(root);

            let found = inspect(root).unwrap();
            assert_eq!(found.layout, layout, "{version}");
            let steps = plan(Path::new("/usr/bin/stead"), &found);
            let changed = install(root, &steps).unwrap();
            assert!(changed.len() > 2 * SCRIPTS.len());
            // Files that were backed up must not be reported as installed.
            for change in &changed {
                match change {
                    Change::Installed(path) => assert!(path.exists(), "{version}: {}", path.display()),
                    Change::BackedUp { from, to } => assert!(!from.exists() && to.exists()),
                }
            }
            let installed = contents(root);
            assert_eq!(install(root, &steps).unwrap(), Vec::new(), "a second install must change nothing");
            assert_eq!(contents(root), installed);
            // Both drivers run the same probes, and none of OpenNebula's replaced probes remain.
            let probes = executables(&root.join("im/lxd-probes.d"));
            assert_eq!(probes, executables(&root.join("im/incus-probes.d")), "{version}");
            let shared: Vec<&str> = found.sources.iter().map(|(s, _)| s.file).collect();
            let stead_probes: Vec<&String> =
                probes.iter().filter(|p| !shared.contains(&p.as_str())).collect();
            assert_eq!(stead_probes.len(), layout.stead_probes().len(), "{version}: {stead_probes:?}");
            for probe in stead_probes {
                let text = fs::read_to_string(root.join("im/lxd-probes.d").join(probe)).unwrap();
                assert!(text.contains(MARKER), "{probe} was not installed by Stead");
            }
            assert_eq!(probes.iter().any(|p| p.contains("nfs_automounted")), version == "7.4");
            for driver in ["lxd", "incus"] {
                assert_eq!(
                    executables(&root.join(format!("im/{driver}.d"))).len(),
                    2,
                    "{version}: the monitoring client must have two files"
                );
                assert!(root.join(format!("etc/im/{driver}-probes.d/pci.conf")).exists());
                assert!(root.join(format!("etc/vmm/{driver}/lxdrc")).exists());
                for directory in layout.directories() {
                    assert!(
                        root.join(format!("im/{driver}-probes.d")).join(directory).is_dir(),
                        "{directory}"
                    );
                }
            }
            // Upgrading OpenNebula reinstalls its own scripts.
            if root.join("before-stead/vmm/lxd/deploy").exists() {
                script(&root.join("vmm/lxd/deploy"), "OpenNebula's, newer");
                assert_eq!(install(root, &steps).unwrap(), [Change::Installed(root.join("vmm/lxd/deploy"))]);
                script(&root.join("before-stead/vmm/lxd/deploy"), "OpenNebula's");
            }
            // Uninstall keeps a configuration file that was edited.
            fs::write(root.join("etc/vmm/lxd/lxdrc"), ":vnc:\n").unwrap();
            for _ in 0..2 {
                uninstall(root).unwrap();
            }
            assert_eq!(fs::read_to_string(root.join("etc/vmm/lxd/lxdrc")).unwrap(), ":vnc:\n");
            fs::remove_dir_all(root.join("etc")).unwrap();
            assert_eq!(contents(root), before, "{version}");
        }
    }

    #[test]
    fn missing_required_file_is_an_error() {
        let remotes = tempfile::tempdir().unwrap();
        let root = remotes.path();
        assert!(inspect(root).unwrap_err().to_string().contains("is not an OpenNebula remotes directory"));
        for version in ["5.8", "7.4"] {
            let remotes = tempfile::tempdir().unwrap();
            let root = remotes.path();
            let layout = release(root, version);
            for shared in layout.shared() {
                // The file only needs to exist in one hypervisor's directory.
                fs::remove_file(root.join(shared.path_for("kvm"))).unwrap_or_default();
                let other = root.join(shared.path_for("lxc"));
                assert_eq!(
                    inspect(root).is_ok(),
                    !shared.required || other.exists(),
                    "{version}: {}",
                    shared.file
                );
                fs::remove_file(other).unwrap_or_default();
                match inspect(root) {
                    Ok(_) => assert!(!shared.required, "{version}: {}", shared.file),
                    Err(error) => assert!(error.to_string().contains(shared.file), "{error}"),
                }
                script(&root.join(shared.path_for("kvm")), shared.file);
            }
        }
    }

    #[test]
    fn an_installation_of_the_first_release_is_upgraded_and_removed() {
        for upgrade in [true, false] {
            let remotes = tempfile::tempdir().unwrap();
            let root = remotes.path();
            for file in ["date.sh", "monitord-client-shepherd.sh"] {
                script(&root.join("im/common.d").join(file), file);
            }
            let beacon = root.join("im/lxd-probes.d/host/beacon");
            // A symlink that the administrator created.
            script(&root.join("im/site/version.sh"), "site");
            fs::create_dir_all(beacon.join("../system")).unwrap();
            symlink("../../../site/version.sh", beacon.join("../system/version.sh")).unwrap();
            let before = contents(root);

            script(&beacon.join("../system/stead-host-system.sh"), &stub(Path::new("/old"), "host-system"));
            for file in ["date.sh", "monitord-client-shepherd.sh"] {
                symlink(Path::new("../../../../im/common.d").join(file), beacon.join(file)).unwrap();
            }
            let old: Vec<&str> =
                LXDRC.split("\n\n").filter(|part| !part.contains("shutdown_timeout")).collect();
            script(&root.join("etc/vmm/lxd/lxdrc"), &old.join("\n\n"));
            if upgrade {
                let found = inspect(root).unwrap();
                assert!(found.warnings.iter().any(|warning| warning.contains("pci.rb")), "{found:?}");
                install(root, &plan(Path::new("/new"), &found)).unwrap();
                assert_eq!(executables(&beacon), ["date.sh"]);
                assert_eq!(fs::read_to_string(root.join("etc/vmm/lxd/lxdrc")).unwrap(), LXDRC);
                assert!(!contents(root).iter().any(|(_, text)| text.contains("'/old'")));
            }
            uninstall(root).unwrap();
            assert_eq!(contents(root), before);
        }
    }

    #[test]
    fn stubs_forward_arguments() {
        insta::assert_snapshot!(stub(Path::new("/opt/it's/stead"), "deploy"), @r#"
        #!/bin/sh
        # Installed by stead one install.
        exec '/opt/it'\''s/stead' one run --script "$0" deploy "$@"
        "#);
        // Probe stubs drop the arguments that the monitoring client passes.
        insta::assert_snapshot!(probe_stub(Path::new("/usr/bin/stead"), "poll -t"), @r#"
        #!/bin/sh
        # Installed by stead one install.
        exec '/usr/bin/stead' one run --script "$0" poll -t
        "#);
        assert_eq!(crate::lxdrc::parse("lxdrc", LXDRC).unwrap(), (crate::lxdrc::Lxdrc::default(), vec![]));
    }
}
