//! Renders a cluster overview as a table ([`text`]) or an HTML page.

pub mod page;

use crate::output;
use std::collections::BTreeMap;
use stead_core::text::one_line;
use stead_fleet::health::{
    Health, MemberLoss, Quorum,
    overview::{MemberView, Overview, PlanView},
};
use stead_placement::{Resource, load::Load, plan::Move};

/// Width of a usage bar, in characters.
const BAR_WIDTH: usize = 10;
/// Shown for a value that is unknown or absent.
const PLACEHOLDER: &str = "-";

/// Renders the members as a table, followed by the quorum status, any problems, and how well the load is balanced.
pub fn text(overview: &Overview) -> String {
    let rows: Vec<Vec<String>> = overview.members.iter().map(row).collect();
    let mut text = match rows.is_empty() {
        true => String::new(),
        false => output::table(&["MEMBER", "STATE", "DOMAIN", "INSTANCES", "MEMORY", "CPU"], &rows) + "\n",
    };
    for line in remarks(overview) {
        text += &format!("{}\n", line);
    }
    text
}

/// Formats the amount of data that a move copies.
pub fn copies(m: &Move) -> String {
    match (m.size_mib, m.at_least_mib) {
        (Some(mib), _) => format!("{mib} MiB"),
        (None, 0) => "unknown".to_owned(),
        (None, mib) => format!("at least {mib} MiB"),
    }
}

/// Formats parts per million as a ratio, such as `1.25`.
pub fn ratio(ppm: u64) -> String {
    format!("{:.2}", ppm as f64 / 1e6)
}

fn row(member: &MemberView) -> Vec<String> {
    let shown = |resource| load(member, &resource).map_or(PLACEHOLDER.to_owned(), bar_and_share);
    vec![
        member.name.to_string(),
        member.state.clone(),
        member.domain.clone().unwrap_or_else(|| PLACEHOLDER.to_owned()),
        member.instances.len().to_string(),
        shown(Resource::Memory),
        shown(Resource::Cpu),
    ]
}

/// Returns the lines below the table.
fn remarks(overview: &Overview) -> Vec<String> {
    let plan = overview.plan.iter().flat_map(|plan| plan.remarks.iter().cloned().chain([balance(plan)]));
    quorum(overview.health.quorum)
        .into_iter()
        .chain(findings(&overview.health))
        .chain(plan.map(one_line))
        .collect()
}

/// Returns lines that say what can be lost, what was not checked, and what is wrong.
pub fn findings(health: &Health) -> Vec<String> {
    let mut lines = Vec::from_iter(notes(health).into_iter().map(one_line));
    for problem in &health.problems {
        lines.extend([one_line(problem.to_string()), format!("  next: {}", one_line(&problem.next))]);
    }
    lines
}

/// Returns the findings that are not problems.
fn notes(health: &Health) -> Vec<String> {
    let (spare, needed): (Vec<_>, Vec<_>) =
        health.inspection.losses.iter().partition(|loss| loss.can_be_lost);
    let names = |losses: &[&MemberLoss]| Vec::from_iter(losses.iter().map(|loss| loss.name())).join(", ");
    let mut lines = Vec::new();
    if !spare.is_empty() {
        lines.push(format!("can be lost one at a time, apart from local data: {}", names(&spare)));
    }
    let mut by_reason = BTreeMap::<String, Vec<&MemberLoss>>::new();
    for loss in needed {
        // A lack of room alone is already among the problems.
        if !loss.keeps_quorum || !loss.instances.tied.is_empty() {
            by_reason.entry(loss.reason()).or_default().push(loss);
        }
    }
    lines.extend(
        by_reason.iter().map(|(reason, losses)| format!("cannot be lost: {}: {reason}", names(losses))),
    );
    lines.extend(health.inspection.not_checked.iter().map(|check| format!("not checked: {check}")));
    lines
}

fn quorum(q: Quorum) -> Option<String> {
    q.holds.filter(|_| q.voters > 0).map(|holds| match holds {
        true => format!("{} of {} voters available, failure tolerance {}", q.answering, q.voters, q.may_lose),
        false => {
            format!("{} of {} voters available, {} required for a quorum", q.answering, q.voters, q.needed)
        }
    })
}

fn balance(plan: &PlanView) -> String {
    let i = plan.imbalance;
    match plan.moves.len() {
        0 => "the cluster is as balanced as it can be".to_owned(),
        n => format!(
            "{n} {} would reduce the imbalance from {} to {}; run `stead fleet rebalance`",
            if n == 1 { "move" } else { "moves" },
            ratio(i.before_ppm),
            ratio(i.after_ppm)
        ),
    }
}

fn load<'a>(member: &'a MemberView, resource: &Resource) -> Option<&'a Load> {
    member.loads.iter().find(|load| load.resource == *resource)
}

/// Returns usage as a percentage. If the capacity is zero, any non-zero usage counts as 100%.
fn share(used: u64, usable: u64) -> u64 {
    match (used, usable) {
        (0, 0) => 0,
        (_, 0) => 100,
        _ => (used as f64 / usable as f64 * 100.0).round() as u64,
    }
}

fn shares(load: &Load) -> (u64, u64) {
    (share(load.now, load.usable), share(load.planned, load.usable))
}

fn bar(percent: u64, width: usize) -> String {
    let filled = (percent.min(100) as usize * width + 50) / 100;
    "█".repeat(filled) + &"░".repeat(width - filled)
}

/// Formats usage as `62 %`, or as `62 -> 40 %` if the plan changes it.
fn share_text(load: &Load) -> String {
    match shares(load) {
        (now, planned) if now == planned => format!("{now} %"),
        (now, planned) => format!("{now} -> {planned} %"),
    }
}

fn bar_and_share(load: &Load) -> String {
    format!("{} {}", bar(shares(load).0, BAR_WIDTH), share_text(load))
}

/// Returns an overview that exercises every element of the views.
#[cfg(test)]
fn example() -> Overview {
    use stead_fleet::{
        health::{ApiState, Inspection, Kind, Level, MemberHealth, Problem, Role},
        plan::ClusterPlan,
    };
    use stead_placement::{Policy, Snapshot, loss::losses, plan};
    let member = |name: &str, domain: &str| {
        serde_json::json!({ "name": name, "architectures": ["x86_64"], "state": if name == "node4" { "offline" } else { "online" },
            "schedulable": "all", "domain": domain, "memory_mib": 8192, "cpu_milli": 8000 })
    };
    let instance = |name: &str, member: &str, gib: u64| {
        serde_json::json!({ "workload": { "id": { "project": "default", "name": name }, "kind": if name == "vm" { "virtual-machine" } else { "container" },
            "architecture": "x86_64", "limits": { "memory_mib": gib * 1024, "cpu_milli": 1000 } },
            "member": member, "running": name != "off", "migration": "stopped", "size_mib": 300 })
    };
    let json = serde_json::json!({
        "members": [member("node1", "rack-a"), member("node2", "rack-a"), member("node3", "rack-b"), member("node4", "<b>")],
        "instances": [instance("web", "node1", 2), instance("db", "node1", 3), instance("cache", "node1", 2), instance("off", "node2", 1),
            instance("mail", "node2", 2), instance("ci", "node4", 1)] });
    let (snapshot, policy) = (Snapshot::from_json("example", &json.to_string()).unwrap(), Policy::default());
    let plan = plan(&snapshot, &policy).unwrap();
    let health = |name: &str, api, role| MemberHealth {
        name: name.into(),
        api: Some(api),
        state: Some(if api == ApiState::Ready { "online" } else { "offline" }.into()),
        role: Some(role),
        ..MemberHealth::default()
    };
    let mut health = Health {
        level: Level::Critical,
        quorum: Quorum::new(3, 3, Some(true)),
        leader: Some("node1".into()),
        certificate_expires: None,
        members: vec![
            health("node1", ApiState::Ready, Role::Leader),
            health("node2", ApiState::Ready, Role::Voter),
            health("node3", ApiState::Ready, Role::Voter),
            health("node4", ApiState::Silent, Role::StandBy),
        ],
        problems: vec![
            Problem::new(Level::Critical, Kind::MemberDown, "is unreachable", "power it on").on("node4"),
        ],
        inspection: Inspection::default(),
    };
    let all = losses(&snapshot, &policy).unwrap().into_iter();
    health.inspection.losses = all.map(|loss| MemberLoss::new(loss, &health)).collect();
    let planned =
        ClusterPlan { fingerprint: String::new(), snapshot, plan, own: [].into(), opennebula: [].into() };
    Overview::new("lab".into(), "2026-03-01T12:00:00Z".parse().unwrap(), health, Some((&planned, &policy)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_the_table() {
        insta::assert_snapshot!(text(&example()));
        assert_eq!([share(0, 0), share(5, 0), share(1, 3), share(9, 3)], [0, 100, 33, 300]);
        assert_eq!([bar(0, 4), bar(49, 4), bar(300, 4)], ["░░░░", "██░░", "████"]);
    }
}
