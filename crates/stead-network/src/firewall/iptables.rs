//! Reads the `filter` table of iptables, and evaluates it for a packet.
//!
//! nft cannot show the arguments of iptables extensions such as `conntrack`, and does not see legacy tables at all.

use super::verdict::{Chains, Endpoint, Match, Packet, Rule, Verdict};
use crate::nftables::MAX_RULESET_BYTES;
use ipnet::Ipv4Net;
use stead_os::{CommandError, Program};

/// A `filter` table in the format of iptables-save(8).
#[derive(Debug)]
pub(super) struct Table {
    /// The program that manages the table, such as `iptables-nft` or `ip6tables-legacy`.
    pub(super) program: String,
    pub(super) saved: String,
}

impl Table {
    /// Returns `None` if the program is not installed, or if the table has rules that only nft can read.
    pub(super) fn read(program: String) -> Result<Option<Self>, CommandError> {
        let save = Program::new(format!("{program}-save")).args(["-t", "filter"]);
        match save.output_limit(MAX_RULESET_BYTES).run() {
            Ok(output) => Ok(Some(Self { program, saved: output.text() }).filter(|t| t.has_chain("FORWARD"))),
            Err(CommandError::Missing { .. } | CommandError::Failed { .. }) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.program.starts_with("ip6")
    }

    pub(super) fn has_chain(&self, name: &str) -> bool {
        self.saved.contains(&format!("\n:{name} "))
    }

    pub(super) fn forward_policy_drops(&self) -> bool {
        self.saved.contains("\n:FORWARD DROP ")
    }

    /// Returns whether a chain has a rule, which must be spelled as iptables-save prints it.
    pub(super) fn has_rule(&self, chain: &str, rule: &str) -> bool {
        self.saved.contains(&format!("\n-A {chain} {rule}\n"))
    }

    pub(super) fn evaluate(&self, packet: &Packet<'_>) -> Chains {
        let mut chains = Chains::new();
        for (chain, rule) in self.saved.lines().filter_map(|line| line.strip_prefix("-A ")?.split_once(' ')) {
            chains.entry(chain.to_owned()).or_default().extend(reduce(rule, packet));
        }
        chains
    }
}

/// Splits a rule at spaces, except inside the double quotes around comments.
fn words(rule: &str) -> impl Iterator<Item = &str> {
    let (mut quoted, mut escaped) = (false, false);
    rule.split(move |c| {
        quoted ^= c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        c == ' ' && !quoted
    })
}

fn reduce(rule: &str, packet: &Packet<'_>) -> Option<Rule> {
    let mut words = words(rule).peekable();
    let mut applies = Match::Yes;
    loop {
        let negate = words.next_if_eq(&"!").is_some();
        let option = words.next()?;
        let value = words.next_if(|word| !word.starts_with(['-', '!'])).unwrap_or_default();
        let verdict = match (option, value) {
            // A queue hands the decision to a program.
            ("-j", "ACCEPT" | "NFQUEUE") => Verdict::Accept,
            ("-j", "DROP" | "REJECT") => Verdict::Drop,
            ("-j", "RETURN") => Verdict::Return,
            // Other targets, such as LOG, behave like a chain without rules.
            ("-j", chain) => Verdict::Jump(chain.to_owned()),
            ("-g", chain) => Verdict::Goto(chain.to_owned()),
            _ => {
                let matched = matches(option, value, packet).map_or(Match::Unknown, Match::from);
                applies = applies.min(matched.negated_if(negate));
                continue;
            }
        };
        return Some(Rule { applies, verdict });
    }
}

/// Returns `None` for an option that cannot be evaluated.
fn matches(option: &str, value: &str, packet: &Packet<'_>) -> Option<bool> {
    let has_port = |end: Endpoint<'_>| {
        value.split(',').try_fold(false, |found, ports| {
            let (low, high) = ports.split_once(':').unwrap_or((ports, ports));
            Some(found || (low.parse::<u16>().ok()?..=high.parse().ok()?).contains(&end.port))
        })
    };
    match option {
        "-m" | "--comment" => Some(true),
        "-i" => Some(packet.source.is_on(value, '+')),
        "-o" => Some(packet.destination.is_on(value, '+')),
        "-s" => Some(packet.source.is_in(value.parse::<Ipv4Net>().ok()?)),
        "-d" => Some(packet.destination.is_in(value.parse::<Ipv4Net>().ok()?)),
        "-p" => Some(value == "tcp"),
        "--sport" | "--sports" => has_port(packet.source),
        "--dport" | "--dports" => has_port(packet.destination),
        "--ctstate" | "--state" => {
            Some(value.split(',').any(|state| state.eq_ignore_ascii_case(packet.state)))
        }
        "--mark" => Some(value.split('/').next() == Some("0x0")),
        "--physdev-is-bridged" => Some(false),
        _ => None,
    }
}
