//! Follows a hypothetical packet through the chains of one table. No packet is sent.
//!
//! The `nft` and `iptables` modules reduce their rules to [`Rule`]s. A match that they cannot evaluate makes the rule
//! uncertain, and both of its outcomes are followed. A packet counts as dropped only if no path accepts it.

use ipnet::Ipv4Net;
use std::{collections::BTreeMap, net::Ipv4Addr};

/// The kernel's limit on nested jumps (`NFT_JUMP_STACK_SIZE`).
const MAX_DEPTH: usize = 16;
const HTTPS_PORT: u16 = 443;
/// An arbitrary port from Linux's ephemeral range.
const CLIENT_PORT: u16 = 40_000;

/// One end of a connection, as the host's forward hook sees it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Endpoint<'a> {
    pub(super) interface: &'a str,
    /// `None` stands for a public address that no rule lists.
    pub(super) address: Option<Ipv4Addr>,
    pub(super) port: u16,
}

impl Endpoint<'_> {
    pub(super) fn is_in(&self, network: Ipv4Net) -> bool {
        self.address.map_or(network.prefix_len() == 0, |address| network.contains(&address))
    }

    /// Compares the interface with a name that may end in the `wildcard` character.
    pub(super) fn is_on(&self, name: &str, wildcard: char) -> bool {
        name.strip_suffix(wildcard).map_or(self.interface == name, |start| self.interface.starts_with(start))
    }
}

/// An unmarked TCP packet over IPv4.
#[derive(Debug, Clone, Copy)]
pub(super) struct Packet<'a> {
    pub(super) source: Endpoint<'a>,
    pub(super) destination: Endpoint<'a>,
    /// The connection tracking state: `new` or `established`.
    pub(super) state: &'static str,
}

impl<'a> Packet<'a> {
    /// Returns the first packet of an HTTPS connection from an uplink to the internet, and the reply.
    pub(super) fn exchange(uplink: &'a str, address: Ipv4Addr, egress: &'a str) -> [Self; 2] {
        let client = Endpoint { interface: uplink, address: Some(address), port: CLIENT_PORT };
        let server = Endpoint { interface: egress, address: None, port: HTTPS_PORT };
        [
            Self { source: client, destination: server, state: "new" },
            Self { source: server, destination: client, state: "established" },
        ]
    }
}

/// Whether a rule applies to the packet. The conjunction of several matches is their minimum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Match {
    No,
    Unknown,
    Yes,
}

impl Match {
    pub(super) fn negated_if(self, negate: bool) -> Self {
        match self {
            Self::No if negate => Self::Yes,
            Self::Yes if negate => Self::No,
            same => same,
        }
    }
}

impl From<bool> for Match {
    fn from(matches: bool) -> Self {
        if matches { Self::Yes } else { Self::No }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    /// Drops or rejects the packet.
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// A rule that has a verdict, evaluated for one packet.
#[derive(Debug, Clone)]
pub(super) struct Rule {
    pub(super) applies: Match,
    pub(super) verdict: Verdict,
}

/// The rules of a table by chain. A chain that is missing has no rules.
pub(super) type Chains = BTreeMap<String, Vec<Rule>>;

/// Returns whether a base chain certainly drops the packet.
pub(super) fn drops(chains: &Chains, base: &str, policy_drops: bool) -> bool {
    let outcome = walk(chains, base, 0);
    !outcome.may_accept && (policy_drops || !outcome.may_return)
}

#[derive(Default)]
struct Outcome {
    may_accept: bool,
    may_return: bool,
}

fn walk(chains: &Chains, chain: &str, depth: usize) -> Outcome {
    if depth > MAX_DEPTH {
        return Outcome { may_accept: true, may_return: true };
    }
    let mut outcome = Outcome::default();
    for rule in chains.get(chain).into_iter().flatten().filter(|rule| rule.applies != Match::No) {
        let mut continues = rule.applies == Match::Unknown;
        match &rule.verdict {
            Verdict::Accept => outcome.may_accept = true,
            Verdict::Drop => {}
            Verdict::Return => outcome.may_return = true,
            Verdict::Jump(target) => {
                let inner = walk(chains, target, depth + 1);
                outcome.may_accept |= inner.may_accept;
                continues |= inner.may_return;
            }
            Verdict::Goto(target) => {
                let inner = walk(chains, target, depth + 1);
                outcome.may_accept |= inner.may_accept;
                outcome.may_return |= inner.may_return;
            }
        }
        if !continues || outcome.may_accept {
            return outcome;
        }
    }
    Outcome { may_return: true, ..outcome }
}
