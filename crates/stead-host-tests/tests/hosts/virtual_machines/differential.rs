//! Compares Stead's moves of VMs with those of the engine's own client, on generated pairs of twins.
//!
//! Set `STEAD_TEST_SEED` to repeat a run.

use super::{BIOS, LXD, up};
use serde_json::Value;
use std::{fs, process::Command};
use stead_host_tests::{Guest, Host, pod::here};
use stead_testkit::{
    parts::Parts,
    random::Random,
    stead_test,
    twins::{Facts, differences, engine_facts},
};

const SETTINGS: [&str; 7] = [
    "boot.autostart=true",
    "boot.host_shutdown_timeout=90",
    "cloud-init.user-data=#cloud-config",
    "limits.cpu=1",
    "snapshots.expiry=2w",
    "user.note=text",
    "user.stead.group=twins",
];

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Stopped,
    /// Stopped, with its memory saved on the disk.
    Saved,
    /// Running without `migration.stateful`.
    Running,
    /// Running with `migration.stateful`.
    Live,
    /// Paused, with `migration.stateful`.
    Frozen,
}

#[derive(Debug)]
struct Spec {
    state: State,
    project: &'static str,
    pool: &'static str,
    settings: Vec<&'static str>,
    has_snapshot: bool,
}

impl Spec {
    fn random(random: &mut Random, state: State) -> Self {
        let mut coin = || random.below(2) == 0;
        Self {
            state,
            project: if coin() { "default" } else { "other" },
            pool: if coin() { "default" } else { "plain" },
            settings: SETTINGS.into_iter().filter(|_| coin()).collect(),
            has_snapshot: coin(),
        }
    }
}

struct Twin<'a> {
    host: &'a Host,
    client: &'a str,
    spec: &'a Spec,
    name: &'a str,
}

impl Twin<'_> {
    fn node(&self, name: &str) -> Guest<'_> {
        Guest::node(self.host.root(), "vms", name)
    }

    fn cli(&self, verb: &str, arguments: &str) {
        let Self { client, spec: Spec { project, .. }, name, .. } = self;
        self.node("node1").run(&format!("{client} {verb} --project {project} {name} {arguments} </dev/null"));
    }

    fn disk(&self) -> String {
        format!("$(echo /var/lib/*/virtual-machines/*{}/root.img)", self.name)
    }

    /// Returns a script that sets `$1` to the number of boots and `$2` to the number of clean shutdowns.
    fn read_counters(&self) -> String {
        format!("set -- $(od -An -tu1 -j512 -N2 {})", self.disk())
    }

    fn wait_for_guest(&self, member: &str) {
        self.node(member).wait(&format!("{}; [ $1 -gt $2 ]", self.read_counters()));
    }

    fn create(&self) {
        let Spec { state, pool, settings, has_snapshot, .. } = self.spec;
        let settings: String = settings.iter().map(|setting| format!(" -c '{setting}'")).collect();
        let stateful = *state != State::Running;
        self.cli(
            "init",
            &format!(
                "--vm --empty --target node1 -s {pool} -d root,size=2MiB -d root,size.state=256MiB \
                 -c limits.memory=64MiB -c security.secureboot=false -c migration.stateful={stateful} -c user.stead.unprotected-move={stateful} \
                 -c raw.qemu='{BIOS}'{settings}"
            ),
        );
        self.node("node1").run(&format!("dd if=/disk of={} conv=notrunc,nocreat bs=1M", self.disk()));
        if *has_snapshot {
            self.cli(if self.client == "lxc" { "snapshot" } else { "snapshot create" }, "");
        }
        self.cli("start", "");
        self.wait_for_guest("node1");
        match state {
            State::Stopped => self.cli("stop", ""),
            State::Saved => self.cli("stop", "--stateful"),
            State::Frozen => self.cli("pause", ""),
            State::Running | State::Live => {}
        }
    }

    fn move_with_engine(&self) {
        let (before, after) = match self.spec.state {
            State::Running => (Some("stop"), Some("start")),
            State::Frozen => (Some("start"), Some("pause")),
            State::Stopped | State::Saved | State::Live => (None, None),
        };
        before.into_iter().for_each(|verb| self.cli(verb, ""));
        self.cli("move", "--target node2");
        if self.spec.state == State::Frozen {
            self.wait_for_guest("node2");
        }
        after.into_iter().for_each(|verb| self.cli(verb, ""));
    }

    fn facts(&self, member: &str) -> Facts {
        let Self { client, spec: Spec { project, pool, .. }, name, .. } = self;
        let node = self.node(member);
        let query = |path: String| -> Value {
            serde_json::from_str(&node.run(&format!("{client} query '/1.0/{path}project={project}'")))
                .unwrap()
        };
        let record = query(format!("instances/{name}?recursion=1&"));
        assert_eq!(record["location"], member);
        let volume = query(format!("storage-pools/{pool}/volumes/virtual-machine/{name}?target={member}&"));
        let mut facts = engine_facts(record, &volume);
        let data = node.run(&format!("tail -c +1025 {} | md5sum", self.disk()));
        facts.insert("disk".into(), data);
        facts
    }

    /// Lets the guest run and shuts it down. Returns how often it has booted and shut down cleanly.
    fn finish(&self) -> String {
        if ![State::Running, State::Live].contains(&self.spec.state) {
            self.cli("start", "");
        }
        self.wait_for_guest("node2");
        self.cli("stop", "");
        self.node("node2").run(&format!("{}; echo $1 $2", self.read_counters()))
    }
}

fn compare(host: &Host, client: &str, spec: &Spec) {
    println!("{spec:?}");
    // A pair that failed must not take part in this move.
    Guest::node(host.root(), "vms", "node1").run(&format!(
        "for project in default other; do
           {client} list --project $project -c n -f csv | xargs -r {client} delete --project $project --force
         done"
    ));
    let twins = ["engine", "stead"].map(|name| Twin { host, client, spec, name });
    twins.iter().for_each(Twin::create);
    let before = twins.each_ref().map(|twin| twin.facts("node1"));
    twins[0].move_with_engine();
    host.root().run("stead fleet rebalance --cluster vms --policy drain.yaml");
    let after = twins.each_ref().map(|twin| twin.facts("node2"));
    let found = differences([&before[0], &after[0]], [&before[1], &after[1]]);

    let keeps_memory = ![State::Stopped, State::Running].contains(&spec.state);
    let expected = if keeps_memory { "1 1" } else { "2 2" };
    assert_eq!(twins.each_ref().map(Twin::finish), [expected; 2], "boots and shutdowns; {found:#?}");
    assert_eq!(after[1]["disk"], before[1]["disk"]);
    assert!(found.is_empty(), "{found:#?}");
}

fn compare_generated_vms(host: &Host, image: &str, client: &str) {
    let root = host.root();
    fs::write(host.shared("guest.s"), include_str!("guest.s")).unwrap();
    let assemble = "as guest.s -o guest.o; objcopy -O binary -j .text guest.o guest.img";
    here(Command::new("sh").args(["-ec", assemble]).current_dir(host.shared("")));
    root.run("head -c 1M /dev/urandom >disk; dd if=$SHARE/guest.img of=disk bs=1024 conv=notrunc,sync");
    root.write("drain.yaml", "drain: [node1]\novercommit_percent: {cpu: 1000, memory: 100, disk: 100}\n");
    up(host, image);
    Guest::node(root, "vms", "node1").run(&format!(
        "exec </dev/null
         {client} project create other -c features.images=false -c features.profiles=false
         for member in node1 node2; do {client} storage create plain dir --target $member; done
         {client} storage create plain dir
         # LXD 5.0.2 cannot open a tap on this host.
         [ {client} = incus ] || lxc profile device remove default eth0"
    ));
    let (mut random, mut parts) = (Random::new(), Parts::new());
    for state in [State::Saved, State::Frozen, State::Running, State::Live, State::Stopped] {
        let spec = Spec::random(&mut random, state);
        parts.run(&format!("{state:?}"), || compare(host, client, &spec));
    }
    parts.end();
}

#[stead_test(hosts, programs("as", "objcopy"))]
fn moves_of_vms_equal_those_of_incus() {
    compare_generated_vms(&Host::disposable(), "incus-full", "incus");
}

#[stead_test(hosts, programs("as", "objcopy"))]
fn moves_of_vms_equal_those_of_lxd() {
    let host = Host::disposable();
    host.import_image("test-lxd-vms", LXD);
    compare_generated_vms(&host, "test-lxd-vms", "lxc");
}
