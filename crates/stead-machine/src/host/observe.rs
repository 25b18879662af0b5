//! Collects host facts from /proc, /sys and /dev without changing anything.

use super::{CgroupFacts, Device, HostFacts, KVM_CAPABILITIES, VIRTIOFSD};
use rustix::io::Errno;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    fs::File,
    net::{Ipv6Addr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::Bytes;
use stead_os::{
    Program,
    cgroup::{Version, hierarchies, memory_limit_files},
    command, mountinfo,
    mountinfo::Mount,
};

/// The timeout for querying the Go version, which normally takes milliseconds. If the query times out, Go is treated as
/// not installed.
const GO_TIMEOUT: Duration = Duration::from_secs(20);

/// Collects host facts and searches for `programs`. Free space is measured at `state_dir`, or at its nearest existing
/// parent.
pub fn observe(state_dir: &Path, programs: impl IntoIterator<Item = &'static str>) -> HostFacts {
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mounts = mountinfo::read().unwrap_or_default();
    let limit = memory_limit(&mounts);
    let (disk_at, disk_free) = disk(state_dir);
    let tools: BTreeMap<String, Option<PathBuf>> =
        programs.into_iter().map(|p| (p.to_owned(), find_program(p))).collect();
    HostFacts {
        ipv6: UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))
            .err()
            .is_none_or(|e| Errno::from_io_error(&e) != Some(Errno::AFNOSUPPORT)),
        root: rustix::process::geteuid().is_root(),
        tools,
        go: None,
        probed: BTreeMap::new(),
        cpu_virtualisation: virtualisation(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
            .or_else(hypervisor_mode),
        kvm: device("/dev/kvm"),
        missing_kvm_capabilities: missing_kvm_capabilities(),
        tun: device("/dev/net/tun"),
        loop_control: device("/dev/loop-control"),
        namespaces: names("/proc/self/ns"),
        filesystems: filesystems(&kernel),
        cgroups: cgroups(&mounts),
        subids: ["/etc/subuid", "/etc/subgid"]
            .iter()
            .all(|f| has_range(&fs::read_to_string(f).unwrap_or_default())),
        containers: 0,
        memory: limit.map_or(mem(&meminfo, "MemTotal"), |l| l.min(mem(&meminfo, "MemTotal"))),
        memory_available: limit
            .map_or(mem(&meminfo, "MemAvailable"), |l| l.min(mem(&meminfo, "MemAvailable"))),
        disk_free,
        disk_at,
        kernel,
    }
}

/// Looks up a program in the search path. Distributions install virtiofsd outside it.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let private: &[&str] =
        if name == VIRTIOFSD.name { &["/usr/libexec", "/usr/lib/qemu", "/usr/lib"] } else { &[] };
    command::find(name).or_else(|| private.iter().find_map(|dir| command::find(Path::new(dir).join(name))))
}

/// Returns the host's boot ID, which changes on every reboot.
pub fn host_boot() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

fn device(path: &str) -> Device {
    match File::options().read(true).write(true).open(path) {
        Ok(_) => Device::Accessible,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Device::Missing,
        Err(_) => Device::Inaccessible,
    }
}

fn missing_kvm_capabilities() -> Vec<&'static str> {
    if cfg!(not(target_arch = "x86_64")) {
        return Vec::new();
    }
    let Ok(kvm) = File::open("/dev/kvm") else { return Vec::new() };
    let is_missing = |number| super::kvm::capability(&kvm, number).is_ok_and(|answer| answer == 0);
    KVM_CAPABILITIES.iter().filter(|(_, number)| is_missing(*number)).map(|(name, _)| *name).collect()
}

/// Returns the installed Go version. This takes longer than collecting all the other facts.
pub fn go_version() -> Option<String> {
    // The official Go distribution installs to /usr/local/go, which is often not in PATH.
    let path = command::find("go").or_else(|| command::find("/usr/local/go/bin/go"))?;
    let query = Program::new(path).args(["env", "GOVERSION"]).inherit_env().env("GOTOOLCHAIN", "local");
    let answer = query.timeout(GO_TIMEOUT).run().ok()?;
    Some(answer.text().trim().to_owned()).filter(|v| !v.is_empty())
}

/// Extracts the CPU's virtualisation flag from the contents of /proc/cpuinfo.
fn virtualisation(cpuinfo: &str) -> Option<String> {
    let flags = cpuinfo.lines().find(|l| l.starts_with("flags"))?.split_once(':')?.1;
    flags.split_whitespace().find(|f| ["vmx", "svm"].contains(f)).map(str::to_owned)
}

/// Detects virtualisation on arm64, which has no CPU flag for it. The kernel registers KVM only if it runs at EL2.
fn hypervisor_mode() -> Option<String> {
    (cfg!(target_arch = "aarch64") && Path::new("/sys/class/misc/kvm").exists()).then(|| "EL2".to_owned())
}

fn names(dir: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|e| Some(e.ok()?.file_name().to_string_lossy().into_owned())).collect()
}

/// Returns the filesystems that are built into the kernel or available as modules.
fn filesystems(kernel: &str) -> BTreeSet<String> {
    let text = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    let mut found: BTreeSet<String> =
        text.lines().filter_map(|l| l.split('\t').nth(1)).map(str::to_owned).collect();
    let modules = Path::new("/lib/modules").join(kernel);
    for list in ["modules.dep", "modules.builtin"] {
        let text = fs::read_to_string(modules.join(list)).unwrap_or_default();
        for line in text.lines().filter(|l| l.starts_with("kernel/fs/")) {
            let module = line.split(':').next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
            found.insert(module.split('.').next().unwrap_or_default().to_owned());
        }
    }
    // A container has no list of modules, but the host's kernel loads a filesystem when it is first opened.
    for name in ["squashfs", "overlay"] {
        if !found.contains(name)
            && rustix::mount::fsopen(name, rustix::mount::FsOpenFlags::FSOPEN_CLOEXEC).is_ok()
        {
            found.insert(name.to_owned());
        }
    }
    found
}

fn cgroups(mounts: &[Mount]) -> CgroupFacts {
    let mut facts = CgroupFacts::default();
    for hierarchy in hierarchies(mounts) {
        match hierarchy.version {
            Version::V2 => {
                facts.v2 = true;
                let list = fs::read_to_string(hierarchy.root.join("cgroup.controllers")).unwrap_or_default();
                facts.controllers.extend(list.split_whitespace().map(str::to_owned));
            }
            Version::V1(controllers) => {
                facts.v1 = true;
                facts.controllers.extend(controllers);
            }
        }
    }
    facts
}

fn has_range(text: &str) -> bool {
    text.lines().any(|l| l.starts_with("root:") || l.starts_with("0:"))
}

/// Extracts a value from /proc/meminfo, converting it from KiB.
fn mem(meminfo: &str, key: &str) -> Bytes {
    let value =
        meminfo.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix(':')?.split_whitespace().next());
    Bytes(value.and_then(|v| v.parse::<u64>().ok()).unwrap_or(0) << 10)
}

/// Returns the lowest memory limit among this process's cgroups.
fn memory_limit(mounts: &[Mount]) -> Option<Bytes> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = memory_limit_files(&groups, mounts);
    files.iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).min().map(Bytes)
}

fn disk(state_dir: &Path) -> (PathBuf, Bytes) {
    let at = state_dir.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/")).to_owned();
    let free = rustix::fs::statvfs(&at).map_or(0, |s| s.f_bavail * s.f_frsize);
    (at, Bytes(free))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_and_subuid_files() {
        assert_eq!(virtualisation("processor: 0\nflags\t\t: fpu svm x\n").as_deref(), Some("svm"));
        assert_eq!(virtualisation("flags\t\t: fpu svm_lock\n"), None);
        assert_eq!(mem("MemTotal:       2048 kB\nMemFree: 1 kB\n", "MemTotal"), Bytes::mib(2));
        assert!(has_range("user:1:2\nroot:1000000:65536\n") && !has_range("user:1:2\n"));
    }

    #[test]
    fn observe_finds_basic_facts() {
        let facts = observe(Path::new("/var/lib/none"), ["sh", "no-such-program"]);
        assert!(facts.has("sh") && !facts.has("no-such-program"));
        assert!(!facts.kernel.is_empty() && facts.memory.0 > 0 && facts.namespaces.contains("net"));
    }
}
