//! Tests that host upgrades abort at the first failure, preserve the quorum, and resume after an interruption.

use crate::safety::{placement_of, request, unbalanced_cluster};
use futures_util::future::BoxFuture;
use jiff::ZonedDateTime;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use stead_core::instance::UNPROTECTED_MOVE;
use stead_fleet::{
    health::{ApiState, Health, Level, MemberHealth, Quorum, Role},
    maintenance::evacuation,
    rebalance::{Limits, Request, window::Window},
    shell::{CommandOutput, Shell, ShellError},
    upgrade::{
        AccessError, World, WorldFuture,
        host::{Context, Event, Report, Step, UpgradeError, UpgradeOptions, kernel::QUERY, upgrade},
    },
};
use stead_incus::Client;
use stead_placement::{Policy, snapshot::MemberName};
use stead_testkit::{
    fake::{Fake, Fault},
    kill::killed_after,
};
use tokio::sync::watch;

/// Fake hosts that boot instantly and count their boots.
struct Hosts<'a> {
    fake: &'a Fake,
    boots: RefCell<BTreeMap<String, u32>>,
    /// Members whose daemons do not respond.
    silent: RefCell<BTreeSet<&'static str>>,
}

impl<'a> Hosts<'a> {
    fn new(fake: &'a Fake) -> Self {
        Self { fake, boots: RefCell::default(), silent: RefCell::default() }
    }
    fn booted(&self) -> Vec<String> {
        let boots = self.boots.borrow();
        boots.iter().flat_map(|(member, times)| vec![member.clone(); *times as usize]).collect()
    }
}

impl World for Hosts<'_> {
    fn connect(&self) -> WorldFuture<'_, Client> {
        Box::pin(async { Ok(self.fake.client()) })
    }
    fn health(&self) -> WorldFuture<'_, Health> {
        Box::pin(async {
            let members = self.fake.client().members().await?;
            let silent = self.silent.borrow();
            let health = |(n, m): (usize, &stead_incus::types::Member)| MemberHealth {
                name: m.server_name.clone(),
                api: Some(if silent.contains(m.server_name.as_str()) {
                    ApiState::Silent
                } else {
                    ApiState::Ready
                }),
                state: Some(m.status.to_lowercase()),
                role: Some(if n == 0 { Role::Leader } else { Role::Voter }),
                ..MemberHealth::default()
            };
            Ok(Health {
                level: Level::Healthy,
                quorum: Quorum::new(members.len(), members.len() - silent.len(), Some(silent.len() < 2)),
                leader: members.first().map(|m| m.server_name.clone()),
                certificate_expires: None,
                members: members.iter().enumerate().map(health).collect(),
                problems: Vec::new(),
                inspection: stead_fleet::health::Inspection::default(),
            })
        })
    }
    fn run_in_image<'a>(
        &'a self,
        _: &'a str,
        _: &'a [String],
        _: fs::File,
    ) -> WorldFuture<'a, CommandOutput> {
        unreachable!("only engine upgrades use this")
    }
    fn inspect(&self, health: Health) -> WorldFuture<'_, Health> {
        Box::pin(async { Ok(health) })
    }
    fn boot_id<'a>(&'a self, member: &'a str) -> WorldFuture<'a, String> {
        Box::pin(async { Ok(self.boots.borrow().get(member).copied().unwrap_or(0).to_string()) })
    }
    fn reboot<'a>(&'a self, member: &'a str) -> WorldFuture<'a, ()> {
        *self.boots.borrow_mut().entry(member.to_owned()).or_default() += 1;
        // The connection drops when the host goes down.
        Box::pin(async { Err(ShellError::Connection("connection closed".to_owned()).into()) })
    }
    fn boot_image<'a>(&'a self, _: &'a str, image: &'a str) -> WorldFuture<'a, ()> {
        Box::pin(async move { Err(AccessError::World(format!("image {image} not found").into())) })
    }
    fn boot_image_on_all<'a>(&'a self, _: &'a [MemberName], image: &'a str) -> WorldFuture<'a, ()> {
        self.boot_image("", image)
    }
}

#[tokio::test]
async fn killed_at_any_moment_no_host_reboots_twice() {
    let (fake, dir) = (unbalanced_cluster(3, |_, _| {}), tempfile::tempdir().unwrap());
    let hosts = Hosts::new(&fake);
    let (client, policy, limits) = (fake.client(), Policy::default(), Limits::default());
    let request = request(&client, &policy, &limits, dir.path());
    let timeout = Duration::from_secs(30);
    let has_begun = Cell::new(false);
    let context = Context {
        world: &hosts,
        request,
        timeout,
        check_storage: true,
        is_unattended: false,
        clock: &ZonedDateTime::now,
        emit: &|_| has_begun.set(true),
    };
    let options = UpgradeOptions { reboot: true, ..UpgradeOptions::default() };
    let (_keep, stop) = watch::channel(false);
    let (mut kills, mut steps) = (0, 1);
    while killed_after(steps, Box::pin(upgrade(context, &options, false, stop.clone())))
        .await
        .map(Result::unwrap)
        .is_none()
    {
        kills += u32::from(has_begun.take());
        // Let each run take more steps than the previous run, so that the upgrade eventually finishes.
        steps = steps * 21 / 20 + 1;
    }
    assert!(kills > 5, "only {kills} kills landed");
    let boots: Vec<(String, u32)> = hosts.boots.take().into_iter().collect();
    assert_eq!(boots, ["node1", "node2", "node3"].map(|name| (name.to_owned(), 1)));
    for n in 0..3 {
        assert_eq!(placement_of(&fake, &format!("c{n}")), ("node1".into(), "Running".into()));
    }
    for member in client.members().await.unwrap() {
        assert_eq!((member.status.as_str(), member.config.len()), ("Online", 0), "{member:?}");
    }
}

/// Returns a cluster whose instances move without a safety copy, which [`FailingShell`] could not make.
fn cluster(instances: usize) -> Fake {
    unbalanced_cluster(instances, |_, new| drop(new.config.insert(UNPROTECTED_MOVE.into(), "true".into())))
}

/// A shell on which every command fails, except that the kernel query reports a newer kernel on node3.
struct FailingShell;

impl Shell for FailingShell {
    fn reaches(&self, _: &str) -> bool {
        true
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        let installed = if member == "node3" { 10 } else { 9 };
        let (code, stdout) = match argv == QUERY {
            true => (0, format!("6.1.0-9\n/boot/vmlinuz-6.1.0-{installed}\n")),
            false => (100, "no space left\n".to_owned()),
        };
        Box::pin(async move { Ok(CommandOutput { code, stdout, stderr: String::new() }) })
    }
}

/// Runs upgrades with a zero timeout.
struct Operator<'a> {
    hosts: Hosts<'a>,
    client: Client,
    dir: tempfile::TempDir,
    policy: Policy,
    limits: Limits,
    windows: Vec<Window>,
    stop: watch::Sender<bool>,
}

impl<'a> Operator<'a> {
    fn new(fake: &'a Fake) -> Self {
        Self {
            hosts: Hosts::new(fake),
            client: fake.client(),
            dir: tempfile::tempdir().unwrap(),
            policy: Policy::default(),
            limits: Limits::default(),
            windows: Vec::new(),
            stop: watch::Sender::new(false),
        }
    }

    fn request(&self) -> Request<'_> {
        Request {
            windows: &self.windows,
            shell: &FailingShell,
            ..request(&self.client, &self.policy, &self.limits, self.dir.path())
        }
    }

    async fn upgrade(
        &self,
        options: &UpgradeOptions,
        restart: bool,
        emit: impl Fn(Event),
    ) -> Result<Report, UpgradeError> {
        Box::pin(upgrade(self.context(&emit), options, restart, self.stop.subscribe())).await
    }

    fn context<'c>(&'c self, emit: &'c dyn Fn(Event)) -> Context<'c> {
        Context {
            world: &self.hosts,
            request: self.request(),
            timeout: Duration::ZERO,
            check_storage: true,
            is_unattended: false,
            clock: &noon,
            emit,
        }
    }

    async fn fails(&self, options: &UpgradeOptions, emit: impl Fn(Event)) -> String {
        self.upgrade(options, false, emit).await.unwrap_err().to_string()
    }

    /// Runs an upgrade and returns the upgraded and the remaining members.
    async fn turns(&self, options: &UpgradeOptions, emit: impl Fn(Event)) -> [String; 2] {
        let Report { done, remaining: left, .. } = self.upgrade(options, false, emit).await.unwrap();
        [done, left].map(|members| members.into_iter().map(|m| m.0).collect::<Vec<_>>().join(" "))
    }
}

fn noon() -> ZonedDateTime {
    "2026-12-01T12:00[UTC]".parse().unwrap()
}

fn reboot() -> UpgradeOptions {
    UpgradeOptions { reboot: true, ..UpgradeOptions::default() }
}

#[tokio::test]
async fn a_plan_observes_each_member_once() {
    let fake = cluster(6);
    let operator = Operator::new(&fake);
    let plan =
        Box::pin(stead_fleet::upgrade::host::plan(operator.context(&|_| {}), &reboot())).await.unwrap();
    assert_eq!((plan.turns.len(), plan.moves.values().sum::<usize>()), (3, 6));
    let requests = fake.requests();
    assert_eq!(
        requests.iter().filter(|request| request.starts_with("GET /1.0/resources")).count(),
        3,
        "{requests:#?}"
    );
}

#[tokio::test]
async fn no_plan_is_made_beside_an_unreadable_evacuation_record() {
    let fake = cluster(1);
    let operator = Operator::new(&fake);
    let damage = |member: &stead_incus::types::Member| {
        let mut changed = member.writable();
        changed.config.insert(stead_fleet::evacuation_record::KEY.into(), "{".into());
        changed
    };
    operator.client.change_member("node3", damage).await.unwrap();
    let planned = Box::pin(stead_fleet::upgrade::host::plan(operator.context(&|_| {}), &reboot())).await;
    let error = stead_os::chain(&planned.unwrap_err());
    assert!(error.contains("cannot read user.stead.evacuation of node3"), "{error}");
}

#[tokio::test]
async fn planning_waits_for_a_late_heartbeat() {
    let fake = cluster(3);
    fake.set_online("node3", false);
    let heartbeat = |event| {
        if matches!(event, Event::Waiting(member, reason) if member.0 == "node3" && reason.contains("is late"))
        {
            fake.set_online("node3", true);
        }
    };
    assert_eq!(Operator::new(&fake).turns(&reboot(), heartbeat).await, ["node2 node3 node1", ""]);
}

#[tokio::test]
async fn member_needed_for_quorum_is_not_taken_down() {
    let fake = cluster(1);
    let ann = Operator::new(&fake);
    ann.hosts.silent.borrow_mut().insert("node3");
    let reason = "without node2, only 1 of 3 voters would be available, but the quorum is 2";
    assert_eq!(ann.fails(&reboot(), drop).await, format!("cannot take node2 out of service: {reason}"));
    assert_eq!(ann.client.member("node2").await.unwrap().value.status, "Online");

    // The other member fails after the safety checks, and is still down when the upgrade resumes.
    ann.hosts.silent.take();
    let dies = |event| {
        if matches!(event, Event::StepStarted(_, Step::Evacuate)) {
            ann.hosts.silent.borrow_mut().insert("node3");
        }
    };
    for _ in 0..2 {
        assert_eq!(ann.fails(&reboot(), dies).await, format!("node2: cannot reboot: {reason}"));
        assert!(ann.hosts.booted().is_empty());
    }
    ann.hosts.silent.take();
    assert_eq!(ann.turns(&reboot(), drop).await, ["node2 node3 node1", ""]);
}

#[tokio::test]
async fn member_that_does_not_return_aborts_the_upgrade() {
    let fake = cluster(1);
    let ann = Operator::new(&fake);
    let stays_away = |event| {
        if matches!(event, Event::StepStarted(_, Step::Reboot)) {
            ann.hosts.silent.borrow_mut().insert("node2");
        }
    };
    assert_eq!(
        ann.fails(&reboot(), stays_away).await,
        "node2 did not become healthy within 0 s: it is not responding"
    );
    assert_eq!(ann.hosts.booted(), ["node2"]);
    ann.hosts.silent.take();
    assert_eq!(ann.turns(&reboot(), drop).await, ["node2 node3 node1", ""]);
    assert_eq!(ann.hosts.booted(), ["node1", "node2", "node3"]);
}

#[tokio::test]
async fn failed_step_aborts_the_upgrade() {
    let fake = cluster(1);
    let ann = Operator::new(&fake);
    let some = |text: &str| Some(text.to_owned());
    for (options, reason) in [
        (UpgradeOptions { before: some("exit 3"), ..reboot() }, "run `exit 3` locally: exit status: 3"),
        (
            UpgradeOptions { run: some("apt {member}"), ..reboot() },
            "run `apt node2` on the member: exit code 100: no space left",
        ),
        (UpgradeOptions { image: some("next"), ..reboot() }, "boot image next: image next not found"),
    ] {
        let error = ann.upgrade(&options, true, drop).await.unwrap_err();
        assert_eq!(error.to_string(), format!("node2: cannot {reason}"));
        assert!(ann.hosts.booted().is_empty());
        assert_eq!(
            ann.fails(&reboot(), drop).await,
            "an unfinished upgrade with different options stopped at node2"
        );
    }
    assert_eq!(ann.upgrade(&reboot(), true, drop).await.unwrap().done.len(), 3);
    assert_eq!(ann.client.member("node2").await.unwrap().value.status, "Online");
}

#[tokio::test]
async fn a_member_that_was_restored_meanwhile_is_evacuated_again() {
    let fake = cluster(1);
    let (ann, node1) = (Operator::new(&fake), MemberName::from("node1"));
    let options = UpgradeOptions { members: vec![node1.clone()], ..reboot() };
    let dies = |event| {
        if matches!(event, Event::StepStarted(_, Step::Evacuate)) {
            ann.hosts.silent.borrow_mut().insert("node3");
        }
    };
    assert!(ann.fails(&options, dies).await.starts_with("node1: cannot reboot"));
    ann.hosts.silent.take();
    Box::pin(evacuation::restore(ann.request(), &node1, &noon, ann.stop.subscribe(), &drop)).await.unwrap();
    assert_eq!(placement_of(&fake, "c0").0, "node1");
    let is_empty = |event| {
        if matches!(event, Event::StepStarted(_, Step::Reboot)) {
            assert_ne!(
                placement_of(&fake, "c0").0,
                "node1",
                "the member was rebooted without being evacuated"
            );
        }
    };
    assert_eq!(ann.turns(&options, is_empty).await, ["node1", ""]);
    assert_eq!((ann.hosts.booted(), placement_of(&fake, "c0").0), (vec!["node1".into()], "node1".into()));
}

#[tokio::test]
async fn a_cancelled_upgrade_finishes_its_turn_and_skips_its_pause() {
    let fake = cluster(1);
    let ann = Operator::new(&fake);
    let log = ann.dir.path().join("hooks");
    let hook = |when: &str| Some(format!("echo {when} {{member}} >>{}", log.display()));
    let options = UpgradeOptions { before: hook("before"), after: hook("after"), pause_s: 3600, ..reboot() };
    let during_the_turn = |_| ann.stop.send_modify(|stop| *stop = true);
    assert_eq!(ann.turns(&options, during_the_turn).await, ["node2", "node3 node1"]);
    ann.stop.send_replace(false);
    let during_the_pause = |event| ann.stop.send_modify(|stop| *stop = event == Event::Pausing(3600));
    assert_eq!(ann.turns(&options, during_the_pause).await, ["node3", "node1"]);
    ann.stop.send_replace(false);
    assert_eq!(ann.turns(&options, drop).await, ["node1", ""]);
    let hooks = ["node2", "node3", "node1"].map(|member| format!("before {member}\nafter {member}\n"));
    assert_eq!(fs::read_to_string(log).unwrap(), hooks.concat());
}

#[tokio::test]
async fn only_needed_and_windows_limit_the_upgrade() {
    let fake = cluster(1);
    let mut ann = Operator::new(&fake);
    let options = UpgradeOptions { only_needed: true, ..reboot() };
    ann.windows = vec!["22:00-06:00".parse().unwrap()];
    assert_eq!(ann.turns(&options, drop).await, ["", "node3"]);
    ann.windows.push("11:00-13:00".parse().unwrap());
    assert_eq!(ann.turns(&options, drop).await, ["node3", ""]);
    assert_eq!(ann.hosts.booted(), ["node3"]);
}

#[tokio::test]
async fn previously_evacuated_member_stays_evacuated() {
    let fake = cluster(1);
    let (ann, node1) = (Operator::new(&fake), MemberName::from("node1"));
    let evacuated = evacuation::evacuate(ann.request(), &node1, false, &noon, ann.stop.subscribe(), &drop);
    Box::pin(evacuated).await.unwrap();
    let options = UpgradeOptions { members: vec![node1], ..reboot() };
    assert_eq!(ann.turns(&options, drop).await, ["node1", ""]);
    assert_eq!(ann.client.member("node1").await.unwrap().value.status, "Evacuated");
    assert_ne!(placement_of(&fake, "c0").0, "node1");
}

/// A shell on which the user's command changes the installed version of the engine.
struct UpgradingShell(AtomicBool);

impl Shell for UpgradingShell {
    fn reaches(&self, _: &str) -> bool {
        true
    }
    fn run<'a>(&'a self, _: &'a str, argv: &'a [String]) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        let is_upgraded =
            self.0.fetch_or(argv.last().is_some_and(|word| word == "dnf upgrade"), Ordering::Relaxed);
        let stdout = if is_upgraded { "6.0.5\n" } else { "6.0.4\n" }.to_owned();
        Box::pin(async move { Ok(CommandOutput { code: 0, stdout, stderr: String::new() }) })
    }
}

#[tokio::test]
async fn a_command_that_upgrades_the_engine_stops_the_upgrade_before_the_reboot() {
    let fake = cluster(1);
    let (ann, shell) = (Operator::new(&fake), UpgradingShell(AtomicBool::new(false)));
    let (world, request) = (&ann.hosts, Request { shell: &shell, ..ann.request() });
    let context = Context {
        world,
        request,
        timeout: Duration::ZERO,
        check_storage: true,
        is_unattended: false,
        clock: &noon,
        emit: &drop,
    };
    let options = UpgradeOptions { run: Some("dnf upgrade".into()), ..reboot() };
    let error = Box::pin(upgrade(context, &options, false, ann.stop.subscribe())).await.unwrap_err();
    assert_eq!(error.to_string(), "the command upgraded the engine on node2 from 6.0.4 to 6.0.5");
    assert!(ann.hosts.booted().is_empty());
}

#[tokio::test]
async fn the_upgrade_ends_at_a_member_that_cannot_take_its_instances_back() {
    let fake = cluster(1);
    let ann = Operator::new(&fake);
    let options = UpgradeOptions { members: vec!["node1".into()], ..reboot() };
    let breaks = |event| {
        if matches!(event, Event::StepStarted(_, Step::Restore)) {
            fake.inject(Fault::Fail { operation: "Starting".into(), message: "no such key".into() }, 1);
        }
    };
    for _ in 0..2 {
        let error = ann.fails(&options, breaks).await;
        assert!(error.starts_with("node1 cannot run instances after its upgrade: c0 "), "{error}");
        assert_eq!(placement_of(&fake, "c0").1, "Running");
    }
    assert_eq!(ann.turns(&options, drop).await, ["node1", ""]);
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    assert_eq!(ann.hosts.booted(), ["node1"]);
}

#[tokio::test]
async fn a_broken_member_without_instances_ends_the_upgrade_at_the_next_evacuation() {
    let fake = cluster(1);
    let ann = Operator::new(&fake);
    let breaks = |event| {
        if matches!(event, Event::StepStarted(member, Step::Evacuate) if member.0 == "node1") {
            fake.inject(Fault::Fail { operation: "Starting".into(), message: "no such key".into() }, 1);
        }
    };
    let error = ann.fails(&UpgradeOptions { stop_unmovable: true, ..reboot() }, breaks).await;
    assert!(error.contains("cannot run instances after its upgrade: c0 did not start"), "{error}");
    assert_eq!(ann.hosts.booted(), ["node2", "node3"]);
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn a_safety_copy_that_fails_stops_the_move() {
    let fake =
        unbalanced_cluster(1, |_, new| drop(new.config.insert("security.nesting".into(), "true".into())));
    let ann = Operator::new(&fake);
    let error = ann.fails(&UpgradeOptions { members: vec!["node1".into()], ..reboot() }, drop).await;
    assert!(error.starts_with("node1: cannot evacuate"), "{error}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    assert!(!fake.requests().iter().any(|request| request.starts_with("POST /1.0/instances/c0?")));
    assert!(ann.hosts.booted().is_empty());
}
