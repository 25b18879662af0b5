//! Determines which instances may be stopped under memory pressure, in what order, and where each may be moved.
//!
//! These moves run unattended, so an instance is moved only if the move is certain to satisfy every placement rule.

use super::plan::{Candidate, Id};
use std::collections::BTreeSet;
use stead_core::instance::{GROUP, GROUP_MODE, OOM_SKIP, ROLES, protects};
use stead_incus::{
    mobility::MoveRules,
    types::{Instance, Member, Project},
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Returns the instances running on `member`, each with the subset of `others` that it may move to.
pub fn candidates(
    member: &str,
    instances: &[Instance],
    others: &[&Member],
    projects: &[Project],
    rules: &MoveRules,
) -> Vec<Candidate> {
    let here = instances.iter().filter(|i| i.location == member && i.status == "Running");
    here.map(|i| Candidate {
        id: Id { project: i.project.clone(), name: i.name.clone() },
        protected: protection(i),
        priority: priority(i),
        started_s: started_s(i),
        usage: i.state.as_ref().map_or(0, |s| u64::try_from(s.memory.usage).unwrap_or(0)),
        targets: match rules.blocker(i) {
            Some(_) => BTreeSet::new(),
            None => targets(i, instances, others, projects),
        },
        live: i.moves_live(),
    })
    .collect()
}

/// Returns the reason why an instance must not be stopped, if any.
fn protection(i: &Instance) -> Option<&'static str> {
    if protects(i.setting(OOM_SKIP)) {
        return Some("has user.oomSkip set");
    }
    if i.is_opennebula_vm() {
        return Some("is an OpenNebula VM");
    }
    i.ephemeral.then_some("is ephemeral, so stopping would delete it")
}

/// Returns an instance's stop priority. It is derived from two engine settings: the OOM kill priority (in newer Incus
/// versions) and the host shutdown priority.
fn priority(i: &Instance) -> (i64, i64) {
    let number = |key| i.setting(key).and_then(|v| v.parse().ok()).unwrap_or(0);
    (number("limits.memory.oom_priority"), number("boot.stop.priority"))
}

/// Returns the start time in Unix seconds. An unparsable time counts as the most recent.
fn started_s(i: &Instance) -> i64 {
    let state = i.state.as_ref().map(|s| s.started_at.as_str()).filter(|s| !s.is_empty());
    let started = OffsetDateTime::parse(state.unwrap_or(&i.last_used_at), &Rfc3339);
    started.map_or(i64::MAX, OffsetDateTime::unix_timestamp)
}

fn targets(i: &Instance, all: &[Instance], others: &[&Member], projects: &[Project]) -> BTreeSet<String> {
    let setting = |key| i.setting(key).filter(|v| !v.is_empty());
    let compact = setting(GROUP).is_some() && setting(GROUP_MODE) == Some("compact");
    if i.unmovable(true).is_some() || compact {
        return BTreeSet::new();
    }
    let admits = |m: &&&Member| {
        let excluded = projects.iter().any(|p| p.name == i.project && p.excludes(m));
        let is_manual = m.config.get("scheduler.instance").is_some_and(|v| v != "all");
        let in_group =
            Instance::cluster_group_of(&i.expanded_config).is_none_or(|g| m.groups.iter().any(|of| of == g));
        let has_roles = setting(ROLES)
            .is_none_or(|roles| roles.split(',').all(|role| m.roles.iter().any(|r| r == role.trim())));
        let is_spread = setting(GROUP).is_none_or(|group| {
            let of_group = |o: &Instance| o.project == i.project && o.setting(GROUP) == Some(group);
            !all.iter().any(|o| o.location == m.server_name && of_group(o))
        });
        m.status == "Online"
            && m.architecture == i.architecture
            && !excluded
            && !is_manual
            && in_group
            && has_roles
            && is_spread
    };
    others.iter().filter(admits).map(|m| m.server_name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::{Config, InstanceState};

    fn config(pairs: &[(&str, &str)]) -> Config {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    fn instance(name: &str, location: &str, settings: &[(&str, &str)]) -> Instance {
        Instance {
            name: name.into(),
            project: "default".into(),
            location: location.into(),
            status: "Running".into(),
            architecture: "x86_64".into(),
            expanded_config: config(settings),
            last_used_at: "2026-01-01T00:00:10.5Z".into(),
            ..Instance::default()
        }
    }

    fn member(name: &str, roles: &[&str], settings: &[(&str, &str)]) -> Member {
        Member {
            server_name: name.into(),
            status: "Online".into(),
            architecture: "x86_64".into(),
            roles: roles.iter().map(|r| (*r).to_owned()).collect(),
            config: config(settings),
            groups: vec!["default".into()],
            ..Member::default()
        }
    }

    #[test]
    fn candidates_are_this_members_running_instances() {
        let state = |at: &str| Some(InstanceState { started_at: at.into(), ..InstanceState::default() });
        let all = [
            instance("plain", "a", &[]),
            instance("skipped", "a", &[(OOM_SKIP, "true")]),
            instance("not-skipped", "a", &[(OOM_SKIP, "false"), ("boot.stop.priority", "7")]),
            Instance { ephemeral: true, ..instance("passing", "a", &[("limits.memory.oom_priority", "-3")]) },
            Instance { state: state("2026-01-01T01:00:20+01:00"), ..instance("again", "a", &[]) },
            Instance { status: "Stopped".into(), ..instance("idle", "a", &[]) },
            instance("elsewhere", "b", &[]),
        ];
        let found = candidates("a", &all, &[], &[], &MoveRules::default());
        let actual: Vec<_> =
            found.iter().map(|c| (c.id.name.as_str(), c.protected.is_some(), c.priority)).collect();
        let plain = (0, 0);
        let expected = [
            ("plain", false, plain),
            ("skipped", true, plain),
            ("not-skipped", false, (0, 7)),
            ("passing", true, (-3, 0)),
            ("again", false, plain),
        ];
        assert_eq!(actual, expected);
        assert_eq!(found[4].started_s - found[0].started_s, 10);
    }

    #[test]
    fn opennebula_vms_are_neither_stopped_nor_moved() {
        let vm = Instance { config: config(&[("user.xml", "PFZNLz4=")]), ..instance("one-7", "a", &[]) };
        let found = candidates("a", &[vm], &[&member("b", &[], &[])], &[], &MoveRules::default());
        assert_eq!(found[0].protected, Some("is an OpenNebula VM"));
        assert!(found[0].targets.is_empty());
    }

    #[test]
    fn tied_instances_have_no_target() {
        let with = |device: &[(&str, &str)]| Instance {
            expanded_devices: [("d".into(), config(device))].into(),
            ..instance("c", "a", &[])
        };
        let all = [
            with(&[("type", "none")]),
            with(&[("type", "proxy")]),
            with(&[("type", "future")]),
            with(&[("type", "disk"), ("pool", "local"), ("source", "data")]),
            Instance { backups: Some(vec![Default::default()]), ..instance("c", "a", &[]) },
        ];
        let found = candidates("a", &all, &[&member("b", &[], &[])], &[], &MoveRules::default());
        assert_eq!(found.iter().map(|c| c.targets.len()).collect::<Vec<_>>(), [1, 0, 0, 0, 0]);
    }

    #[test]
    fn moves_respect_placement_rules() {
        let members = [
            member("b", &["ssd"], &[]),
            member("c", &[], &[("scheduler.instance", "manual")]),
            member("d", &[], &[]),
            Member { status: "Offline".into(), ..member("e", &["ssd"], &[]) },
        ];
        let all = [
            instance("free", "a", &[]),
            instance("fast", "a", &[(ROLES, "ssd")]),
            instance("pinned", "a", &[("user.stead.pin", "true")]),
            instance("stays", "a", &[("cluster.evacuate", "stop")]),
            instance("web1", "a", &[(GROUP, "web")]),
            instance("web2", "b", &[(GROUP, "web")]),
            instance("near", "a", &[(GROUP, "near"), (GROUP_MODE, "compact")]),
            instance("old", "a", &[("volatile.cluster.group", "east")]),
            Instance { project: "bound".into(), ..instance("bound", "a", &[]) },
        ];
        let restricted = config(&[("restricted", "true"), ("restricted.cluster.groups", "east")]);
        let projects = [Project { name: "bound".into(), config: restricted, ..Project::default() }];
        let others: Vec<&Member> = members.iter().collect();
        let found = candidates("a", &all, &others, &projects, &MoveRules::default());
        let actual: Vec<_> = found
            .iter()
            .map(|c| format!("{}: {}", c.id, c.targets.iter().cloned().collect::<Vec<_>>().join(" ")))
            .collect();
        let expected =
            ["free: b d", "fast: b", "pinned: ", "stays: ", "web1: d", "near: ", "old: ", "bound/bound: "];
        assert_eq!(actual, expected);
    }
}
