//! Generates a Starlark scriptlet for `instances.placement.scriptlet` that applies the rules of [`crate::place()`]
//! inside the server. Instances from any client are then placed as `stead fleet place` would place them.
//!
//! The scriptlet embeds the policy and, optionally, the members' sizes. The caller must install the scriptlet, and
//! reinstall it when the policy or the sizes change.
//!
//! Servers expose different functions to scriptlets, and reject a scriptlet that uses an unknown one:
//!
//! | server | API extension | instances are visible |
//! |---|---|---|
//! | Incus 6.0.3 and later of 6.0, 6.3 and later | `instances_placement_scriptlet`, `instances_scriptlet_get_instances` | yes |
//! | Incus 6.0.0 to 6.0.2 | `instances_placement_scriptlet` | no |
//! | LXD 5.21 | `instances_placement_scriptlet` | no |
//! | LXD 5.0, LXD 6.6 and later | none | |

use crate::{
    policy::{Commitment, GroupMode, GroupStrength, PerResource, Policy, Stopped},
    snapshot::{Member, Snapshot},
};
use serde_json::to_string;
use std::{collections::BTreeSet, fmt::Write};

/// The API extension that indicates support for placement scriptlets.
pub const EXTENSION: &str = "instances_placement_scriptlet";
/// The API extension that lets a scriptlet list instances.
pub const INSTANCES_EXTENSION: &str = "instances_scriptlet_get_instances";

/// The prefix of every generated scriptlet. It identifies a scriptlet as Stead's.
pub const HEAD: &str = "# Written by stead from a policy";

/// The data that a server exposes to scriptlets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum View {
    /// The scriptlet can list instances and their members.
    Instances,
    /// The scriptlet sees only each member's resource usage. It ignores preferred groups and rejects instances in
    /// strict groups.
    MeasuredOnly,
}

/// Generates the scriptlet for a policy.
///
/// If a snapshot is given, the sizes of its members are embedded. The scriptlet queries the size of every member that
/// is not in the snapshot. That costs one request per such member for each new instance.
pub fn generate(policy: &Policy, snapshot: Option<&Snapshot>, view: View) -> String {
    let mut members: Vec<&Member> = snapshot.iter().flat_map(|s| &s.members).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let shared: BTreeSet<&str> = members
        .iter()
        .flat_map(|m| m.pools_mib.iter().filter(|(_, size)| size.is_none()).map(|(pool, _)| pool.0.as_str()))
        .collect();
    let mut text = format!(
        "{HEAD}: the next update overwrites changes made here.\n\
         # It places instances as `stead fleet place` does.\n\n",
    );
    let pair = |c: Commitment| format!("({}, {})", c.memory_mib, c.cpu_milli);
    let mode = match policy.group.mode {
        GroupMode::Spread => "spread",
        GroupMode::Compact => "compact",
    };
    let strength = |strength| match strength {
        GroupStrength::Strict => "strict",
        GroupStrength::Preferred => "preferred",
    };
    let stopped = match policy.stopped {
        Stopped::Count => "True",
        Stopped::Ignore => "False",
    };
    for (name, value) in [
        ("OVERCOMMIT", per_resource(policy.overcommit_percent)),
        ("WEIGHT", per_resource(policy.weight_percent)),
        ("CONTAINER", pair(policy.container)),
        ("VIRTUAL_MACHINE", pair(policy.virtual_machine)),
        ("STOPPED_COUNT", stopped.to_owned()),
        ("GROUP_MODE", quoted(mode)),
        ("GROUP_STRENGTH", quoted(strength(policy.group.strength))),
        ("GROUP_DOMAINS", quoted(strength(policy.group.domains))),
        ("AVOID_ROLES", list(policy.avoid_roles.iter().map(String::as_str))),
        ("DRAIN", list(policy.drain.iter().map(|m| m.0.as_str()))),
        ("SHARED_POOLS", list(shared.into_iter())),
    ] {
        let _ = writeln!(text, "{name} = {value}");
    }
    text.push_str("# Name: (memory in MiB, millicores, pools in MiB).\nMEMBERS = {\n");
    for m in &members {
        let pools: Vec<String> = m
            .pools_mib
            .iter()
            .map(|(pool, size)| {
                format!("{}: {}", quoted(&pool.0), size.map_or("None".to_owned(), |s| s.to_string()))
            })
            .collect();
        let _ = writeln!(
            text,
            "    {}: ({}, {}, {{{}}}),",
            quoted(&m.name.0),
            m.memory_mib,
            m.cpu_milli,
            pools.join(", ")
        );
    }
    text.push_str("}\n");
    let domain = |m: &&Member| Some(format!("{}: {}", quoted(&m.name.0), quoted(policy.domain_of(m)?)));
    let domains: Vec<String> = members.iter().filter_map(domain).collect();
    let _ = writeln!(text, "DOMAINS = {{{}}}", domains.join(", "));
    text.push_str(include_str!("body.star"));
    text.push_str(match view {
        View::Instances => include_str!("instances.star"),
        View::MeasuredOnly => include_str!("measured.star"),
    });
    text
}

fn per_resource(p: PerResource) -> String {
    format!(r#"{{"memory": {}, "cpu": {}, "disk": {}}}"#, p.memory, p.cpu, p.disk)
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    format!("[{}]", names.map(quoted).collect::<Vec<_>>().join(", "))
}

/// Formats a Starlark string literal. JSON string syntax is valid Starlark for these names.
fn quoted(text: &str) -> String {
    to_string(text).unwrap_or_default()
}
