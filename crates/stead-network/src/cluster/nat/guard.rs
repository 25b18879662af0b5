//! Drops all but the clusters' traffic on the interfaces on which Stead has enabled forwarding.
//!
//! Linux forwards everything that arrives on such an interface, to any of the host's networks. All clusters share one
//! table, which exists for as long as any interface needs it.

use super::NatError;
use crate::{firewall::LINK_PREFIX, nftables, nftables::Ruleset};
use stead_core::MacAddress;

/// No cluster's table can have this name.
pub(crate) const TABLE: &str = "stead-forwarding";

/// An interface that forwards one address family only for Stead.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Guarded {
    /// `ipv4` or `ipv6`.
    pub(super) family: String,
    pub(super) interface: String,
    /// The interface's address, if it is a bridge.
    pub(super) bridge: Option<MacAddress>,
}

/// Returns whether nft reads this name literally.
pub(super) fn can_match(interface: &str) -> bool {
    !interface.contains(['"', '\\', '*'])
}

/// Returns each rule with a comment that identifies it.
fn rules(guarded: &[Guarded]) -> Vec<(String, String)> {
    let mut rules = Vec::new();
    for Guarded { family, interface, bridge } in guarded {
        let arrives = format!("meta nfproto {family} iifname \"{interface}\"");
        let comment = format!("{family} from {interface}");
        match bridge {
            None => rules.push((format!("{arrives} drop"), comment)),
            // With br_netfilter, this hook also sees the frames that a bridge passes between its ports.
            Some(mac) => rules.extend([
                (format!("{arrives} ether daddr {mac} drop"), format!("{comment} to {mac}")),
                (format!("{arrives} oifname != \"{interface}\" drop"), comment),
            ]),
        }
    }
    if !rules.is_empty() {
        let replies = format!("oifname \"{LINK_PREFIX}*\" ct state established,related accept");
        rules.insert(0, (replies, "replies to clusters".to_owned()));
    }
    rules
}

/// Returns the commands that replace the table in one transaction, or delete it if it needs no rules.
fn commands(guarded: &[Guarded]) -> String {
    let mut commands = vec![format!("add table inet {TABLE}"), format!("delete table inet {TABLE}")];
    if !guarded.is_empty() {
        commands.push(format!("add table inet {TABLE}"));
        commands
            .push(format!("add chain inet {TABLE} forward {{ type filter hook forward priority filter; }}"));
    }
    let add = |(rule, comment)| format!("add rule inet {TABLE} forward {rule} comment \"{comment}\"");
    commands.extend(rules(guarded).into_iter().map(add));
    commands.join("; ")
}

pub(super) fn is_current(guarded: &[Guarded], ruleset: &Ruleset) -> bool {
    let found = ruleset.rules_in("inet", TABLE).map(|rule| rule.comment.clone());
    found.eq(rules(guarded).into_iter().map(|(_, comment)| Some(comment)))
}

/// Replaces the table unless it is current. This writes no file, so that it works on a full disk.
pub(super) fn apply(guarded: &[Guarded]) -> Result<(), NatError> {
    // Every change wakes the supervisors of all clusters, which then call this function.
    if !is_current(guarded, &Ruleset::read_table("inet", TABLE).unwrap_or_default()) {
        nftables::program().arg(commands(guarded)).run()?;
    }
    Ok(())
}
