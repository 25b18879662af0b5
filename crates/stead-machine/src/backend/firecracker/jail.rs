//! Confines Firecracker to a chroot and runs it as a dedicated user.
//!
//! Uses Firecracker's `jailer` if it is installed, and otherwise performs the same steps directly. [`Jail::plan`] has
//! no side effects. All mounts are private to the jailed process and disappear when it exits.

use super::{
    PROGRAM, api,
    api::{INITRD, KERNEL, RUN},
};
use crate::{
    MachineError,
    cgroup::Cgroups,
    layers,
    machine::{Machine, Owner},
};
use rustix::{
    fs::{CWD, FileType, Mode, makedev, mknodat},
    mount::{
        MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount,
        unmount,
    },
    process::{Signal, chdir, pivot_root},
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, set_no_new_privs},
};
use serde::Serialize;
use std::{
    fs,
    fs::{File, Permissions},
    io,
    io::{PipeReader, PipeWriter},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::{MetadataExt, PermissionsExt, chown},
            process::CommandExt,
        },
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
};
use stead_core::Bytes;
use stead_os::PathContext;
use stead_supervisor::{child::SupervisedChild, sys, sys::ChildSetup};

/// Memory that the jail may use in addition to the guest's memory. It covers Firecracker itself and the host's disk
/// buffers.
const MEMORY_OVERHEAD: Bytes = Bytes::mib(128);
/// The jail also gets one part in this many of the guest's memory. The host's page tables and KVM's need 1/512 each.
const PAGE_TABLE_DIVISOR: u64 = 128;
/// CPUs allowed on top of the guest's vCPUs.
const CPU_OVERHEAD: u32 = 1;
/// The device nodes that Firecracker opens, with major and minor numbers from Documentation/admin-guide/devices.txt.
/// Firecracker reads `/dev/urandom` to generate tokens for the metadata service.
const DEVICES: [(&str, u32, u32); 3] =
    [("dev/kvm", 10, 232), ("dev/net/tun", 10, 200), ("dev/urandom", 1, 9)];

/// A host file that is bind-mounted into the jail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct BindMount {
    from: PathBuf,
    to: String,
    read_only: bool,
}

impl BindMount {
    /// Returns whether this is a file of an image that only root can read. The jail gets a copy of it.
    fn is_private_blob(&self) -> bool {
        let is_private = self.from.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 == 0);
        self.read_only && is_private && layers::digest_of(&self.from).is_some()
    }
}

/// A fully resolved jail configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Jail {
    #[serde(flatten)]
    owner: Owner,
    /// The directory that becomes the process's root.
    root: PathBuf,
    files: Vec<BindMount>,
    #[serde(skip)]
    machine: PathBuf,
    #[serde(skip)]
    id: String,
    #[serde(skip)]
    program: PathBuf,
    #[serde(skip)]
    jailer: Option<PathBuf>,
}

impl Jail {
    /// Returns the machine's jail, or `None` if it is not jailed. `program` is the Firecracker binary with symlinks
    /// resolved.
    pub(super) fn plan(vm: &Machine, program: &Path, jailer: Option<PathBuf>) -> Option<Self> {
        let owner = vm.extras.jail?;
        let bind = |from: &Path, to: &str, read_only| BindMount {
            from: from.to_owned(),
            to: to.to_owned(),
            read_only,
        };
        let mut files = Vec::from_iter(vm.kernel.as_ref().map(|kernel| bind(kernel, KERNEL, true)));
        files.extend(vm.initrd.as_ref().map(|initrd| bind(initrd, INITRD, true)));
        let drives = vm.drives.iter().enumerate();
        files.extend(drives.map(|(at, drive)| bind(&drive.path, &format!("drive{at}"), drive.read_only)));
        let id = api::id(vm);
        // Use the same directory layout as the jailer.
        let name = program.file_name().unwrap_or(PROGRAM.name.as_ref());
        let root = Self::base_dir(&vm.dir).join(name).join(&id).join("root");
        Some(Self { owner, root, files, machine: vm.dir.clone(), id, program: program.to_owned(), jailer })
    }

    fn base_dir(machine: &Path) -> PathBuf {
        machine.join("jail")
    }

    /// Checks that the jail's user can access those of the machine's files that are outside the machine's directory. On
    /// failure, the error explains how to grant access.
    pub(super) fn check(&self, vm: &Machine) -> Result<(), MachineError> {
        if !rustix::process::geteuid().is_root() {
            return Err(vm.unsupported("`jail` requires root: run the command as root, or without `jail`"));
        }
        let Owner { uid, gid } = self.owner;
        for BindMount { from, read_only, .. } in
            self.files.iter().filter(|file| !self.is_machine_file(&file.from) && !file.is_private_blob())
        {
            // Skip missing files. A later step either creates them or reports the error.
            let Ok(metadata) = from.metadata() else { continue };
            let shift = match (metadata.uid() == uid, metadata.gid() == gid) {
                (true, _) => 6,
                (false, true) => 3,
                (false, false) => 0,
            };
            let needed = if *read_only { 0o4 } else { 0o6 };
            if (metadata.mode() >> shift) & needed != needed {
                let access = if *read_only { "read" } else { "write" };
                return Err(vm.unsupported(format!(
                    "`jail`: user {uid} may not {access} {}: chown the file to a dedicated user and pass \
                     that user with `--jail=UID:GID`",
                    from.display(),
                )));
            }
        }
        Ok(())
    }

    /// Returns whether a file is inside the machine's directory. Such files are chowned to the jail's user.
    fn is_machine_file(&self, file: &Path) -> bool {
        file.starts_with(&self.machine)
    }

    /// Returns the command line that starts Firecracker in the jail.
    pub(super) fn command(&self, arguments: &[String]) -> Vec<String> {
        let Owner { uid, gid } = self.owner;
        let text = |path: &Path| path.display().to_string();
        let id = ["--id".to_owned(), self.id.clone()];
        let mut words = match &self.jailer {
            None => vec![text(&self.program_in_jail())],
            Some(jailer) => vec![
                text(jailer),
                "--exec-file".to_owned(),
                text(&self.program),
                "--uid".to_owned(),
                uid.to_string(),
                "--gid".to_owned(),
                gid.to_string(),
                "--chroot-base-dir".to_owned(),
                text(&Self::base_dir(&self.machine)),
            ],
        };
        words.extend(id);
        words.extend(self.jailer.is_some().then(|| "--".to_owned()));
        words.extend(arguments.iter().cloned());
        words
    }

    /// Returns the path of the Firecracker binary inside the jail.
    fn program_in_jail(&self) -> PathBuf {
        Path::new("/").join(self.program.file_name().unwrap_or(PROGRAM.name.as_ref()))
    }

    /// Starts Firecracker in the jail, and in the network namespace `netns` if one is given.
    pub(super) async fn start(
        self: Arc<Self>,
        arguments: &[String],
        streams: Streams,
        cgroups: &Cgroups,
        netns: Option<OwnedFd>,
    ) -> Result<VmmProcess, MachineError> {
        let guard = match &self.jailer {
            Some(_) => Some(guard().await?),
            None => None,
        };
        let pids = match &guard {
            Some(guard) => Some(File::open(format!("/proc/{}/ns/pid", guard.0.pid))?),
            None => None,
        };
        let words = self.command(arguments);
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .env_clear()
            .stdin(streams.input)
            .stdout(streams.output)
            .stderr(streams.messages);
        if self.jailer.is_none() {
            command.uid(self.owner.uid).gid(self.owner.gid);
        }
        let cgroups = cgroups.entrance()?;
        let setup = ChildSetup {
            die_with_parent: true,
            new_session: true,
            block_termination: true,
            cgroups,
            ..ChildSetup::default()
        };
        sys::prepare(&mut command, setup)?;
        let jail = Arc::clone(&self);
        let process = SupervisedChild::spawn_on_thread(move || -> Result<Child, MachineError> {
            netns.map_or(Ok(()), |netns| stead_network::netns::enter(netns.as_fd()))?;
            jail.mount_files()?;
            match pids {
                // The jailer sets up the chroot itself.
                Some(pids) => move_into_link_name_space(pids.as_fd(), Some(LinkNameSpaceType::ProcessID))
                    .map_err(io::Error::from)?,
                None => jail.enter()?,
            }
            command.spawn().map_err(|source| MachineError::Exec { exe: words[0].clone().into(), source })
        });
        Ok(VmmProcess { process: process.await?, _guard: guard })
    }

    /// Creates the jail directory and mounts the machine's files into it. The mounts are visible only to the calling
    /// thread and its children.
    fn mount_files(&self) -> Result<(), MachineError> {
        sys::unshare_thread(UnshareFlags::NEWNS)?;
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change("/", private).map_err(io::Error::from)?;
        let (top, Owner { uid, gid }) = (Self::base_dir(&self.machine), self.owner);
        let own = |path: &Path| chown(path, Some(uid), Some(gid)).at("change the owner of", path);
        if !top.exists() {
            fs::create_dir(&top).at("create", &top)?;
        }
        // Use a tmpfs so that device nodes work even if the machine's directory is mounted `nodev`.
        mount("none", &top, "tmpfs", MountFlags::NOSUID, c"mode=0755")
            .map_err(io::Error::from)
            .at("mount", &top)?;
        fs::create_dir_all(&self.root).at("create", &self.root)?;
        let run = self.root.join(RUN);
        fs::create_dir(&run).at("create", &run)?;
        let sockets = self.machine.join(RUN);
        for entry in fs::read_dir(&sockets).at("read", &sockets)?.flatten() {
            own(&entry.path())?;
        }
        own(&sockets)?;
        mount_bind(&sockets, &run).map_err(io::Error::from).at("mount", &run)?;
        for file in &self.files {
            self.bind_mount(&self.accessible(file)?, &file.to, file.read_only)?;
        }
        Ok(())
    }

    /// Returns the file to mount: a copy if it is private, and owned by the jail's user if it belongs to the machine.
    fn accessible(&self, file: &BindMount) -> Result<PathBuf, MachineError> {
        let mut path = file.from.clone();
        if file.is_private_blob() {
            path = self.machine.join(format!("jail-{}", file.to));
            stead_os::ignore_missing(fs::remove_file(&path)).at("remove", &path)?;
            fs::copy(&file.from, &path).at("copy", &file.from)?;
        }
        if self.is_machine_file(&path) {
            chown(&path, Some(self.owner.uid), Some(self.owner.gid)).at("change the owner of", &path)?;
        }
        Ok(path)
    }

    fn bind_mount(&self, from: &Path, to: &str, read_only: bool) -> Result<(), MachineError> {
        let to = self.root.join(to);
        File::create(&to).at("create", &to)?;
        mount_bind(from, &to).map_err(io::Error::from).at("mount", from)?;
        if read_only {
            let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID;
            mount_remount(&to, flags, c"").map_err(io::Error::from).at("remount as read-only", from)?;
        }
        Ok(())
    }

    /// Creates the device nodes and makes the jail the root directory of the calling thread and its children.
    fn enter(&self) -> Result<(), MachineError> {
        let (root, Owner { uid, gid }) = (&self.root, self.owner);
        self.bind_mount(&self.program, &self.program_in_jail().to_string_lossy()[1..], true)?;
        let net = root.join("dev/net");
        fs::create_dir_all(&net).at("create", &net)?;
        for (name, major, minor) in DEVICES {
            let device = root.join(name);
            mknodat(CWD, &device, FileType::CharacterDevice, Mode::RUSR | Mode::WUSR, makedev(major, minor))
                .map_err(io::Error::from)
                .at("create", &device)?;
            chown(&device, Some(uid), Some(gid)).at("change the owner of", &device)?;
        }
        fs::set_permissions(root, Permissions::from_mode(0o755)).at("set the permissions of", root)?;
        let step = |done: rustix::io::Result<()>| done.map_err(io::Error::from).at("enter", root);
        // The new root must be a mount point. Bind it recursively to keep the mounts inside it.
        step(rustix::mount::mount_bind_recursive(root, root))?;
        step(chdir(root))?;
        // Stack the old root on the new one, then detach it (see pivot_root(2)).
        step(pivot_root(".", "."))?;
        step(unmount(".", UnmountFlags::DETACH))?;
        step(chdir("/"))?;
        step(set_no_new_privs(true))?;
        Ok(())
    }
}

/// Creates empty cgroups for the jailed process.
pub(super) fn cgroups(vm: &Machine) -> Result<Cgroups, MachineError> {
    let memory = Bytes(vm.ram().0 + vm.ram().0 / PAGE_TABLE_DIVISOR + MEMORY_OVERHEAD.0);
    let mut cgroups = Cgroups::create(&vm.cgroup(), Some(vm.vcpus() + CPU_OVERHEAD), Some(memory))?;
    cgroups.empty().map_err(MachineError::Teardown)?;
    Ok(cgroups)
}

/// The standard streams of a Firecracker process.
pub(super) struct Streams {
    pub input: PipeReader,
    pub output: PipeWriter,
    pub messages: PipeWriter,
}

/// A Firecracker process. If the jailer started it, this also holds the [`Guard`] of its PID namespace.
pub(super) struct VmmProcess {
    pub process: SupervisedChild,
    _guard: Option<Guard>,
}

impl VmmProcess {
    /// Wraps a process that runs without a jail.
    pub(super) fn unjailed(process: SupervisedChild) -> Self {
        Self { process, _guard: None }
    }
}

/// The init process of a PID namespace. Killing it kills every process in the namespace.
///
/// The jailer changes the user that Firecracker runs as, which clears the parent-death signal. This guard takes the
/// place of that signal: it ensures that Firecracker is killed when the supervisor exits.
pub(super) struct Guard(SupervisedChild);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
    }
}

async fn guard() -> Result<Guard, MachineError> {
    // `cat` blocks forever because nothing is written to this pipe.
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("cat");
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .stdin(reader)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let keep = vec![writer.into()];
    sys::prepare(
        &mut command,
        ChildSetup {
            die_with_parent: true,
            new_session: true,
            block_termination: true,
            keep,
            ..ChildSetup::default()
        },
    )?;
    let started = SupervisedChild::spawn_on_thread(move || -> Result<Child, MachineError> {
        sys::unshare_thread(UnshareFlags::NEWPID)?;
        command.spawn().map_err(|source| MachineError::Exec { exe: "cat".into(), source })
    });
    Ok(Guard(started.await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Accelerator, machine::Extras, stored::tests::machine};

    fn vm() -> Machine {
        let vm = machine(Accelerator::Kvm);
        Machine {
            extras: Extras { jail: Some(Owner { uid: 61_500, gid: 61_500 }), ..Extras::default() },
            ..vm
        }
    }

    #[test]
    fn jail_plan_and_command() {
        let program = Path::new("/opt/firecracker-v1");
        let jail = Jail::plan(&vm(), program, None).unwrap();
        insta::assert_snapshot!(serde_json::to_string_pretty(&jail).unwrap(), @r#"
        {
          "uid": 61500,
          "gid": 61500,
          "root": "/s/demo/node1/jail/firecracker-v1/demo-node1/root",
          "files": [
            {
              "from": "/store/vmlinux",
              "to": "kernel",
              "read_only": true
            },
            {
              "from": "/store/initrd",
              "to": "initrd",
              "read_only": true
            },
            {
              "from": "/store/a",
              "to": "drive0",
              "read_only": true
            },
            {
              "from": "/store/b, \"c\"",
              "to": "drive1",
              "read_only": true
            },
            {
              "from": "/s/demo/node1/spec.tar",
              "to": "drive2",
              "read_only": true
            },
            {
              "from": "/s/demo/node1/data.img",
              "to": "drive3",
              "read_only": false
            }
          ]
        }
        "#);
        let arguments = api::argv(&vm());
        insta::assert_snapshot!(jail.command(&arguments).join(" "), @"/firecracker-v1 --id demo-node1 --api-sock run/firecracker.sock --log-path run/messages --level Warning");
        let jail = Jail::plan(&vm(), program, Some("/usr/bin/jailer".into())).unwrap();
        insta::assert_snapshot!(jail.command(&arguments).join(" "), @"/usr/bin/jailer --exec-file /opt/firecracker-v1 --uid 61500 --gid 61500 --chroot-base-dir /s/demo/node1/jail --id demo-node1 -- --api-sock run/firecracker.sock --log-path run/messages --level Warning");
        assert!(Jail::plan(&Machine { extras: Extras::default(), ..vm() }, program, None).is_none());
    }

    #[stead_testkit::stead_test(host)]
    fn jail_user_gets_a_copy_of_a_private_layer() {
        let (store, machine) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let layer = store.path().join("ab".repeat(32));
        fs::write(&layer, "layer").unwrap();
        fs::set_permissions(&layer, Permissions::from_mode(0o400)).unwrap();
        let mut vm = Machine { dir: machine.path().to_owned(), ..vm() };
        vm.drives.truncate(1);
        vm.drives[0].path.clone_from(&layer);
        let jail = Jail::plan(&vm, Path::new("/f"), None).unwrap();
        jail.check(&vm).unwrap();
        let copy = jail.accessible(jail.files.last().unwrap()).unwrap();
        let access = |path: &Path| path.metadata().map(|found| (found.uid(), found.mode() & 0o777)).unwrap();
        assert_eq!([access(&layer), access(&copy)], [(0, 0o400), (jail.owner.uid, 0o400)]);
        assert_eq!(fs::read(&copy).unwrap(), b"layer");
    }

    #[stead_testkit::stead_test(host)]
    fn jail_user_needs_access_to_the_disks() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("d.img");
        fs::write(&disk, "").unwrap();
        fs::set_permissions(&disk, Permissions::from_mode(0o644)).unwrap();
        let mut vm = vm();
        vm.drives.truncate(1);
        vm.drives[0].path = disk;
        let check = |vm: &Machine| Jail::plan(vm, Path::new("/f"), None).unwrap().check(vm);
        check(&vm).unwrap();
        vm.drives[0].read_only = false;
        assert!(check(&vm).unwrap_err().to_string().contains("may not write"), "{:?}", check(&vm));
    }
}
