//! Converts [`Facts`] into the snapshot that `stead-placement` plans with.
//!
//! Instance limits are converted to resource amounts, and devices to placement constraints. This module does no I/O.

use crate::{
    instance::{disks, id_of, limits, power, temporary::belongs_to},
    observe::{
        Facts, MemberFacts,
        resources::ClusterResources,
        size::{Size, Sizes},
        usage::demand,
    },
    sysctl::requirements::Requirements,
};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use stead_core::instance::{DOMAIN, EVACUATE, Evacuation, TERRAFORM};
use stead_incus::types::{Config, Devices, Instance as EngineInstance, Member as EngineMember};
use stead_instance::unit::names::is_auxiliary;
use stead_placement::snapshot::{
    Amounts, Constraint, Instance, InstanceId, InstanceKind, MAX_AMOUNT, Member, MemberName, MemberState,
    Migration, PoolName, Schedulable, Snapshot, Workload,
};

/// Members that rejected an instance for a reason that the API does not show.
pub type Rejections = BTreeMap<(InstanceId, MemberName), Constraint>;

/// Builds a snapshot from the facts alone.
pub fn snapshot(facts: &Facts) -> Snapshot {
    snapshot_with(facts, &Sizes::new(), &Rejections::new())
}

/// Builds a snapshot that includes measured sizes and recorded rejections.
pub fn snapshot_with(facts: &Facts, sizes: &Sizes, rejections: &Rejections) -> Snapshot {
    let members: Vec<Member> =
        facts.members.iter().map(|m| member(m, &facts.resources, facts.virtual_machines)).collect();
    let memory: HashMap<&str, u64> = members.iter().map(|m| (m.name.0.as_str(), m.memory_mib)).collect();
    let mut instances: Vec<Instance> = facts
        .instances
        .iter()
        .filter(|i| belongs_to(i).is_none() && !is_auxiliary(&i.name))
        .map(|i| instance(i, facts, memory.get(i.location.as_str()).copied().unwrap_or(0)))
        .collect();
    for i in &mut instances {
        if let Some(size) = sizes.get(&i.workload.id).filter(|_| i.size_mib.is_none()) {
            (i.size_mib, i.at_least_mib) = (size.mib, size.at_least_mib);
        }
    }
    for ((id, member), bar) in rejections {
        let found = instances.iter_mut().find(|i| i.workload.id == *id && i.member != *member);
        if let Some(i) = found {
            i.workload.barred.entry(member.clone()).or_insert_with(|| bar.clone());
        }
    }
    Snapshot { members, instances }
}

fn member(m: &MemberFacts, resources: &ClusterResources, virtual_machines: bool) -> Member {
    let name = &m.member.server_name;
    let on_member = |locations: &[String]| locations.is_empty() || locations.contains(name);
    let pools = resources.pools.iter().filter(|p| on_member(&p.locations)).map(|pool| {
        let space = m.state.as_ref().and_then(|s| s.storage_pools.get(&pool.name));
        let size =
            space.map(|s| s.space.total >> 20).filter(|total| *total > 0 && !resources.is_shared(&pool.name));
        (PoolName(pool.name.clone()), size)
    });
    let networks =
        resources.networks.iter().filter(|n| n.managed && on_member(&n.locations)).map(|n| n.name.clone());
    // `architectureSupportedPersonalities` in the engines' shared/osarch.
    let personalities: &[&str] = match m.member.architecture.as_str() {
        "x86_64" => &["i686"],
        "armv7l" => &["armv6l"],
        "armv8l" => &["armv6l", "armv7l"],
        "aarch64" => &["armv6l", "armv7l", "armv8l"],
        "ppc64" => &["ppc"],
        "mips64" => &["mips"],
        _ => &[],
    };
    let mut architectures = BTreeSet::from([m.member.architecture.clone()]);
    architectures.extend(personalities.iter().map(|name| (*name).to_owned()));
    Member {
        name: MemberName(name.clone()),
        architectures,
        state: match m.member.status.as_str() {
            _ if !m.is_responding() => MemberState::Offline,
            "Online" => MemberState::Online,
            "Evacuated" | "Evacuating" | "Restoring" => MemberState::Evacuated,
            "Blocked" => MemberState::Blocked,
            _ => MemberState::Offline,
        },
        schedulable: match m.member.config.get("scheduler.instance").map(String::as_str) {
            None | Some("" | "all") => Schedulable::All,
            Some("group") => Schedulable::Group,
            // An unknown value may be another restriction.
            Some(_) => Schedulable::Manual,
        },
        cluster_groups: m.member.groups.iter().cloned().collect(),
        domain: domain(&m.member),
        roles: m.member.roles.iter().cloned().collect(),
        virtual_machines,
        memory_mib: m.resources.as_ref().map_or(0, |r| r.memory.total >> 20),
        cpu_milli: m.resources.as_ref().map_or(0, |r| r.cpu.total.saturating_mul(1000)),
        pools_mib: pools.collect(),
        networks: networks.collect(),
    }
}

/// Describes a member by its entry in the list of members, without its resources.
pub(crate) fn listed_member(listed: &EngineMember) -> Member {
    let known = MemberFacts { member: listed.clone(), resources: None, state: None };
    member(&known, &ClusterResources::default(), false)
}

/// Returns a member's failure domain. Stead's setting takes precedence over the engine's setting. In the engine's
/// setting, the value `default` means unset.
fn domain(member: &EngineMember) -> Option<String> {
    let configured = member.config.get(DOMAIN).filter(|name| !name.is_empty());
    let engine = Some(&member.failure_domain).filter(|name| !["", "default"].contains(&name.as_str()));
    configured.or(engine).cloned()
}

/// `member_mib` is the memory to which a limit in percent refers.
pub(crate) fn instance(i: &EngineInstance, facts: &Facts, member_mib: u64) -> Instance {
    let running = power::is_running(i);
    let kind = match i.kind.as_str() {
        "virtual-machine" => InstanceKind::VirtualMachine,
        _ => InstanceKind::Container,
    };
    let usage = |n: i64| u64::try_from(n).ok().filter(|n| *n > 0).map(|n| n.div_ceil(1 << 20));
    let state = i.state.as_ref();
    let Size { mib: size_mib, at_least_mib } = size(i, facts);
    let mut workload =
        workload(id_of(i), kind, &i.architecture, &i.expanded_config, &i.expanded_devices, member_mib);
    for (pool, name) in facts.resources.own_volumes(i) {
        let sum = workload.disk_mib.entry(pool.into()).or_default();
        *sum =
            sum.saturating_add(facts.resources.volume_size(i, pool, name).unwrap_or(0) >> 20).min(MAX_AMOUNT);
    }
    workload.barred = facts.kernels.constraints(&Requirements::parse(&i.expanded_config));
    workload.barred.extend(facts.resources.constraints(i, &facts.all_members()));
    // Ignore a cluster group that has been deleted. The engine leaves the group's name in the instance's configuration.
    workload.cluster_group.take_if(|group| !facts.members.iter().any(|m| m.member.groups.contains(group)));
    let waiting = facts.usage.pressure.get(&i.location).copied().unwrap_or_default();
    let memory = state.and_then(|s| usage(s.memory.usage));
    let cpu = facts.usage.cpu_milli.get(&workload.id);
    let measured = Amounts {
        memory_mib: memory.map(|used| demand(used, waiting.memory)),
        cpu_milli: cpu.map(|used| demand(*used, waiting.cpu)),
    };
    Instance {
        workload,
        member: MemberName(i.location.clone()),
        running,
        resumes: power::was_stopped_by_evacuation(i, facts.member(&i.location)),
        ephemeral: i.ephemeral,
        // An unknown value pins the instance but does not request a stop.
        evacuation: Evacuation::parse(i.setting(EVACUATE)).unwrap_or_default(),
        pinned: facts.resources.tie(i).is_some(),
        terraform: i.expanded_config.contains_key(TERRAFORM),
        migration: migration(i, kind, running, facts),
        size_mib,
        at_least_mib,
        measured,
    }
}

/// Returns how much data a move copies, if the instance's state shows it. The state omits the snapshots of custom volumes.
fn size(i: &EngineInstance, facts: &Facts) -> Size {
    if !facts.resources.own_volumes(i).is_empty() {
        return Size::default();
    }
    let usage = |n: i64| u64::try_from(n).ok().filter(|n| *n > 0).map(|n| n.div_ceil(1 << 20));
    let mut size = Size { mib: Some(0), at_least_mib: 0 };
    for (device, pool, _) in disks(&i.expanded_devices) {
        let is_root = i.expanded_devices[device].get("path").is_some_and(|p| p == "/");
        if is_root && !facts.resources.is_shared(pool) {
            let used = i.state.as_ref().and_then(|s| s.disk.get(device)).and_then(|d| usage(d.usage));
            size.mib = size.mib.zip(used).map(|(sum, used)| sum + used);
        }
    }
    size
}

/// Builds the planner's description of an instance from its expanded configuration and devices. Memory limits given as
/// percentages are relative to `member_mib`.
pub fn workload(
    id: InstanceId,
    kind: InstanceKind,
    architecture: &str,
    config: &Config,
    devices: &Devices,
    member_mib: u64,
) -> Workload {
    let mut disk_mib: BTreeMap<PoolName, u64> = BTreeMap::new();
    for (_, pool, size) in disks(devices) {
        let sum = disk_mib.entry(PoolName(pool.to_owned())).or_default();
        *sum = sum.saturating_add(size).min(MAX_AMOUNT);
    }
    let networks = devices.values().filter_map(|d| d.get("network").cloned());
    let settings = config.iter().filter(|(key, _)| key.starts_with("user.stead."));
    Workload {
        id,
        kind,
        architecture: architecture.to_owned(),
        cluster_group: EngineInstance::cluster_group_of(config).map(str::to_owned),
        limits: limits(config, member_mib),
        disk_mib,
        networks: networks.collect(),
        settings: settings.map(|(key, value)| (key.clone(), value.clone())).collect(),
        barred: BTreeMap::new(),
    }
}

fn migration(i: &EngineInstance, kind: InstanceKind, running: bool, facts: &Facts) -> Migration {
    match (kind, running) {
        (_, false) => Migration::Stopped,
        (InstanceKind::VirtualMachine, true) if facts.live_migration && i.moves_live() => Migration::Live,
        (InstanceKind::Container, true) if facts.refresh_migration && facts.resources.uses_refresh(i) => {
            Migration::Refresh
        }
        _ => Migration::Stopped,
    }
}
