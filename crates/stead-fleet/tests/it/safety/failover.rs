//! Tests that the instances of a dead member start elsewhere, and only after it has been fenced.

use super::{placement_of, request, site};
use futures_util::future::BoxFuture;
use jiff::ZonedDateTime;
use stead_fleet::{
    liveness::HostFacts,
    maintenance::evacuation::{
        EvacuationError, failover,
        failover::{Failover, FailoverError},
        restore,
    },
    rebalance::{Limits, Request},
    shell::{CommandOutput, NoShell, Shell, ShellError},
};
use stead_incus::{Dialect, requests::instances::NewInstance, types::Config};
use stead_placement::Policy;
use stead_testkit::fake::{Fake, Fault, Usage};
use tokio::sync::watch;

/// Returns a cluster whose dead member node3 has a running, a stopped and a pinned instance.
fn cluster(driver: &str) -> Fake {
    let fake = Fake::cluster(Dialect::Incus, 3).pool_driver(driver).start();
    for (name, power, pin) in [("web", "RUNNING", ""), ("off", "STOPPED", ""), ("tied", "RUNNING", "true")] {
        let settings =
            [("limits.memory", "1GiB"), ("volatile.last_state.power", power), ("user.stead.pin", pin)];
        let set = settings.into_iter().filter(|(_, value)| !value.is_empty());
        let config: Config = set.map(|(key, value)| (key.into(), value.into())).collect();
        let new = NewInstance { name: name.into(), config, ..NewInstance::default() };
        fake.put_instance("default", "node3", &new, power == "RUNNING", Usage::default());
    }
    fake.set_online("node3", false);
    fake
}

/// Shell access to these members, which have this database.
struct Members<'a>(&'a [&'a str], &'a str);

const SURVIVOR: Members = Members(&["node1"], DATABASE);

/// The instances of [`cluster`]. Each line has a table and the selected values of one row.
const DATABASE: &str = "\
instances 1 default web 2 0 0
instances 2 default off 2 0 0
instances 3 default tied 2 0 0
instances_config 1 volatile.last_state.power RUNNING
instances_config 2 volatile.last_state.power STOPPED
instances_config 3 volatile.last_state.power RUNNING
instances_config 3 user.stead.pin true
instances_profiles 1 1 1
instances_profiles 2 1 1
instances_profiles 3 1 1
profiles_config 1 limits.memory 1GiB
profiles_devices 1 root 2 path /
profiles_devices 1 root 2 pool default";

impl Shell for Members<'_> {
    fn reaches(&self, member: &str) -> bool {
        self.0.contains(&member)
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        if !self.reaches(member) {
            return NoShell.run(member, argv);
        }
        let table = argv.last().unwrap().split(' ').skip_while(|word| *word != "FROM").nth(1);
        let rows = self.1.lines().filter_map(|line| line.strip_prefix(table?)?.strip_prefix(' '));
        let hex = |byte: u8| if byte == b' ' { ".".to_owned() } else { format!("{byte:02X}") };
        let rows: String =
            rows.map(|row| format!("| x{} |\n", row.bytes().map(hex).collect::<String>())).collect();
        let stdout = format!("| v |\n{rows}| end |\n");
        Box::pin(async { Ok(CommandOutput { code: 0, stdout, stderr: String::new() }) })
    }
}

/// Fails node3 over, and returns the plan and the errors of its relocations.
async fn run(fake: &Fake, fence: &str, shell: &dyn Shell) -> Result<(Failover, Vec<String>), FailoverError> {
    run_with(fake, fence, shell, HostFacts::default()).await
}

async fn run_with(
    fake: &Fake,
    fence: &str,
    shell: &dyn Shell,
    facts: HostFacts,
) -> Result<(Failover, Vec<String>), FailoverError> {
    let (client, policy, limits, dir) =
        (fake.client(), Policy::default(), Limits::default(), tempfile::tempdir().unwrap());
    let request = Request { shell, ..request(&client, &policy, &limits, dir.path()) };
    let plan = Box::pin(failover::plan(request, &"node3".into(), &drop)).await?;
    let (mut errors, (_keep, stop)) = (Vec::new(), watch::channel(false));
    let fenced = failover::power_off(request, &plan.member, fence, async || facts).await?;
    Box::pin(failover::apply(request, &plan, fenced, stop, &mut |_, _, error| errors.extend(error))).await?;
    Ok((plan, errors))
}

async fn bring_back(fake: &Fake) {
    fake.set_online("node3", true);
    let (client, policy, limits, dir) =
        (fake.client(), Policy::default(), Limits::default(), tempfile::tempdir().unwrap());
    let (request, (_keep, stop)) = (request(&client, &policy, &limits, dir.path()), watch::channel(false));
    assert!(
        Box::pin(restore(request, &"node3".into(), &ZonedDateTime::now, stop, &drop)).await.unwrap().is_done
    );
}

fn changes(fake: &Fake) -> Vec<String> {
    fake.requests().into_iter().filter(|request| !request.starts_with("GET")).collect()
}

#[tokio::test]
async fn instances_keep_their_power_state_and_return() {
    let fake = cluster("ceph");
    let (plan, errors) = run(&fake, "test {member} = node3", &SURVIVOR).await.unwrap();
    assert_eq!((plan.relocations.len(), plan.remaining.len(), errors), (2, 1, vec![]), "{plan:?}");
    for (name, status) in [("web", "Running"), ("off", "Stopped")] {
        let found = placement_of(&fake, name);
        assert!(found.0 != "node3" && found.1 == status, "{name}: {found:?}");
    }
    assert_eq!(placement_of(&fake, "tied").0, "node3");
    assert_eq!(run(&fake, "true", &SURVIVOR).await.unwrap().0.relocations, []);

    bring_back(&fake).await;
    assert_eq!(placement_of(&fake, "web"), ("node3".into(), "Running".into()));
    assert_eq!(fake.client().member("node3").await.unwrap().value.config.get("scheduler.instance"), None);
}

#[tokio::test]
async fn nothing_changes_unless_the_member_is_off() {
    let fake = cluster("ceph");
    assert!(matches!(run(&fake, "false", &SURVIVOR).await, Err(FailoverError::Fence { .. })));
    assert!(matches!(run(&fake, "true", &NoShell).await, Err(FailoverError::NoShell)));
    let responding = Members(&["node1", "node3"], DATABASE);
    assert!(matches!(run(&fake, "true", &responding).await, Err(FailoverError::StillRunning { .. })));
    let facts = HostFacts { machine_runs: Some(true), ..HostFacts::default() };
    assert!(matches!(
        run_with(&fake, "true", &SURVIVOR, facts).await,
        Err(FailoverError::StillRunning { .. })
    ));
    fake.set_online("node3", true);
    let dir = tempfile::tempdir().unwrap();
    let fenced = dir.path().join("fenced");
    let online = run(&fake, &format!("touch {}", fenced.display()), &SURVIVOR).await;
    assert!(matches!(online, Err(FailoverError::NotOffline { .. })) && !fenced.exists());
    assert_eq!(changes(&fake), [""; 0]);
}

#[tokio::test]
async fn the_member_that_runs_this_command_is_not_fenced() {
    let fake = cluster("ceph");
    let dir = tempfile::tempdir().unwrap();
    let fenced = dir.path().join("fenced");
    let database = format!("{DATABASE}\ninstances_devices 1 eth0 1 hwaddr {}", site::own_address());
    let result = run(&fake, &format!("touch {}", fenced.display()), &Members(&["node1"], &database)).await;
    assert!(
        matches!(&result, Err(FailoverError::Evacuation(EvacuationError::StopsOwnInstance { instance, .. }))
            if instance.name == "web"),
        "{result:?}"
    );
    assert!(!fenced.exists());
    assert_eq!(changes(&fake), [""; 0]);
}

#[tokio::test]
async fn instances_on_local_storage_stay() {
    let fake = cluster("zfs");
    let (plan, _) = run(&fake, "true", &SURVIVOR).await.unwrap();
    assert!(plan.relocations.is_empty() && plan.remaining.len() == 3, "{plan:?}");
    assert!(plan.remaining.iter().all(|(_, reason)| reason.contains("local pool")), "{plan:?}");
    assert_eq!(changes(&fake), [""; 0]);
}

#[tokio::test]
async fn a_rerun_starts_an_instance_that_was_only_moved() {
    let fake = cluster("ceph");
    fake.inject(Fault::Fail { operation: "Starting".into(), message: "no".into() }, 1);
    assert_eq!(run(&fake, "true", &SURVIVOR).await.unwrap().1.len(), 1);
    let (member, status) = placement_of(&fake, "web");
    assert!(member != "node3" && status == "Stopped");
    assert_eq!(run(&fake, "true", &SURVIVOR).await.unwrap().1, [""; 0]);
    assert_eq!(placement_of(&fake, "web"), (member, "Running".into()));
}

#[tokio::test]
async fn restore_starts_an_instance_that_was_only_moved() {
    let fake = cluster("ceph");
    fake.inject(Fault::Fail { operation: "Starting".into(), message: "no".into() }, 1);
    assert_eq!(run(&fake, "true", &SURVIVOR).await.unwrap().1.len(), 1);
    bring_back(&fake).await;
    assert_eq!(placement_of(&fake, "web"), ("node3".into(), "Running".into()));
}

#[tokio::test]
async fn failover_does_not_race_the_engines_healing() {
    let fake = cluster("ceph");
    let healing = |_: &Config| Some(Config::from([("cluster.healing_threshold".into(), "60".into())]));
    fake.client().change_config(&healing).await.unwrap();
    assert!(matches!(run(&fake, "true", &SURVIVOR).await, Err(FailoverError::Healing)));
}

#[tokio::test]
async fn instances_avoid_the_member_that_the_sites_scriptlet_rejects() {
    for (rejected, accepted) in [("node1", "node2"), ("node2", "node1")] {
        let fake = cluster("ceph");
        site::install(&fake, "pass").await;
        site::reject(&fake, &format!("POST /1.0/instances?project=default&target={rejected}"));
        assert_eq!(run(&fake, "true", &SURVIVOR).await.unwrap().1, [""; 0]);
        assert_eq!([placement_of(&fake, "web").0, placement_of(&fake, "off").0], [accepted; 2]);
    }
}
