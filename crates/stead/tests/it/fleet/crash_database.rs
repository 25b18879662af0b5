//! The crash matrix of `stead fleet restore-database`. Each cell holds the command at a named step, causes a fault there,
//! and then does what Stead's messages advise.
//!
//! The cells of a test share a cluster. Each restores the same backup, and finds it out of date in the same ways: one
//! instance has moved, one is newer, one is gone, and a setting has changed.

use super::{DISKS, Fleet};
use crate::{
    common::{CommandOutput, decode_output, eventually},
    soak::holders,
};
use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Child, Stdio},
};
use stead_fleet::hold;
use stead_testkit::{
    parts::Parts,
    sequences::StoreId,
    stead_test,
    wait::{EMULATED, within},
};

const MEMBERS: [&str; 3] = ["node1", "node2", "node3"];
/// At `database-partly-swapped`, node1 and node2 have the backup, and node3 still has the current database.
const SWAPPED: &str = "node2";
const UNSWAPPED: &str = "node3";
/// The running instances, of which each has one store: `moved` is on btrfs, and `newer` and `old` are on `dir`.
const RUNNING: [&str; 3] = ["moved", "newer", "old"];
/// The name, state and member of every instance.
const EXPECTED: &str = "idle,STOPPED,node3\nmoved,RUNNING,node2\nnewer,RUNNING,node3\nold,RUNNING,node1\n";

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// The members stay off until the command has ended.
    PowerCut(&'static [&'static str]),
    /// All members lose power and boot again, and the command continues as if nothing had happened.
    Reboot,
}

const USUAL: [Fault; 3] = [Fault::Kill, Fault::PowerCut(&[SWAPPED]), Fault::PowerCut(&MEMBERS)];

#[stead_test(engine, long)]
fn database_restore_survives_crashes_while_it_stops_the_daemons() {
    Matrix::run("fl-cdb1", "incus-node", 41, |matrix| {
        matrix.row("database-staged", &USUAL);
        matrix.row("database-stopped", &USUAL);
        matrix.row("database-stopped", &[Fault::Reboot]);
    });
}

#[stead_test(engine, long)]
fn database_restore_survives_crashes_while_it_adjusts_the_backup() {
    Matrix::run("fl-cdb2", "incus-node", 42, |matrix| {
        matrix.row("database-saved", &USUAL);
        matrix.row("database-adjusted", &USUAL);
    });
}

#[stead_test(engine, long)]
fn database_restore_survives_crashes_while_it_swaps_the_databases() {
    Matrix::run("fl-cdb3", "incus-node", 43, |matrix| {
        matrix.row("database-partly-swapped", &USUAL);
        matrix.row("database-partly-swapped", &[Fault::PowerCut(&[UNSWAPPED]), Fault::Reboot]);
    });
}

#[stead_test(engine, long)]
fn database_restore_survives_crashes_before_and_after_the_swap() {
    Matrix::run("fl-cdb6", "incus-node", 46, |matrix| {
        matrix.row("database-recorded", &USUAL);
        matrix.row("database-swapped", &USUAL);
    });
}

#[stead_test(engine, long)]
fn database_restore_survives_crashes_while_it_starts_the_daemons() {
    Matrix::run("fl-cdb4", "incus-node", 44, |matrix| {
        matrix.row("database-started", &USUAL);
        matrix.row("database-available", &USUAL);
    });
}

/// These are the steps at which the outcome depends on how the engine starts.
#[stead_test(engine, long)]
fn database_restore_survives_crashes_on_lxd() {
    Matrix::run("fl-cdb5", "lxd-node", 45, |matrix| {
        matrix.row("database-stopped", &[Fault::Reboot]);
        matrix.row("database-partly-swapped", &[Fault::PowerCut(&[UNSWAPPED]), Fault::PowerCut(&MEMBERS)]);
        matrix.row("database-started", &[Fault::PowerCut(&MEMBERS)]);
        matrix.lose_database_and_power();
    });
}

struct Matrix<'a> {
    f: &'a Fleet,
    parts: Parts,
    /// The number of records that have been synced to each store.
    records: u64,
}

impl Matrix<'_> {
    fn run(name: &'static str, image: &str, network: u8, rows: impl FnOnce(&mut Matrix<'_>)) {
        let f = Fleet::with_disks(name, image, network, DISKS);
        populate(&f);
        let mut matrix = Matrix { f: &f, parts: Parts::new(), records: 0 };
        rows(&mut matrix);
        matrix.parts.end();
        f.w.down(name);
    }

    fn row(&mut self, step: &str, faults: &[Fault]) {
        for fault in faults {
            self.cell(&format!("{step}, {fault:?}"), |f| crash(f, &backup_dir(f, "backup"), step, *fault));
        }
    }

    /// Without a database, only the processes show which instances should run, and the power cut ends those.
    fn lose_database_and_power(&mut self) {
        self.cell("database-stopped, without a database", |f| {
            // This backup has all instances, and the setting from the first one.
            let backup = backup_dir(f, "complete");
            client(f, "config set old user.note=saved");
            assert_eq!(f.run_fleet(&["backup", "--to", &backup]).code, 0);
            client(f, "config set old user.note=changed");
            let global = format!("{}/database/global", f.client.dialect().facts().directory);
            for member in MEMBERS {
                f.w.exec(f.name, member, &["rm", "-r", &global]);
            }
            crash(f, &backup, "database-stopped", Fault::PowerCut(&MEMBERS));
        });
    }

    fn cell(&mut self, name: &str, crash: impl FnOnce(&Fleet)) {
        // A failed cell leaves the cluster in an unknown state, in which the next one would prove nothing.
        if self.parts.any_failed() {
            return;
        }
        self.records += 1;
        let Self { f, parts, records } = self;
        parts.run(name, || {
            client(f, "config set old user.note=changed");
            let written = holders::find(f.name).iter().filter_map(|holder| holder.write(*records)).count();
            assert_eq!(written, RUNNING.len());
            crash(f);
            assert_restored(f, *records);
        });
    }
}

fn backup_dir(f: &Fleet, name: &str) -> String {
    f.w.state.join(name).display().to_string()
}

fn client(f: &Fleet, line: &str) -> String {
    f.w.exec(f.name, "node1", &["sh", "-c", &format!("{} {line} </dev/null", f.client.dialect().client())])
}

/// Creates the instances, takes the backup, and makes it out of date.
fn populate(f: &Fleet) {
    for member in MEMBERS {
        client(f, &format!("storage create plain dir --target {member}"));
    }
    client(f, "storage create plain dir");
    client(f, &format!("profile set default environment.{}={}", holders::MARK, f.name));
    let create = |verb: &str, name: &str, pool: &str, member: &str| {
        client(f, &format!("{verb} stead-tiny {name} --storage {pool} --target {member}"));
    };
    create("launch", "old", "plain", "node1");
    create("launch", "moved", "default", "node1");
    create("init", "gone", "plain", "node2");
    create("init", "idle", "default", "node3");
    client(f, "config set old user.note=saved");
    assert_eq!(f.run_fleet(&["backup", "--to", &backup_dir(f, "backup")]).code, 0);

    for line in ["delete gone", "stop --force moved", "move moved --target node2", "start moved"] {
        client(f, line);
    }
    create("launch", "newer", "plain", "node3");
    eventually("the instances run", || holders::find(f.name).len() == RUNNING.len());
    for (store, holder) in (1..).zip(holders::find(f.name)) {
        holder.create_store(store).unwrap();
    }
    // The engine does not sync what it creates, and this matrix is not about those files.
    let directory = f.client.dialect().facts().directory;
    for member in MEMBERS {
        f.w.exec(f.name, member, &["sync", "-f", directory, &format!("{directory}/storage-pools/default")]);
    }
}

/// Starts a restore, and returns once it has reached `step`. Dropping the returned directory lets it continue.
fn hold_at(f: &Fleet, backup: &str, step: &str, timeout_s: &str) -> (Child, tempfile::TempDir) {
    let holds = tempfile::tempdir().unwrap();
    fs::write(holds.path().join(format!("{step}.hold")), "").unwrap();
    let mut command = f.w.command(&["fleet", "restore-database", backup, "--cluster", f.name]);
    command.args(["--timeout", timeout_s]).env(hold::VARIABLE, holds.path());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let reached = holds.path().join(format!("{step}.reached"));
    within(EMULATED, "the restore reaches the step", || {
        reached.exists() || child.try_wait().unwrap().is_some()
    });
    if !reached.exists() {
        panic!("the restore ended before {step}: {:?}", finish(child));
    }
    (child, holds)
}

fn finish(child: Child) -> CommandOutput {
    let output = decode_output(child.wait_with_output().unwrap());
    println!("the held restore: exit {}\n{}{}", output.code, output.stderr, output.stdout);
    output
}

fn cut_power(f: &Fleet, members: &[&str]) {
    f.w.ok(&[&["node", "stop", "--kill", f.name], members].concat());
}

/// A member whose daemon cannot start counts as failed, and the error must then say why.
fn power_on(f: &Fleet, members: &[&str]) {
    let output = f.w.stead(&[&["node", "start", f.name], members].concat());
    assert!(output.code == 0 || output.stderr.contains("rerun stead fleet restore-database"), "{output:?}");
}

/// Causes the fault at the step, and reruns the command if it says so.
fn crash(f: &Fleet, backup: &str, step: &str, fault: Fault) {
    // The command would otherwise wait five minutes for a member that is off.
    let waits_in_vain = step == "database-started" && matches!(fault, Fault::PowerCut(_));
    let (mut child, holds) = hold_at(f, backup, step, if waits_in_vain { "1" } else { "300" });
    match fault {
        Fault::Kill => child.kill().unwrap(),
        Fault::PowerCut(members) => cut_power(f, members),
        Fault::Reboot => {
            cut_power(f, &MEMBERS);
            power_on(f, &MEMBERS);
        }
    }
    drop(holds);
    let interrupted = finish(child);
    if let Fault::PowerCut(members) = fault {
        assert_ne!(interrupted.code, 0, "the restore succeeded while {members:?} had no power");
        power_on(f, members);
    }
    assert_none_runs_twice(f);
    if interrupted.code == 0 {
        return;
    }
    // Until it stops the daemons, the command has changed nothing that needs advice.
    if step != "database-staged" {
        assert!(interrupted.stderr.contains("rerun"), "{interrupted:?}");
        assert_health_names_the_restore(f);
    }
    // Health waits over a minute for suspended daemons, so only one such cell asks for its verdict.
    let ends_suspension = matches!(fault, Fault::PowerCut(members) if members == MEMBERS);
    if ends_suspension || (step == "database-partly-swapped" && matches!(fault, Fault::Kill)) {
        assert_health_is_true(f);
    }
    assert_eq!(f.run_fleet(&["restore-database", backup]).code, 0);
}

/// Returns the store of each running instance, sorted. A second copy of an instance repeats its store.
fn running_stores(f: &Fleet) -> Vec<StoreId> {
    let mut stores: Vec<StoreId> = holders::find(f.name).iter().filter_map(holders::Holder::store).collect();
    stores.sort();
    stores
}

fn assert_none_runs_twice(f: &Fleet) {
    let stores = running_stores(f);
    assert!(stores.windows(2).all(|pair| pair[0] != pair[1]), "an instance runs twice: {stores:?}");
}

fn assert_health_names_the_restore(f: &Fleet) {
    let mut command = f.w.command(&["fleet", "health", "--cluster", f.name]);
    let mut health = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(health.stderr.take().unwrap()).read_line(&mut line).unwrap();
    health.kill().unwrap();
    health.wait().unwrap();
    assert!(line.contains("rerun `stead fleet restore-database"), "{line}");
}

/// If health reports nothing, every daemon must respond and be able to restart.
fn assert_health_is_true(f: &Fleet) {
    if f.run_fleet(&["health"]).code != 0 {
        return;
    }
    let fence = format!("{}/database/patch.local.sql", f.client.dialect().facts().directory);
    for member in MEMBERS {
        f.runtime.block_on(f.client.member_server(member)).unwrap();
        f.w.exec(f.name, member, &["test", "!", "-e", &fence]);
    }
}

fn assert_restored(f: &Fleet, records: u64) {
    within(EMULATED, "every instance that should run runs", || running_stores(f).len() >= RUNNING.len());
    assert_eq!(running_stores(f), [1, 2, 3]);
    let running = holders::find(f.name);
    assert_eq!(running.len(), RUNNING.len(), "an instance runs without its data");
    for holder in running {
        let (store, found) = holder.read().unwrap();
        assert!(found.iter().copied().eq(1..=records), "store {store} has {found:?}");
    }

    within(EMULATED, "health reports nothing", || f.run_fleet(&["health"]).code == 0);
    eventually("the engine lists each instance where it is", || client(f, "list -f csv -c nsL") == EXPECTED);
    assert_eq!(client(f, "config get old user.note"), "saved\n");
    assert!(!client(f, "storage volume list plain -f csv").contains("gone"));
    assert_eq!(running_stores(f), [1, 2, 3]);
}
