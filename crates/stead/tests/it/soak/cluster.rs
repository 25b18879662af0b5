//! Runs the steps of a sequence with the real command line.

use super::{
    holders::{self, Holder},
    opennebula,
    subject::{Subject, Workloads},
};
use crate::common::World;
use serde_json::Value;
use std::{
    collections::{BTreeMap, HashMap},
    fs,
    mem::{Discriminant, discriminant},
    process::Stdio,
    thread,
    time::{Duration, Instant},
};
use stead_os::poll::poll_until_blocking;
use stead_testkit::{
    sequences::{Command, Disturbance, NODES, Outcome, Records, StoreId, System},
    wait::{EMULATED, SOON},
};

const SNAPSHOT: &str = "saved";
const WORKLOADS: usize = 2;
/// A command that takes longer is killed. It usually waits for a node that a fault has taken away.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
const FIRST_ESTIMATE: Duration = Duration::from_secs(1);
const RECOVERY_ROUNDS: u32 = 3;
/// Parts of the refusals that have exit code 1, because the same command can succeed later.
const REFUSALS: [&str; 5] =
    ["cannot remove node", "would lose", "is not offline", "is not up", "move or stop its VMs"];
/// The commands that are run if a message recommends them. They delete nothing that a workload uses.
const HARMLESS: [&str; 6] = ["up", "node start", "heal", "fleet repair", "fleet restore ", "fleet rebalance"];

pub struct Cluster<'a> {
    w: &'a World,
    subject: Subject,
    file: String,
    /// How long each kind of command usually takes to succeed.
    durations: HashMap<Discriminant<Command>, Duration>,
    /// The fleet commands that did not finish. Stead's advice is to run them again.
    unfinished: Vec<Command>,
    /// The hostname of the workload in which each store was created.
    stores: BTreeMap<StoreId, String>,
    launched: u32,
}

/// The exit code, or `None` after a kill, and the standard error.
type Ended = (Option<i32>, String);

impl<'a> Cluster<'a> {
    pub fn new(w: &'a World, subject: Subject) -> Self {
        let file = w.file(subject.name, &subject.cluster_file());
        Self {
            w,
            subject,
            file,
            durations: HashMap::new(),
            unfinished: Vec::new(),
            stores: BTreeMap::new(),
            launched: 0,
        }
    }

    fn line(&self, command: Command) -> String {
        let name = self.subject.name;
        let backup = self.w.state.join("backup");
        let fleet = |words: String| format!("fleet {words} --cluster {name}");
        match command {
            Command::Up if self.w.state.join(format!("clusters/{name}/cluster.json")).exists() => {
                format!("up {name}")
            }
            Command::Up => format!("up {}", self.file),
            Command::Scale(nodes) => format!("cluster scale {name} {nodes}"),
            Command::Stop(n) => format!("node stop {name} node{n}"),
            Command::Start(n) => format!("node start {name} node{n}"),
            Command::Reset(n) => format!("node reset {name} node{n}"),
            Command::Reboot(n) => format!("node reboot {name} node{n}"),
            Command::Shutdown => format!("down {name} --keep-disks"),
            Command::Down => format!("down {name} --if-exists"),
            Command::CreateSnapshot => format!("snapshot create {name} {SNAPSHOT}"),
            Command::RestoreSnapshot => format!("snapshot restore {name} {SNAPSHOT}"),
            Command::DeleteSnapshot => format!("snapshot rm {SNAPSHOT}"),
            Command::PowerCut(n) => format!("node stop {name} node{n} --kill"),
            Command::Pause(n) => format!("fault {name} --node node{n} --pause"),
            Command::Partition(n) => format!("fault {name} --partition node{n}"),
            Command::Heal => format!("heal {name}"),
            Command::Rebalance => fleet("rebalance".to_owned()),
            Command::Evacuate(n) => fleet(format!("evacuate node{n}")),
            Command::RestoreMember(n) => fleet(format!("restore node{n}")),
            Command::Failover(n) => fleet(format!("failover node{n} --fence true")),
            Command::BackUp => fleet(format!("backup --to {}", backup.display())),
            Command::RestoreDatabase => fleet(format!("restore-database {}", backup.display())),
        }
    }

    /// Runs a command line, kills it after `limit`, and calls `meanwhile` with the time that has passed.
    fn execute(&self, line: &str, limit: Duration, mut meanwhile: impl FnMut(Duration)) -> Ended {
        // The supervisors that a killed command has started may keep a pipe open.
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut command = self.w.command(&Vec::from_iter(line.split(' ')));
        let mut child = command.stdout(Stdio::null()).stderr(log.reopen().unwrap()).spawn().unwrap();
        let began = Instant::now();
        while child.try_wait().unwrap().is_none() && began.elapsed() < limit {
            meanwhile(began.elapsed());
            thread::sleep((began.elapsed() / 50).max(Duration::from_millis(1)));
        }
        let _ = child.kill();
        let code = child.wait().unwrap().code();
        let stderr = fs::read_to_string(log.path()).unwrap();
        let ending = code.map_or("killed".to_owned(), |code| format!("exit code {code}"));
        println!("$ stead {line}: {ending} after {:.2?}", began.elapsed());
        stderr.lines().take(12).for_each(|line| println!("    {line}"));
        assert!(code != Some(101) && !stderr.contains("this is a bug in Stead"), "{stderr}");
        (code, stderr)
    }

    /// Runs a command line. If it fails, follows the advice in its error, and returns that error.
    fn attempt(&self, line: &str) -> Result<(), String> {
        let (code, stderr) = self.execute(line, EMULATED, drop);
        if code == Some(0) {
            return Ok(());
        }
        let advice = stderr.split('`').filter_map(|quoted| quoted.strip_prefix("stead "));
        for advice in advice.filter(|advice| HARMLESS.iter().any(|start| advice.starts_with(start))) {
            self.execute(advice, EMULATED, drop);
        }
        Err(format!("stead {line}: {stderr}"))
    }

    fn try_to_recover(&mut self) -> Result<(), String> {
        let name = self.subject.name;
        self.execute(&self.line(Command::Heal), EMULATED, drop);
        // This one leaves the daemons stopped.
        if self.unfinished.contains(&Command::RestoreDatabase) {
            self.unfinished.retain(|command| *command != Command::RestoreDatabase);
            let _ = self.attempt(&self.line(Command::RestoreDatabase));
        }
        self.attempt(&self.line(Command::Up))?;
        for command in std::mem::take(&mut self.unfinished) {
            let _ = self.attempt(&self.line(command));
        }
        let status = self.w.status(name);
        let evacuated =
            status["nodes"].as_array().unwrap().iter().filter(|n| n["engine"]["state"] == "evacuated");
        for node in evacuated.filter(|_| self.subject.workloads != Workloads::Pods) {
            self.attempt(&format!("fleet restore {} --cluster {name}", node["name"].as_str().unwrap()))?;
        }
        self.attempt(&format!("cluster wait {name} --timeout 3min"))?;
        if self.subject.has_opennebula_vm {
            opennebula::resume(self.w, name)?;
        }
        if self.subject.workloads == Workloads::Services {
            let trace = ["net", "trace", name, "node1", "router2:far"];
            poll_until_blocking(SOON, Duration::ZERO, || (self.w.stead(&trace).code == 0).then_some(()))
                .ok_or("no packet crosses the routers")?;
        }
        Ok(())
    }

    fn holders(&self) -> Vec<Holder> {
        holders::find(self.subject.name)
    }
}

impl System for Cluster<'_> {
    fn supports(&self, command: Command) -> bool {
        !command.is_fleet() || matches!(self.subject.workloads, Workloads::Instances(_))
    }

    fn clear(&mut self) {
        println!("--- the cluster and its snapshot are deleted");
        self.w.ok(&["down", self.subject.name, "--if-exists"]);
        self.w.assert_nothing_left(self.subject.name);
        if self.has_snapshot() {
            self.w.ok(&["snapshot", "rm", SNAPSHOT]);
        }
        let _ = fs::remove_dir_all(self.w.state.join("backup"));
        self.unfinished.clear();
    }

    fn run(&mut self, command: Command, disturbance: Option<Disturbance>) -> Outcome {
        let usual = *self.durations.entry(discriminant(&command)).or_insert(FIRST_ESTIMATE);
        let moment = |percent| usual * percent / 100;
        let (limit, mut power_cut) = match disturbance {
            None => (COMMAND_TIMEOUT, None),
            Some(Disturbance::Kill { percent }) => (moment(percent), None),
            Some(Disturbance::PowerCut { percent, node }) => (COMMAND_TIMEOUT, Some((moment(percent), node))),
        };
        let line = self.line(command);
        let began = Instant::now();
        let (code, stderr) = self.execute(&line, limit, |elapsed| {
            if let Some((_, node)) = power_cut.take_if(|(moment, _)| elapsed >= *moment) {
                self.execute(&self.line(Command::PowerCut(node)), COMMAND_TIMEOUT, drop);
            }
        });
        let outcome = match code {
            Some(0) => Outcome::Done,
            Some(2) => Outcome::Refused,
            Some(1) if REFUSALS.iter().any(|words| stderr.contains(words)) => Outcome::Refused,
            _ => Outcome::Unfinished,
        };
        match (outcome, command) {
            (Outcome::Unfinished, Command::BackUp) => {}
            (Outcome::Unfinished, _) if line.starts_with("fleet") => self.unfinished.push(command),
            (Outcome::Done, _) => {
                _ = self.durations.insert(discriminant(&command), (usual + began.elapsed()) / 2)
            }
            _ => {}
        }
        if (outcome, command) == (Outcome::Done, Command::Down) {
            self.w.assert_nothing_left(self.subject.name);
        }
        outcome
    }

    fn recover(&mut self) -> Result<(), String> {
        println!("--- recovery");
        let mut result = self.try_to_recover();
        for _ in 1..RECOVERY_ROUNDS {
            result = result.or_else(|_| self.try_to_recover());
        }
        // Shrinking deletes this cluster, and the harm may not recur.
        result.inspect_err(|_| self.w.dump_diagnostics(self.subject.name))
    }

    fn populate(&mut self) -> Vec<StoreId> {
        let workloads = WORKLOADS + usize::from(self.subject.has_opennebula_vm);
        for _ in self.holders().len()..workloads {
            self.launched += 1;
            if self.subject.launch(self.w, &format!("store{}", self.launched)) {
                self.w.ok(&["cluster", "wait", self.subject.name]);
            }
        }
        let holders = self.holders();
        assert!(!holders.is_empty(), "no workload was found among the host's processes");
        let mut added = Vec::new();
        for holder in holders.iter().filter(|holder| holder.store().is_none()) {
            let store = self.stores.len() as StoreId + 1;
            holder.create_store(store).unwrap();
            self.stores.insert(store, holder.hostname());
            added.push(store);
        }
        added
    }

    fn read(&mut self, awaited: &[StoreId]) -> Vec<(StoreId, Records)> {
        let read = || Vec::from_iter(self.holders().iter().filter_map(Holder::read));
        let is_complete = |found: &Vec<(StoreId, Records)>| {
            awaited.iter().all(|store| found.iter().any(|(id, _)| id == store))
        };
        poll_until_blocking(SOON, Duration::from_secs(1), || Some(read()).filter(is_complete))
            .unwrap_or_else(read)
    }

    fn write(&mut self, record: u64) -> Vec<StoreId> {
        let written = Vec::from_iter(self.holders().iter().filter_map(|holder| holder.write(record)));
        println!("stores {written:?} have record {record}");
        written
    }

    fn deleted_by_scale(&self, nodes: u32) -> Vec<StoreId> {
        let is_removed =
            |host: &str| host.strip_prefix("node").is_some_and(|n| n.parse::<u32>().unwrap() > nodes);
        let on_nodes = self.stores.iter().filter(|_| self.subject.workloads == Workloads::Services);
        on_nodes.filter(|(_, host)| is_removed(host)).map(|(store, _)| *store).collect()
    }

    fn has_snapshot(&self) -> bool {
        self.w.state.join("clusters/.snapshots").join(SNAPSHOT).exists()
    }

    fn stored_state(&self) -> BTreeMap<String, String> {
        let dir = self.w.state.join("clusters").join(self.subject.name);
        let mut files = Vec::from(["cluster.json", "network/network.json"].map(str::to_owned));
        let mut state = BTreeMap::from([("snapshot".to_owned(), self.has_snapshot().to_string())]);
        // A power cut ends if its node has to start for a check. The node is then stopped again.
        let faults = fs::read(dir.join("faults.json")).unwrap_or_default();
        let faults: Value = serde_json::from_slice(&faults).unwrap_or_default();
        let entries = faults["entries"].as_array().into_iter().flatten();
        let lasting = entries.filter(|entry| entry["fault"]["kind"] != "power-cut");
        state.extend(lasting.map(|entry| (entry["fault"].to_string(), entry["is_healed"].to_string())));
        for node in (1..=NODES + 1).map(|n| format!("nodes/node{n}")) {
            files.extend([format!("{node}/machine.json"), format!("{node}/spec/node.json")]);
            let disk = format!("{node}/disks/data.raw");
            state.insert(disk.clone(), dir.join(disk).exists().to_string());
        }
        let read = |file: String| Some((file.clone(), fs::read_to_string(dir.join(file)).ok()?));
        state.extend(files.into_iter().filter_map(read));
        state
    }
}
