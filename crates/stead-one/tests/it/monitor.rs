//! Tests the monitoring output and the number of engine requests for hosts with many instances.

use base64::Engine as _;
use std::path::Path;
use stead_incus::{Dialect, Endpoint, requests::instances::NewInstance};
use stead_one::{
    Context,
    lxdrc::Lxdrc,
    monitor::{Probe, probe},
};
use stead_testkit::{
    counters,
    fake::{Fake, Usage},
};

async fn run_probe(which: Probe, context: &Context, rc: &Lxdrc) -> String {
    probe(which, context, rc).await.unwrap()
}

fn context(run: &Path) -> Context {
    Context {
        script_path: Some("/var/tmp/one/im/incus-probes.d/vm/status/stead-vm-status.sh".into()),
        program: "/usr/bin/stead".into(),
        run: run.to_owned(),
        sys: run.join("sys"),
        user: None,
        ssh_agent: None,
    }
}

/// Writes fake kernel counters for an instance.
fn write_counters(run: &Path, id: u64, cpu_ms: u64) {
    counters::write(&run.join("sys"), &format!("one-{id}"), &format!("one-{id}-0"), cpu_ms, id).unwrap();
}

fn socket(fake: &Fake) -> std::path::PathBuf {
    match fake.endpoint() {
        Endpoint::Unix(socket) => socket,
        Endpoint::Https { .. } => unreachable!("the fake listens on a unix socket"),
    }
}

/// Usage comes from kernel counters. If any counter is missing, one extra request fetches the state of all instances.
#[tokio::test]
async fn five_hundred_instances_need_one_request() {
    for (dialect, counted) in [(Dialect::Incus, 500), (Dialect::Lxd, 500), (Dialect::Incus, 499)] {
        let fake = Fake::server(dialect).start();
        let run = tempfile::tempdir().unwrap();
        for id in 0..500 {
            let interface = ("volatile.eth0.host_name".to_owned(), format!("one-{id}-0"));
            let config = [interface].into();
            let new = NewInstance { name: format!("one-{id}"), config, ..NewInstance::default() };
            let usage = Usage { memory_mib: id, disk_mib: 1, cpu_ns: 1_000_000_000 };
            fake.put_instance("default", "none", &new, true, usage);
            if id < counted {
                write_counters(run.path(), id, 1000);
            }
        }
        let context = context(run.path());
        let rc = Lxdrc { socket: Some(socket(&fake)), ..Lxdrc::default() };
        // The first call has no saved CPU reading, so it takes two readings.
        run_probe(Probe::Monitor, &context, &rc).await;
        fake.set_usage("default", "one-7", Usage { memory_mib: 7, disk_mib: 1, cpu_ns: 1_200_000_000 });
        write_counters(run.path(), 7, 1200);
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let before = fake.requests().len();
        let began = std::time::Instant::now();
        let lines = run_probe(Probe::Monitor, &context, &rc).await;
        let took = began.elapsed();
        println!(
            "{dialect}: reported 500 instances ({counted} with kernel counters) in {} ms",
            took.as_millis()
        );
        let requests = fake.requests()[before..].to_vec();
        let lists: Vec<&String> = requests.iter().filter(|r| r.contains("/instances")).collect();
        assert_eq!(lists.len(), if counted == 500 { 1 } else { 2 }, "{requests:?}");
        assert!(lists[0].contains("recursion=1"), "{requests:?}");
        assert!(requests.len() <= 5, "{requests:?}");
        assert_eq!(lines.lines().count(), 500);
        let line = lines.lines().find(|l| l.contains("DEPLOY_ID=one-7,")).unwrap();
        let packed = line.split('"').nth(1).unwrap();
        let values = base64::engine::general_purpose::STANDARD.decode(packed).unwrap();
        let values = String::from_utf8(values).unwrap();
        assert!(values.starts_with("MEMORY=\"7168\"\n"), "{values}");
        let cpu: f64 = values.split("CPU=\"").nth(1).unwrap().split('"').next().unwrap().parse().unwrap();
        // The instance used 200 ms of CPU time over at least 200 ms.
        assert!((1.0..=101.0).contains(&cpu), "{cpu}");
        let before = fake.requests().len();
        assert_eq!(run_probe(Probe::Status, &context, &rc).await.lines().count(), 502);
        assert_eq!(fake.requests()[before..].iter().filter(|r| r.contains("/instances")).count(), 1);
    }
}

#[tokio::test]
async fn host_reports_only_local_instances() {
    let fake = Fake::cluster(Dialect::Incus, 2).start();
    for (name, member) in [("one-1", "node1"), ("one-2", "node2"), ("web", "node1")] {
        let new = NewInstance { name: name.into(), ..NewInstance::default() };
        fake.put_instance("default", member, &new, true, Usage::default());
    }
    let run = tempfile::tempdir().unwrap();
    let rc = Lxdrc { socket: Some(socket(&fake)), ..Lxdrc::default() };
    let lines = run_probe(Probe::Status, &context(run.path()), &rc).await;
    assert!(lines.contains("one-1") && !lines.contains("one-2"), "{lines}");
    let lines = run_probe(Probe::System, &context(run.path()), &rc).await;
    assert!(lines.contains("DEPLOY_ID=web, VM_NAME=web") && lines.contains("HYPERVISOR=incus"), "{lines}");
}
