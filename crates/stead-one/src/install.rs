//! Installs the driver's scripts and probes in OpenNebula's remotes, and removes them again.
//!
//! OpenNebula copies the remotes to its hosts, following links, so a script is three lines that call this program,
//! which is installed on the hosts itself. Files that were there before are moved to a directory of their own,
//! because OpenNebula runs every executable in a directory of probes, and restored by [`uninstall`]. A file that was
//! changed after the installation is kept. Source of the layouts: `install.sh` of OpenNebula 5.8 to 7.4, which gives
//! each hypervisor its own copies of what it shares with others.

mod legacy;

use crate::{engine::Driver, monitor::Probe, quoting::single_quoted, scripts::SCRIPTS};
use serde::Serialize;
use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};
use stead_model::{Failure, FailureKind};
use stead_os::{PathContext, PathError};

/// In every file of ours; a file without it is somebody else's.
const MARK: &str = "Installed by stead one install";
/// Directory of the remotes for files that were there before, under their old paths.
const KEPT: &str = "before-stead";
/// Hypervisors whose probes are linked to; the first one that has a probe is used. Every release has KVM's.
const REFERENCES: [&str; 3] = ["kvm", "lxc", "qemu"];

/// Where a release has its probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// 5.8 and 5.10: all in `im/<driver>-probes.d`.
    Flat,
    /// 5.12 and later: below `im/<driver>-probes.d/{host,vm}/`.
    Grouped,
}

const LAYOUTS: [Layout; 2] = [Layout::Grouped, Layout::Flat];

/// What was found in the remotes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    layout: Layout,
    /// The shared files of OpenNebula that were found, each with its path below the remotes.
    sources: Vec<(Shared, PathBuf)>,
    /// What is missing or unexpected, and does not prevent the installation.
    pub warnings: Vec<String>,
}

/// One file, link or directory of the installation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    /// A script.
    Script {
        /// Below the remotes.
        path: PathBuf,
        /// Its text.
        text: String,
    },
    /// A link to a script of OpenNebula, unless the path exists.
    Link {
        /// Below the remotes.
        path: PathBuf,
        /// Where it leads, below the remotes.
        to: PathBuf,
    },
    /// An empty directory of probes: OpenNebula's client ends if it is missing.
    Directory {
        /// Below the remotes.
        path: PathBuf,
    },
    /// A probe of OpenNebula that ours replaces. With both, every value would be reported twice, and a probe for a
    /// missing engine would make its whole group fail.
    Aside {
        /// Below the remotes.
        path: PathBuf,
    },
    /// A configuration; an existing one is kept.
    Configuration {
        /// Below the remotes.
        path: PathBuf,
        /// Its text.
        text: String,
    },
}

impl Step {
    fn path(&self) -> &Path {
        match self {
            Self::Script { path, .. }
            | Self::Link { path, .. }
            | Self::Directory { path }
            | Self::Aside { path }
            | Self::Configuration { path, .. } => path,
        }
    }

    /// Whether the file at this step's path was installed by any release, and may be removed.
    fn is_installed(&self, remotes: &Path) -> bool {
        let path = remotes.join(self.path());
        match self {
            Self::Script { .. } => fs::read_to_string(&path).is_ok_and(|t| t.contains(MARK)),
            // A changed configuration is its administrator's.
            Self::Configuration { text, .. } => fs::read_to_string(&path).is_ok_and(|t| t == *text),
            // So is a link to anything but a file of the same name among OpenNebula's probes.
            Self::Link { .. } => fs::read_link(&path).is_ok_and(|target| {
                let mut below =
                    target.iter().skip_while(|part| *part == "..").filter_map(|part| part.to_str());
                let is_source = |directory: &str| {
                    legacy::SOURCES.contains(&directory)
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
            Self::Directory { .. } | Self::Aside { .. } => false,
        }
    }
}

/// What an installation changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// This file was installed.
    Installed(PathBuf),
    /// This file of OpenNebula was moved.
    SetAside {
        /// Where it was.
        from: PathBuf,
        /// Where it is.
        to: PathBuf,
    },
}

/// The remotes cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// A file or directory.
    #[error(transparent)]
    File(#[from] PathError),
    /// Not the remotes of a known release.
    #[error(
        "{} is not OpenNebula's remotes: it has neither im/run_monitord_client (5.12 and later) nor im/run_probes (5.8, 5.10)",
        .0.display()
    )]
    NoRemotes(PathBuf),
    /// Without it the host has no monitoring.
    #[error(
        "{} has no {file} below im/{{{}}}{suffix}, to which the driver's has to be linked: install the remotes of \
         OpenNebula's KVM driver (package opennebula) again",
        .remotes.display(), REFERENCES.join(",")
    )]
    Missing {
        /// The remotes.
        remotes: PathBuf,
        /// Which file.
        file: &'static str,
        /// The kind of directory it has to be in.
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
struct Shared {
    /// `-probes.d` or `.d`: the directory, after the driver's name.
    suffix: &'static str,
    /// Below it.
    file: &'static str,
    /// Whether each release of the layout has it.
    always: bool,
}

const fn probe(file: &'static str) -> Shared {
    Shared { suffix: "-probes.d", file, always: true }
}
/// A probe that only later releases of a layout have.
const fn later(file: &'static str) -> Shared {
    Shared { suffix: "-probes.d", file, always: false }
}
/// A file of the client that runs the probes.
const fn client(file: &'static str) -> Shared {
    Shared { suffix: ".d", file, always: true }
}

impl Layout {
    /// The program that OpenNebula starts monitoring with.
    fn starter(self) -> &'static str {
        match self {
            Self::Flat => "im/run_probes",
            Self::Grouped => "im/run_monitord_client",
        }
    }
    /// OpenNebula's files for what this driver does not report. The shepherd of 5.12 and later is left out: it ends
    /// the clients of one hypervisor by a file that nothing writes.
    fn shared(self) -> &'static [Shared] {
        match self {
            Self::Flat => {
                const {
                    &[
                        probe("collectd-client-shepherd.sh"),
                        probe("monitor_ds.sh"),
                        later("numa.rb"),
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
                        later("host/system/clean_db.rb"),
                        later("host/system/nfs_automounted.rb"),
                        probe("host/monitor/numa_usage.rb"),
                        later("host/monitor/prediction.sh"),
                        probe("vm/monitor/monitor_ds_vm.rb"),
                        client("monitord-client.rb"),
                        client("monitord-client_control.sh"),
                    ]
                }
            }
        }
    }
    /// OpenNebula's probes for its LXD driver that ours replace.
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
    /// Our probes: file, and words for `stead one run`.
    fn own(self) -> Vec<(PathBuf, &'static str)> {
        match self {
            Self::Flat => [
                ("stead-system.sh", "host-system"),
                ("stead-usage.sh", "host-usage"),
                ("stead-remains.sh", "vm-remains"),
                // All VMs at once, in place of OpenNebula's own probe.
                ("poll.sh", "poll -t"),
            ]
            .map(|(file, probe)| (PathBuf::from(file), probe))
            .into(),
            Self::Grouped => {
                let ours = Probe::ALL.into_iter();
                ours.map(|(_, dir, name)| (Path::new(dir).join(format!("stead-{name}.sh")), name)).collect()
            }
        }
    }
    /// Directories that the client requires: snapshots since 6.0, commands in VMs since 7.4.
    fn directories(self) -> &'static [&'static str] {
        match self {
            Self::Flat => &[],
            Self::Grouped => &["vm/execution", "vm/snapshot"],
        }
    }
}

impl Shared {
    fn below(&self, driver: &str) -> PathBuf {
        Path::new("im").join(format!("{driver}{}", self.suffix)).join(self.file)
    }
}

/// Detects the layout of the remotes, and finds OpenNebula's shared files in them.
///
/// # Errors
/// They belong to no known release, or lack a file that every release has. An existing installation can always be
/// upgraded: the first release checked neither.
pub fn look(remotes: &Path) -> Result<Found, InstallError> {
    let installed = LAYOUTS.into_iter().find(|layout| {
        let probes = remotes.join("im/lxd-probes.d");
        layout
            .own()
            .iter()
            .any(|(file, _)| fs::read_to_string(probes.join(file)).is_ok_and(|t| t.contains(MARK)))
    });
    let layout = detect(remotes).or(installed).ok_or_else(|| InstallError::NoRemotes(remotes.to_owned()))?;
    let found = look_as(remotes, layout);
    let is_missing = |shared: &&Shared| shared.always && !found.sources.iter().any(|(s, _)| s == *shared);
    match layout.shared().iter().find(is_missing).filter(|_| installed.is_none()) {
        Some(Shared { file, suffix, .. }) => {
            Err(InstallError::Missing { remotes: remotes.to_owned(), file, suffix })
        }
        None => Ok(found),
    }
}

/// Finds OpenNebula's shared files for a given layout. Anything unexpected is only a warning.
pub fn look_as(remotes: &Path, layout: Layout) -> Found {
    let mut found = Found { layout, sources: Vec::new(), warnings: Vec::new() };
    if let Some(detected) = detect(remotes).filter(|detected| *detected != layout) {
        let starter = detected.starter();
        found
            .warnings
            .push(format!("the remotes have {starter}, which does not run probes in the chosen layout"));
    }
    for shared in layout.shared() {
        let name = Path::new(shared.file).file_name().unwrap_or_default();
        let paths = REFERENCES.iter().map(|driver| shared.below(driver));
        let mut paths =
            paths.chain(legacy::SOURCES.map(|directory| Path::new("im").join(directory).join(name)));
        match paths.find(|path| remotes.join(path).is_file()) {
            Some(path) => found.sources.push((*shared, path)),
            None if shared.always => {
                found.warnings.push(format!("OpenNebula's {} was not found, and is not linked", shared.file));
            }
            None => {}
        }
    }
    found
}

fn detect(remotes: &Path) -> Option<Layout> {
    LAYOUTS.into_iter().find(|layout| remotes.join(layout.starter()).exists())
}

/// Everything to install. `program` is the path of this program on the hosts.
pub fn plan(program: &Path, found: &Found) -> Vec<Step> {
    let layout = found.layout;
    let mut steps = Vec::new();
    for driver in [Driver::Lxd, Driver::Incus] {
        let vmm = Path::new("vmm").join(driver.name());
        for script in SCRIPTS {
            let path = vmm.join(script.name);
            steps.push(Step::Script { path, text: stub(program, script.name) });
        }
        let im = Path::new("im").join(format!("{}-probes.d", driver.name()));
        for (file, words) in layout.own() {
            steps.push(Step::Script { path: im.join(file), text: probe_stub(program, words) });
        }
        steps.extend(layout.replaced().iter().map(|file| Step::Aside { path: im.join(file) }));
        steps.extend(layout.directories().iter().map(|d| Step::Directory { path: im.join(d) }));
        for (shared, to) in &found.sources {
            steps.push(Step::Link { path: shared.below(driver.name()), to: to.clone() });
        }
        // Without it OpenNebula's probe of PCI devices fails, and with that probe its whole group.
        let path = Path::new("etc/im").join(format!("{}-probes.d", driver.name())).join("pci.conf");
        steps.push(Step::Configuration { path, text: PCI.to_owned() });
        let path = Path::new("etc/vmm").join(driver.name()).join("lxdrc");
        steps.push(Step::Configuration { path, text: LXDRC.to_owned() });
    }
    steps
}

/// A script: arguments are passed on as they are. The program derives the driver from `$0`.
fn stub(program: &Path, name: &str) -> String {
    format!("#!/bin/sh\n# {MARK}.\nexec {} one run --script \"$0\" {name} \"$@\"\n", word(program))
}

/// A probe: `run_probes` of 5.8 and the client of later releases pass their own arguments, which are dropped.
fn probe_stub(program: &Path, words: &str) -> String {
    format!("#!/bin/sh\n# {MARK}.\nexec {} one run --script \"$0\" {words}\n", word(program))
}

/// A path as a word of the shell.
fn word(path: &Path) -> String {
    single_quoted(&path.to_string_lossy())
}

/// The PCI devices reported to OpenNebula: none, as in its own file.
const PCI: &str = "\
# Installed by stead one install. As pci.conf of OpenNebula's other drivers: which PCI devices VMs can be given, by lspci's
# vendor:device:class, and by address or name.
:filter: '0:0'
:short_address: []
:device_name: []
";

/// The configuration as it is installed.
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

/// Carries out a plan and returns what it changed. A second run changes nothing.
///
/// # Errors
/// The first file that cannot be written.
pub fn install(remotes: &Path, steps: &[Step]) -> Result<Vec<Change>, InstallError> {
    let mut changed: Vec<Change> = legacy::upgrade(remotes)?.into_iter().map(Change::Installed).collect();
    for step in steps {
        let path = remotes.join(step.path());
        let parent = path.parent().unwrap_or(remotes);
        let done = match step {
            Step::Configuration { text, .. } => {
                !path.exists() && {
                    fs::create_dir_all(parent).at("make", parent)?;
                    write(&path, text, 0o644)?;
                    true
                }
            }
            Step::Script { text, .. } => {
                let same = fs::read_to_string(&path).is_ok_and(|t| t == *text)
                    && fs::metadata(&path).is_ok_and(|m| m.permissions().mode() & 0o777 == 0o755);
                !same && {
                    fs::create_dir_all(parent).at("make", parent)?;
                    keep(remotes, step.path())?;
                    write(&path, text, 0o755)?;
                    true
                }
            }
            Step::Directory { .. } => {
                !path.is_dir() && {
                    fs::create_dir_all(&path).at("make", &path)?;
                    true
                }
            }
            Step::Aside { path } => {
                if let Some(to) = keep(remotes, path)? {
                    changed.push(Change::SetAside { from: remotes.join(path), to });
                }
                false
            }
            Step::Link { to, .. } => {
                !path.exists() && {
                    fs::create_dir_all(parent).at("make", parent)?;
                    // A dangling link is from a release that had the file elsewhere.
                    if path.is_symlink() {
                        fs::remove_file(&path).at("remove", &path)?;
                    }
                    // Relative, because the remotes are copied as a whole.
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

/// Removes what [`install`] installed, in either layout, and returns what it removed.
///
/// # Errors
/// The first file that cannot be removed.
pub fn uninstall(remotes: &Path) -> Result<Vec<PathBuf>, InstallError> {
    let mut removed = Vec::new();
    for step in legacy::steps().into_iter().chain(LAYOUTS.into_iter().flat_map(everything)) {
        let path = remotes.join(step.path());
        if step.is_installed(remotes) {
            fs::remove_file(&path).at("remove", &path)?;
            removed.push(path.clone());
        }
        let kept = remotes.join(KEPT).join(step.path());
        if kept.symlink_metadata().is_ok() && path.symlink_metadata().is_err() {
            let parent = path.parent().unwrap_or(remotes);
            fs::create_dir_all(parent).and_then(|()| fs::rename(&kept, &path)).at("put back", &path)?;
        }
        // Removes the directories that are empty now.
        for emptied in [&path.join("x"), &path, &kept] {
            let mut directory = emptied.parent();
            while let Some(d) = directory.filter(|d| *d != remotes && fs::remove_dir(d).is_ok()) {
                directory = d.parent();
            }
        }
    }
    Ok(removed)
}

/// Every step that an installation in this layout can have.
fn everything(layout: Layout) -> Vec<Step> {
    let sources = layout.shared().iter().map(|s| (*s, s.below(REFERENCES[0]))).collect();
    plan(Path::new("stead"), &Found { layout, sources, warnings: Vec::new() })
}

/// Moves a file that is not ours out of the way, and returns its new path.
fn keep(remotes: &Path, path: &Path) -> Result<Option<PathBuf>, InstallError> {
    let at = remotes.join(path);
    let ours = fs::read_to_string(&at).is_ok_and(|t| t.contains(MARK));
    if ours || at.symlink_metadata().is_err() {
        return Ok(None);
    }
    let kept = remotes.join(KEPT).join(path);
    let parent = kept.parent().unwrap_or(remotes);
    fs::create_dir_all(parent).at("make", parent)?;
    fs::rename(&at, &kept).at("keep", at)?;
    Ok(Some(kept))
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), PathError> {
    let beside =
        path.with_file_name(format!(".{}.new", path.file_name().unwrap_or_default().to_string_lossy()));
    fs::write(&beside, text)
        .and_then(|()| fs::set_permissions(&beside, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::rename(&beside, path))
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

    /// What OpenNebula runs of a directory of probes: every executable, by name.
    fn run(probes: &Path) -> Vec<String> {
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

    /// The remotes as a release's `install.sh` lays them out: a hypervisor has files, not links.
    fn release(root: &Path, version: &str) -> Layout {
        let (layout, lxd) = match version {
            "5.8" | "5.10" => (Layout::Flat, true),
            "5.12" | "6.6" => (Layout::Grouped, true),
            _ => (Layout::Grouped, false),
        };
        script(&root.join(layout.starter()), "OpenNebula's");
        let hypervisors: &[&str] = if lxd { &["kvm", "lxd"] } else { &["kvm", "lxc"] };
        for hypervisor in hypervisors {
            for shared in layout.shared() {
                if shared.always || version == "5.10" || version == "7.4" {
                    script(&root.join(shared.below(hypervisor)), shared.file);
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
    fn in_every_releases_layout_one_probe_tells_each_thing_and_what_is_installed_goes_without_a_trace() {
        for version in ["5.8", "5.10", "5.12", "6.6", "6.10", "7.4"] {
            let remotes = tempfile::tempdir().unwrap();
            let root = remotes.path();
            let layout = release(root, version);
            let before = contents(root);

            let found = look(root).unwrap();
            assert_eq!(found.layout, layout, "{version}");
            let steps = plan(Path::new("/usr/bin/stead"), &found);
            let changed = install(root, &steps).unwrap();
            assert!(changed.len() > 2 * SCRIPTS.len());
            // What is set aside is not called installed.
            for change in &changed {
                match change {
                    Change::Installed(path) => assert!(path.exists(), "{version}: {}", path.display()),
                    Change::SetAside { from, to } => assert!(!from.exists() && to.exists()),
                }
            }
            let installed = contents(root);
            assert_eq!(install(root, &steps).unwrap(), Vec::new(), "twice is once");
            assert_eq!(contents(root), installed);
            // Both drivers run the same probes, and no two of them tell the same.
            let probes = run(&root.join("im/lxd-probes.d"));
            assert_eq!(probes, run(&root.join("im/incus-probes.d")), "{version}");
            let shared: Vec<&str> = found.sources.iter().map(|(s, _)| s.file).collect();
            let ours: Vec<&String> = probes.iter().filter(|p| !shared.contains(&p.as_str())).collect();
            assert_eq!(ours.len(), layout.own().len(), "{version}: {ours:?}");
            for probe in ours {
                let text = fs::read_to_string(root.join("im/lxd-probes.d").join(probe)).unwrap();
                assert!(text.contains(MARK), "{probe} is OpenNebula's");
            }
            assert_eq!(probes.iter().any(|p| p.contains("nfs_automounted")), version == "7.4");
            for driver in ["lxd", "incus"] {
                assert_eq!(run(&root.join(format!("im/{driver}.d"))).len(), 2, "{version}: the client");
                assert!(root.join(format!("etc/im/{driver}-probes.d/pci.conf")).exists());
                assert!(root.join(format!("etc/vmm/{driver}/lxdrc")).exists());
                for wanted in layout.directories() {
                    assert!(root.join(format!("im/{driver}-probes.d")).join(wanted).is_dir(), "{wanted}");
                }
            }
            // An upgrade of OpenNebula puts its own back.
            if root.join("before-stead/vmm/lxd/deploy").exists() {
                script(&root.join("vmm/lxd/deploy"), "OpenNebula's, newer");
                assert_eq!(install(root, &steps).unwrap(), [Change::Installed(root.join("vmm/lxd/deploy"))]);
                script(&root.join("before-stead/vmm/lxd/deploy"), "OpenNebula's");
            }
            // A configuration that was changed is its administrator's.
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
    fn what_cannot_be_linked_is_an_error() {
        let remotes = tempfile::tempdir().unwrap();
        let root = remotes.path();
        assert!(look(root).unwrap_err().to_string().contains("is not OpenNebula's remotes"));
        for version in ["5.8", "7.4"] {
            let remotes = tempfile::tempdir().unwrap();
            let root = remotes.path();
            let layout = release(root, version);
            for shared in layout.shared() {
                // One hypervisor that has it is enough.
                fs::remove_file(root.join(shared.below("kvm"))).unwrap_or_default();
                let other = root.join(shared.below("lxc"));
                assert_eq!(
                    look(root).is_ok(),
                    !shared.always || other.exists(),
                    "{version}: {}",
                    shared.file
                );
                fs::remove_file(other).unwrap_or_default();
                match look(root) {
                    Ok(_) => assert!(!shared.always, "{version}: {}", shared.file),
                    Err(error) => assert!(error.to_string().contains(shared.file), "{error}"),
                }
                script(&root.join(shared.below("kvm")), shared.file);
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
            // The administrator's own link.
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
                let found = look(root).unwrap();
                assert!(found.warnings.iter().any(|warning| warning.contains("pci.rb")), "{found:?}");
                install(root, &plan(Path::new("/new"), &found)).unwrap();
                assert_eq!(run(&beacon), ["date.sh"]);
                assert_eq!(fs::read_to_string(root.join("etc/vmm/lxd/lxdrc")).unwrap(), LXDRC);
                assert!(!contents(root).iter().any(|(_, text)| text.contains("'/old'")));
            }
            uninstall(root).unwrap();
            assert_eq!(contents(root), before);
        }
    }

    #[test]
    fn stubs_pass_on_what_they_get() {
        insta::assert_snapshot!(stub(Path::new("/opt/it's/stead"), "deploy"), @r#"
        #!/bin/sh
        # Installed by stead one install.
        exec '/opt/it'\''s/stead' one run --script "$0" deploy "$@"
        "#);
        // Arguments of a probe are those of whoever runs all probes.
        insta::assert_snapshot!(probe_stub(Path::new("/usr/bin/stead"), "poll -t"), @r#"
        #!/bin/sh
        # Installed by stead one install.
        exec '/usr/bin/stead' one run --script "$0" poll -t
        "#);
        assert_eq!(crate::lxdrc::parse("lxdrc", LXDRC).unwrap(), (crate::lxdrc::Lxdrc::default(), vec![]));
    }
}
