//! Runs scripts in a node or a standalone machine on the host.

use crate::{Login, quote};

/// A guest script that prints values that each fork must have of its own, one per line.
const IDENTITY: &str = "cat /proc/sys/kernel/random/boot_id /sys/class/net/eth0/address /etc/hostname
    od -An -tx1 -N16 /dev/urandom";
/// How far a guest's clock may be from the host's, in seconds. Both are read in whole seconds, and the guest corrects
/// only pauses of two seconds or more.
pub const CLOCK_TOLERANCE_S: i64 = 3;

/// A node or a standalone machine.
#[derive(Debug)]
pub struct Guest<'a> {
    login: Login<'a>,
    /// The command that runs a program in it.
    exec: String,
}

impl<'a> Guest<'a> {
    pub fn node(login: Login<'a>, cluster: &str, name: &str) -> Self {
        Self { login, exec: format!("stead exec -T {cluster} {name} --") }
    }

    pub fn machine(login: Login<'a>, name: &str) -> Self {
        Self { login, exec: format!("stead machine exec -T {name} --") }
    }

    /// Returns the host command that runs `script` in the guest.
    pub fn command(&self, script: &str) -> String {
        format!("{} bash -ec {}", self.exec, quote(script))
    }

    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        self.login.run(&self.command(script))
    }

    #[track_caller]
    pub fn wait(&self, script: &str) {
        self.login.wait(&self.command(script));
    }

    #[track_caller]
    pub fn reaches(&self, other: &str) {
        self.wait(&format!("ping -c 1 -W 10 {other}"));
    }

    #[track_caller]
    pub fn cannot_reach(&self, other: &str) {
        let output = self.login.fails(1, &self.command(&format!("ping -c 2 -W 2 {other}")));
        assert!(output.contains("100% packet loss"), "{output}");
    }

    /// Reads the guest's clock between two readings of the host's, so that slow commands cannot fail the check.
    #[track_caller]
    pub fn assert_right_time(&self) {
        let times = self.login.run(&format!("date +%s; {} date +%s; date +%s", self.exec));
        let times: Vec<i64> = times.lines().map(|line| line.parse().unwrap()).collect();
        let range = times[0] - CLOCK_TOLERANCE_S..=times[2] + CLOCK_TOLERANCE_S;
        assert!(range.contains(&times[1]), "host, guest and host again: {times:?}");
    }

    #[track_caller]
    pub fn assert_differs_from(&self, other: &Self) {
        let (own, others) = (self.run(IDENTITY), other.run(IDENTITY));
        assert_eq!(own.lines().zip(others.lines()).filter(|(a, b)| a != b).count(), 4, "{own}\n{others}");
    }
}
