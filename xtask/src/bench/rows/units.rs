//! Replicates, moves, backs up and restores a container with a custom volume. The baselines use the engine's client.
//!
//! The container runs Debian. Its volume has one random file. Before each run, 1 % of its pages of 8 KiB are rewritten.

use crate::bench::{
    Bench,
    measure::{interleaved, median, output, repeated, seconds},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context, Result};
use serde_json::Value;
use std::{
    cell::Cell,
    fs::{self, OpenOptions},
    io::Read,
    os::unix::fs::FileExt,
    process::Command,
};
use stead_testkit::random::Random;

const NAME: &str = "bench-units";
const CLUSTER: &str = "image: incus-node\nnodes: 2\nmachine:\n  backend: namespace\n  \
                       disks: [{ name: pool, size: 24GiB, role: storage }, { name: data, size: 32GiB, role: data }]\nengine: incus\noverlays: [overlay]\n";
/// The downtime that Stead reports also lasts until the instance has its address.
const AWAIT_ADDRESS: &str = "until incus list '^db$' -c 4 -f csv | grep -q .; do sleep 0.1; done";
const PAGE: u64 = 8 << 10;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    measure(bench, 300, bench.runs, |site| Ok([site.on_btrfs()?, site.on_dir()?].concat()))
}

/// Each large benchmark has its own cluster, because the nodes' disks keep the space of deleted copies.
pub fn run_large(bench: &Bench) -> Result<Vec<Row>> {
    measure(bench, 3000, 1, |site| site.on_btrfs())
}

pub fn run_large_on_dir(bench: &Bench) -> Result<Vec<Row>> {
    measure(bench, 3000, 1, |site| site.on_dir())
}

fn measure(
    bench: &Bench,
    megabytes: u64,
    runs: usize,
    work: fn(&Site<'_>) -> Result<Vec<Row>>,
) -> Result<Vec<Row>> {
    let cluster = bench.cluster(NAME, CLUSTER)?;
    bench.image("incus-node")?;
    let files = cluster.dir().join("overlay/srv");
    fs::create_dir_all(&files).context("cannot create the overlay")?;
    bench.image("debian-12")?;
    for (part, path) in bench.artifacts("debian-12")? {
        fs::copy(path, files.join(part)).context("cannot copy the container's image")?;
    }
    cluster.up()?;
    let site = Site { bench, cluster: &cluster, bytes: megabytes * 1_000_000, runs, changes: Cell::new(0) };
    cluster.on("node1", "incus image import /srv/metadata /srv/rootfs --alias units")?;
    let mut rows = work(&site)?;
    rows.iter_mut().for_each(|row| row.name = format!("{megabytes} MB: {}", row.name));
    Ok(rows)
}

struct Site<'a> {
    bench: &'a Bench,
    cluster: &'a Cluster<'a>,
    bytes: u64,
    runs: usize,
    changes: Cell<u64>,
}

impl Site<'_> {
    fn on_btrfs(&self) -> Result<Vec<Row>> {
        self.fleet(&["backup-instances", "--init"])?;
        self.with_unit("default", || {
            Ok([self.replication("default")?, self.backups()?, self.moves()?].concat())
        })
    }

    fn on_dir(&self) -> Result<Vec<Row>> {
        self.sh("for n in 1 2; do incus storage create plain dir --target node$n; done; incus storage create plain dir")?;
        self.with_unit("plain", || self.replication("plain"))
    }

    fn with_repository(&self, command: &mut Command) -> Result<String> {
        command.env("RESTIC_REPOSITORY", self.cluster.dir().join("repository")).env("RESTIC_PASSWORD", NAME);
        output(command.env("RESTIC_CACHE_DIR", self.cluster.dir().join("cache")))
    }

    /// Runs a script on this host, where `incus` reaches the cluster and `sync_target` syncs the pools of node2.
    fn sh(&self, script: &str) -> Result<String> {
        let stead = self.bench.stead.display();
        let environment = output(&mut self.bench.stead(["env", NAME]))?;
        let sync = format!(
            "sync_target() {{ {stead} exec -T {NAME} node2 -- sh -c 'sync -f /var/lib/incus/storage-pools/*'; }}"
        );
        let mut bash = Command::new("bash");
        self.with_repository(bash.args(["-ec", &format!("set -o pipefail\n{environment}\n{sync}\n{script}")]))
    }

    fn fleet(&self, arguments: &[&str]) -> Result<Value> {
        let printed = self.with_repository(self.bench.stead(["fleet"]).args(arguments).args([
            "--cluster",
            NAME,
            "--json",
        ]))?;
        serde_json::from_str(&printed).context("stead fleet printed invalid JSON")
    }

    /// Runs `work` while the container `db` with the volume `data` exists in `pool`.
    fn with_unit<T>(&self, pool: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.sh(&format!(
            "incus launch units db --target node1 -s {pool} </dev/null; incus storage volume create {pool} data --target node1 </dev/null
             incus config device add db data disk pool={pool} source=data path=/srv
             incus exec db -- sh -c 'head -c {} /dev/urandom >/srv/table; sync /srv/table' </dev/null",
            self.bytes
        ))?;
        let done = work()?;
        self.delete(pool)?;
        Ok(done)
    }

    /// Each of the engine's own copies between members leaks an event listener, which gets a copy of all later log messages.
    fn restart_daemons(&self) -> Result<()> {
        for node in ["node1", "node2"] {
            self.cluster.run(&["fault", NAME, node, "--service", "incusd", "--kill"])?;
        }
        // A member reconnects to the other at a heartbeat.
        for (node, other) in [("node1", "node2"), ("node2", "node1")] {
            let query = format!("incus query /1.0/resources?target={other}");
            self.cluster.on(node, &format!("timeout 120 sh -c 'until {query}; do sleep 0.5; done'"))?;
        }
        Ok(())
    }

    fn member(&self) -> Result<String> {
        Ok(self.sh("incus list '^db$' -c L -f csv")?.trim().to_owned())
    }

    fn delete(&self, pool: &str) -> Result<()> {
        self.sh(&format!(
            "incus delete --force db; incus storage volume delete {pool} data --target {}",
            self.member()?
        ))
        .map(drop)
    }

    /// Returns the number of changed bytes.
    fn change(&self, pool: &str) -> Result<f64> {
        let pid = self.bench.machine_pid(NAME, &self.member()?)?;
        let path = format!("/proc/{pid}/root/var/lib/incus/storage-pools/{pool}/custom/default_data/table");
        let table = OpenOptions::new().write(true).open(path).context("cannot open the volume's file")?;
        let (mut source, mut page) = (fs::File::open("/dev/urandom")?, [0; PAGE as usize]);
        let (pages, mut random) =
            (self.bytes / PAGE, Random::seeded(self.changes.replace(self.changes.get() + 1)));
        for stretch in 0..pages / 100 {
            source.read_exact(&mut page)?;
            table.write_all_at(&page, (stretch * 100 + random.below(100)) * PAGE)?;
        }
        table.sync_all()?;
        Ok((pages / 100 * PAGE) as f64)
    }

    fn received_bytes(&self) -> Result<f64> {
        Ok(self.cluster.on("node2", "cat /sys/class/net/eth0/statistics/rx_bytes")?.trim().parse()?)
    }

    /// Times `script` after a change.
    fn time(&self, pool: &str, script: &str) -> Result<f64> {
        self.change(pool)?;
        let printed = self.sh(&format!(
            "began=$EPOCHREALTIME; {{ {script}\n}} </dev/null >/dev/null; echo $began $EPOCHREALTIME"
        ))?;
        let (began, ended) = printed.trim().split_once(' ').context("the script printed no times")?;
        Ok(ended.parse::<f64>()? - began.parse::<f64>()?)
    }

    fn replication(&self, pool: &str) -> Result<Vec<Row>> {
        // On btrfs, even the large volume takes only seconds, so a single run would be mostly noise.
        let runs = if pool == "default" { self.bench.runs } else { self.runs };
        let refresh = format!(
            "incus storage volume copy {pool}/data {pool}/copy --refresh --target node1 --destination-target node2
             incus copy db copy --refresh --target node2 -c boot.autostart=false -d data,source=copy"
        );
        let forget = format!("incus delete copy; incus storage volume delete {pool} copy --target node2");
        let timed = |script: &str| -> Result<f64> {
            self.restart_daemons()?;
            self.time(pool, script)?;
            let time = median((0..runs).map(|_| self.time(pool, script)).collect::<Result<_>>()?);
            self.sh(&forget).map(|_| time)
        };
        let plain = if pool == "default" { timed(&refresh)? } else { 0.0 };
        // Only btrfs gains from a common snapshot, but both need one for a recovery point. The older ones are deleted.
        let snapshots = |verb: &str, name: &str| {
            format!(
                "incus storage volume snapshot {verb} {pool} data {name} --target node1; incus snapshot {verb} db {name}"
            )
        };
        let last = "$(incus snapshot list db -f csv | cut -d, -f1 | head -n 1)";
        let best = timed(&format!(
            "old={last}; new=s$(date +%s%N); {}\n{refresh}; sync_target; [ -z \"$old\" ] || {{ {}; }}",
            snapshots("create", "$new"),
            snapshots("delete", "$old")
        ))?;
        self.sh(&format!(
            "old={last}; {}; incus config set db user.stead.replica=1h",
            snapshots("delete", "$old")
        ))?;
        self.restart_daemons()?;
        self.fleet(&["replicate"])?;
        let (mut times, mut sent, mut pauses, mut changed) = (Vec::new(), Vec::new(), Vec::new(), 0.0);
        for _ in 0..runs {
            changed = self.change(pool)?;
            let (before, mut report) = (self.received_bytes()?, Value::Null);
            times.push(seconds(|| self.fleet(&["replicate", "db"]).map(|printed| report = printed))?);
            sent.push(self.received_bytes()? - before);
            pauses.push(report["replicas"][0]["pause_ms"].as_f64().context("no pause was reported")? / 1e3);
        }
        self.sh("incus config unset db user.stead.replica")?;
        self.fleet(&["replicate"])?;
        let (time, driver) = (median(times), if pool == "default" { "btrfs" } else { "dir" });
        let mut rows = vec![
            Row::against(
                format!("replication on {driver}, against snapshot, refresh and sync"),
                "s",
                time,
                best,
                Bounds::limit(1.5),
            ),
            Row::against("its pause, against its duration", "s", median(pauses), time, Bounds::limit(1.0)),
        ];
        if pool == "default" {
            rows.push(Row::against(
                "its duration, against a plain refresh",
                "s",
                time,
                plain,
                Bounds::limit(0.3),
            ));
            rows.push(Row::against(
                "bytes sent, against bytes changed",
                "MB",
                median(sent) / 1e6,
                changed / 1e6,
                Bounds::limit(2.0),
            ));
        }
        Ok(rows)
    }

    fn moves(&self) -> Result<Vec<Row>> {
        let policy = self.cluster.dir().join("policy");
        let rebalanced = || {
            self.change("default")?;
            fs::write(&policy, format!("drain: [{}]\n", self.member()?))?;
            let report = self.fleet(&["rebalance", "--policy", &policy.to_string_lossy()])?;
            Ok(report["moves"][0]["downtime_ms"]
                .as_f64()
                .with_context(|| format!("the unit was not moved: {report}"))?
                / 1e3)
        };
        let by_hand = || {
            let from = self.member()?;
            let to = if from == "node1" { "node2" } else { "node1" };
            self.time("default", &format!(
                "incus stop db; incus config device remove db data
                 incus storage volume move default/data default/data --target {from} --destination-target {to}
                 incus move db --target {to}; incus config device add db data disk pool=default source=data path=/srv; incus start db
                 {AWAIT_ADDRESS}"
            ))
        };
        let (ours, theirs) = interleaved(self.runs, rebalanced, by_hand)?;
        let restart = repeated(self.runs, || {
            self.time("default", &format!("incus stop db; incus start db; {AWAIT_ADDRESS}"))
        })?;
        Ok(vec![
            Row::against(
                "downtime of a move on btrfs, against stop, move both and start",
                "s",
                ours,
                theirs,
                // With the small volume, the stop and the start alone take almost a quarter of the baseline.
                if self.bytes < 1 << 30 { Bounds::limit(0.45).goal(0.25) } else { Bounds::limit(0.25) },
            ),
            Row::against("the same, against only stop and start", "s", ours, restart, Bounds::limit(2.0)),
        ])
    }

    fn backups(&self) -> Result<Vec<Row>> {
        let pipe = |options: &str| {
            format!(
                "incus export db - --instance-only -q {options} | restic backup --stdin --stdin-filename root
                 incus storage volume export default data /dev/stdout --volume-only --target node1 -q {options} | restic backup --stdin --stdin-filename data"
            )
        };
        let uncompressed = pipe("--compression none");
        let backup =
            || self.change("default").and_then(|_| seconds(|| self.fleet(&["backup-instances", "db"])));
        backup()?;
        let (ours, plain) = interleaved(self.runs, backup, || self.time("default", &uncompressed))?;
        let restore =
            || self.delete("default").and_then(|()| seconds(|| self.fleet(&["restore-instances", "db"])));
        let import = || {
            self.delete("default")?;
            let imports = "restic dump --path /data latest data | incus storage volume import default /dev/stdin data --target node1 -q
                           restic dump --path /root latest root | incus import - db -q";
            seconds(|| self.sh(imports))
        };
        let (restored, imported) = interleaved(self.runs, restore, import)?;
        self.sh("incus start db")?;
        let compressed = self.time("default", &pipe(""))?;
        Ok(vec![
            Row::against(
                "a backup, against uncompressed exports piped to restic",
                "s",
                ours,
                plain,
                Bounds::limit(1.2),
            ),
            Row::against("the same, against default exports", "s", ours, compressed, Bounds::limit(0.3)),
            Row::against(
                "a restore, against restic piped to imports",
                "s",
                restored,
                imported,
                Bounds::limit(1.3),
            ),
        ])
    }
}
