//! The checks behind `stead doctor`: [`checks`] evaluates the facts from [`crate::host`] and suggests a fix for each
//! problem. [`Needs`] selects the checks that matter for a task. Nothing on the host is changed, except that
//! the kernel may load modules.

mod devices;
mod kernel;
mod needs;
mod packages;
mod shared_kernel;

pub use devices::Devices;
pub use needs::{Needs, starter_backend, vm_backend};
pub use packages::PackageManager;
pub use shared_kernel::KernelSettings;

use crate::{
    Accelerator, backend,
    backend::ALL,
    host,
    host::{
        DeviceProblem, HostFacts, Platform, Probed, Tool,
        trials::{Feature, Trials},
    },
};
use needs::ToolRequirement;
use serde::Serialize;
use std::path::{Path, PathBuf};
use stead_core::Bytes;
use stead_network::firewall::Firewall;
use stead_os::{user_namespace, user_namespace::Restriction};
use stead_spec::{Backend, GoVersion, go::MIN_FOR_BUILT_IN_RECIPES};

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// Some features will be unavailable or degraded.
    Warn,
    /// The task cannot succeed.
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
    /// The Debian package that fixes the problem.
    #[serde(skip)]
    pub missing_package: Option<&'static str>,
}

/// The state of the `stead-node` binary that image builds copy into an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeBinary {
    pub path: PathBuf,
    /// Why the binary cannot be used, as a phrase that follows its path.
    pub problem: Option<String>,
}

/// Everything that the checks evaluate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    pub host: HostFacts,
    /// `None` if the binary was not inspected.
    pub node: Option<NodeBinary>,
    pub package_manager: Option<PackageManager>,
    pub devices: Devices,
    pub platform: Platform,
    /// The reason that this user cannot use user namespaces, if there is one.
    pub user_namespaces: Option<Restriction>,
    /// The firewall chains that drop the outgoing traffic of clusters. Only root can read them.
    pub firewall_blockers: Vec<String>,
    pub kernel_settings: KernelSettings,
    pub trials: Trials,
}

impl Facts {
    /// Adds the facts about the distribution and the devices, and tries the kernel features that the task cannot do
    /// without. For a user who is not root, those are user namespaces.
    pub fn new(host: HostFacts, node: Option<NodeBinary>, needs: &Needs) -> Self {
        let features = kernel::required_features(&host, needs);
        Self::with_trials(host, node, features)
    }

    fn with_trials(host: HostFacts, node: Option<NodeBinary>, features: Vec<Feature>) -> Self {
        Self {
            trials: Trials::run(features),
            user_namespaces: if host.root { None } else { user_namespace::restriction() },
            host,
            node,
            package_manager: PackageManager::detect(),
            devices: Devices::observe(),
            platform: Platform::detect(),
            firewall_blockers: Vec::new(),
            kernel_settings: KernelSettings::default(),
        }
    }

    /// Like [`Facts::new`], with the kernel's settings. For root, it also reads the firewall and tests user namespaces, which root needs only for
    /// unprivileged containers.
    pub fn complete(host: HostFacts, node: NodeBinary, needs: &Needs) -> Self {
        let features = kernel::reported_features(&host, needs);
        let facts = Self {
            kernel_settings: KernelSettings::observe(),
            ..Self::with_trials(host, Some(node), features)
        };
        if !facts.host.root {
            return facts;
        }
        // Reading fails without `nft`, which has its own check.
        let blockers = Firewall::observe().map(|firewall| firewall.blockers()).unwrap_or_default();
        let firewall_blockers = blockers.iter().map(ToString::to_string).collect();
        Self { user_namespaces: user_namespace::restriction(), firewall_blockers, ..facts }
    }

    /// Returns the prefix of a command that must run as root.
    fn sudo(&self) -> &'static str {
        if self.host.root { "" } else { "sudo " }
    }

    fn install_command(&self, packages: impl IntoIterator<Item = &'static str>) -> String {
        packages::install_command(self.package_manager, self.host.root, packages)
    }
}

/// Collects the host facts that take no time to collect. Free disk space is measured at `state_dir`.
pub fn observe_quickly(state_dir: &Path) -> HostFacts {
    let all = Needs { everything: true, ..Needs::default() }.tools(true);
    let mut facts = host::observe(state_dir, all.iter().map(|required| required.tool.name));
    let keyring = PathBuf::from("/usr/share/keyrings/debian-archive-keyring.gpg");
    facts.tools.insert(needs::KEYRING.to_owned(), keyring.exists().then_some(keyring));
    facts
}

/// Collects all host facts, including the slow ones.
pub fn observe(state_dir: &Path) -> HostFacts {
    let facts = observe_quickly(state_dir);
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

/// The name of the last check, whose fix installs all missing packages.
pub const PACKAGES: &str = "packages";

/// Evaluates the facts that matter for a task. The checks are returned in the order in which a user should fix their
/// problems, followed by [`PACKAGES`].
pub fn checks(all_facts: &Facts, needs: &Needs) -> Vec<Check> {
    let (facts, everything) = (&all_facts.host, needs.everything);
    let uses = |is: fn(Backend) -> bool| everything || needs.backends.iter().copied().any(is);
    let (vms, shared_kernel) = (uses(Backend::has_kernel), uses(|b| !b.has_kernel()));
    let mut all = Vec::new();
    if everything {
        all.extend([root(facts), auto(facts)]);
    }
    // Omit opt-in backends that are not installed, so that users are not prompted to install them.
    let is_shown =
        |b: &&Backend| needs.backends.contains(b) || (everything && backend::is_relevant(**b, facts));
    all.extend(ALL.iter().filter(is_shown).map(|b| backend_check(all_facts, *b, needs.backends.contains(b))));
    let software = software(all_facts, needs);
    let packages = packages_check(all_facts, &software);
    all.extend(software);
    if everything || needs.optional_backends {
        all.extend(optional_programs(facts, needs));
    }
    let runs_containers = everything || (shared_kernel && needs.containers);
    if runs_containers || (!facts.root && (needs.network || needs.build)) {
        all.push(user_namespaces(all_facts, needs));
    }
    let confirm = |check, feature| kernel::confirm(check, all_facts, feature);
    if vms {
        all.push(confirm(devices::kvm(all_facts), Feature::Kvm));
        all.push(confirm(tun(all_facts, needs), Feature::Network(stead_network::trials::Feature::Taps)));
    }
    if shared_kernel {
        all.push(confirm(cgroups(all_facts), Feature::Cgroups));
        all.push(confirm(devices::loops(all_facts), Feature::LoopDevices));
    }
    all.extend(kernel::checks(all_facts, needs));
    if everything {
        all.push(subids(all_facts));
    }
    if runs_containers {
        all.push(containers(facts.containers));
        all.extend(shared_kernel::apparmor(all_facts));
    }
    if everything || (shared_kernel && needs.pods) {
        all.extend(shared_kernel::inotify(all_facts));
    }
    if (everything || needs.nat) && !all_facts.firewall_blockers.is_empty() {
        let detail =
            format!("outgoing cluster traffic is dropped ({})", all_facts.firewall_blockers.join("; "));
        all.push(check("firewall", Verdict::Warn, detail, Some("run `stead net firewall allow`")));
    }
    all.extend([disk(facts), memory(facts), packages]);
    all
}

/// Checks only the programs that a task runs.
pub fn software(facts: &Facts, needs: &Needs) -> Vec<Check> {
    let severity = |is_needed| if is_needed { Verdict::Fail } else { Verdict::Warn };
    let mut all = Vec::from_iter(facts.node.as_ref().map(|node| node_check(node, severity(needs.build))));
    all.extend(needs.tools(facts.host.root).iter().filter_map(|required| tool_check(facts, required)));
    if needs.everything {
        all.push(go(&facts.host));
    }
    all
}

/// Returns the failed checks of devices and kernel features.
pub fn blockers(facts: &Facts, needs: &Needs) -> Vec<Check> {
    let all = [user_namespaces(facts, needs), tun(facts, needs)];
    let cgroups = needs.shares_kernel().then(|| cgroups(facts));
    all.into_iter()
        .chain(cgroups)
        .chain(kernel::checks(facts, needs))
        .filter(|check| check.ok == Verdict::Fail)
        .collect()
}

/// Summarises the missing packages of `checks`. The fix is one command that installs all of them.
pub fn packages_check(facts: &Facts, checks: &[Check]) -> Check {
    let missing = || checks.iter().filter(|c| c.missing_package.is_some());
    let Some(verdict) = missing().map(|c| c.ok).max() else {
        return check(PACKAGES, Verdict::Ok, "nothing to install", None);
    };
    let names: Vec<&str> = missing().map(|c| c.name.as_str()).collect();
    let command = facts.install_command(missing().filter_map(|c| c.missing_package));
    check(PACKAGES, verdict, format!("not installed: {}", names.join(", ")), Some(&command))
}

fn check(name: &str, ok: Verdict, detail: impl Into<String>, fix: Option<&str>) -> Check {
    let fix = fix.filter(|_| ok != Verdict::Ok).map(str::to_owned);
    Check { name: name.to_owned(), ok, detail: detail.into(), fix, missing_package: None }
}

fn node_check(node: &NodeBinary, severity: Verdict) -> Check {
    let path = node.path.display();
    match &node.problem {
        None => check("stead-node", Verdict::Ok, format!("{path}, statically linked, matches stead"), None),
        Some(problem) => check(
            "stead-node",
            severity,
            format!("{path} {problem}: node images cannot be built"),
            Some("install stead and stead-node from the same release into the same directory"),
        ),
    }
}

fn user_namespaces(facts: &Facts, needs: &Needs) -> Check {
    const NAME: &str = "user namespaces";
    let Some(restriction) = &facts.user_namespaces else {
        return check(NAME, Verdict::Ok, "a test namespace was created and allows mounts", None);
    };
    let (verdict, impact) = match restriction {
        _ if facts.host.root => (Verdict::Warn, "namespace machines cannot run unprivileged containers"),
        // AppArmor 4 exempts mmdebstrap with a profile of its own.
        Restriction::AppArmor { .. } if !needs.network => (Verdict::Warn, "rootless clusters do not work"),
        _ if needs.network || needs.build => (Verdict::Fail, "rootless clusters and builds do not work"),
        _ => (Verdict::Warn, "rootless clusters and builds do not work"),
    };
    check(NAME, verdict, format!("{restriction}: {impact}"), Some(&restriction.fix()))
}

/// Reports the backend programs that have no Debian package, and how to get them.
fn optional_programs(facts: &HostFacts, needs: &Needs) -> Vec<Check> {
    let tools = ALL.iter().flat_map(|b| backend::tools(*b).iter().map(move |tool| (b, tool)));
    let unpackaged = tools.filter(|(b, tool)| tool.package.is_none() && !needs.backends.contains(b));
    let row = |(backend, tool): (&Backend, &Tool)| match facts.tools.get(tool.name) {
        Some(Some(path)) => installed_tool(facts, tool, path, Verdict::Warn),
        _ => {
            let detail =
                format!("not installed, and only backend {backend} needs it; {}", tool.install_hint());
            check(tool.name, Verdict::Ok, detail, None)
        }
    };
    unpackaged.map(row).collect()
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

fn backend_check(all_facts: &Facts, backend: Backend, is_needed: bool) -> Check {
    let (name, facts) = (format!("backend {backend}"), &all_facts.host);
    let mut unmet = backend::unmet_requirements(backend, facts);
    if unmet.is_empty() {
        let trials = kernel::checks(all_facts, &Needs { backends: vec![backend], ..Needs::default() });
        let failed = trials.into_iter().filter(|check| check.ok == Verdict::Fail);
        unmet.extend(failed.map(|check| format!("the trial of {} failed", check.name)));
    }
    if !unmet.is_empty() {
        let fix = "see the checks below for how to fix these";
        let verdict = if is_needed { Verdict::Fail } else { Verdict::Warn };
        return check(&name, verdict, unmet.join(", "), Some(fix));
    }
    let detail = match backend::accelerator(backend, facts) {
        None => "works, using the host's kernel",
        Some(Accelerator::Kvm) => "works, using KVM",
        Some(Accelerator::Tcg) => "works, using slow emulation",
    };
    check(&name, Verdict::Ok, detail, None)
}

/// Checks that a required program is installed. Returns `None` for an optional program that has no Debian package,
/// because [`optional_programs`] reports it.
fn tool_check(all_facts: &Facts, required: &ToolRequirement) -> Option<Check> {
    let (Tool { name, package }, facts) = (required.tool, &all_facts.host);
    if package.is_none() && required.verdict != Verdict::Fail {
        return None;
    }
    Some(match facts.tools.get(name).and_then(Option::as_ref) {
        Some(path) => installed_tool(facts, &required.tool, path, required.verdict),
        None => {
            let fix =
                package.map_or_else(|| required.tool.install_hint(), |p| all_facts.install_command([p]));
            let detail = format!("not installed: {}", required.impact);
            Check { missing_package: package, ..check(name, required.verdict, detail, Some(&fix)) }
        }
    })
}

/// Reports the version of an installed program, or the features that it lacks.
fn installed_tool(facts: &HostFacts, tool: &Tool, path: &Path, severity: Verdict) -> Check {
    match facts.probed.get(tool.name) {
        Some(Probed { problems, .. }) if !problems.is_empty() => {
            let fix = format!("install a newer or more complete build; {}", tool.install_hint());
            check(tool.name, severity, problems.join(", "), Some(&fix))
        }
        Some(Probed { version, .. }) => {
            check(tool.name, Verdict::Ok, format!("{}, version {version}", path.display()), None)
        }
        None => check(tool.name, Verdict::Ok, path.display().to_string(), None),
    }
}

/// Reports which Go compiles the built-in recipes. The host needs none, because a build can download it.
fn go(facts: &HostFacts) -> Check {
    let version = |text: &str| text.parse::<GoVersion>().ok();
    let download = format!("builds download Go {MIN_FOR_BUILT_IN_RECIPES} when they need it");
    let detail = match &facts.go {
        None => format!("not installed; {download}"),
        Some(found) if version(found) < version(MIN_FOR_BUILT_IN_RECIPES) => {
            format!("{found} is too old; {download}")
        }
        Some(found) => found.clone(),
    };
    check("go", Verdict::Ok, detail, None)
}

/// Fails if a cluster's VMs could not be given network interfaces. An absent device is only a warning, because the
/// kernel may create it on demand.
fn tun(facts: &Facts, needs: &Needs) -> Check {
    let is_needed = needs.network && needs.backends.iter().any(|backend| backend.has_kernel());
    let is_fatal = is_needed && facts.devices.tun != Some(DeviceProblem::Absent);
    devices::tun(facts, if is_fatal { Verdict::Fail } else { Verdict::Warn })
}

fn cgroups(facts: &Facts) -> Check {
    let c = &facts.host.cgroups;
    let version = match (c.v1, c.v2) {
        (false, false) => {
            return check(
                "cgroups",
                Verdict::Fail,
                "no cgroup hierarchy is mounted",
                Some(&format!(
                    "`ip netns exec NAME` hides the cgroups, so use `nsenter --net=/run/netns/NAME` instead; on a host \
                     without cgroups, run `{}mount -t cgroup2 cgroup2 /sys/fs/cgroup`",
                    facts.sudo()
                )),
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

fn subids(facts: &Facts) -> Check {
    match facts.host.subids {
        true => check("subuids", Verdict::Ok, "root has ranges in /etc/subuid and /etc/subgid", None),
        false => check(
            "subuids",
            Verdict::Warn,
            "root has no range in /etc/subuid or /etc/subgid: an engine that runs directly on the host \
             cannot start unprivileged instances",
            Some(&format!(
                "run `{}usermod --add-subuids 1000000-1000999999 --add-subgids 1000000-1000999999 root`",
                facts.sudo()
            )),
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
            "run `sudo sysctl fs.inotify.max_user_instances=8192 kernel.keys.maxkeys=2000` and persist both \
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
        let all = Needs { everything: true, ..Needs::default() }.tools(true);
        facts.tools = all.iter().map(|t| (t.tool.name.to_owned(), Some("/bin/x".into()))).collect();
        facts
    }

    fn on_debian(host: &HostFacts) -> Facts {
        let trials = kernel::tests::trials(host, &[]);
        Facts { host: host.clone(), trials, package_manager: Some(PackageManager::Apt), ..Facts::default() }
    }

    /// Runs all checks.
    fn checks(host: &HostFacts) -> Vec<Check> {
        super::checks(&on_debian(host), &Needs { everything: true, network: true, ..Needs::default() })
    }

    #[test]
    fn one_command_installs_what_the_task_needs_and_nothing_else() {
        let command = |root, build| {
            let host = HostFacts { root, tools: Default::default(), ..healthy_host() };
            let backends = vec![starter_backend(&host)];
            let needs = Needs { backends, network: true, nat: true, build, ..Needs::default() };
            let last = super::checks(&on_debian(&host), &needs).pop().unwrap();
            assert_eq!((last.name.as_str(), last.ok), (PACKAGES, Verdict::Fail));
            last.fix.unwrap()
        };
        assert_eq!(command(true, false), "apt-get install --no-install-recommends dnsmasq-base nftables");
        assert_eq!(
            command(false, false),
            "sudo apt-get install --no-install-recommends dnsmasq-base nftables passt qemu-system-x86"
        );
        assert!(command(true, true).contains(" mmdebstrap ") && !command(true, true).contains("uidmap"));
        assert!(command(false, true).contains(" uidmap "));
    }

    #[test]
    fn stead_node_is_required_only_for_builds() {
        let node = NodeBinary { path: "/bin/stead-node".into(), problem: Some("does not exist".into()) };
        let facts = Facts { node: Some(node), ..on_debian(&healthy_host()) };
        for (build, verdict) in [(true, Verdict::Fail), (false, Verdict::Warn)] {
            assert_eq!(
                find(&software(&facts, &Needs { build, ..Needs::default() }), "stead-node").ok,
                verdict
            );
        }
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
        let absent = || Some(DeviceProblem::Absent);
        let facts = Facts {
            devices: Devices { kvm: absent(), tun: absent(), loop_control: absent() },
            user_namespaces: Some(Restriction::Unsupported),
            ..on_debian(&HostFacts::default())
        };
        let all = super::checks(&facts, &Needs { everything: true, network: true, ..Needs::default() });
        assert!(find(&all, "firecracker").detail.contains("firecracker/releases"));
        for c in all.iter().filter(|c| !["firecracker", "go"].contains(&c.name.as_str())) {
            assert!(c.ok != Verdict::Ok && c.fix.is_some(), "{c:?}");
        }
        assert_eq!(
            find(&all, "dnsmasq").fix.as_deref(),
            Some("sudo apt-get install --no-install-recommends dnsmasq-base")
        );
    }

    #[test]
    fn restricted_user_namespaces_block_only_the_tasks_that_need_them() {
        let is_blocked = |restriction, root, (network, build)| {
            let host = HostFacts { root, ..healthy_host() };
            let facts = Facts { user_namespaces: Some(restriction), ..on_debian(&host) };
            !blockers(&facts, &Needs { network, build, ..Needs::default() }).is_empty()
        };
        let tasks = [(true, false), (false, true), (false, false)];
        assert_eq!(tasks.map(|task| is_blocked(Restriction::Disabled, false, task)), [true, true, false]);
        assert_eq!(tasks.map(|task| is_blocked(Restriction::Disabled, true, task)), [false; 3]);
        let apparmor = |task| is_blocked(Restriction::AppArmor { profile: None }, false, task);
        assert_eq!(tasks.map(apparmor), [true, false, false]);
    }

    #[test]
    fn missing_or_outdated_go_is_no_problem() {
        let of = |go: Option<&str>| {
            let all = checks(&HostFacts { go: go.map(str::to_owned), ..healthy_host() });
            let Check { ok, detail, fix, .. } = find(&all, "go").clone();
            (ok, detail, fix.is_some())
        };
        assert!(of(None).1.starts_with("not installed"));
        let old = of(Some("go1.24.4"));
        assert!(old.0 == Verdict::Ok && old.1.starts_with("go1.24.4 is too old") && !old.2, "{old:?}");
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
    fn shared_kernel_settings_are_checked_for_the_engine_that_needs_them() {
        let kernel_settings = KernelSettings { free_inotify_instances: Some(90), restricts_unconfined: true };
        let facts = Facts { kernel_settings, ..on_debian(&healthy_host()) };
        let warnings = |needs: Needs| {
            let all = super::checks(&facts, &Needs { backends: vec![Backend::Namespace], ..needs });
            Vec::from_iter(all.into_iter().filter(|c| c.ok == Verdict::Warn).map(|c| c.name))
        };
        assert_eq!(warnings(Needs { pods: true, ..Needs::default() }), ["inotify"]);
        assert_eq!(warnings(Needs { containers: true, ..Needs::default() }), ["apparmor"]);
    }

    #[test]
    fn hidden_cgroups_block_namespace_nodes() {
        let facts = on_debian(&HostFacts { cgroups: host::CgroupFacts::default(), ..healthy_host() });
        let found = |backend| blockers(&facts, &Needs { backends: vec![backend], ..Needs::default() });
        assert!(found(Backend::Namespace)[0].fix.as_ref().unwrap().contains("nsenter --net="));
        assert_eq!(found(Backend::Qemu), []);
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
