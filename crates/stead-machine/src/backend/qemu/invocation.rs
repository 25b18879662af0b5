//! Builds QEMU's command line from a machine's spec and the host's capabilities. Opens no files or descriptors.

use super::{devices, extras, slots};
use crate::{
    Accelerator, MachineError,
    host::Tool,
    machine::{MANAGEMENT_ADDRESS, Machine, Nic},
};
use std::{
    ffi::OsString,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};
use stead_core::Architecture;
use stead_network::passt::{ADDRESS, GATEWAY, RESOLVER};
use stead_spec::{
    machine::{MachineType, PublishArg},
    mounts::EXPORT,
};

/// The QEMU for this host. Machines always have the host's architecture.
pub(crate) const PROGRAM: Tool = program(Architecture::HOST);
/// The maximum number of drives and NICs. The PCI bus has 32 slots, of which the chipset uses up to four and the random
/// number generator uses one.
const MAX_DEVICES: usize = 27;

/// The inputs to an invocation other than the machine's spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LaunchContext {
    /// Whether vhost-net is available. It moves packets between a tap and a KVM guest without leaving the host's
    /// kernel.
    pub vhost: bool,
    /// The host side of each NIC, in order.
    pub netdevs: Vec<Netdev>,
    pub console: Console,
    pub start: StartMode,
    /// The connection to the virtiofsd that serves the machine's mounts, as a descriptor that QEMU inherits.
    pub virtiofs: Option<i32>,
}

/// How a machine starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// Boot the kernel.
    Kernel,
    /// Boot the kernel with guest memory backed by this file, to create a boot snapshot (template).
    Template(PathBuf),
    /// Restore from a template, with a copy-on-write mapping of its memory file.
    Fork(PathBuf),
    /// Resume a suspended machine.
    Resume {
        /// Its original versioned machine type, if that is known.
        machine_type: Option<String>,
        /// The file to map copy-on-write, if the saved state does not include the memory.
        memory: Option<PathBuf>,
    },
}

/// The host side of a NIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Netdev {
    /// A tap, as a descriptor that QEMU inherits.
    Tap(i32),
    /// A connected socket that carries frames, as a descriptor that QEMU inherits.
    Connected(i32),
    /// A socket in the machine's directory on which QEMU waits for a switch to connect. If the switch exits, QEMU waits
    /// for a new connection.
    Listen(String),
    /// A listening socket for a vhost-user switch, which accesses guest memory directly. QEMU starts only after the
    /// switch connects.
    VhostUser(String),
    /// QEMU's user-mode network with the given port forwards. It uses the same addresses as passt.
    User(Vec<PublishArg>),
    /// Port forwarding from the host, with no other connectivity.
    Ports(Vec<PublishArg>),
}

/// The host side of the serial console.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Console {
    /// Listen on [`CONSOLE_SOCKET`] and also log all output to this inherited descriptor.
    Listen(i32),
    /// Use this connected socket, which QEMU inherits.
    Connected(i32),
}

/// A QEMU command line and its working directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Invocation {
    pub program: Tool,
    pub argv: Vec<OsString>,
    /// Socket paths are relative to this directory to keep them short.
    pub cwd: PathBuf,
}

/// The supervisor's QMP socket, in the machine's directory. QEMU serves one client per socket.
pub(crate) const QMP_SOCKET: &str = "qmp.sock";
/// The QMP socket for all other clients.
pub(crate) const CONTROL_SOCKET: &str = "control.sock";
pub(crate) use crate::console::SOCKET as CONSOLE_SOCKET;

const fn program(architecture: Architecture) -> Tool {
    match architecture {
        Architecture::Amd64 => Tool { name: "qemu-system-x86_64", package: Some("qemu-system-x86") },
        Architecture::Arm64 => Tool { name: "qemu-system-aarch64", package: Some("qemu-system-arm") },
    }
}

pub(crate) fn invocation(vm: &Machine, facts: &LaunchContext) -> Result<Invocation, MachineError> {
    invocation_on(Architecture::HOST, vm, facts)
}

/// Returns the machine's accelerator. Fails if the machine has neither a kernel nor a disk that boots by itself.
pub(super) fn accelerator(vm: &Machine) -> Result<Accelerator, MachineError> {
    match vm.accelerator {
        Some(accelerator) if vm.node.is_none() && !vm.drives.is_empty() => Ok(accelerator),
        _ => Ok(vm.own_kernel()?.1),
    }
}

fn invocation_on(
    host: Architecture,
    vm: &Machine,
    facts: &LaunchContext,
) -> Result<Invocation, MachineError> {
    extras::check(vm)?;
    let machine = slots::machine_type(vm);
    if machine.architecture() != host {
        let needs = machine.architecture();
        return Err(
            vm.unsupported(format!("the machine type {machine} is for {needs}, but this host is {host}"))
        );
    }
    if vm.extras.screen && host == Architecture::Arm64 {
        return Err(vm.unsupported("`screen` is not supported on arm64"));
    }
    let extra = usize::from(vm.extras.balloon.is_some())
        + usize::from(vm.extras.screen)
        + usize::from(facts.virtiofs.is_some());
    let devices = vm.drives.len() + vm.nics.len() + extra;
    if devices > MAX_DEVICES {
        return Err(vm.unsupported(format!(
            "{} drives and {} interfaces exceed the limit of {MAX_DEVICES} devices",
            vm.drives.len(),
            vm.nics.len()
        )));
    }
    let mut argv = Argv::default();
    argv.pair("-name", format!("stead:{}", escaped(&vm.full_name())));
    // Disable default devices and ignore the host's QEMU configuration.
    argv.push_all(&["-nodefaults", "-no-user-config", "-display", "none"]);
    argv.push_all(&["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"]);
    let accelerator = accelerator(vm)?;
    if vm.kernel.is_none() && host == Architecture::Arm64 {
        return Err(vm.unsupported("a disk cannot boot by itself on arm64; pass a kernel"));
    }
    match accelerator {
        Accelerator::Kvm => argv.push_all(&["-accel", "kvm", "-cpu", "host"]),
        Accelerator::Tcg => {
            argv.pair("-accel", format!("tcg,thread=multi,tb-size={}", translation_cache_mib(vm)));
            let cpu = match host {
                Architecture::Amd64 => "max",
                // `max` has pointer authentication, which is slow to emulate.
                Architecture::Arm64 => "neoverse-n1",
            };
            argv.push_all(&["-cpu", cpu]);
        }
    }
    let name = match &facts.start {
        StartMode::Resume { machine_type: Some(version), .. } => escaped(version),
        _ => machine.to_string(),
    };
    let options = match machine {
        MachineType::Pc => "usb=off,vmport=off",
        MachineType::Q35 => "sata=off,smbus=off,usb=off,vmport=off",
        // The default interrupt controller, GICv2, is limited to eight CPUs. With KVM, `max` is the host's version.
        MachineType::Virt => "gic-version=max,usb=off",
    };
    // The memory backend has the same ID in every start mode, because restoring a snapshot looks it up by ID.
    argv.pair("-machine", format!("{name},{options},dump-guest-core=off,memory-backend=ram"));
    let memory = format!("{}M", vm.ram().0 >> 20);
    let in_file = |file: &Path, shared: &str| {
        let file = escaped(&file.to_string_lossy());
        format!("memory-backend-file,id=ram,size={memory},mem-path={file},share={shared}")
    };
    let is_shared = facts.virtiofs.is_some()
        || facts.netdevs.iter().any(|netdev_kind| matches!(netdev_kind, Netdev::VhostUser(_)));
    let backend = match &facts.start {
        StartMode::Template(file) => in_file(file, "on"),
        StartMode::Fork(file) | StartMode::Resume { memory: Some(file), .. } => in_file(file, "off"),
        // Use a memfd, which is sealed against shrinking. The switch maps the memory only if it has that seal.
        StartMode::Kernel | StartMode::Resume { .. } if is_shared => {
            format!("memory-backend-memfd,id=ram,size={memory},share=on")
        }
        StartMode::Kernel | StartMode::Resume { .. } => format!("memory-backend-ram,id=ram,size={memory}"),
    };
    argv.pair("-object", backend);
    argv.pair("-smp", vm.vcpus().to_string());
    argv.pair("-m", memory);
    if let StartMode::Fork(_) | StartMode::Resume { .. } = facts.start {
        argv.push_all(&["-S", "-incoming", "defer"]);
    } else if let Some(kernel) = &vm.kernel {
        argv.pair("-kernel", kernel);
        if let Some(initrd) = &vm.initrd {
            argv.pair("-initrd", initrd);
        }
        argv.pair("-append", kernel_command_line(host, vm));
    }
    if vm.kernel.is_none() {
        // The BIOS boots the first disk, and prints its errors on the serial console.
        argv.push_all(&["-boot", "order=c,strict=on", "-machine", "graphics=off"]);
    }
    // QEMU exits on reset, and the supervisor restarts it with a freshly read configuration.
    argv.push_all(&["-no-reboot"]);
    for socket in [QMP_SOCKET, CONTROL_SOCKET] {
        argv.pair("-qmp", format!("unix:{socket},server=on,wait=off"));
    }
    argv.pair(
        "-chardev",
        match facts.console {
            Console::Listen(log) => format!(
                "socket,id=console,path={CONSOLE_SOCKET},server=on,wait=off,logfile=/proc/self/fd/{log},logappend=on"
            ),
            Console::Connected(socket) => format!("socket,id=console,fd={socket}"),
        },
    );
    argv.push_all(&["-serial", "chardev:console"]);
    slots::root_ports(vm).for_each(|port| argv.pair("-device", port));
    argv.0.extend(extras::args(vm));
    vm.drives.iter().for_each(|drive| argv.0.extend(devices::drive(drive, machine).into_args()));
    let has_vhost = facts.vhost && accelerator == Accelerator::Kvm;
    for (nic, netdev_kind) in vm.nics.iter().zip(&facts.netdevs) {
        let mut device = devices::nic(nic, machine);
        if let Netdev::VhostUser(socket) = netdev_kind {
            let [_, id] = devices::nic_ids(nic.mac);
            argv.pair("-chardev", format!("socket,id={id},path={socket},server=on,wait=off"));
            // Otherwise QEMU would let the guest turn offloads off without notifying the switch.
            device["ctrl_guest_offloads"] = false.into();
            if accelerator == Accelerator::Tcg {
                // Disable MSI-X vectors. With them, QEMU 7.2 crashes under emulation when the NIC starts, because it
                // tries to use KVM. QEMU 10 does not crash, but the vectors do not make it any faster.
                device["vectors"] = 0.into();
            }
        }
        argv.pair("-netdev", netdev(nic, netdev_kind, has_vhost));
        argv.pair("-device", device.to_string());
    }
    if let Some(socket) = facts.virtiofs {
        argv.pair("-chardev", format!("socket,id=mounts,fd={socket}"));
        argv.pair("-device", format!("vhost-user-fs-pci,chardev=mounts,tag={EXPORT}"));
    }
    Ok(Invocation { program: program(host), argv: argv.0, cwd: vm.dir.clone() })
}

/// Returns the size of the TCG translation cache in MiB. By default QEMU uses up to 1 GiB, however small the machine
/// is. Code evicted from the cache is translated again.
fn translation_cache_mib(vm: &Machine) -> u64 {
    (vm.ram().0 >> 22).clamp(128, 512)
}

/// Returns the `-netdev` value for the host side of a NIC.
fn netdev(nic: &Nic, netdev_kind: &Netdev, has_vhost: bool) -> String {
    let [_, id] = devices::nic_ids(nic.mac);
    match netdev_kind {
        Netdev::Tap(fd) if has_vhost && nic.model.is_virtio() => format!("tap,id={id},fd={fd},vhost=on"),
        Netdev::Tap(fd) => format!("tap,id={id},fd={fd}"),
        Netdev::Connected(fd) => format!("stream,id={id},server=off,addr.type=fd,addr.str={fd}"),
        Netdev::Listen(socket) => format!("stream,id={id},server=on,addr.type=unix,addr.path={socket}"),
        Netdev::VhostUser(_) => format!("vhost-user,id={id},chardev={id}"),
        Netdev::User(ports) => user_netdev(&id, true, ADDRESS, ports),
        Netdev::Ports(ports) => user_netdev(&id, false, MANAGEMENT_ADDRESS, ports),
    }
}

/// Escapes commas, which would otherwise end a value in a QEMU option list.
fn escaped(value: &str) -> String {
    value.replace(',', ",,")
}

/// Returns the kernel command line. Any guest process can read it, so it must not contain secrets.
fn kernel_command_line(host: Architecture, vm: &Machine) -> String {
    // Reboot immediately on panic. The supervisor rate-limits reboot loops.
    let mut line = format!("console={} panic=-1", host.serial_console());
    if vm.accelerator == Some(Accelerator::Tcg) {
        // Skip checks and hardening that only slow an emulated guest down: CPU mitigations protect nothing under
        // emulation, the guest's clocks come from the host, and every instruction is expensive. Never use these flags
        // with KVM, where they would weaken the guest's security.
        if host == Architecture::Amd64 {
            // Feature 141 is CMPXCHG16B. QEMU 7.2 can corrupt EFLAGS when it emulates that instruction, which crashes the
            // kernel's allocator at random. Programs in the guest can still use it.
            line.push_str(" clearcpuid=141 no_timer_check tsc=reliable");
        }
        line.push_str(" mitigations=off nokaslr cryptomgr.notests init_on_alloc=0");
    }
    if !vm.arguments.is_empty() {
        line.push(' ');
        line.push_str(&vm.arguments);
    }
    line
}

/// Returns the `-netdev` value for QEMU's user-mode network with the given port forwards, with or without egress.
fn user_netdev(
    id: &str,
    has_egress: bool,
    (address, prefix): (Ipv4Addr, u8),
    ports: &[PublishArg],
) -> String {
    let restrict = if has_egress { "off" } else { "on" };
    let mut netdev = format!("user,id={id},ipv6=off,restrict={restrict},net={address}/{prefix}");
    if has_egress {
        netdev.push_str(&format!(",host={GATEWAY},dns={RESOLVER},dhcpstart={address}"));
    }
    for PublishArg { listen, port, udp } in ports.iter().filter(|one| one.listen.is_ipv4()) {
        let protocol = if *udp { "udp" } else { "tcp" };
        netdev.push_str(&format!(",hostfwd={protocol}:{}:{}-{address}:{port}", listen.ip(), listen.port()));
    }
    netdev
}

#[derive(Debug, Default)]
struct Argv(Vec<OsString>);

impl Argv {
    fn push_all(&mut self, words: &[&str]) {
        self.0.extend(words.iter().map(OsString::from));
    }
    fn pair(&mut self, option: &str, value: impl Into<OsString>) {
        self.0.push(option.into());
        self.0.push(value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        machine::{Drive, DriveFormat, Link},
        stored::tests::machine,
    };

    fn facts() -> LaunchContext {
        LaunchContext {
            virtiofs: None,
            vhost: true,
            netdevs: vec![Netdev::Tap(7)],
            console: Console::Listen(9),
            start: StartMode::Kernel,
        }
    }

    fn lines(i: &Invocation) -> String {
        let mut out = i.program.name.to_owned();
        for arg in &i.argv {
            let arg = arg.to_str().unwrap();
            out.push_str(if arg.starts_with('-') { "\n" } else { " " });
            out.push_str(arg);
        }
        out
    }

    #[test]
    fn emulated() {
        let qemu = invocation(&machine(Accelerator::Tcg), &facts()).unwrap();
        assert_eq!(qemu.cwd, Path::new("/s/demo/node1"));
        insta::assert_snapshot!(lines(&qemu), @r#"
        qemu-system-x86_64
        -name stead:demo/node1
        -nodefaults
        -no-user-config
        -display none
        -sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny
        -accel tcg,thread=multi,tb-size=384
        -cpu max
        -machine pc,usb=off,vmport=off,dump-guest-core=off,memory-backend=ram
        -object memory-backend-ram,id=ram,size=1536M
        -smp 2
        -m 1536M
        -kernel /store/vmlinux
        -initrd /store/initrd
        -append console=ttyS0 panic=-1 clearcpuid=141 no_timer_check tsc=reliable mitigations=off nokaslr cryptomgr.notests init_on_alloc=0 quiet
        -no-reboot
        -qmp unix:qmp.sock,server=on,wait=off
        -qmp unix:control.sock,server=on,wait=off
        -chardev socket,id=console,path=console.sock,server=on,wait=off,logfile=/proc/self/fd/9,logappend=on
        -serial chardev:console
        -object rng-random,id=random,filename=/dev/urandom
        -device virtio-rng-pci,rng=random
        -blockdev {"driver":"file","filename":"/store/a","node-name":"file-layer0","read-only":true,"discard":"ignore"}
        -blockdev {"driver":"raw","node-name":"disk-layer0","read-only":true,"discard":"ignore","file":"file-layer0"}
        -device {"driver":"virtio-blk-pci","id":"drive-layer0","drive":"disk-layer0","serial":"layer0"}
        -blockdev {"driver":"file","filename":"/store/b, \"c\"","node-name":"file-layer1","read-only":true,"discard":"ignore"}
        -blockdev {"driver":"raw","node-name":"disk-layer1","read-only":true,"discard":"ignore","file":"file-layer1"}
        -device {"driver":"virtio-blk-pci","id":"drive-layer1","drive":"disk-layer1","serial":"layer1"}
        -blockdev {"driver":"file","filename":"/s/demo/node1/spec.tar","node-name":"file-spec","read-only":true,"discard":"ignore"}
        -blockdev {"driver":"raw","node-name":"disk-spec","read-only":true,"discard":"ignore","file":"file-spec"}
        -device {"driver":"virtio-blk-pci","id":"drive-spec","drive":"disk-spec","serial":"spec"}
        -blockdev {"driver":"file","filename":"/s/demo/node1/data.img","node-name":"file-data","read-only":false,"discard":"unmap"}
        -blockdev {"driver":"raw","node-name":"disk-data","read-only":false,"discard":"unmap","file":"file-data"}
        -device {"driver":"virtio-blk-pci","id":"drive-data","drive":"disk-data","serial":"data","write-cache":"on"}
        -netdev tap,id=net-020000000001,fd=7
        -device {"driver":"virtio-net-pci","id":"nic-020000000001","netdev":"net-020000000001","mac":"02:00:00:00:00:01","romfile":"","speed":10000,"duplex":"full"}
        "#);
    }

    #[test]
    fn kvm_changes_only_the_expected_arguments() {
        let tcg = lines(&invocation(&machine(Accelerator::Tcg), &facts()).unwrap());
        let kvm = lines(&invocation(&machine(Accelerator::Kvm), &facts()).unwrap());
        let differing: Vec<(&str, &str)> = tcg.lines().zip(kvm.lines()).filter(|(a, b)| a != b).collect();
        let of_kvm: Vec<&str> = differing.iter().map(|(_, k)| *k).collect();
        assert_eq!(
            of_kvm,
            [
                "-accel kvm",
                "-cpu host",
                "-append console=ttyS0 panic=-1 quiet",
                "-netdev tap,id=net-020000000001,fd=7,vhost=on"
            ]
        );
        assert!(!kvm.contains("mitigations"), "mitigations are disabled under KVM");
    }

    #[test]
    fn arm64_uses_the_virt_machine() {
        let on = |host, machine_type, accelerator| {
            let mut vm = machine(accelerator);
            vm.extras.machine_type = Some(machine_type);
            invocation_on(host, &vm, &facts()).map(|qemu| lines(&qemu)).map_err(|e| e.to_string())
        };
        let kvm = on(Architecture::Arm64, MachineType::Virt, Accelerator::Kvm).unwrap();
        for expected in [
            "qemu-system-aarch64\n",
            "-accel kvm\n-cpu host\n-machine virt,gic-version=max,usb=off,dump-guest-core=off,",
            "-append console=ttyAMA0 panic=-1 quiet\n",
        ] {
            assert!(kvm.contains(expected), "{expected} is not in {kvm}");
        }
        assert!(!on(Architecture::Arm64, MachineType::Virt, Accelerator::Tcg).unwrap().contains("tsc="));
        let refused = on(Architecture::Arm64, MachineType::Q35, Accelerator::Kvm).unwrap_err();
        assert!(refused.contains("q35 is for amd64, but this host is arm64"), "{refused}");
    }

    #[test]
    fn standalone_machine() {
        let nic = |last| Nic::new(format!("02:00:00:00:00:0{last}").parse().unwrap(), Link::Tap("t".into()));
        let vm = Machine {
            cluster: None,
            name: "web, or so".into(),
            initrd: None,
            arguments: "root=/dev/vda".into(),
            drives: vec![
                Drive {
                    serial: "disk0".into(),
                    path: "/dev/sdz".into(),
                    is_device: true,
                    ..Drive::default()
                },
                Drive {
                    serial: "disk1".into(),
                    path: "/d.qcow2".into(),
                    read_only: true,
                    format: DriveFormat::Qcow2,
                    ..Drive::default()
                },
            ],
            nics: vec![nic(1), nic(2), nic(3), nic(4)],
            ..machine(Accelerator::Kvm)
        };
        let ports = Netdev::Ports(vec!["8022:22".parse().unwrap()]);
        let own = Netdev::User(vec!["0.0.0.0:8443:8443".parse().unwrap()]);
        let netdevs = vec![Netdev::Connected(6), Netdev::Tap(5), ports, own];
        let facts = LaunchContext {
            vhost: false,
            netdevs,
            console: Console::Connected(4),
            start: StartMode::Kernel,
            virtiofs: None,
        };
        let created = invocation(&vm, &facts).unwrap();
        let line = lines(&created);
        for expected in [
            "-name stead:web,, or so\n",
            "-append console=ttyS0 panic=-1 root=/dev/vda\n",
            "-chardev socket,id=console,fd=4\n",
            "\"driver\":\"host_device\",\"filename\":\"/dev/sdz\"",
            "{\"driver\":\"qcow2\",\"node-name\":\"disk-disk1\",\"read-only\":true",
            "-netdev stream,id=net-020000000001,server=off,addr.type=fd,addr.str=6\n",
            "-netdev tap,id=net-020000000002,fd=5\n",
            "restrict=on,net=169.254.250.15/24,hostfwd=tcp:127.0.0.1:8022-169.254.250.15:22\n",
            "restrict=off,net=10.0.2.15/24,host=10.0.2.2,dns=10.0.2.3,dhcpstart=10.0.2.15,hostfwd=tcp:0.0.0.0:8443-10.0.2.15:8443\n",
        ] {
            assert!(line.contains(expected), "{expected} is not in {line}");
        }
        assert!(!line.contains("-initrd"));
    }

    #[test]
    fn vhost_user_shares_guest_memory() {
        let vm = machine(Accelerator::Tcg);
        let created = |start| {
            let netdevs = vec![Netdev::VhostUser("nic.sock".into())];
            lines(&invocation(&vm, &LaunchContext { start, netdevs, ..facts() }).unwrap())
        };
        for line in
            [created(StartMode::Kernel), created(StartMode::Resume { machine_type: None, memory: None })]
        {
            for expected in [
                "-object memory-backend-memfd,id=ram,size=1536M,share=on\n",
                "-chardev socket,id=net-020000000001,path=nic.sock,server=on,wait=off\n",
                "-netdev vhost-user,id=net-020000000001,chardev=net-020000000001\n",
                "\"ctrl_guest_offloads\":false,\"vectors\":0",
            ] {
                assert!(line.contains(expected), "{expected} is not in {line}");
            }
        }
    }

    #[test]
    fn a_fork_has_the_devices_of_its_template() {
        let vm = machine(Accelerator::Tcg);
        let created =
            |vm: &Machine, start| lines(&invocation(vm, &LaunchContext { start, ..facts() }).unwrap());
        let template = created(&vm.template(Path::new("/t"), true), StartMode::Template("/t/memory".into()));
        let fork = created(&vm, StartMode::Fork("/t/memory".into()));
        let devices = |text: &str| -> Vec<String> {
            let devices = text.lines().filter(|line| line.starts_with("-device "));
            devices.map(|line| line.split(",\"id\":\"nic-").next().unwrap_or_default().to_owned()).collect()
        };
        assert_eq!(devices(&template), devices(&fork));
        for (text, has, has_not) in [(&template, "-kernel", "/s/demo"), (&fork, "-incoming", "-kernel")] {
            assert!(text.contains(has) && !text.contains(has_not), "{text}");
        }
    }

    #[test]
    fn too_many_devices_are_refused() {
        let mut vm = machine(Accelerator::Tcg);
        vm.drives = vec![vm.drives[0].clone(); 30];
        assert!(invocation(&vm, &facts()).unwrap_err().to_string().contains("exceed the limit"));
    }
}
