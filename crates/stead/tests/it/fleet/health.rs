//! Provokes the findings of `stead fleet health` on real engines, and checks what runs unattended beside it.

use crate::{
    common::{decode_output, eventually},
    fleet::{DISKS, Fleet},
};
use serde_json::Value;
use std::{fs, process::Command};
use stead_incus::{Endpoint, tls};
use stead_testkit::{parts::Parts, stead_test};

impl Fleet {
    pub(super) fn run_on(&self, node: &str, script: &str) -> String {
        self.w.exec(self.name, node, &["sh", "-ec", script])
    }

    pub(super) fn report(&self) -> Value {
        serde_json::from_str(&self.run_fleet(&["health", "--json"]).stdout).unwrap()
    }

    /// Waits for a problem, and checks its next step and its metric.
    #[track_caller]
    pub(super) fn await_problem(&self, level: &str, kind: &str, member: Option<&str>) {
        eventually(kind, || {
            let report = self.report();
            let mut problems = report["problems"].as_array().unwrap().iter();
            problems.any(|p| {
                p["level"] == level && p["kind"] == kind && p["member"].as_str() == member && p["next"] != ""
            })
        });
        let metrics = self.run_fleet(&["health", "--metrics"]).stdout;
        assert!(
            metrics.contains(&format!("stead_fleet_problem{{kind=\"{kind}\",level=\"{level}\"")),
            "{metrics}"
        );
    }

    #[track_caller]
    pub(super) fn await_healthy(&self) {
        eventually("the cluster is healthy", || self.report()["level"] == "well");
    }
}

fn provoke_findings(name: &'static str, image: &str, network: u8) {
    let f = Fleet::with_disks(name, image, network, DISKS);
    let dialect = f.client.dialect();
    let (client, directory) = (dialect.client(), dialect.facts().directory);
    let sql = if client == "incus" { "incus admin sql global" } else { "lxd sql global" };
    // The engines do not sync an image that they have received from another member.
    let reset = |node: &str| {
        f.run_on(node, &format!("sync -f {directory}/images"));
        f.w.ok(&["node", "reset", f.name, node]);
    };
    f.create("web", "node2", &[]);
    let mut parts = Parts::new();
    parts.run("a healthy cluster can lose any member", || {
        let report = f.report();
        assert_eq!((&report["level"], &report["not_checked"]), (&"well".into(), &Value::Array(Vec::new())));
        assert_eq!(
            Vec::from_iter(report["losses"].as_array().unwrap().iter().map(|l| &l["can_be_lost"])),
            [true; 3]
        );
        let output = f.run_fleet(&["failover", "node2", "--dry-run"]);
        assert!(
            output.stdout.contains("web stays on node2: its root disk is in the local pool"),
            "{output:?}"
        );
    });
    parts.run("too little capacity", || {
        f.run_on("node1", &format!("{client} config set web limits.memory=10TiB"));
        f.await_problem("warning", "no-room", Some("node2"));
        f.run_on("node1", &format!("{client} config unset web limits.memory"));
    });
    parts.run("a full database disk blocks upgrades", || {
        let free = format!("$(stat -f -c '%a * %S' {directory}/database)");
        f.run_on("node3", &format!("fallocate -l $(({free} - 20000000)) {directory}/full"));
        f.await_problem("critical", "database-disk-full", Some("node3"));
        let output = f.run_fleet(&["upgrade-engine", "--run", "true", "--dry-run"]);
        assert!(output.code == 1 && output.stdout.contains("blocked: node3 has only"), "{output:?}");
        f.run_on("node3", &format!("rm {directory}/full"));
    });
    parts.run("a full pool, and one that is gone", || {
        for node in ["node1", "node2", "node3"] {
            f.run_on(
                node,
                "mkdir -p /srv/tank && mount -t tmpfs -o size=10m tmpfs /srv/tank && mkdir /srv/tank/pool",
            );
            f.run_on(
                "node1",
                &format!("{client} storage create tank dir source=/srv/tank/pool --target {node}"),
            );
        }
        f.run_on("node1", &format!("{client} storage create tank dir && fallocate -l 9500k /srv/tank/full"));
        f.await_problem("warning", "pool-full", Some("node1"));
        f.run_on("node1", "rm /srv/tank/full");
        reset("node3");
        f.await_problem("critical", "pool-unavailable", Some("node3"));
        assert_eq!(f.run_fleet(&["upgrade", "--reboot", "--dry-run"]).code, 1);
        f.run_on("node1", &format!("{client} storage delete tank"));
    });
    parts.run("an instance that does not start, and the engine's warning", || {
        for node in ["node1", "node2", "node3"] {
            f.run_on(node, "ip link add uplink type bridge");
            f.run_on(
                "node1",
                &format!("{client} network create wan --type physical parent=uplink --target {node}"),
            );
        }
        f.run_on("node1", &format!("{client} network create wan --type physical"));
        f.run_on(
            "node2",
            &format!(
                "mkdir /srv/gone && {client} config device add web gone disk source=/srv/gone path=/gone"
            ),
        );
        reset("node2");
        f.await_problem("warning", "instance-stopped", Some("node2"));
        f.await_problem("critical", "engine-warning", Some("node2"));
        f.run_on("node2", &format!("{client} network delete wan && {client} config device remove web gone"));
        eventually("web runs", || {
            f.w.stead(&["exec", f.name, "node2", "--", client, "start", "web"]).code == 0
                || f.instances()[0].status == "Running"
        });
    });
    parts.run("an instance that runs twice", || {
        f.create("twin", "node1", &[]);
        // This frees the name in the database, while the instance keeps running.
        let rename = |from: &str, to: &str| {
            f.run_on("node1", &format!("{sql} \"UPDATE instances SET name='{to}' WHERE name='{from}'\""))
        };
        rename("twin", "kept");
        f.await_problem("warning", "instance-unmanaged", Some("node1"));
        f.create("twin", "node3", &[]);
        f.await_problem("critical", "instance-runs-twice", Some("node1"));
        f.delete("twin");
        rename("kept", "twin");
        f.delete("twin");
    });
    if client == "incus" {
        parts.run("an interrupted move", || {
            let arguments = ["fleet", "evacuate", "node2", "--cluster", f.name];
            let mut evacuation = f.w.command(&arguments).spawn().unwrap();
            let has_copy = || f.instances().iter().any(|i| i.name == "stead-copy-of-web");
            while !has_copy() {
                assert!(evacuation.try_wait().unwrap().is_none(), "the move made no copy");
            }
            evacuation.kill().unwrap();
            evacuation.wait().unwrap();
            let copy = f.places(&["stead-copy-of-web"]);
            f.await_problem("warning", "interrupted-move", Some(&copy[0]));
            f.await_problem("warning", "unfinished-evacuation", Some("node2"));
            assert_eq!(f.run_fleet(&["rebalance"]).code, 0);
            assert!(!has_copy());
            assert_eq!(f.run_fleet(&["restore", "node2"]).code, 0);
            fs::remove_file(f.w.state.join("fleet/audit.jsonl")).unwrap();
        });
        parts.run("the engine's rebalancer", || {
            f.run_on("node1", "incus config set cluster.rebalance.interval=5");
            f.await_problem("warning", "engine-rebalancer", None);
            f.run_on("node1", "incus config unset cluster.rebalance.interval");
        });
    }
    if client == "lxc" {
        // No newer LXD is packaged, so the daemon only claims to be one.
        parts.run("a rehearsal", || {
            let install = r#"path=$(command -v lxd) && mv "$path" /lxd &&
                printf '#!/bin/sh\n[ "$1" != --version ] || exec echo 5.0.99\nexec /lxd "$@"' >"$path" && chmod +x "$path""#;
            f.await_healthy();
            let output = f.run_fleet(&["upgrade-engine", "--rehearse", "--run", install]);
            assert!(output.code == 0 && output.stdout.contains("version 5.0.99 has updated"), "{output:?}");
            fs::remove_file(f.w.state.join("fleet/audit.jsonl")).unwrap();
        });
    }
    parts.run("the audit log says who moved what, and why", || {
        f.await_healthy();
        assert_eq!(f.run_fleet(&["evacuate", "node2", "--reason", "new disk"]).code, 0);
        let log = fs::read_to_string(f.w.state.join("fleet/audit.jsonl")).unwrap();
        let lines = Vec::from_iter(log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
        assert_eq!(
            Vec::from_iter(lines.iter().map(|line| &line["action"])),
            ["begin", "move", "moved", "end"],
            "{log}"
        );
        assert!(lines.iter().all(|line| line["reason"] == "new disk" && line["cluster"] == f.name), "{log}");
    });
    parts.run("an instance that was renamed meanwhile returns", || {
        f.run_on("node1", &format!("{client} stop --force web && {client} rename web site"));
        assert_eq!(f.run_fleet(&["restore", "node2"]).code, 0);
        assert_eq!(f.places(&["site"]), ["node2"]);
    });
    parts.run("only the last backups are kept", || {
        let folder = |_| {
            let report: Value =
                serde_json::from_str(&f.run_fleet(&["backup", "--keep", "2", "--json"]).stdout).unwrap();
            report["folder"].as_str().unwrap().to_owned()
        };
        assert_eq!([(); 3].map(folder).map(|path| fs::exists(path).unwrap()), [false, true, true]);
    });
    parts.run("a restricted monitor survives two renewals of the certificate", || {
        monitor_through_renewals(&f)
    });
    parts.end();
    f.w.down(f.name);
}

fn monitor_through_renewals(f: &Fleet) {
    let client = f.client.dialect().client();
    let Endpoint::Https { address, .. } = f.client.endpoint() else { panic!("expected an HTTPS endpoint") };
    let name = if client == "incus" { "monitor" } else { "--name monitor" };
    let token =
        f.w.file("token", &f.run_on("node1", &format!("{client} config trust add {name} --restricted")));
    f.w.ok(&["fleet", "trust", "monitor", "--token", &token, "--address", address]);
    f.keep_to_loopback("monitor");
    let file = |name: &str| f.w.state.join(name).to_str().unwrap().to_owned();
    let check = || {
        let mut command = f.w.command(&["fleet", "health", "--remote", "monitor"]);
        let output = decode_output(command.env("SSL_CERT_FILE", file("ca.crt")).output().unwrap());
        println!("{}{}", output.stderr, output.stdout);
        output
    };
    let create = |name: &str, options: &str| {
        let line = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 99 -subj /CN={name} -keyout {name}.key \
             -out {name}.crt {options}"
        );
        let created =
            Command::new("openssl").args(line.split_whitespace()).current_dir(&f.w.state).output().unwrap();
        assert!(created.status.success(), "{created:?}");
    };
    let renew = |options: &str| {
        create(
            "new",
            &format!(
                "-addext subjectAltName=IP:127.0.0.1,DNS:cluster -addext basicConstraints=CA:FALSE {options}"
            ),
        );
        f.w.ok(&["node", "cp", &file("new.crt"), &file("new.key"), &format!("{}/node1:/tmp/", f.name)]);
        f.run_on("node1", &format!("{client} cluster update-certificate /tmp/new.crt /tmp/new.key"));
    };
    create("ca", "");
    let output = check();
    assert!(output.code == 0 && output.stdout.contains("not checked: the engine's warnings"), "{output:?}");
    assert!(output.stdout.contains("not checked: the instances of other projects"), "{output:?}");
    assert!(output.stdout.contains("no problems found, but "), "{output:?}");
    let metrics = f.w.stead(&["fleet", "health", "--remote", "monitor", "--metrics"]).stdout;
    assert_eq!(metrics.matches("\nstead_fleet_pool_free_bytes{").count(), 3, "{metrics}");
    renew("-CA ca.crt -CAkey ca.key");
    eventually("the monitor accepts the CA's certificate", || check().code == 0);
    renew("");
    assert!(check().stderr.contains("--fingerprint"));
    let pem = fs::read_to_string(file("new.crt")).unwrap();
    let fingerprint = tls::fingerprint(&tls::certificate_from_pem(&pem).unwrap());
    f.w.ok(&["fleet", "trust", "monitor", "--fingerprint", &fingerprint]);
    eventually("the monitor works again", || check().code == 0);
}

#[stead_test(engine, programs("openssl"), long)]
fn findings_on_incus() {
    provoke_findings("fl-hin", "incus-node", 61);
}

#[stead_test(engine, programs("openssl"), long)]
fn findings_on_lxd() {
    provoke_findings("fl-hlx", "lxd-node", 62);
}

#[stead_test(engine, long)]
fn a_member_that_the_engine_has_healed_stays_critical() {
    let f = Fleet::up("fl-heal", "incus-node", 63);
    f.run_on("node1", "incus config set cluster.offline_threshold=11 cluster.healing_threshold=11");
    f.cut_power("node3");
    stead_testkit::wait::within(stead_testkit::wait::EMULATED, "node3 is evacuated", || {
        f.member_status("node3") == "Evacuated"
    });
    f.await_problem("critical", "member-healed", Some("node3"));
    f.w.down(f.name);
}

#[stead_test(files, programs("promtool"))]
fn alert_rules_pass_their_tests() {
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/prometheus/alerts.test.yml");
    let output = Command::new("promtool").args(["test", "rules", tests]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
