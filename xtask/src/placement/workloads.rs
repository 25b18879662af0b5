//! Generates deterministic synthetic clusters for the placement benchmarks.

use std::collections::{BTreeMap, BTreeSet};
use stead_placement::{
    Snapshot, settings,
    snapshot::{
        Amounts, Evacuation, Instance, InstanceId, InstanceKind, Member, MemberName, MemberState, Migration,
        PoolName, Schedulable, Workload,
    },
};

/// A seeded SplitMix64 generator.
pub struct Random(pub u64);

impl Random {
    fn next(&mut self) -> u64 {
        stead_core::split_mix_64(&mut self.0)
    }
    /// Returns a number in `0..n`.
    pub fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }
    /// Picks one of the values at random.
    fn of<T: Copy>(&mut self, these: &[T]) -> T {
        these[self.below(these.len())]
    }
}

const GIB: u64 = 1024;
/// Typical instance sizes, as MiB of memory and millicores.
const SIZES: [(u64, u64); 7] = [
    (GIB / 2, 500),
    (GIB, 500),
    (GIB, 1000),
    (2 * GIB, 1000),
    (4 * GIB, 2000),
    (8 * GIB, 2000),
    (12 * GIB, 4000),
];

fn member(n: usize, memory_gib: u64, threads: u64) -> Member {
    Member {
        name: MemberName(format!("member{n:04}")),
        architectures: BTreeSet::from(["x86_64".to_owned()]),
        state: MemberState::Online,
        schedulable: Schedulable::All,
        cluster_groups: BTreeSet::from(["default".to_owned()]),
        domain: None,
        roles: BTreeSet::new(),
        virtual_machines: true,
        memory_mib: memory_gib * GIB,
        cpu_milli: threads * 1000,
        pools_mib: BTreeMap::from([(PoolName::from("local"), Some(memory_gib * 16 * GIB))]),
        networks: BTreeSet::from(["br0".to_owned()]),
    }
}

fn instance(n: usize, on: usize, (memory_mib, cpu_milli): (u64, u64), disk_gib: u64) -> Instance {
    Instance {
        workload: Workload {
            id: InstanceId { project: "default".to_owned(), name: format!("instance{n:05}") },
            kind: InstanceKind::Container,
            architecture: "x86_64".to_owned(),
            cluster_group: None,
            limits: Amounts { memory_mib: Some(memory_mib), cpu_milli: Some(cpu_milli) },
            disk_mib: BTreeMap::from([(PoolName::from("local"), disk_gib * GIB)]),
            networks: BTreeSet::from(["br0".to_owned()]),
            settings: BTreeMap::new(),
            barred: BTreeMap::new(),
        },
        member: MemberName(format!("member{on:04}")),
        running: true,
        resumes: false,
        ephemeral: false,
        evacuation: Evacuation::Move,
        pinned: false,
        terraform: false,
        migration: Migration::Stopped,
        size_mib: Some(disk_gib * GIB / 4),
        at_least_mib: 0,
        measured: Amounts::default(),
    }
}

/// Generates instances with typical sizes, each on one of the first `on` members.
fn typical(random: &mut Random, instances: usize, on: usize) -> Vec<Instance> {
    (0..instances)
        .map(|n| {
            let (at, size, disk) = (random.below(on), random.of(&SIZES), random.of(&[8, 16, 32, 64]));
            instance(n, at, size, disk)
        })
        .collect()
}

fn even_members(n: usize) -> Vec<Member> {
    (0..n).map(|n| member(n, 128, 32)).collect()
}

/// Generates the cluster that the timing goals apply to. It has 20 randomly placed instances per member, and 20 members
/// per rack. A fifth of the instances are in spread groups of three instances each.
pub fn large(members: usize) -> Snapshot {
    let random = &mut Random(1);
    let mut s =
        Snapshot { members: even_members(members), instances: typical(random, 20 * members, members) };
    for (n, m) in s.members.iter_mut().enumerate() {
        m.domain = Some(format!("rack{}", n / 20));
    }
    for (n, i) in s.instances.iter_mut().enumerate().filter(|(n, _)| n % 5 == 0) {
        group(i, &format!("group{}", n / 15), "spread", ["strict", "preferred"][n / 15 % 2]);
    }
    s
}

/// Like [`large`], but the members have four sizes, the instances' sizes follow a Pareto distribution, and the groups
/// are of all four kinds.
pub fn skewed(members: usize) -> Snapshot {
    let (random, mut s) = (&mut Random(3), large(members));
    for m in &mut s.members {
        let (memory_gib, threads) = random.of(&[(64, 16), (128, 32), (256, 48), (512, 96)]);
        *m = Member { name: m.name.clone(), domain: m.domain.take(), ..member(0, memory_gib, threads) };
    }
    for (n, i) in s.instances.iter_mut().enumerate() {
        let scale = ((1 + random.below(1_000_000)) as f64 / 1e6).powf(-1.0 / 1.2).min(48.0);
        let size = ((scale * 1280.0) as u64, (scale * random.of(&[250.0, 500.0, 1000.0])) as u64);
        *i = instance(n, random.below(members), size, (scale * random.of(&[4.0, 8.0, 16.0])) as u64);
        if n % 5 == 0 {
            let g = n / 15;
            group(i, &format!("group{g}"), ["spread", "compact"][g / 2 % 2], ["strict", "preferred"][g % 2]);
        }
    }
    s
}

fn group(i: &mut Instance, name: &str, mode: &str, strength: &str) {
    for (key, value) in
        [(settings::GROUP, name), (settings::GROUP_MODE, mode), (settings::GROUP_STRENGTH, strength)]
    {
        i.workload.settings.insert(key.to_owned(), value.to_owned());
    }
}
