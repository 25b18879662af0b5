//! Tests of rebalancing on a fake cluster, including crashes, outages and maintenance windows.

use jiff::ZonedDateTime;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use std::{
    cell::RefCell,
    os::{fd::AsRawFd, unix::fs::symlink},
    path::Path,
    time::Duration,
};
use stead_fleet::{
    observe,
    observe::{GatherOptions, snapshot::snapshot},
    plan::goal::Goal,
    rebalance::{
        Event, Executor, Limits, Outcome, OutsideWindow, Request, StartWindow, Summary,
        journal::{Journal, JournalState},
    },
    shell::NoShell,
};
use stead_incus::{Client, Dialect, requests::instances::NewInstance, types::Config};
use stead_placement::{Plan, Policy, check, plan};
use stead_testkit::{
    fake::{Fake, Fault, Usage},
    wait::eventually_async,
};
use tokio::sync::watch;

pub const CLUSTER: &str = "f00";
/// Number of running instances. The cluster also has one stopped instance.
const RUNNING: usize = 9;

/// Starts a three-member cluster with all instances on the first member.
fn unbalanced_cluster() -> Fake {
    let fake = Fake::cluster(Dialect::Incus, 3).start();
    for n in 0..=RUNNING {
        let new = NewInstance {
            name: format!("c{n}"),
            config: Config::from([("limits.memory".into(), "1GiB".into())]),
            ..NewInstance::default()
        };
        fake.put_instance("default", "node1", &new, n < RUNNING, Usage::default());
    }
    fake
}

pub async fn planned(client: &Client) -> Plan {
    let snapshot = snapshot(&observe::gather(client, GatherOptions::QUIET).await.unwrap());
    let plan = plan(&snapshot, &Policy::default()).unwrap();
    check(&snapshot, &Policy::default(), &plan).unwrap();
    plan
}

/// Does the same as the rebalance command: finishes interrupted moves, then executes a fresh plan.
async fn rebalance(client: &Client, dir: &Path, limits: Limits, emit: impl Fn(Event)) -> [Summary; 2] {
    let (journal, state) = Journal::open(dir, CLUSTER).unwrap();
    let (_keep, stop) = watch::channel(false);
    let run = Executor::new(client, journal, &state, limits, &ZonedDateTime::now, stop, emit);
    let resumed = run.resume(state.unfinished).await.unwrap();
    [
        resumed,
        run.run(CLUSTER, &planned(client).await, &Default::default(), StartWindow::Always).await.unwrap(),
    ]
}

fn assert_power_states(fake: &Fake) {
    for n in 0..=RUNNING {
        let (_, status) =
            fake.location_and_status("default", &format!("c{n}")).expect("the instance must still exist");
        assert_eq!(status, if n < RUNNING { "Running" } else { "Stopped" }, "c{n}");
    }
}

#[tokio::test]
async fn members_become_even_and_a_second_plan_is_empty() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let [_, summary] = rebalance(&client, dir.path(), Limits::default(), |_| {}).await;
    assert!(summary.moves.len() >= 6, "{summary:?}");
    assert!(summary.moves.iter().all(|(_, o)| matches!(o, Outcome::Moved { .. })), "{summary:?}");
    assert_power_states(&fake);
    assert_eq!(planned(&client).await.moves, []);
}

#[tokio::test]
async fn parallel_moves_reach_the_same_balance() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let limits = Limits { parallel: 4, ..Limits::default() };
    let most = RefCell::new((0, 0));
    rebalance(&client, dir.path(), limits, |event| {
        let mut m = most.borrow_mut();
        match event {
            Event::Started { .. } => m.0 += 1,
            Event::Finished { .. } => m.0 -= 1,
            _ => {}
        }
        m.1 = m.1.max(m.0);
    })
    .await;
    assert!((2..=4).contains(&most.borrow().1), "{most:?}");
    assert_power_states(&fake);
    assert_eq!(planned(&client).await.moves, []);
}

#[tokio::test]
async fn running_moves_finish_when_the_journal_is_full() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let file = memfd_create("journal", MemfdFlags::ALLOW_SEALING).unwrap();
    let path = dir.path().join(format!("{CLUSTER}.journal"));
    symlink(format!("/proc/self/fd/{}", file.as_raw_fd()), path).unwrap();
    let (journal, state) = Journal::open(dir.path(), CLUSTER).unwrap();
    // Keep one instance stopped until the other moves have finished.
    fake.inject(Fault::Delay { operation: "Stopping".into(), by: Duration::from_millis(500) }, 1);
    let fill = |event| {
        if let Event::Finished { .. } = event {
            fcntl_add_seals(&file, SealFlags::GROW).unwrap();
        }
    };
    let (_keep, stop) = watch::channel(false);
    let limits = Limits { parallel: 3, ..Limits::default() };
    let run = Executor::new(&client, journal, &state, limits, &ZonedDateTime::now, stop, fill);
    let error = run
        .run(CLUSTER, &planned(&client).await, &Default::default(), StartWindow::Always)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("cannot write"), "{error}");
    assert_power_states(&fake);
    assert_eq!(client.instances().await.unwrap().len(), RUNNING + 1, "a temporary copy was left behind");
}

#[tokio::test]
async fn failed_move_leaves_its_instance_running_and_others_continue() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let first = planned(&client).await.moves[0].clone();
    // Fail both the copy of the running container and that of the stopped one.
    fake.inject(Fault::Fail { operation: "Creating".into(), message: "no space left".into() }, 2);
    let [_, summary] = rebalance(&client, dir.path(), Limits::default(), |_| {}).await;
    assert!(
        matches!(&summary.moves[0], (m, Outcome::Failed(reason)) if *m == first && reason.contains("no space left")),
        "{summary:?}"
    );
    assert!(summary.count(|o| matches!(o, Outcome::Moved { .. })) > 0);
    assert_power_states(&fake);
}

#[tokio::test]
async fn busy_instance_is_retried() {
    for (operation, what) in [("Starting", "start"), ("Stopping", "stop"), ("Creating", "migrate")] {
        let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
        let client = fake.client();
        let message = format!(
            "Failed to create instance {what} operation: Instance is busy running a \"migrate\" operation"
        );
        fake.inject(Fault::Fail { operation: operation.into(), message }, 2);
        let [_, summary] = rebalance(&client, dir.path(), Limits::default(), |_| {}).await;
        assert_eq!(summary.count(|o| !matches!(o, Outcome::Moved { .. })), 0, "{summary:?}");
        assert_power_states(&fake);
    }
}

#[tokio::test]
async fn next_run_finishes_after_a_kill_at_fifty_points() {
    for moment in 0..50u64 {
        let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
        let client = fake.client();
        // Slow down operations so that a kill can land in the middle of one.
        fake.inject(Fault::Delay { operation: "instance".into(), by: Duration::from_millis(4) }, 1000);
        let limits = Limits { parallel: 1 + (moment % 3) as usize, ..Limits::default() };
        let run = rebalance(&client, dir.path(), limits, |_| {});
        // Dropping the future is like killing the process: the server finishes the operations that it has started.
        let _ = tokio::time::timeout(Duration::from_millis(moment * 3), run).await;
        rebalance(&client, dir.path(), Limits::default(), |_| {}).await;
        assert_power_states(&fake);
        assert_eq!(planned(&client).await.moves, [], "killed after {} ms", moment * 3);
    }
}

#[tokio::test]
async fn move_survives_a_server_restart() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    // The first copy hangs until the server restarts.
    fake.inject(Fault::Delay { operation: "Creating".into(), by: Duration::from_secs(3600) }, 1);
    let outages = RefCell::new(0);
    let restart = async {
        let copies = || {
            let mut since =
                fake.requests().into_iter().skip_while(|line| !line.starts_with("POST /1.0/instances?"));
            since.any(|line| line.starts_with("GET /1.0/operations/"))
        };
        eventually_async("the run waits for a copy", copies).await;
        fake.halt();
        tokio::time::sleep(Duration::from_millis(300)).await;
        fake.resume();
    };
    let emit = |event| {
        if let Event::ServerUnavailable(_) = event {
            *outages.borrow_mut() += 1;
        }
    };
    let (summaries, ()) = tokio::join!(rebalance(&client, dir.path(), Limits::default(), emit), restart);
    assert!(*outages.borrow() > 0, "no outage was reported");
    assert!(summaries[1].moves.iter().all(|(_, o)| matches!(o, Outcome::Moved { .. })), "{summaries:?}");
    assert_power_states(&fake);
    assert_eq!(planned(&client).await.moves, []);
}

/// After a daemon restart, a member may respond long before the cluster lists it as online again.
#[tokio::test]
async fn nothing_is_stopped_while_a_member_is_offline() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let offline = "node2";
    let back = RefCell::new(false);
    let stopped_needlessly = RefCell::new(Vec::<usize>::new());
    let events = RefCell::new(Vec::new());
    let emit = |event| match event {
        Event::Started { planned, .. } if planned.to.0 == offline && events.borrow().is_empty() => {
            fake.set_online(offline, false);
        }
        Event::ServerUnavailable(reason) => {
            if !*back.borrow() {
                for n in 0..RUNNING {
                    let (_, status) = fake.location_and_status("default", &format!("c{n}")).unwrap();
                    if status != "Running" {
                        stopped_needlessly.borrow_mut().push(n);
                    }
                }
                fake.set_online(offline, true);
                *back.borrow_mut() = true;
            }
            events.borrow_mut().push(reason);
        }
        _ => {}
    };
    let [_, summary] = rebalance(&client, dir.path(), Limits::default(), emit).await;
    assert!(events.borrow().iter().any(|reason| reason.contains("node2 is offline")), "{events:?}");
    assert!(stopped_needlessly.borrow().is_empty(), "{stopped_needlessly:?}");
    assert!(summary.moves.iter().all(|(_, o)| matches!(o, Outcome::Moved { .. })), "{summary:?}");
    assert_power_states(&fake);

    // The member may also turn out to be offline only when the move is requested.
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let message = "Target cluster member is offline".to_owned();
    fake.inject(Fault::Refuse { request: "POST /1.0/instances/c".into(), code: 400, message }, 1);
    let [_, summary] = rebalance(&client, dir.path(), Limits::default(), |_| {}).await;
    assert!(summary.moves.iter().all(|(_, o)| matches!(o, Outcome::Moved { .. })), "{summary:?}");
    assert_power_states(&fake);
}

#[tokio::test]
async fn interrupt_finishes_the_running_move_and_starts_no_other() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let plan = planned(&client).await;
    let (journal, _) = Journal::open(dir.path(), CLUSTER).unwrap();
    let (interrupt, stop) = watch::channel(false);
    let run = Executor::new(
        &client,
        journal,
        &JournalState::default(),
        Limits::default(),
        &ZonedDateTime::now,
        stop,
        |event| {
            if let Event::Started { .. } = event {
                let _ = interrupt.send(true);
            }
        },
    );
    let summary = run.run(CLUSTER, &plan, &Default::default(), StartWindow::Always).await.unwrap();
    assert_eq!(summary.count(|o| matches!(o, Outcome::Moved { .. })), 1);
    assert_eq!(summary.count(|o| *o == Outcome::Skipped), plan.moves.len() - 1);
    assert_power_states(&fake);
}

#[tokio::test]
async fn no_move_starts_after_the_window_closes() {
    let (fake, dir) = (unbalanced_cluster(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let plan = planned(&client).await;
    let (journal, _) = Journal::open(dir.path(), CLUSTER).unwrap();
    let (_keep, stop) = watch::channel(false);
    let events = RefCell::new(0);
    let emit = |_| *events.borrow_mut() += 1;
    // The clock jumps forward by an hour when the first move starts.
    let began = ZonedDateTime::now();
    let clock = || &began + Duration::from_secs(if *events.borrow() > 0 { 3600 } else { 0 });
    let run =
        Executor::new(&client, journal, &JournalState::default(), Limits::default(), &clock, stop, emit);
    let summary =
        run.run(CLUSTER, &plan, &Default::default(), StartWindow::Until(began.timestamp())).await.unwrap();
    assert_eq!(summary.count(|o| *o == Outcome::Skipped), plan.moves.len());
    assert_eq!(*events.borrow(), 0, "a move was started");
    assert_eq!(planned(&client).await, plan);
    let summary = run.run(CLUSTER, &plan, &Default::default(), StartWindow::Closed).await.unwrap();
    assert_eq!(summary.count(|o| *o == Outcome::Skipped), plan.moves.len());

    // A move that is running when the window closes is finished.
    let soon = StartWindow::Until(began.timestamp() + Duration::from_secs(60));
    let summary = run.run(CLUSTER, &plan, &Default::default(), soon).await.unwrap();
    assert_eq!(summary.count(|o| matches!(o, Outcome::Moved { .. })), 1, "{summary:?}");
    assert_power_states(&fake);
}

/// Runs a full rebalance with maintenance windows on a frozen clock, and returns the event names and the outcomes. Each
/// entry of `turns` pairs an event with a time of day. When that event first occurs, the clock is set to that time.
async fn rebalance_in_windows(
    fake: &Fake,
    windows: &[&str],
    outside: OutsideWindow,
    time: &str,
    turns: &[(&str, &str)],
    stop: watch::Receiver<bool>,
) -> (Vec<String>, Summary) {
    let at = |time: &str| -> ZonedDateTime { format!("2026-11-21T{time}+00:00[UTC]").parse().unwrap() };
    let (clock, turns) = (RefCell::new(at(time)), RefCell::new(turns.to_vec()));
    let (client, dir) = (fake.client(), tempfile::tempdir().unwrap());
    let windows: Vec<_> = windows.iter().map(|w| w.parse().unwrap()).collect();
    let request = Request {
        client: &client,
        policy: &Policy::default(),
        goal: &Goal::Balance(stead_placement::Objective::Even),
        windows: &windows,
        outside_window: outside,
        limits: &Limits::default(),
        journals: dir.path(),
        shell: &NoShell,
    };
    let events = RefCell::new(Vec::new());
    let emit = |event| {
        let word = match event {
            Event::Started { .. } => "begins".to_owned(),
            Event::Finished { .. } => "ended".to_owned(),
            Event::ServerUnavailable(reason) => reason,
            Event::OutsideWindows { opens, waits: true } => format!("waits until {}", opens.time()),
            Event::OutsideWindows { opens, waits: false } => format!("ends, opens at {}", opens.time()),
            Event::WindowClosed => "closed".to_owned(),
            other => format!("{other:?}"),
        };
        let mut turns = turns.borrow_mut();
        if let Some(n) = turns.iter().position(|(what, _)| *what == word) {
            *clock.borrow_mut() = at(turns.remove(n).1);
        }
        events.borrow_mut().push(word);
    };
    let now = || clock.borrow().clone();
    let report = stead_fleet::rebalance::rebalance(request, &now, stop, emit).await.unwrap();
    (events.into_inner(), report.summary)
}

#[tokio::test]
async fn outside_a_window_the_run_waits_or_exits() {
    let fake = unbalanced_cluster();
    let (interrupt, stop) = watch::channel(false);
    let noon = ["12:00-13:00"];
    let all = planned(&fake.client()).await.moves.len();
    let left = |summary: &Summary| summary.count(|o| *o == Outcome::Skipped);

    let (events, summary) =
        rebalance_in_windows(&fake, &noon, OutsideWindow::Exit, "09:00:00", &[], stop.clone()).await;
    assert_eq!(events, ["ends, opens at 12:00:00"]);
    assert_eq!((summary.moves.len(), left(&summary)), (all, all));

    // The run waits until it is interrupted.
    let interrupt = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        interrupt.send_replace(true);
    };
    let run = rebalance_in_windows(&fake, &noon, OutsideWindow::Wait, "09:00:00", &[], stop);
    let ((events, summary), ()) = tokio::join!(run, interrupt);
    assert_eq!(events, ["waits until 12:00:00"]);
    assert_eq!((summary.moves.len(), left(&summary)), (all, all));

    // The run waits until the window opens.
    let (_ask, stop) = watch::channel(false);
    let opens = [("waits until 12:00:00", "12:00:00")];
    let (events, summary) =
        rebalance_in_windows(&fake, &noon, OutsideWindow::Wait, "11:59:59.95", &opens, stop).await;
    assert_eq!(events[..2], ["waits until 12:00:00", "begins"]);
    assert_eq!((summary.moves.len(), left(&summary)), (all, 0));
    assert_power_states(&fake);
}

#[tokio::test]
async fn remaining_moves_wait_for_the_next_window() {
    let windows = ["12:00-13:00", "13:01-14:00"];
    let (_ask, stop) = watch::channel(false);
    let moved = |o: &Outcome| matches!(o, Outcome::Moved { .. });

    let closes = [("begins", "13:00:59.95")];
    let fake = unbalanced_cluster();
    let (events, summary) =
        rebalance_in_windows(&fake, &windows, OutsideWindow::Exit, "12:30:00", &closes, stop.clone()).await;
    assert_eq!(events, ["begins", "ended", "closed"]);
    assert_eq!(summary.count(moved), 1);
    assert_eq!(summary.count(|o| *o == Outcome::Skipped), summary.moves.len() - 1);
    assert_power_states(&fake);

    let next = [closes[0], ("waits until 13:01:00", "13:01:00")];
    let fake = unbalanced_cluster();
    let (events, summary) =
        rebalance_in_windows(&fake, &windows, OutsideWindow::Wait, "12:30:00", &next, stop).await;
    assert_eq!(events[..4], ["begins", "ended", "waits until 13:01:00", "begins"]);
    assert_eq!(summary.count(|o| !moved(o)), 0, "{summary:?}");
    assert_power_states(&fake);
    assert_eq!(planned(&fake.client()).await.moves, []);
}
