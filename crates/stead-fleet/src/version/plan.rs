//! The plan of an upgrade of the engine, and what speaks against it. Pure.

use crate::{
    health::{Api, Health, Level, MemberHealth, Problem, Role},
    shell::check_substitution,
    upgrade::kernel::order,
};
use serde::{Deserialize, Serialize};
use std::{cmp::Ordering, collections::BTreeMap, fmt};
use stead_incus::types::Instance;
use stead_placement::snapshot::MemberName;

/// What is to be done to the members. In command lines `{member}` stands for the member's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wanted {
    /// A command line that makes the new version ready on a member, without its running yet.
    pub stage: Option<String>,
    /// How a member gets the new version.
    pub way: How,
    /// The new version, if it is known before.
    pub version: Option<String>,
}

/// How a member gets another version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "by", rename_all = "kebab-case", deny_unknown_fields)]
pub enum How {
    /// By a command line for the shell of its host.
    Command {
        /// The line.
        line: String,
    },
    /// By booting another image of Stead's.
    Image {
        /// Its name.
        name: String,
    },
}

impl fmt::Display for How {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command { line } => write!(f, "run `{line}`"),
            Self::Image { name } => write!(f, "boot image {name}"),
        }
    }
}

/// A member's version as the cluster's database has it. Members with a lower one are waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    /// Of the database's schema.
    pub schema: u64,
    /// The number of API extensions.
    pub extensions: u64,
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Step {
    /// Backs all members up.
    BackUp {
        /// They.
        members: Vec<MemberName>,
    },
    /// Makes the new version ready on members.
    Stage {
        /// They.
        members: Vec<MemberName>,
        /// A command line.
        line: String,
    },
    /// Gives members the new version, all at the same time.
    Switch {
        /// They.
        members: Vec<MemberName>,
        /// How.
        how: How,
    },
    /// Waits until a member runs the new version, or waits with it for the others.
    Prove {
        /// The member.
        member: MemberName,
    },
    /// Waits until all members are well.
    Await {
        /// They.
        members: Vec<MemberName>,
    },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BackUp { members } => write!(f, "back up {} on this host", list(members)),
            Self::Stage { members, line } => write!(f, "{}: run `{line}`", list(members)),
            Self::Switch { members, how } if members.len() > 1 => {
                write!(f, "{}: {how}, all at the same time", list(members))
            }
            Self::Switch { members, how } => write!(f, "{}: {how}", list(members)),
            Self::Prove { member } => write!(f, "{member}: wait until the new version has started"),
            Self::Await { members } => write!(f, "{}: wait until all are well", list(members)),
        }
    }
}

/// Names in a sentence.
pub fn list(members: &[MemberName]) -> String {
    members.iter().map(|m| m.0.as_str()).collect::<Vec<_>>().join(", ")
}

/// What is known of a cluster before.
#[derive(Debug, Clone, PartialEq)]
pub struct Observed {
    /// Its health.
    pub health: Health,
    /// The version of the member that answers.
    pub version: String,
    /// Each member's release.
    pub releases: BTreeMap<MemberName, Release>,
    /// All instances.
    pub instances: Vec<Instance>,
    /// The member through which this host asks the cluster.
    pub through: MemberName,
}

/// The plan of an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// The present version.
    pub from: String,
    /// The new one, if it is known.
    pub to: Option<String>,
    /// One after the other.
    pub steps: Vec<Step>,
    /// How many instances stop with their members, and start with them again.
    pub stops: usize,
    /// What is in the way.
    pub obstacles: Vec<String>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to = self.to.as_ref().map(|to| format!(" to {to}")).unwrap_or_default();
        writeln!(f, "from {}{to}", self.from)?;
        for (n, step) in self.steps.iter().enumerate() {
            writeln!(f, "{}. {step}", n + 1)?;
        }
        writeln!(f, "the API is blocked from the last switch on, until all members have the new version")?;
        match (self.stops, self.boots()) {
            (_, false) => writeln!(f, "instances go on running, unless the command stops them")?,
            (0, true) => {}
            (1, true) => writeln!(f, "1 instance stops with its member, and starts with it again")?,
            (stops, true) => {
                writeln!(f, "{stops} instances stop with their members, and start with them again")?
            }
        }
        self.obstacles.iter().try_for_each(|obstacle| writeln!(f, "but {obstacle}"))
    }
}

impl Plan {
    /// Plans an upgrade. Members that have a newer version than others already wait for them, and are left as they are.
    pub fn new(observed: &Observed, wanted: &Wanted) -> Self {
        let mut all: Vec<&MemberHealth> = observed.health.members.iter().collect();
        let runs_on = |member: &str| {
            observed.instances.iter().filter(|i| i.location == member && i.status == "Running").count()
        };
        // Who goes first should be missed least: its instances wait for the others, and a leader's absence costs an
        // election.
        all.sort_by_key(|m| {
            (m.role == Some(Role::Leader), m.name == observed.through.0, runs_on(&m.name), m.name.clone())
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
        if let Some(line) = &wanted.stage {
            steps.push(Step::Stage { members: sorted(behind.clone()), line: line.clone() });
        }
        let switch = |members| Step::Switch { members, how: wanted.way.clone() };
        if ahead.is_empty() && behind.len() > 1 {
            let first = behind.remove(0);
            steps.extend([switch(vec![first.clone()]), Step::Prove { member: first }]);
        }
        steps.extend([switch(sorted(behind)), Step::Await { members: everybody }]);
        let mut plan = Self {
            from: observed.version.clone(),
            to: wanted.version.clone(),
            steps,
            stops: members.iter().filter(|m| !ahead.contains(m)).map(|m| runs_on(&m.0)).sum(),
            obstacles: Vec::new(),
        };
        plan.obstacles = obstacles(observed, &plan, &ahead);
        plan
    }

    /// Whether members are rebooted.
    fn boots(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Switch { how: How::Image { .. }, .. }))
    }
}

fn obstacles(observed: &Observed, plan: &Plan, ahead: &[MemberName]) -> Vec<String> {
    let waits = |name: &str| ahead.iter().any(|m| m.0 == name);
    let health = &observed.health;
    let of_others = |p: &&Problem| p.member.as_ref().is_none_or(|member| !waits(member));
    let critical = health.problems.iter().filter(|p| p.level > Level::Warning).filter(of_others);
    let mut found: Vec<String> = critical.map(Problem::sentence).collect();
    for m in health.members.iter().filter(|m| !waits(&m.name) && m.api != Some(Api::Ready)) {
        let said = |p: &&Problem| p.member.as_ref() == Some(&m.name) && p.level > Level::Warning;
        if !health.problems.iter().any(|p| said(&p)) {
            found.push(format!("{} is not ready, and all members need the new version", m.name));
        }
    }
    if let Some(to) = plan.to.as_ref().filter(|to| order(to, &plan.from) != Ordering::Greater) {
        found.push(format!("the image has {to}, which is not newer than {}", plan.from));
    }
    for step in &plan.steps {
        if let Step::Stage { members, line } | Step::Switch { members, how: How::Command { line } } = step {
            found.extend(members.iter().filter_map(|member| check_substitution(line, &member.0).err()));
        }
    }
    if plan.boots() {
        let deleted = observed.instances.iter().filter(|i| i.ephemeral && i.status == "Running");
        found.extend(deleted.map(|i| format!("{} is ephemeral: its stop would delete it", i.name)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Quorum;

    fn member(name: &str, role: Role, api: Api) -> MemberHealth {
        MemberHealth {
            name: name.into(),
            api: Some(api),
            state: Some("online".into()),
            role: Some(role),
            heartbeat_age_ms: None,
            clock_ahead_s: None,
            certificate_expires: None,
            version: None,
            kernel: None,
        }
    }

    fn observed() -> Observed {
        let instance = |name: &str, location: &str, ephemeral| Instance {
            name: name.into(),
            location: location.into(),
            status: "Running".into(),
            ephemeral,
            ..Instance::default()
        };
        Observed {
            health: Health {
                level: Level::Well,
                quorum: Quorum::of(3, 3, Some(true)),
                leader: Some("b".into()),
                certificate_expires: None,
                members: vec![
                    member("a", Role::Voter, Api::Ready),
                    member("b", Role::Leader, Api::Ready),
                    member("c", Role::Voter, Api::Ready),
                    member("d", Role::None, Api::Ready),
                ],
                problems: Vec::new(),
            },
            version: "6.0.4".into(),
            releases: BTreeMap::from(
                ["a", "b", "c", "d"].map(|m| (m.into(), Release { schema: 73, extensions: 400 })),
            ),
            instances: vec![instance("web", "c", false), instance("db", "b", false)],
            through: "a".into(),
        }
    }

    fn by_command() -> Wanted {
        Wanted {
            stage: Some("apt-get -y --download-only install incus".into()),
            way: How::Command { line: "apt-get -y install incus".into() },
            version: None,
        }
    }

    #[test]
    fn one_shows_the_way_and_the_others_follow_together() {
        let text = Plan::new(&observed(), &by_command()).to_string();
        assert!(
            text.contains("2. a, b, c, d: run `apt-get -y --download-only install incus`\n3. d: run"),
            "{text}"
        );
        assert!(text.contains("5. a, b, c: run `apt-get -y install incus`, all at the same time"), "{text}");
        let by_image = Wanted {
            stage: None,
            way: How::Image { name: "incus7-node".into() },
            version: Some("7.0.1".into()),
        };
        let text = Plan::new(&observed(), &by_image).to_string();
        assert!(
            text.starts_with("from 6.0.4 to 7.0.1\n1. back up a, b, c, d on this host\n2. d: boot image"),
            "{text}"
        );
        assert!(text.ends_with("2 instances stop with their members, and start with them again\n"), "{text}");
    }

    /// As after an upgrade of one host that brought another version of the engine along.
    #[test]
    fn who_waits_already_is_not_upgraded_again() {
        let mut observed = observed();
        observed.releases.insert("a".into(), Release { schema: 77, extensions: 450 });
        observed.health.members[0].api = Some(Api::Starting);
        let plan = Plan::new(&observed, &by_command());
        assert_eq!(plan.obstacles, Vec::<String>::new());
        assert!(
            matches!(&plan.steps[2], Step::Switch { members, .. } if list(members) == "b, c, d"),
            "{plan}"
        );
    }

    #[test]
    fn nothing_begins_that_cannot_end() {
        let mut observed = observed();
        observed.health.members[3].api = Some(Api::Silent);
        observed.instances[0].ephemeral = true;
        let back =
            Wanted { way: How::Image { name: "old".into() }, version: Some("5.21".into()), stage: None };
        assert_eq!(
            Plan::new(&observed, &back).obstacles,
            [
                "d is not ready, and all members need the new version",
                "the image has 5.21, which is not newer than 6.0.4",
                "web is ephemeral: its stop would delete it",
            ]
        );
    }
}
