//! Evaluates nftables rules for a packet. libnftables-json(5) describes the expressions.

use super::verdict::{Chains, Endpoint, Match, Packet, Rule, Verdict};
use crate::nftables::{Chain, Ruleset};
use ipnet::Ipv4Net;
use serde_json::Value;
use std::net::Ipv4Addr;

/// Statements that do not affect whether the rest of a rule runs.
const NEUTRAL: [&str; 6] = ["counter", "log", "mangle", "flow", "set", "continue"];

/// Evaluates the table that contains `base`.
pub(super) fn evaluate(ruleset: &Ruleset, base: &Chain, packet: &Packet<'_>) -> Chains {
    let mut chains = Chains::new();
    for rule in ruleset.rules_in(&base.family, &base.table) {
        chains.entry(rule.chain.clone()).or_default().extend(reduce(&rule.expr, packet));
    }
    chains
}

/// Reduces a rule. A verdict map yields one rule for each of its entries.
fn reduce(statements: &[Value], packet: &Packet<'_>) -> Vec<Rule> {
    let mut applies = Match::Yes;
    for statement in statements {
        if let Some(verdict) = verdict(statement) {
            return vec![Rule { applies, verdict }];
        }
        if let Some(map) = statement.get("vmap") {
            // The entries of a named map are not listed, and one of them may accept the packet.
            let Some(entries) = map["data"]["set"].as_array() else {
                return vec![Rule { applies: applies.min(Match::Unknown), verdict: Verdict::Accept }];
            };
            let field = field(&map["key"], packet);
            let rule = |entry: &Value| {
                Some(Rule { applies: applies.min(equals(field, &entry[0])), verdict: verdict(&entry[1])? })
            };
            return entries.iter().filter_map(rule).collect();
        }
        if let Some(test) = statement.get("match") {
            applies = applies.min(matches(test, packet));
        } else if !NEUTRAL.iter().any(|name| statement.get(name).is_some()) {
            applies = applies.min(Match::Unknown);
        }
    }
    Vec::new()
}

fn verdict(statement: &Value) -> Option<Verdict> {
    let (name, argument) = statement.as_object()?.iter().next()?;
    let target = || argument["target"].as_str().map(str::to_owned);
    match name.as_str() {
        // A queue hands the decision to a program.
        "accept" | "queue" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => target().map(Verdict::Jump),
        "goto" => target().map(Verdict::Goto),
        _ => None,
    }
}

/// The value of an expression for the packet.
#[derive(Clone, Copy)]
enum Field<'a> {
    Interface(Endpoint<'a>),
    Address(Endpoint<'a>),
    Number(u64),
    Keyword(&'static str),
    /// The expression reads a header that the packet does not have, so the rule never applies.
    Absent,
    Unknown,
}

fn field<'a>(expression: &Value, packet: &Packet<'a>) -> Field<'a> {
    if let Some(operands) = expression.get("&") {
        // A mask leaves a mark of zero unchanged.
        return match field(&operands[0], packet) {
            same @ (Field::Number(0) | Field::Absent) => same,
            _ => Field::Unknown,
        };
    }
    let text = |kind: &str, key: &str| expression[kind][key].as_str();
    let name = match (text("meta", "key"), text("ct", "key"), text("payload", "protocol")) {
        (Some(key), ..) => ("meta", key),
        (_, Some(key), _) => ("ct", key),
        (.., Some(protocol)) => (protocol, text("payload", "field").unwrap_or_default()),
        _ => return Field::Unknown,
    };
    match name {
        ("meta", "iifname" | "iif") => Field::Interface(packet.source),
        ("meta", "oifname" | "oif") => Field::Interface(packet.destination),
        ("meta", "nfproto") => Field::Keyword("ipv4"),
        ("meta", "l4proto") | ("ip", "protocol") => Field::Keyword("tcp"),
        ("meta" | "ct", "mark") => Field::Number(0),
        ("ct", "state") => Field::Keyword(packet.state),
        ("ct", "status") => Field::Keyword(if packet.state == "new" { "" } else { "snat" }),
        ("ip", "saddr") => Field::Address(packet.source),
        ("ip", "daddr") => Field::Address(packet.destination),
        ("tcp" | "th", "sport") => Field::Number(packet.source.port.into()),
        ("tcp" | "th", "dport") => Field::Number(packet.destination.port.into()),
        ("ip6" | "icmp" | "icmpv6" | "udp" | "sctp", _) => Field::Absent,
        _ => Field::Unknown,
    }
}

fn matches(test: &Value, packet: &Packet<'_>) -> Match {
    match (field(&test["left"], packet), test["op"].as_str()) {
        (Field::Absent, _) => Match::No,
        (field, Some(op @ ("==" | "in" | "!="))) => equals(field, &test["right"]).negated_if(op == "!="),
        _ => Match::Unknown,
    }
}

/// Compares a field with a value, a prefix, a range, a list of flags or a set.
fn equals(field: Field<'_>, value: &Value) -> Match {
    if let Some(elements) = value.get("set").unwrap_or(value).as_array() {
        return elements.iter().map(|element| equals(field, element)).max().unwrap_or(Match::No);
    }
    let address = |value: &Value| value.as_str()?.parse::<Ipv4Addr>().ok();
    let (low, high) = value.get("range").map_or((value, value), |range| (&range[0], &range[1]));
    // A name that starts with `@` refers to a named set.
    let word = value.as_str().filter(|word| !word.starts_with('@'));
    let compare = || match (field, value.get("prefix")) {
        (Field::Interface(end), _) => Some(end.is_on(word?, '*')),
        (Field::Keyword(keyword), _) => Some(keyword == word?),
        (Field::Number(number), _) => Some((low.as_u64()?..=high.as_u64()?).contains(&number)),
        (Field::Address(end), Some(prefix)) => {
            let length = u8::try_from(prefix["len"].as_u64()?).ok()?;
            Some(end.is_in(Ipv4Net::new(address(&prefix["addr"])?, length).ok()?))
        }
        (Field::Address(end), None) => {
            let range = address(low)?..=address(high)?;
            Some(end.address.is_some_and(|address| range.contains(&address)))
        }
        (Field::Absent, _) => Some(false),
        (Field::Unknown, _) => None,
    };
    compare().map_or(Match::Unknown, Match::from)
}
