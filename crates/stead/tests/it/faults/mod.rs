//! Tests of `stead fault` and `stead heal`. Each observes a fault's effect from inside a node.

mod differential;
mod durability;
mod kills;
mod measured;
mod moments;
mod network;
mod nodes;
pub mod remote;

use crate::common::{CommandOutput, World, eventually};
use serde_json::Value;

/// A service that accepts connections on port 7000 and never closes them.
const HOLD: &str = "{name: hold, ready: {tcp_port: 7000}, command: [perl, -MIO::Socket::INET, -e, \
                    '$| = 1; $s = IO::Socket::INET->new(LocalPort => 7000, Listen => 50, ReuseAddr => 1); \
                    print \"life \", `cat /proc/sys/kernel/random/uuid`; push @held, $_ while $_ = $s->accept']}";
/// A root that is on the disk `data`.
const PERSISTENT: &str = "persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]";

/// Returns a node's address on the first network. A fault would also delay the lookup of its name.
fn address(name: &str) -> String {
    name.strip_prefix("node").map_or(name.to_owned(), |n| format!("10.88.0.{}", n.parse::<u8>().unwrap() + 1))
}

/// One cluster of a test.
#[derive(Clone, Copy)]
pub struct Lab<'a> {
    pub w: &'a World,
    pub name: &'a str,
}

impl<'a> Lab<'a> {
    /// Creates or updates a cluster. `file` has no `name`.
    #[track_caller]
    fn up(w: &'a World, name: &'a str, file: &str) -> Self {
        w.ok(&["up", &w.file(name, &format!("name: {name}\n{file}"))]);
        Self { w, name }
    }

    /// Runs `stead COMMAND CLUSTER REST…`, given as words without the cluster's name.
    fn run(self, line: &str) -> CommandOutput {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        words.insert(if ["cluster", "net", "node"].contains(&words[0]) { 2 } else { 1 }, self.name);
        self.w.stead(&words)
    }

    #[track_caller]
    fn ok(self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stdout
    }

    #[track_caller]
    fn refuses(self, line: &str, reason: &str) {
        let (before, output) = (self.faults(), self.run(line));
        assert!(output.code == 2 && output.stderr.contains(reason), "{line}: {output:?}");
        assert_eq!(self.faults(), before, "{line}");
    }

    fn try_sh(self, node: &str, script: &str) -> CommandOutput {
        self.w.stead(&["exec", "-T", self.name, node, "--", "bash", "-ec", script])
    }

    #[track_caller]
    fn sh(self, node: &str, script: &str) -> String {
        self.w.exec(self.name, node, &["bash", "-ec", script]).trim().to_owned()
    }

    #[track_caller]
    fn number(self, node: &str, script: &str) -> f64 {
        self.sh(node, script).parse().unwrap()
    }

    #[track_caller]
    fn boot_id(self, node: &str) -> String {
        self.sh(node, "cat /proc/sys/kernel/random/boot_id")
    }

    #[track_caller]
    fn pings(self, node: &str, to: &str) -> bool {
        let address = address(to);
        let output = self.try_sh(node, &format!("echo reached; ping -4 -c1 -W0.5 {address}"));
        assert!(output.stdout.starts_with("reached"), "the host must reach {node}: {output:?}");
        output.code == 0
    }

    fn connects(self, node: &str, to: &str, port: u16) -> bool {
        self.try_sh(node, &format!("timeout 1 bash -c 'exec 3<>/dev/tcp/{}/{port}'", address(to))).code == 0
    }

    /// Returns each fault that `status` lists, as `TARGET: EFFECT`.
    #[track_caller]
    fn faults(self) -> Vec<String> {
        let status: Value = serde_json::from_str(&self.run("status --json").stdout).unwrap();
        let line =
            |one: &Value| format!("{}: {}", one["target"].as_str().unwrap(), one["effect"].as_str().unwrap());
        status["faults"].as_array().into_iter().flatten().map(line).collect()
    }

    #[track_caller]
    fn heal(self) {
        assert_eq!(self.ok("heal"), "no faults remain\n");
        assert_eq!(self.faults(), [""; 0]);
    }

    /// Waits until the faults have ended by themselves, and `node` responds.
    #[track_caller]
    fn await_recovery(self, node: &str) {
        eventually("the faults have ended", || {
            self.faults().is_empty() && self.try_sh(node, "true").code == 0
        });
    }
}
