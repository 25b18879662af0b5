//! Plans a recovery: the commands to run on the surviving members, and what happens to the instances, volumes and
//! images of the lost members.
//!
//! Removing a member is irreversible, so it comes after every other step that can fail. This module does no I/O.

use super::{
    Observed, RecoveryError,
    inventory::{Disposition, Inventory, Item, Kind},
};
use crate::{
    daemon::Daemon,
    database::{Position, backup::Manifest},
    shell::format_command,
};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use stead_incus::types::Instance;
use stead_placement::snapshot::MemberName;

/// How the command of a [`Step`] is run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunMode {
    Once,
    /// Retry until the command succeeds.
    #[serde(rename = "until")]
    Retry,
    /// Save the command's output in the backup directory.
    #[serde(rename = "keep")]
    SaveOutput,
    /// Retry until this instance has left its lost member. The engine refuses the move until that member has missed
    /// enough heartbeats to count as offline.
    Move(Item),
    /// Run once, after checking that the command deletes only what the plan lists.
    Remove,
}

/// A command to run on a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    pub member: MemberName,
    pub argv: Vec<String>,
    /// What the command does, for display.
    #[serde(rename = "why")]
    pub description: String,
    #[serde(rename = "way")]
    pub mode: RunMode,
}

/// Formats the step as `MEMBER: COMMAND`, followed by its description.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}\n   {}", self.member, format_command(&self.argv), self.description)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The member whose database the cluster restarts from, and the last raft entry of that database. `None` if the
    /// cluster has a quorum.
    pub source: Option<(MemberName, Position)>,
    pub steps: Vec<Step>,
    /// The members to remove.
    pub lost: BTreeSet<MemberName>,
    /// Everything on the lost members, or `None` if the database could not be read.
    pub items: Option<Vec<Item>>,
    /// Effects on the instances of surviving members.
    pub warnings: Vec<String>,
    /// The member through which the database is queried.
    pub(super) query_member: (MemberName, Daemon),
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((member, position)) = &self.source {
            writeln!(f, "the cluster restarts from the database of {member}, which ends with {position}")?;
        }
        self.steps.iter().enumerate().try_for_each(|(n, step)| writeln!(f, "{}. {step}", n + 1))?;
        self.consequences().iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// Returns the surviving member with the newest database, and that database's last entry.
pub fn newest_copy(copies: &Manifest) -> Result<(&MemberName, Position), RecoveryError> {
    copies.newest().ok_or(RecoveryError::NoDatabase)
}

impl Plan {
    /// Plans a recovery. `copies` is a backup of all surviving members. `inventory` is `None` if the database cannot be
    /// read.
    pub fn new(
        observed: &Observed,
        lost: &BTreeSet<MemberName>,
        copies: &Manifest,
        inventory: Option<&Inventory>,
    ) -> Result<Self, RecoveryError> {
        let survivors: BTreeMap<&MemberName, &Daemon> = observed
            .daemons
            .iter()
            .filter(|(member, _)| !lost.contains(member))
            .filter_map(|(member, daemon)| Some((member, daemon.as_ref().ok()?)))
            .collect();
        let (first, position) = newest_copy(copies)?;
        let daemon = *survivors.get(first).ok_or(RecoveryError::NoDatabase)?;
        let (mut steps, mut warnings) = (Vec::new(), Vec::new());
        let mut add = |member: &MemberName, argv, description: &str, mode| {
            steps.push(Step { member: member.clone(), argv, description: description.to_owned(), mode });
        };
        if !observed.has_quorum {
            for (member, daemon) in &survivors {
                let description = if daemon.stop_shuts_down_instances() {
                    check_not_own(observed, member, inventory)?;
                    warnings.push(shutdown_warning(member, inventory));
                    "stops the daemon and shuts down all instances on this member"
                } else {
                    "stops the daemon; its instances keep running"
                };
                add(member, daemon.stop(), description, RunMode::Once);
            }
            add(first, daemon.recover_quorum(), "makes this member the only database member", RunMode::Once);
            add(first, daemon.start(), "starts the daemon", RunMode::Once);
            // A suspended daemon accepts connections and never answers, which blocks the first member. All daemons
            // must therefore run before any is waited for.
            for (member, daemon) in survivors.iter().filter(|(member, _)| **member != first) {
                add(member, daemon.start(), "starts the daemon, which rejoins the cluster", RunMode::Once);
            }
            for (member, daemon) in &survivors {
                add(
                    member,
                    daemon.list_members(),
                    "retries until the cluster responds on this member",
                    RunMode::Retry,
                );
            }
        }
        add(first, daemon.sql(".dump"), "saves an SQL dump in the backup directory", RunMode::SaveOutput);
        let items = inventory.map(|inventory| inventory.items_on(lost));
        for item in items.iter().flatten() {
            if let Disposition::Moved(target) = &item.disposition {
                let description = format!("moves {}; no data is copied", item.label());
                add(
                    first,
                    daemon.move_instance(&item.project, &item.name, target),
                    &description,
                    RunMode::Move(item.clone()),
                );
            }
        }
        for member in lost {
            let description =
                format!("removes {member} and deletes its records, so that a new member can take its name");
            add(first, daemon.force_remove(member), &description, RunMode::Remove);
        }
        Ok(Self {
            source: (!observed.has_quorum).then(|| (first.clone(), position)),
            steps,
            lost: lost.clone(),
            items,
            warnings,
            query_member: (first.clone(), daemon.clone()),
        })
    }

    /// Describes everything that the plan stops, moves or deletes, one item per line.
    pub fn consequences(&self) -> Vec<String> {
        let items = match self.items.as_deref() {
            None => vec![
                "the database cannot be read without a quorum; if the lost members have any instances, \
                 volumes or images, the recovery stops before removing those members, and the next dry run \
                 lists their contents"
                    .to_owned(),
            ],
            Some([]) => vec!["the lost members have no instances or custom volumes".to_owned()],
            Some(items) => items.iter().map(Item::to_string).collect(),
        };
        items.into_iter().chain(self.warnings.iter().map(|warning| format!("warning: {warning}"))).collect()
    }

    /// Takes the items that are currently on the lost members, and returns the items that the plan does not list for
    /// deletion.
    pub(super) fn unexpected(&self, now: Vec<Item>) -> Vec<Item> {
        let planned = self.items.as_deref().unwrap_or_default();
        now.into_iter()
            .filter(|item| item.disposition != Disposition::Deleted || !planned.contains(item))
            .collect()
    }

    /// Returns the items that the recovery moves off the lost members.
    pub fn moved(&self) -> impl Iterator<Item = &Item> {
        self.items.iter().flatten().filter(|item| matches!(item.disposition, Disposition::Moved(_)))
    }

    /// Returns the names of the instances that were running on `survivors` before the recovery and are now stopped.
    pub fn left_stopped(&self, now: &[Instance], survivors: &[MemberName]) -> Vec<String> {
        let was_running =
            |i: &Instance| i.config.get(Instance::LAST_POWER).is_some_and(|power| power == "RUNNING");
        let is_moved =
            |i: &Instance| self.moved().any(|item| item.project == i.project && item.name == i.name);
        let stayed = now.iter().filter(|i| survivors.iter().any(|m| m.0 == i.location) && !is_moved(i));
        stayed.filter(|i| was_running(i) && i.status != "Running").map(|i| i.name.clone()).collect()
    }
}

fn check_not_own(
    observed: &Observed,
    member: &MemberName,
    inventory: Option<&Inventory>,
) -> Result<(), RecoveryError> {
    let Some((own, inventory)) = observed.own.as_ref().zip(inventory) else { return Ok(()) };
    let is_own =
        |item: &Item| item.kind == Kind::Instance && item.project == own.project && item.name == own.name;
    match inventory.items_on(&BTreeSet::from([member.clone()])).iter().any(is_own) {
        true => Err(RecoveryError::StopsOwnInstance { member: member.clone(), instance: own.clone() }),
        false => Ok(()),
    }
}

fn shutdown_warning(member: &MemberName, inventory: Option<&Inventory>) -> String {
    let ephemeral = match inventory.map(|inventory| inventory.ephemeral_on(member)) {
        None => "; that deletes ephemeral instances".to_owned(),
        Some(names) if names.is_empty() => String::new(),
        Some(names) => format!("; that deletes the ephemeral instances {}", names.join(", ")),
    };
    format!("{member} runs the LXD snap, which shuts down all its instances when it is stopped{ephemeral}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        database::backup::MemberArchive,
        recovery::{
            inventory::tests::CLUSTER,
            tests::{names, observed},
        },
    };
    use jiff::Timestamp;
    use stead_placement::snapshot::InstanceId;

    fn copies(of: &[(&str, u64, u64)]) -> Manifest {
        let kept = |(name, term, entry): &(&str, u64, u64)| {
            let position = Some(Position { term: *term, entry: *entry }).filter(|p| p.entry > 0);
            (MemberName((*name).to_owned()), MemberArchive { file: String::new(), bytes: 1, position })
        };
        Manifest { at: Timestamp::UNIX_EPOCH, engine: "Incus".into(), members: of.iter().map(kept).collect() }
    }

    fn plan(observed: &Observed, inventory: Option<&Inventory>) -> Plan {
        // The higher term wins, regardless of the entry index.
        Plan::new(observed, &names(&["b", "c"]), &copies(&[("a", 4, 900), ("d", 5, 870)]), inventory).unwrap()
    }

    #[test]
    fn the_newest_copy_is_recovered_and_members_are_removed_last() {
        let (observed, inventory) = (observed(&["a", "d"]), Inventory::parse(CLUSTER));
        let text = plan(&observed, Some(&inventory)).to_string();
        assert!(
            text.starts_with(
                "the cluster restarts from the database of d, which ends with entry 870 of term 5"
            )
        );
        assert!(text.contains("3. d: incus admin cluster recover-from-quorum-loss"), "{text}");
        assert!(
            text.contains("5. a: systemctl start") && text.contains("6. a: incus cluster list"),
            "{text}"
        );
        assert!(text.contains("\ncustom volume data on b (project default): deleted"), "{text}");
        let with_quorum = plan(&Observed { has_quorum: true, ..observed.clone() }, Some(&inventory));
        assert_eq!(
            with_quorum.steps.iter().map(|step| format_command(&step.argv)).collect::<Vec<_>>(),
            [
                "incus admin sql global .dump",
                "incus move local:web --project=default --target=a",
                "incus move local:db --project=shop --target=d",
                "incus cluster remove --force --yes local:b",
                "incus cluster remove --force --yes local:c",
            ]
        );
        let error = Plan::new(&observed, &names(&["b", "c"]), &copies(&[("d", 0, 0)]), None);
        assert!(matches!(error, Err(RecoveryError::NoDatabase)));
    }

    #[test]
    fn the_plan_warns_that_the_snap_shuts_instances_down() {
        let mut observed = observed(&["a", "d"]);
        observed.daemons.insert("a".into(), Daemon::parse("/var/snap/lxd/common/lxd\n1\nsystemd\n"));
        let plan = plan(&observed, Some(&Inventory::parse(CLUSTER)));
        assert!(plan.steps[0].description.contains("shuts down all instances"));
        assert!(plan.steps[1].description.contains("keep running"));
        assert!(
            plan.to_string().ends_with("that deletes the ephemeral instances default/scratch\n"),
            "{plan}"
        );
        observed.own = Some(InstanceId { project: "default".into(), name: "scratch".into() });
        let inside = Plan::new(
            &observed,
            &names(&["b", "c"]),
            &copies(&[("d", 5, 870)]),
            Some(&Inventory::parse(CLUSTER)),
        );
        assert!(matches!(inside, Err(RecoveryError::StopsOwnInstance { .. })), "{inside:?}");
    }

    #[test]
    fn only_listed_deletions_are_expected() {
        let (observed, inventory) = (observed(&["a", "d"]), Inventory::parse(CLUSTER));
        let now = inventory.items_on(&names(&["b", "c"]));
        let not_moved = plan(&observed, Some(&inventory)).unexpected(now.clone());
        assert_eq!(not_moved.iter().map(|item| &item.name).collect::<Vec<_>>(), ["web", "db"]);
        assert_eq!(plan(&observed, None).unexpected(now.clone()), now);
    }
}
