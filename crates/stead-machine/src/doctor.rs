//! The checks behind `stead doctor`: [`checks`] evaluates the facts from [`crate::host`] and suggests a fix for each
//! problem. It changes nothing on the host.

use crate::{
    backend,
    backend::ALL,
    host,
    host::{Device, HostFacts, NAMESPACES, Probed, Tool},
    spec::Accelerator,
};
use serde::Serialize;
use std::{borrow::Cow, path::Path};
use stead_model::{Bytes, GoVersion, cluster::Backend, go::MIN_FOR_BUILT_IN_RECIPES};

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// Some features will be unavailable or degraded.
    Warn,
    /// No machine can start.
    Fail,
}

/// One line of `stead doctor` output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub name: String,
    pub ok: Verdict,
    /// What the check found.
    pub detail: String,
    /// How to fix the problem, if there is one.
    pub fix: Option<String>,
}

/// A program that Stead runs on the host.
struct ToolRequirement {
    tool: Tool,
    /// The consequence of not having the program.
    impact: Cow<'static, str>,
    /// The verdict if the program is missing.
    verdict: Verdict,
}

/// The programs that Stead runs with any backend, as (name, Debian package, impact if missing, verdict if missing).
const TOOLS: [(&str, &str, &str, Verdict); 8] = [
    ("curl", "curl", "recipes cannot download programs from URLs", Verdict::Warn),
    ("dnsmasq", "dnsmasq-base", "networks will have no DHCP or DNS, which clusters require", Verdict::Fail),
    ("mksquashfs", "squashfs-tools", "images and overlays cannot be packed", Verdict::Warn),
    ("mmdebstrap", "mmdebstrap", "images cannot be built from Debian packages", Verdict::Warn),
    ("nft", "nftables", "networks with \"nat: true\" do not work", Verdict::Warn),
    ("mkfs.ext4", "e2fsprogs", "disk outputs of images cannot be built", Verdict::Warn),
    ("xz", "xz-utils", "kernel modules and images cannot be unpacked", Verdict::Warn),
    ("zstd", "zstd", "zstd-compressed images cannot be unpacked", Verdict::Warn),
];

/// Returns all required programs, including those of the backends.
fn tools() -> impl Iterator<Item = ToolRequirement> {
    let own = TOOLS.iter().map(|&(name, package, impact, verdict)| ToolRequirement {
        tool: Tool { name, package: Some(package) },
        impact: impact.into(),
        verdict,
    });
    let backends = ALL.iter().flat_map(|b| {
        backend::tools(*b).iter().map(move |tool| ToolRequirement {
            tool: *tool,
            impact: format!("backend {b} does not work").into(),
            verdict: Verdict::Warn,
        })
    });
    own.chain(backends)
}

/// Collects all host facts, including the slow ones. Free disk space is measured at `state_dir`.
pub fn observe(state_dir: &Path) -> HostFacts {
    let facts = host::observe(state_dir, tools().map(|t| t.tool.name));
    HostFacts { go: host::go_version(), containers: host::containers(), probed: backend::probe(), ..facts }
}

/// The recommended free disk space. It is enough for an image with an engine, the writable layers of three machines and
/// a storage pool.
const ENOUGH_DISK: Bytes = Bytes::gib(5);
/// The check warns if the kernel's limits allow fewer additional containers than this. Most hosts do not have enough
/// memory for this many.
const ENOUGH_CONTAINERS: u64 = 100;
/// The recommended available memory. It is twice what three namespace machines use when they run an engine and two
/// instances.
const ENOUGH_MEMORY: Bytes = Bytes::gib(1);

/// Evaluates the host facts. The checks are returned in the order in which a user should fix their problems.
pub fn checks(facts: &HostFacts) -> Vec<Check> {
    let mut all = vec![root(facts), auto(facts)];
    // Omit opt-in backends that are not installed, so that users are not prompted to install them.
    let is_relevant = |b: &&Backend| backend::is_relevant(**b, facts);
    all.extend(ALL.iter().filter(is_relevant).map(|b| backend_check(facts, *b)));
    all.extend(tools().filter_map(|required| tool_check(facts, &required)));
    all.extend([go(facts), kvm(facts), tun(facts), namespaces(facts), cgroups(facts), loops(facts)]);
    all.extend(filesystems(facts));
    all.extend([subids(facts), containers(facts.containers), disk(facts), memory(facts)]);
    all
}

fn check(name: &str, ok: Verdict, detail: impl Into<String>, fix: Option<&str>) -> Check {
    let fix = fix.filter(|_| ok != Verdict::Ok).map(str::to_owned);
    Check { name: name.to_owned(), ok, detail: detail.into(), fix }
}

fn root(facts: &HostFacts) -> Check {
    match facts.root {
        true => check("root", Verdict::Ok, "running as root", None),
        false => check(
            "root",
            Verdict::Warn,
            "not running as root: only VM backends are available",
            Some("run stead as root to use the namespace backend"),
        ),
    }
}

fn auto(facts: &HostFacts) -> Check {
    let choice = backend::choose(facts);
    let is_usable = backend::unmet_requirements(choice.backend, facts).is_empty();
    let verdict = if is_usable { Verdict::Ok } else { Verdict::Fail };
    let detail = format!("auto selects {}: {}", choice.backend, choice.reason);
    check("backend", verdict, detail, Some("meet the requirements of one of the backends below"))
}

fn backend_check(facts: &HostFacts, backend: Backend) -> Check {
    let name = format!("backend {backend}");
    let unmet = backend::unmet_requirements(backend, facts);
    if !unmet.is_empty() {
        let fix = "see the checks below for how to fix these";
        return check(&name, Verdict::Warn, unmet.join(", "), Some(fix));
    }
    let detail = match backend::accelerator(backend, facts) {
        None => "works, using the host's kernel",
        Some(Accelerator::Kvm) => "works, using KVM",
        Some(Accelerator::Tcg) => "works, using slow emulation",
    };
    check(&name, Verdict::Ok, detail, None)
}

/// Checks that a required program is installed. Returns `None` if the program has no Debian package, because the check
/// for its backend reports it instead.
fn tool_check(facts: &HostFacts, required: &ToolRequirement) -> Option<Check> {
    let Tool { name, package } = required.tool;
    let package = package?;
    Some(match facts.tools.get(name).and_then(Option::as_ref) {
        Some(path) => match facts.probed.get(name) {
            Some(Probed { problems: lacks, .. }) if !lacks.is_empty() => {
                let fix = format!("install a newer or more complete build; {}", required.tool.install_hint());
                check(name, required.verdict, lacks.join(", "), Some(&fix))
            }
            Some(Probed { version, .. }) => {
                check(name, Verdict::Ok, format!("{}, version {version}", path.display()), None)
            }
            None => check(name, Verdict::Ok, path.display().to_string(), None),
        },
        None => check(
            name,
            required.verdict,
            format!("not installed: {}", required.impact),
            Some(&format!("apt-get install {package}")),
        ),
    })
}

/// Checks Go, which is needed only for recipes that build programs from Go modules.
fn go(facts: &HostFacts) -> Check {
    let needed = MIN_FOR_BUILT_IN_RECIPES;
    let fix = format!(
        "install Go {needed} or newer and put it first in PATH (apt-get install golang-go, if your release \
         has that version)"
    );
    let Some(found) = &facts.go else {
        let detail = "not installed: recipes cannot build programs from Go modules";
        return check("go", Verdict::Warn, detail, Some(&fix));
    };
    let version = |text: &str| text.parse::<GoVersion>().ok();
    match (version(found), version(needed)) {
        (Some(have), Some(need)) if have < need => {
            let detail = format!("{have} is too old for the built-in recipes, which need {need}");
            check("go", Verdict::Warn, detail, Some(&fix))
        }
        _ => check("go", Verdict::Ok, found.clone(), None),
    }
}

fn kvm(facts: &HostFacts) -> Check {
    let (verdict, detail, fix) = match (facts.kvm, &facts.cpu_virtualisation) {
        (Device::Accessible, Some(flag)) => {
            (Verdict::Ok, format!("/dev/kvm is accessible and the CPU supports {flag}"), None)
        }
        (Device::Accessible, None) => (
            Verdict::Warn,
            "/dev/kvm is accessible, but the CPU supports neither vmx nor svm, so KVM guests would never \
             run; qemu will use emulation"
                .to_owned(),
            Some("if this host is a VM, enable nested virtualisation on its hypervisor"),
        ),
        (Device::Inaccessible, _) => (
            Verdict::Warn,
            "cannot open /dev/kvm".to_owned(),
            Some("run stead as root, or add your user to the kvm group"),
        ),
        (Device::Missing, Some(flag)) => (
            Verdict::Warn,
            format!("the CPU supports {flag}, but /dev/kvm does not exist"),
            Some(if flag == "vmx" { "modprobe kvm_intel" } else { "modprobe kvm_amd" }),
        ),
        (Device::Missing, None) => (
            Verdict::Warn,
            "/dev/kvm does not exist and the CPU supports neither vmx nor svm; qemu will use emulation"
                .to_owned(),
            Some(
                "enable virtualisation in the firmware or, if this host is a VM, nested virtualisation on its hypervisor",
            ),
        ),
    };
    check("kvm", verdict, detail, fix)
}

fn tun(facts: &HostFacts) -> Check {
    match facts.tun {
        Device::Accessible => check("tun", Verdict::Ok, "/dev/net/tun is accessible", None),
        Device::Inaccessible => check(
            "tun",
            Verdict::Warn,
            "cannot open /dev/net/tun: qemu machines will have no network",
            Some("run stead as root"),
        ),
        Device::Missing => check(
            "tun",
            Verdict::Warn,
            "/dev/net/tun does not exist: qemu machines will have no network",
            Some("modprobe tun"),
        ),
    }
}

fn namespaces(facts: &HostFacts) -> Check {
    let missing: Vec<&str> = NAMESPACES.iter().copied().filter(|n| !facts.namespaces.contains(*n)).collect();
    match missing.is_empty() {
        true => check("namespaces", Verdict::Ok, NAMESPACES.join(", "), None),
        false => check(
            "namespaces",
            Verdict::Fail,
            format!("the kernel does not support {} namespaces", missing.join(", ")),
            Some("boot a kernel built with CONFIG_NAMESPACES and all of its sub-options"),
        ),
    }
}

fn cgroups(facts: &HostFacts) -> Check {
    let c = &facts.cgroups;
    let version = match (c.v1, c.v2) {
        (false, false) => {
            return check(
                "cgroups",
                Verdict::Fail,
                "no cgroup hierarchy is mounted",
                Some("mount -t cgroup2 cgroup2 /sys/fs/cgroup"),
            );
        }
        (true, true) => "hybrid (version 1 controllers alongside version 2)",
        (true, false) => "version 1",
        (false, true) => "version 2",
    };
    let missing: Vec<&str> =
        ["cpu", "memory", "pids"].into_iter().filter(|x| !c.controllers.contains(*x)).collect();
    match missing.is_empty() {
        true => check("cgroups", Verdict::Ok, version, None),
        false => check(
            "cgroups",
            Verdict::Warn,
            format!("{version}, without {}: limits on these resources cannot be set", missing.join(", ")),
            Some(
                "boot without cgroup_disable=, or configure the container runtime to delegate these controllers",
            ),
        ),
    }
}

fn loops(facts: &HostFacts) -> Check {
    match facts.loop_control {
        Device::Accessible => check("loop devices", Verdict::Ok, "/dev/loop-control is accessible", None),
        _ => check(
            "loop devices",
            Verdict::Warn,
            "cannot open /dev/loop-control: namespace machines cannot mount layers or disks",
            Some("modprobe loop"),
        ),
    }
}

fn filesystems(facts: &HostFacts) -> Vec<Check> {
    [
        ("squashfs", "namespace machines cannot mount their root filesystem"),
        ("overlay", "namespace machines cannot mount their root filesystem"),
        ("ext4", "data disks of namespace machines cannot be mounted"),
        ("btrfs", "engines in namespace machines cannot create a btrfs pool on their storage disk"),
    ]
    .into_iter()
    .map(|(name, impact)| match facts.filesystems.contains(name) {
        true => check(name, Verdict::Ok, format!("supported by kernel {}", facts.kernel), None),
        false => check(
            name,
            Verdict::Warn,
            format!("not supported by kernel {}: {impact}", facts.kernel),
            Some(&format!("modprobe {name}, or boot a kernel that supports it")),
        ),
    })
    .collect()
}

fn subids(facts: &HostFacts) -> Check {
    match facts.subids {
        true => check("subuids", Verdict::Ok, "root has ranges in /etc/subuid and /etc/subgid", None),
        false => check(
            "subuids",
            Verdict::Warn,
            "root has no range in /etc/subuid or /etc/subgid: an engine that runs directly on the host \
             cannot start unprivileged instances",
            Some(
                "apt-get install uidmap, then: usermod --add-subuids 1000000-1000999999 --add-subgids \
                  1000000-1000999999 root",
            ),
        ),
    }
}

/// Evaluates [`HostFacts::containers`].
pub fn containers(capacity: u64) -> Check {
    let detail = format!("the kernel's per-user limits allow about {capacity} more system containers");
    let verdict = if capacity >= ENOUGH_CONTAINERS { Verdict::Ok } else { Verdict::Warn };
    check(
        "containers",
        verdict,
        if verdict == Verdict::Ok {
            detail
        } else {
            format!("{detail}; further containers will appear to start and then exit")
        },
        Some(
            "run `sysctl fs.inotify.max_user_instances=8192 kernel.keys.maxkeys=2000` and persist both \
             settings in /etc/sysctl.d",
        ),
    )
}

fn disk(facts: &HostFacts) -> Check {
    let detail = format!("{} MiB free in {}", facts.disk_free.0 >> 20, facts.disk_at.display());
    let verdict = if facts.disk_free >= ENOUGH_DISK { Verdict::Ok } else { Verdict::Warn };
    check(
        "disk space",
        verdict,
        detail,
        Some("free up disk space or move the state directory; 5 GiB is recommended"),
    )
}

fn memory(facts: &HostFacts) -> Check {
    let detail = format!("{} MiB of {} MiB available", facts.memory_available.0 >> 20, facts.memory.0 >> 20);
    let verdict = if facts.memory_available >= ENOUGH_MEMORY { Verdict::Ok } else { Verdict::Warn };
    check(
        "memory",
        verdict,
        detail,
        Some("free up memory or start fewer machines; three machines need at least 1 GiB"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::tests::healthy_host as well_for_backends;

    /// Returns the facts of a host that passes every check.
    fn healthy_host() -> HostFacts {
        let mut facts = well_for_backends();
        facts.tools = tools().map(|t| (t.tool.name.to_owned(), Some("/bin/x".into()))).collect();
        facts
    }

    fn find<'a>(all: &'a [Check], name: &str) -> &'a Check {
        all.iter().find(|c| c.name == name).unwrap()
    }

    #[test]
    fn healthy_host_needs_no_fixes() {
        for c in checks(&healthy_host()) {
            assert_eq!((c.ok, &c.fix), (Verdict::Ok, &None), "{c:?}");
        }
    }

    #[test]
    fn empty_host_gets_a_fix_for_every_check() {
        let all = checks(&HostFacts::default());
        for c in &all {
            assert!(c.ok != Verdict::Ok && c.fix.is_some(), "{c:?}");
        }
        assert_eq!(find(&all, "dnsmasq").fix.as_deref(), Some("apt-get install dnsmasq-base"));
    }

    #[test]
    fn missing_or_outdated_go_is_reported() {
        let of = |go: Option<&str>| {
            let all = checks(&HostFacts { go: go.map(str::to_owned), ..healthy_host() });
            let Check { ok, detail, fix, .. } = find(&all, "go").clone();
            (ok, detail, fix.is_some())
        };
        assert!(of(None).1.starts_with("not installed"));
        let old = of(Some("go1.24.4"));
        assert!(old.0 == Verdict::Warn && old.1.starts_with("1.24.4 is too old") && old.2, "{old:?}");
        assert_eq!(of(Some("go1.99.0")), (Verdict::Ok, "go1.99.0".into(), false));
    }

    #[test]
    fn missing_program_features_are_reported() {
        let old = Probed { version: "6.2.0".into(), problems: vec!["too old".into()] };
        let all = checks(&HostFacts { probed: [("qemu-system-x86_64", old)].into(), ..healthy_host() });
        let Check { ok, detail, .. } = find(&all, "qemu-system-x86_64");
        assert_eq!((*ok, detail.as_str()), (Verdict::Warn, "too old"));
    }

    #[test]
    fn low_container_capacity_is_a_warning() {
        let all = checks(&HostFacts { containers: 8, ..healthy_host() });
        let Check { ok, detail, fix, .. } = find(&all, "containers");
        assert!(*ok == Verdict::Warn && detail.contains("about 8 more system containers"), "{detail}");
        assert!(
            fix.as_ref().unwrap().contains("fs.inotify.max_user_instances=8192 kernel.keys.maxkeys=2000")
        );
    }

    #[test]
    fn kvm_device_without_cpu_support_is_a_warning() {
        let facts = HostFacts { cpu_virtualisation: None, ..healthy_host() };
        assert!(!facts.kvm_works());
        let all = checks(&facts);
        assert_eq!(find(&all, "kvm").ok, Verdict::Warn);
        assert!(find(&all, "kvm").detail.contains("neither vmx nor svm"));
    }
}
