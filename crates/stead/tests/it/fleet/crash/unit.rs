//! A guest with a custom volume, which has a replica and backups, and the commands for it.

use super::{super::client::run, Lab, SOURCE, guest::Guest, lab::RECOVERY_TIMEOUT};
use crate::common::CommandOutput;
use serde_json::Value;
use std::cell::Cell;
use stead_testkit::wait::within;

/// Fails unless the root disk and the volume have the same generation, and the volume is whole.
const CHECK: &str = "cd /srv && busybox md5sum -c sums && busybox cmp generation /root/generation && test -f link -a link -ef data && test $(busybox stat -c %a .) = 750";

/// Runs the engine's client on the member of `instance`. The client waits for events, which a member that has just restarted may
/// not deliver to the others.
#[track_caller]
pub fn client_beside(lab: &Lab, instance: &str, arguments: &[&str]) -> String {
    let member = lab.f.runtime.block_on(lab.f.client.instance("default", instance)).unwrap().value.location;
    lab.f.w.exec(lab.f.name, &member, &[&[lab.f.client.dialect().client()], arguments].concat())
}

pub struct Unit<'a> {
    lab: &'a Lab,
    pub guest: Guest<'a>,
    written: Cell<u32>,
}

impl<'a> Unit<'a> {
    /// Starts a unit on [`SOURCE`], at generation 1. Its volume has a snapshot.
    pub fn start(lab: &'a Lab, pool: &'static str) -> Self {
        let settings =
            [("user.stead.replica", "1h"), ("user.stead.check", CHECK), ("user.stead.check.timeout", "20s")];
        let guest = Guest::start(lab, pool, 0, &[&settings[..], &[("boot.autostart", "true")]].concat());
        let name = &guest.name;
        run(&lab.f, &format!("storage volume create {pool} {name}-data --target {SOURCE}"));
        let attach = format!("config device add {name} data disk pool={pool} source={name}-data path=/srv");
        client_beside(lab, name, &Vec::from_iter(attach.split(' ')));
        run(&lab.f, &format!(r#"query -X PATCH -d {{"description":"books"}} /1.0/instances/{name}"#));
        let unit = Self { lab, guest, written: Cell::new(0) };
        unit.write();
        let snapshots = format!(
            "/1.0/storage-pools/{pool}/volumes/custom/{}-data/snapshots?target={SOURCE}",
            unit.name()
        );
        run(&lab.f, &format!(r#"query --wait -X POST -d {{"name":"own"}} {snapshots}"#));
        lab.sync(SOURCE);
        unit
    }

    pub fn name(&self) -> &str {
        &self.guest.name
    }

    pub fn sh(&self, instance: &str, script: &str) -> String {
        client_beside(self.lab, instance, &["exec", instance, "--", "sh", "-ec", script])
    }

    pub fn stop_replicating(&self) {
        client_beside(self.lab, self.name(), &["config", "unset", self.name(), "user.stead.replica"]);
    }

    /// Writes and syncs the next generation, and returns its number.
    pub fn write(&self) -> u32 {
        self.written.set(self.written.get() + 1);
        let number = self.written.get();
        let script = format!(
            "cd /srv; busybox chmod 750 .; head -c 2000000 /dev/urandom >data; busybox ln -f data link; busybox md5sum data >sums
             echo {number} >generation; echo {number} >/root/generation; busybox sync data sums generation . /root/generation /root"
        );
        self.sh(self.name(), &script);
        number
    }

    /// Returns the generation that the running instance has, which must be whole.
    #[track_caller]
    pub fn generation(&self) -> u32 {
        assert!(self.guest.copies_running() <= 1, "{} runs twice", self.name());
        self.sh(self.name(), &format!("({CHECK}) >&2; cat /srv/generation")).trim().parse().unwrap()
    }

    /// Returns what must survive a failover and a restore, besides the data.
    pub fn settings(&self) -> String {
        let mut now = self.guest.instance().unwrap();
        let is_record =
            |key: &str| ["user.stead.unit", "user.stead.home", "user.stead.backed-up"].contains(&key);
        now.config.retain(|key, _| {
            !is_record(key)
                && (!key.starts_with("volatile.")
                    || key.ends_with(".hwaddr")
                    || key.ends_with(".instance-id"))
        });
        format!("{:?}", (now.config, now.expanded_devices, now.profiles, now.description))
    }

    pub fn member(&self) -> String {
        self.guest.instance().unwrap().location
    }

    /// Returns each custom volume and snapshot in the unit's pool as `NAME@MEMBER`, apart from recovery points.
    pub fn volumes(&self) -> Vec<String> {
        let all = self
            .lab
            .f
            .runtime
            .block_on(self.lab.f.client.volumes(self.guest.pool, stead_incus::Scope::Project("default")));
        let own = all.unwrap().into_iter().filter(|v| v.kind == "custom" && !v.name.contains("stead-point-"));
        let mut names = Vec::from_iter(own.map(|volume| format!("{}@{}", volume.name, volume.location)));
        names.sort();
        names
    }

    /// Asserts that the unit's volume and its snapshot exist only on its member, also on the disks.
    #[track_caller]
    pub fn assert_in_one_place(&self, members: &[&str]) {
        let (name, member) = (self.name(), self.member());
        let mut volumes = self.volumes();
        volumes.retain(|volume| volume.starts_with(name));
        assert_eq!(volumes, [format!("{name}-data/own@{member}"), format!("{name}-data@{member}")]);
        for other in members.iter().filter(|other| **other != member) {
            let pool = format!("{}/storage-pools/{}", self.lab.engine_dir(), self.guest.pool);
            let left = self.lab.sh(
                other,
                &format!("find {pool}/custom {pool}/custom-snapshots -path '*/default_{name}-data/*'"),
            );
            assert_eq!(left, "", "on {other}");
        }
    }
}

impl Lab {
    pub fn repository(&self) -> [String; 4] {
        let path = |name: &str| self.f.w.state.join(name).display().to_string();
        ["--repo".into(), path("repository"), "--password-file".into(), path("password")]
    }

    /// Runs a fleet command with the lab's repository.
    pub fn with_repository(&self, arguments: &[&str]) -> CommandOutput {
        self.f.run_fleet(&[arguments, &self.repository().each_ref().map(String::as_str)].concat())
    }

    /// Runs restic itself on the lab's repository, followed by `rest` of a shell command.
    pub fn restic(&self, rest: &str) -> String {
        let script = format!("set -o pipefail; restic --no-cache {} {rest}", self.repository().join(" "));
        let output = std::process::Command::new("bash")
            .args(["-ec", &script])
            .current_dir(&self.f.w.state)
            .output()
            .unwrap();
        assert!(output.status.success(), "{rest}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn snapshot_count(&self) -> usize {
        serde_json::from_str::<Value>(&self.restic("snapshots --json --no-lock"))
            .unwrap()
            .as_array()
            .map_or(0, Vec::len)
    }

    #[track_caller]
    pub fn fleet_ok(&self, arguments: &[&str]) -> String {
        let output = self.f.run_fleet(arguments);
        assert_eq!(output.code, 0, "fleet {arguments:?}");
        output.stdout
    }

    /// Reruns a command until it succeeds, as an operator or a timer does after a fault.
    #[track_caller]
    pub fn rerun(&self, command: impl Fn() -> CommandOutput) {
        within(RECOVERY_TIMEOUT / 3, "the command succeeds", || {
            let is_done = command().code == 0;
            std::thread::sleep(std::time::Duration::from_secs(if is_done { 0 } else { 3 }));
            is_done
        });
    }

    /// Returns the kinds of the problems that health reports.
    pub fn problems(&self) -> Vec<String> {
        let health: Value = serde_json::from_str(&self.f.run_fleet(&["health", "--json"]).stdout).unwrap();
        health["problems"]
            .as_array()
            .unwrap()
            .iter()
            .map(|problem| problem["kind"].as_str().unwrap().to_owned())
            .collect()
    }

    pub fn await_offline(&self, member: &str) {
        within(RECOVERY_TIMEOUT, "the member is offline", || {
            self.f
                .runtime
                .block_on(self.f.client.member(member))
                .is_ok_and(|found| found.value.status == "Offline")
        });
    }

    /// Deletes all instances and custom volumes.
    pub fn clear(&self) {
        for instance in self.f.instances() {
            match stead_instance::unit::names::is_auxiliary(&instance.name) {
                true => drop(self.fleet_ok(&[
                    "repair",
                    "--discard",
                    &format!("{}:{}", instance.location, instance.name),
                ])),
                false => self.f.delete(&instance.name),
            }
        }
        for pool in self.f.runtime.block_on(self.f.client.storage_pools()).unwrap() {
            let all = self
                .f
                .runtime
                .block_on(self.f.client.volumes(&pool.name, stead_incus::Scope::Project("default")));
            for volume in
                all.unwrap().iter().filter(|volume| volume.kind == "custom" && !volume.name.contains('/'))
            {
                assert!(!volume.name.starts_with("stead-"), "{} is left on {}", volume.name, volume.location);
                run(
                    &self.f,
                    &format!(
                        "storage volume delete {} {} --target {}",
                        pool.name, volume.name, volume.location
                    ),
                );
            }
        }
    }
}
