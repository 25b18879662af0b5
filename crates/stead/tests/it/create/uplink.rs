//! A network namespace that stands in for the host. Its default route ends inside the namespace, and a capture records
//! every packet that would have left.

use crate::common::{
    World, eventually,
    network::{self, GATEWAY},
};
use std::{
    fs,
    process::{Child, Stdio},
};
use stead_testkit::host::{Scratch, command};

/// Unicast packets that leave loopback, and queries to a resolver on loopback.
const FILTER: &str = "dst port 53 or (ip and not dst net 127.0.0.0/8 and not dst net 224.0.0.0/4) \
                      or (ip6 and (tcp or udp) and not dst host ::1 and not dst net ff00::/8)";

pub struct Uplink {
    tcpdump: Child,
    dir: Scratch,
}

impl Uplink {
    /// Moves this thread, and all processes that it starts, into a new namespace, and starts the capture.
    pub fn enter(name: &str) -> Self {
        network::isolate(name);
        let dir = Scratch::new("stead-uplink");
        let file = |name| Stdio::from(fs::File::create(dir.join(name)).unwrap());
        let mut tcpdump = command("tcpdump", &["-l", "-n", "--immediate-mode", "-i", "any", FILTER]);
        let uplink =
            Self { tcpdump: tcpdump.stdout(file("packets")).stderr(file("log")).spawn().unwrap(), dir };
        eventually("the capture starts", || uplink.read("log").contains("listening on"));
        uplink
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).unwrap()
    }

    /// Asserts that nothing has been sent so far. A ping from each cluster then proves that its packets are captured.
    pub fn assert_silent(&self, w: &World, clusters: &[&str]) {
        let is_ping = |line: &&str| line.contains(&format!("> {GATEWAY}: ICMP echo request"));
        for (done, cluster) in clusters.iter().enumerate() {
            w.stead(&["exec", cluster, "node1", "--", "ping", "-c1", "-W0.1", GATEWAY]);
            eventually("the ping leaves through NAT", || {
                let packets = self.read("packets");
                packets.lines().filter(is_ping).filter(|line| line.contains(" uplink ")).count() > done
            });
        }
        let packets = self.read("packets");
        let others: Vec<&str> = packets.lines().filter(|line| !is_ping(line)).collect();
        assert!(others.is_empty(), "{}", others.join("\n"));
    }
}

impl Drop for Uplink {
    fn drop(&mut self) {
        let _ = self.tcpdump.kill();
        let _ = self.tcpdump.wait();
    }
}
