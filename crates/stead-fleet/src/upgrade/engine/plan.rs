//! Plans an engine upgrade and lists the problems that block it. This module does no I/O.

use crate::{
    health::{ApiState, Health, Level, MemberHealth, Problem, Role},
    instance::power,
    shell::check_substitution,
    upgrade::host::kernel::compare_versions,
};
use serde::{Deserialize, Serialize};
use std::{cmp::Ordering, collections::BTreeMap, fmt};
use stead_incus::types::Instance;
use stead_placement::snapshot::MemberName;

/// The options of an engine upgrade. In commands, `{member}` is replaced by the member's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpgradeOptions {
    /// A shell command that prepares the new version on a member without activating it.
    pub stage: Option<String>,
    #[serde(rename = "way")]
    pub method: InstallMethod,
    /// The new version, if it is known in advance.
    pub version: Option<String>,
}

/// How a member gets the new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "by", rename_all = "kebab-case", deny_unknown_fields)]
pub enum InstallMethod {
    /// Run a shell command on the member's host.
    Command { line: String },
    /// Boot another Stead image.
    Image { name: String },
}

impl fmt::Display for InstallMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command { line } => write!(f, "run `{line}`"),
            Self::Image { name } => write!(f, "boot image {name}"),
        }
    }
}

/// A member's version as recorded in the database. An upgraded member waits until no other member has a lower release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    /// The database schema version.
    pub schema: u64,
    /// The number of API extensions.
    pub extensions: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Step {
    BackUp {
        members: Vec<MemberName>,
    },
    /// Prepare the new version on the members.
    Stage {
        members: Vec<MemberName>,
        line: String,
    },
    /// Activate the new version on the members in parallel.
    Switch {
        members: Vec<MemberName>,
        #[serde(rename = "how")]
        method: InstallMethod,
    },
    /// Wait until a member has started with the new version, even if it is still waiting for the others.
    Prove {
        member: MemberName,
    },
    /// Wait until all members are healthy.
    Await {
        members: Vec<MemberName>,
    },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BackUp { members } => write!(f, "back up {} on this host", join_names(members)),
            Self::Stage { members, line } => write!(f, "{}: run `{line}`", join_names(members)),
            Self::Switch { members, method } if members.len() > 1 => {
                write!(f, "{}: {method}, in parallel", join_names(members))
            }
            Self::Switch { members, method } => write!(f, "{}: {method}", join_names(members)),
            Self::Prove { member } => write!(f, "{member}: wait until the new version has started"),
            Self::Await { members } => write!(f, "{}: wait until all are healthy", join_names(members)),
        }
    }
}

/// Where a rehearsal gets the new version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source<'a> {
    /// The member whose host runs the rehearsal, unless the version is in an image.
    pub member: &'a MemberName,
    /// `None` if that member already has the new version.
    pub method: Option<&'a InstallMethod>,
}

impl<'a> Source<'a> {
    /// Returns the source for a rehearsal before the step with the index `at`, if that step is a switch.
    pub fn before(steps: &'a [Step], at: usize) -> Option<Self> {
        let Step::Switch { members, method } = steps.get(at)? else { return None };
        let proven = steps[..at].iter().find_map(|step| match step {
            Step::Prove { member } => Some(Self { member, method: None }),
            _ => None,
        });
        proven.or_else(|| Some(Self { member: members.first()?, method: Some(method) }))
    }

    /// Returns the index of the first switch, and the source for the rehearsal before it.
    pub fn first(steps: &'a [Step]) -> Option<(usize, Self)> {
        (0..steps.len()).find_map(|at| Some((at, Self::before(steps, at)?)))
    }
}

/// Joins member names with commas.
pub fn join_names(members: &[MemberName]) -> String {
    members.iter().map(|m| m.0.as_str()).collect::<Vec<_>>().join(", ")
}

/// The state of a cluster before an engine upgrade.
#[derive(Debug, Clone, PartialEq)]
pub struct Observed {
    pub health: Health,
    /// The version of the member that handled the request.
    pub version: String,
    pub releases: BTreeMap<MemberName, Release>,
    pub instances: Vec<Instance>,
    /// The member that this host sends its requests to.
    pub entry_member: MemberName,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// The current version.
    pub from: String,
    /// The new version, if it is known.
    pub to: Option<String>,
    pub steps: Vec<Step>,
    /// Whether the schema update is rehearsed before a switch, until one rehearsal has passed.
    pub rehearses: bool,
    /// Number of instances that restart together with their members.
    pub stops: usize,
    /// Problems that block the upgrade.
    pub obstacles: Vec<String>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to = self.to.as_ref().map(|to| format!(" to {to}")).unwrap_or_default();
        writeln!(f, "from {}{to}", self.from)?;
        for (n, step) in self.steps.iter().enumerate() {
            writeln!(f, "{}. {step}", n + 1)?;
        }
        if let Some((at, Source { member, method })) = Source::first(&self.steps).filter(|_| self.rehearses) {
            write!(f, "before step {}, the schema update is rehearsed on a copy of the database", at + 1)?;
            match method {
                Some(InstallMethod::Command { .. }) => {
                    writeln!(f, ", for which the command runs in a sandbox on {member}")?
                }
                _ => writeln!(f)?,
            }
        }
        writeln!(f, "the API is unavailable from the last switch until all members have the new version")?;
        match (self.stops, self.reboots()) {
            (_, false) => writeln!(f, "instances keep running unless the command stops them")?,
            (0, true) => {}
            (1, true) => writeln!(f, "1 instance restarts with its member")?,
            (stops, true) => writeln!(f, "{stops} instances restart with their members")?,
        }
        self.obstacles.iter().try_for_each(|obstacle| writeln!(f, "blocked: {obstacle}"))
    }
}

impl Plan {
    /// Plans an engine upgrade. Members that already have a newer version are waiting for the rest and are not upgraded
    /// again.
    pub fn new(observed: &Observed, options: &UpgradeOptions) -> Self {
        let mut all: Vec<&MemberHealth> = observed.health.members.iter().collect();
        let runs_on = |member: &str| {
            observed.instances.iter().filter(|i| i.location == member && i.status == "Running").count()
        };
        // Start with the member whose downtime does the least harm. The first member's instances stay down until the
        // other members are upgraded, and taking down the leader would trigger an election.
        all.sort_by_key(|m| {
            (
                m.role == Some(Role::Leader),
                m.name == observed.entry_member.0,
                runs_on(&m.name),
                m.name.clone(),
            )
        });
        let members: Vec<MemberName> = all.iter().map(|m| MemberName(m.name.clone())).collect();
        let newest = observed.releases.values().max();
        let is_ahead = |member: &MemberName| {
            observed.releases.get(member) == newest && observed.releases.values().min() != newest
        };
        let (ahead, mut behind): (Vec<_>, Vec<_>) = members.iter().cloned().partition(is_ahead);
        let sorted = |mut members: Vec<MemberName>| {
            members.sort();
            members
        };
        let everybody = sorted(members.clone());
        let mut steps = vec![Step::BackUp { members: everybody.clone() }];
        if let Some(line) = &options.stage {
            steps.push(Step::Stage { members: sorted(behind.clone()), line: line.clone() });
        }
        let switch = |members| Step::Switch { members, method: options.method.clone() };
        if ahead.is_empty() && behind.len() > 1 {
            let first = behind.remove(0);
            steps.extend([switch(vec![first.clone()]), Step::Prove { member: first }]);
        }
        steps.extend([switch(sorted(behind)), Step::Await { members: everybody }]);
        let mut plan = Self {
            from: observed.version.clone(),
            to: options.version.clone(),
            steps,
            rehearses: true,
            stops: members.iter().filter(|m| !ahead.contains(m)).map(|m| runs_on(&m.0)).sum(),
            obstacles: Vec::new(),
        };
        plan.obstacles = obstacles(observed, &plan, &ahead);
        plan
    }

    /// Returns whether the plan reboots members.
    fn reboots(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Switch { method: InstallMethod::Image { .. }, .. }))
    }
}

/// Lists the problems that block `plan`. The members in `ahead` are not required to be ready.
pub(super) fn obstacles(observed: &Observed, plan: &Plan, ahead: &[MemberName]) -> Vec<String> {
    let is_waiting = |name: &str| ahead.iter().any(|m| m.0 == name);
    let health = &observed.health;
    let of_others = |p: &&Problem| p.member.as_ref().is_none_or(|member| !is_waiting(member));
    let critical = health.problems.iter().filter(|p| p.level > Level::Warning).filter(of_others);
    let mut found: Vec<String> = critical.map(Problem::sentence).collect();
    for m in health.members.iter().filter(|m| !is_waiting(&m.name) && m.api != Some(ApiState::Ready)) {
        let is_reported = |p: &&Problem| p.member.as_ref() == Some(&m.name) && p.level > Level::Warning;
        if !health.problems.iter().any(|p| is_reported(&p)) {
            found.push(format!("{} is not ready, but every member needs the new version", m.name));
        }
    }
    if let Some(to) = plan.to.as_ref().filter(|to| compare_versions(to, &plan.from) != Ordering::Greater) {
        found.push(format!("the image has version {to}, which is not newer than {}", plan.from));
    }
    for step in &plan.steps {
        if let Step::Stage { members, line }
        | Step::Switch { members, method: InstallMethod::Command { line } } = step
        {
            found.extend(
                members
                    .iter()
                    .filter_map(|member| check_substitution(line, &member.0).err())
                    .map(|e| e.to_string()),
            );
        }
    }
    if plan.reboots() {
        let deleted = observed.instances.iter().filter(|i| i.ephemeral && power::is_running(i));
        found.extend(deleted.map(|i| format!("{} is ephemeral, so stopping it would delete it", i.name)));
    }
    found
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::health::Quorum;

    fn member(name: &str, role: Role, api: ApiState) -> MemberHealth {
        MemberHealth {
            name: name.into(),
            api: Some(api),
            state: Some("online".into()),
            role: Some(role),
            ..MemberHealth::default()
        }
    }

    pub fn observed() -> Observed {
        let instance = |name: &str, location: &str, ephemeral| Instance {
            name: name.into(),
            location: location.into(),
            status: "Running".into(),
            ephemeral,
            ..Instance::default()
        };
        Observed {
            health: Health {
                level: Level::Healthy,
                quorum: Quorum::new(3, 3, Some(true)),
                leader: Some("b".into()),
                certificate_expires: None,
                members: vec![
                    member("a", Role::Voter, ApiState::Ready),
                    member("b", Role::Leader, ApiState::Ready),
                    member("c", Role::Voter, ApiState::Ready),
                    member("d", Role::None, ApiState::Ready),
                ],
                problems: Vec::new(),
                inspection: crate::health::Inspection::default(),
            },
            version: "6.0.4".into(),
            releases: BTreeMap::from(
                ["a", "b", "c", "d"].map(|m| (m.into(), Release { schema: 73, extensions: 400 })),
            ),
            instances: vec![instance("web", "c", false), instance("db", "b", false)],
            entry_member: "a".into(),
        }
    }

    pub fn by_command() -> UpgradeOptions {
        UpgradeOptions {
            stage: Some("apt-get -y --download-only install incus".into()),
            method: InstallMethod::Command { line: "apt-get -y install incus".into() },
            version: None,
        }
    }

    #[test]
    fn one_member_goes_first_and_the_others_follow_in_parallel() {
        let text = Plan::new(&observed(), &by_command()).to_string();
        assert!(
            text.contains("2. a, b, c, d: run `apt-get -y --download-only install incus`\n3. d: run"),
            "{text}"
        );
        assert!(text.contains("5. a, b, c: run `apt-get -y install incus`, in parallel"), "{text}");
        assert!(
            text.contains("before step 3, the schema update") && text.contains("sandbox on d\n"),
            "{text}"
        );
        let by_image = UpgradeOptions {
            stage: None,
            method: InstallMethod::Image { name: "incus7-node".into() },
            version: Some("7.0.1".into()),
        };
        let text = Plan::new(&observed(), &by_image).to_string();
        assert!(
            text.starts_with("from 6.0.4 to 7.0.1\n1. back up a, b, c, d on this host\n2. d: boot image"),
            "{text}"
        );
        assert!(text.ends_with("2 instances restart with their members\n"), "{text}");
    }

    /// A member can already be waiting on the new version if a host upgrade also upgraded its engine.
    #[test]
    fn waiting_member_is_not_upgraded_again() {
        let mut observed = observed();
        observed.releases.insert("a".into(), Release { schema: 77, extensions: 450 });
        observed.health.members[0].api = Some(ApiState::Starting);
        let plan = Plan::new(&observed, &by_command());
        assert_eq!(plan.obstacles, Vec::<String>::new());
        assert!(
            matches!(&plan.steps[2], Step::Switch { members, .. } if join_names(members) == "b, c, d"),
            "{plan}"
        );
    }

    #[test]
    fn lists_problems_that_block_the_upgrade() {
        let mut observed = observed();
        observed.health.members[3].api = Some(ApiState::Silent);
        observed.instances[0].ephemeral = true;
        observed.instances[0].status = "Frozen".into();
        let back = UpgradeOptions {
            method: InstallMethod::Image { name: "old".into() },
            version: Some("5.21".into()),
            stage: None,
        };
        assert_eq!(
            Plan::new(&observed, &back).obstacles,
            [
                "d is not ready, but every member needs the new version",
                "the image has version 5.21, which is not newer than 6.0.4",
                "web is ephemeral, so stopping it would delete it",
            ]
        );
    }
}
