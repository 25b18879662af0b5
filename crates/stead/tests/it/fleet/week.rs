//! An operator's week: PostgreSQL behind two HAProxy with keepalived, under a client that keeps writing.

use super::{Fleet, client::cli};
use crate::common::World;
use std::{
    collections::BTreeSet,
    fs::File,
    io::Read,
    net::TcpStream,
    os::fd::AsFd,
    process::Command,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};
use stead_testkit::{stead_test, wait::within};

const TIMEOUT: Duration = Duration::from_secs(300);
const RECIPE: &str = "name: week-services\nextends: debian-12\nbase: {debian: {packages: [haproxy, keepalived, postgresql]}}\n";
const VIP: &str = "10.62.0.250";
const DATABASE: &str = r#"
pg_dropcluster --stop 15 main || true
chown postgres: /srv
pg_createcluster 15 main -d /srv/main -o listen_addresses='*' -o shared_buffers=16MB
echo 'host all all all trust' >>/etc/postgresql/15/main/pg_hba.conf
systemctl disable --now haproxy keepalived; pg_ctlcluster 15 main start
psql -h 10.62.0.251 -U postgres -c 'create table ledger (n int primary key)'
"#;
const PROXY: &str = r#"
systemctl mask --now postgresql postgresql@15-main
printf '%s\n' 'defaults' ' timeout connect 1s' ' timeout client 5s' ' timeout server 5s' 'listen pg' ' bind :5432' \
  ' server db 10.62.0.251:5432' 'frontend alive' ' mode http' ' bind :80' ' monitor-uri /' >/etc/haproxy/haproxy.cfg
printf '%s\n' 'vrrp_instance pg {' 'interface eth0' 'virtual_router_id 7' 'advert_int 0.3' \
  'virtual_ipaddress {' '10.62.0.250/24' '}' '}' >/etc/keepalived/keepalived.conf
systemctl restart haproxy keepalived
"#;

fn up(name: &'static str) -> Fleet {
    let file = format!(
        "name: {name}\nimage: incus-node\nnodes: 3\nnetworks: [{{name: lan, ipv4: 10.62.0.0/24}}]\n\
         machine: {{backend: namespace, disks: [{{name: pool, size: 6GiB, role: storage}}, {{name: data, size: 4GiB, role: data}}]}}\n"
    );
    Fleet::from_file(World::new(&["incus-node"]), name, &file)
}

#[track_caller]
fn fleet(f: &Fleet, arguments: &[&str]) {
    assert_eq!(f.run_fleet(arguments).code, 0, "fleet {arguments:?}");
}

/// Runs a statement through the proxies' address.
fn sql(cluster: &str, statement: &str) -> Option<String> {
    let mut psql = Command::new("nsenter");
    psql.arg(format!("--net=/run/netns/stead-{cluster}"))
        .args(["timeout", "10", "psql", "-XAt", "-U", "postgres"]);
    let output = psql.args(["-h", VIP, "-c", statement]).env("PGCONNECT_TIMEOUT", "2").output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

fn ledger(cluster: &str) -> BTreeSet<u32> {
    let rows = stead_testkit::wait::wait_for_value(TIMEOUT, "the database answers", || {
        sql(cluster, "select n from ledger")
    });
    rows.lines().map(|row| row.parse().unwrap()).collect()
}

fn is_alive(proxy: &str) -> bool {
    let ask = || {
        let mut stream =
            TcpStream::connect_timeout(&format!("{proxy}:80").parse().unwrap(), Duration::from_secs(2))
                .ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
        std::io::Write::write_all(&mut stream, b"GET / HTTP/1.0\r\n\r\n").ok()?;
        stream.read_exact(&mut [0; 8]).ok()
    };
    ask().is_some()
}

fn install(f: &Fleet) {
    f.w.ok(&["image", "build", &f.w.file("week-services", RECIPE)]);
    let shown: serde_json::Value =
        serde_json::from_str(&f.w.ok(&["image", "show", "week-services", "--json"])).unwrap();
    let [metadata, rootfs] =
        ["metadata", "rootfs"].map(|part| std::path::Path::new(shown["paths"][part].as_str().unwrap()));
    let image = f.runtime.block_on(f.client.upload_image("default", metadata, Some(rootfs))).unwrap();
    f.runtime.block_on(f.client.set_image_alias("default", "week-services", &image)).unwrap();
    let run = |line: &str| cli(f, &line.split(' ').collect::<Vec<_>>());
    run("storage volume create default pgdata --target node2");
    for (name, member, host, script) in
        [("db", "node2", 251, DATABASE), ("lb1", "node2", 252, PROXY), ("lb2", "node3", 253, PROXY)]
    {
        run(&format!(
            "launch week-services {name} --target {member} -c boot.autostart=true -c user.stead.backup=1d"
        ));
        if name == "db" {
            run("config device add db data disk pool=default source=pgdata path=/srv");
        }
        let network = format!(
            "printf '[Match]\\nName=eth0\\n[Network]\\nAddress=10.62.0.{host}/24\\n' >/etc/systemd/network/10-fixed.network
             until systemctl is-active -q multi-user.target; do sleep 0.2; done; systemctl restart systemd-networkd
             until ip address | grep -q 10.62.0.{host}; do sleep 0.2; done"
        );
        cli(f, &["exec", name, "--", "sh", "-ec", &(network + script)]);
        let check = "systemctl is-active keepalived && bash -c ': </dev/tcp/127.0.0.1/80'";
        let check =
            if name == "db" { "su postgres -c 'psql -c \"select count(*) from ledger\"'" } else { check };
        let group = format!("user.stead.group={}", if name == "db" { "" } else { "lb" });
        cli(
            f,
            &["config", "set", name, &format!("user.stead.check={check}"), &group, "user.stead.replica=1h"],
        );
    }
}

#[stead_test(engine, long, programs("psql", "restic"))]
fn stateful_services_survive_an_operators_week() {
    let f = up("week");
    install(&f);
    let paths = ["repository", "password"].map(|name| f.w.state.join(name).display().to_string());
    let repository = ["--repo", &paths[0], "--password-file", &paths[1]];
    let (committed, is_over, outages) =
        (Mutex::new(BTreeSet::new()), AtomicBool::new(false), AtomicU32::new(0));
    let so_far = || committed.lock().unwrap().clone();
    let saved = thread::scope(|scope| {
        scope.spawn(|| {
            for n in (1..).take_while(|_| !is_over.load(Relaxed)) {
                let is_committed = sql("week", &format!("insert into ledger values ({n})")).is_some();
                committed.lock().unwrap().extend(is_committed.then_some(n));
                thread::sleep(Duration::from_millis(200));
            }
        });
        scope.spawn(|| {
            let namespace = File::open("/run/netns/stead-week").unwrap();
            rustix::thread::move_into_link_name_space(namespace.as_fd(), None).unwrap();
            while !is_over.load(Relaxed) {
                // The second look at the first proxy covers one that has returned while the other was asked.
                outages.fetch_add(
                    (!["10.62.0.252", "10.62.0.253", "10.62.0.252"].into_iter().any(is_alive)).into(),
                    Relaxed,
                );
                thread::sleep(Duration::from_millis(100));
            }
        });
        let week = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let await_commits = || {
                let before = so_far().len();
                within(TIMEOUT, "the client commits", || so_far().len() > before + 5);
            };
            await_commits();
            fleet(&f, &["replicate"]);
            fleet(&f, &[&["backup-instances", "--init"][..], &repository].concat());

            fleet(&f, &["upgrade", "--reboot", "--unattended", "--parallel", "4"]);
            await_commits();
            assert!(so_far().is_subset(&ledger("week")), "the upgrade has lost a commit");
            assert_eq!(outages.load(Relaxed), 0, "the upgrade has stopped both proxies");

            let before_point = so_far();
            fleet(&f, &["replicate", "db", "lb1", "lb2"]);
            await_commits();
            f.w.ok(&["fault", "week", "node2", "--lose"]);
            within(TIMEOUT, "the member is offline", || {
                f.runtime
                    .block_on(f.client.member("node2"))
                    .is_ok_and(|found| found.value.status == "Offline")
            });
            let before_loss = so_far();
            fleet(&f, &["failover", "node2", "--fence", "true"]);
            await_commits();
            let recovered = ledger("week");
            assert!(
                before_point.is_subset(&recovered),
                "the failover has lost a commit from before its recovery point"
            );
            let lost = &before_loss - &recovered;

            let discarded = "stead-diverged-1-db,stead-diverged-1-lb1";
            fleet(&f, &["remove", "node2", "--replace", "--fence", "true", "--discard", discarded]);
            f.w.ok(&["heal", "week"]);
            fleet(&f, &["restore", "node2"]);
            assert_eq!(f.places(&["db", "lb1"]), ["node2"; 2]);
            fleet(&f, &["replicate"]);
            fleet(&f, &["health"]);
            await_commits();
            let saved = &so_far() - &lost;
            assert!(saved.is_subset(&ledger("week")), "the failback has lost a commit");
            fleet(&f, &[&["backup-instances", "--all", "--keep-last", "1"][..], &repository].concat());
            fleet(&f, &[&["restore-instances", "db", "--trial"][..], &repository].concat());
            saved
        }));
        is_over.store(true, Relaxed);
        week.unwrap()
    });
    f.w.down("week");

    let new = up("week-new");
    fleet(&new, &[&["restore-instances", "--all"][..], &repository].concat());
    cli(&new, &["start", "--all"]);
    assert!(saved.is_subset(&ledger("week-new")), "the backup lacks a commit");
    new.w.down("week-new");
}
