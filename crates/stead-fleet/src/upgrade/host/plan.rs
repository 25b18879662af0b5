//! Plans a host upgrade: the order of the members, the steps for each, and the checks before a member goes down and
//! after it returns. This module does no I/O.

use super::kernel::HostKernels;
use crate::{
    health::{ApiState, Health, Level, MemberHealth, Problem, Quorum, Role},
    maintenance::evacuation::Evacuation,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt};
use stead_placement::snapshot::{InstanceId, MemberName};

/// The engines' default `cluster.offline_threshold`. A member with an older heartbeat counts as offline.
const OFFLINE_MS: u64 = 20_000;

/// The options of a host upgrade. In `before`, `run` and `after`, `{member}` is replaced by the member's name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpgradeOptions {
    /// The members to upgrade, or empty for all.
    pub members: Vec<MemberName>,
    /// A shell command to run on this host before each member is upgraded.
    pub before: Option<String>,
    /// A shell command to run on the member's host.
    pub run: Option<String>,
    /// A Stead image for the member to boot.
    pub image: Option<String>,
    pub reboot: bool,
    /// A shell command to run on this host after each member is upgraded.
    pub after: Option<String>,
    /// Seconds to pause between members.
    pub pause_s: u64,
    /// Skip members that already run their newest kernel.
    pub only_needed: bool,
    /// Stop instances that cannot be moved.
    #[serde(rename = "stop_stuck")]
    pub stop_unmovable: bool,
}

impl UpgradeOptions {
    pub(super) fn selects(&self, member: &str) -> bool {
        self.members.is_empty() || self.members.iter().any(|m| m.0 == member)
    }
}

/// One step in the upgrade of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Step {
    /// Run a shell command on this host.
    Hook {
        command: String,
    },
    /// Move the member's instances to other members.
    Evacuate,
    /// Run a shell command on the member's host.
    Run {
        command: String,
    },
    /// Boot the member from another image.
    #[serde(rename = "renew")]
    BootImage {
        image: String,
    },
    Reboot,
    /// Wait until the member is healthy.
    Await,
    /// Move the member's instances back.
    Restore,
}

impl Step {
    /// Returns whether the step can take the member down.
    pub fn is_disruptive(&self) -> bool {
        matches!(self, Self::Run { .. } | Self::BootImage { .. } | Self::Reboot)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hook { command } => write!(f, "run `{command}` locally"),
            Self::Evacuate => f.write_str("evacuate"),
            Self::Run { command } => write!(f, "run `{command}` on the member"),
            Self::BootImage { image } => write!(f, "boot image {image}"),
            Self::Reboot => f.write_str("reboot"),
            Self::Await => f.write_str("wait until healthy"),
            Self::Restore => f.write_str("restore"),
        }
    }
}

/// The steps that upgrade one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Turn {
    pub member: MemberName,
    pub steps: Vec<Step>,
}

/// A member that the upgrade skips.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Skipped {
    pub member: MemberName,
    #[serde(rename = "why")]
    pub reason: String,
}

/// The state of a cluster before a host upgrade.
#[derive(Debug, Clone, PartialEq)]
pub struct Observed {
    pub health: Health,
    /// The running and installed kernels of each member that can be reached through a shell.
    pub kernels: BTreeMap<MemberName, HostKernels>,
    /// The evacuation plan for each member.
    pub evacuations: BTreeMap<MemberName, Evacuation>,
    /// The member at which an earlier upgrade was interrupted.
    pub unfinished: Option<MemberName>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// The steps for each member, in the order in which the members are upgraded.
    pub turns: Vec<Turn>,
    pub skipped: Vec<Skipped>,
    /// Problems that will block a member's upgrade unless they are fixed first.
    pub obstacles: BTreeMap<MemberName, Vec<String>>,
    /// The number of instances that each member's evacuation moves.
    pub moves: BTreeMap<MemberName, usize>,
    /// The running instances that are restarted when they leave each member, and again when they return.
    pub restarts: BTreeMap<MemberName, Vec<InstanceId>>,
    /// The running instances that are stopped for the whole of each member's turn.
    pub stops: BTreeMap<MemberName, Vec<InstanceId>>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, Turn { member, steps }) in self.turns.iter().enumerate() {
            let steps: Vec<String> = steps
                .iter()
                .map(|step| match (step, self.moves.get(member)) {
                    (Step::Evacuate, Some(0)) => step.to_string(),
                    (Step::Evacuate, Some(1)) => "evacuate (1 move)".to_owned(),
                    (Step::Evacuate, Some(moves)) => format!("evacuate ({moves} moves)"),
                    (step, _) => step.to_string(),
                })
                .collect();
            writeln!(f, "{}. {member}: {}", n + 1, steps.join(", "))?;
            for (what, instances) in
                [("restarts to move", &self.restarts), ("stops until restored", &self.stops)]
            {
                if let Some(instances) = instances.get(member) {
                    writeln!(
                        f,
                        "   {what}: {}",
                        Vec::from_iter(instances.iter().map(ToString::to_string)).join(", ")
                    )?;
                }
            }
            for obstacle in self.obstacles.get(member).into_iter().flatten() {
                writeln!(f, "   blocked: {obstacle}")?;
            }
        }
        for Skipped { member, reason } in &self.skipped {
            writeln!(f, "{member} is skipped: {reason}")?;
        }
        if self.turns.is_empty() { writeln!(f, "nothing to do") } else { Ok(()) }
    }
}

impl Plan {
    /// Plans a host upgrade. The database leader goes last, because taking the leader down triggers an election.
    pub fn new(observed: &Observed, options: &UpgradeOptions) -> Self {
        let mut plan = Self {
            turns: Vec::new(),
            skipped: Vec::new(),
            obstacles: BTreeMap::new(),
            moves: BTreeMap::new(),
            restarts: BTreeMap::new(),
            stops: BTreeMap::new(),
        };
        let mut members: Vec<&MemberHealth> =
            observed.health.members.iter().filter(|m| options.selects(&m.name)).collect();
        members.sort_by_key(|m| (m.role == Some(Role::Leader), m.name.clone()));
        for m in members {
            let member = MemberName(m.name.clone());
            if let Some(reason) = skip_reason(observed.kernels.get(&member)).filter(|_| options.only_needed) {
                plan.skipped.push(Skipped { member, reason });
                continue;
            }
            let evacuation = observed.evacuations.get(&member);
            let obstacles = blockers(&observed.health, &member, evacuation, options.stop_unmovable);
            if !obstacles.is_empty() {
                plan.obstacles.insert(member.clone(), obstacles);
            }
            let moves = evacuation.map_or(0, |e| e.moves.len());
            plan.moves.insert(member.clone(), moves);
            let listed = |instances: Option<Vec<InstanceId>>| {
                instances
                    .filter(|instances| !instances.is_empty())
                    .map(|instances| (member.clone(), instances))
            };
            plan.restarts.extend(listed(evacuation.map(Evacuation::restarts)));
            plan.stops.extend(listed(evacuation.map(|e| e.stops(options.stop_unmovable))));
            let mut steps = steps(&member, options);
            // A member that an operator evacuated beforehand stays evacuated.
            if m.state.as_deref() == Some("evacuated") && observed.unfinished.as_ref() != Some(&member) {
                steps.retain(|step| *step != Step::Restore);
            }
            plan.turns.push(Turn { member, steps });
        }
        plan
    }
}

/// Returns the reason why a member needs no reboot, or `None` if it needs one.
fn skip_reason(kernels: Option<&HostKernels>) -> Option<String> {
    match kernels {
        None => Some("its kernels cannot be inspected without shell access".to_owned()),
        Some(k) if k.is_outdated() => None,
        Some(k) => Some(format!("it runs {}, and no newer kernel is installed", k.running)),
    }
}

fn steps(member: &MemberName, options: &UpgradeOptions) -> Vec<Step> {
    let line =
        |command: &Option<String>| command.as_ref().map(|c| c.replace(crate::shell::MEMBER, &member.0));
    let hook = |command| line(command).map(|command| Step::Hook { command });
    let all = [
        hook(&options.before),
        Some(Step::Evacuate),
        line(&options.run).map(|command| Step::Run { command }),
        options.image.clone().map(|image| Step::BootImage { image }),
        options.reboot.then_some(Step::Reboot),
        Some(Step::Await),
        Some(Step::Restore),
        hook(&options.after),
    ];
    all.into_iter().flatten().collect()
}

/// Lists the reasons why `member` cannot go down now: the cluster is unhealthy, it would lose its quorum, or instances
/// cannot be moved.
pub fn blockers(
    health: &Health,
    member: &MemberName,
    evacuation: Option<&Evacuation>,
    stop_unmovable: bool,
) -> Vec<String> {
    let critical = health.problems.iter().filter(|p| p.level > Level::Warning);
    let mut obstacles: Vec<String> = critical.map(Problem::sentence).collect();
    obstacles.extend(quorum_risk(health, member));
    obstacles
        .extend(evacuation.into_iter().flat_map(|e| e.blockers(stop_unmovable)).map(ToString::to_string));
    obstacles.extend(evacuation.into_iter().flat_map(|e| e.outages(stop_unmovable)));
    obstacles
}

/// Returns an explanation if the cluster would have no quorum without `member`.
pub fn quorum_risk(health: &Health, member: &MemberName) -> Option<String> {
    if let Some(unknown) = health.members.iter().find(|m| m.role == Some(Role::Unknown)) {
        let name = &unknown.name;
        return Some(format!(
            "Stead does not know the database role of {name}, so it cannot check the quorum"
        ));
    }
    let own = health.member(&member.0);
    let Quorum { voters, answering, needed, .. } = health.quorum;
    let left = answering
        - usize::from(own.is_some_and(|m| m.api == Some(ApiState::Ready) && m.role.is_some_and(Role::votes)));
    if health.quorum.holds != Some(true) || left < needed {
        return Some(format!(
            "without {member}, only {left} of {voters} voters would be available, but the quorum is {needed}"
        ));
    }
    if !health.keeps_quorum_without(&[&member.0]) {
        return Some(format!(
            "without {member}, no voter would reach enough others for a quorum of {needed}"
        ));
    }
    let [one, other] = health.untested_link_without(&member.0)?;
    Some(format!(
        "the link between {one} and {other} could not be tested, so the quorum may depend on {member}"
    ))
}

/// Returns the reason why a member is not ready yet after its upgrade, or `None` if it is ready. `voters` is the number
/// of database voters before the member went down.
///
/// The engines do not report how far a member's raft log has caught up, so this only checks that the member has
/// rejoined the database. That is sufficient: the member receives the entries it missed from the leader before it votes
/// on them, and committed entries stay safe in the meantime.
pub fn not_ready_reason(health: &Health, member: &MemberName, voters: usize) -> Option<String> {
    let Some(m) = health.member(&member.0) else { return Some("the cluster does not list it".to_owned()) };
    match m.api {
        Some(ApiState::Ready) => {}
        Some(ApiState::Starting) => return Some("its API is not ready yet".to_owned()),
        _ => return Some("it is not responding".to_owned()),
    }
    if health.quorum.holds != Some(true) || health.leader.is_none() {
        return Some("the cluster's database has no leader yet".to_owned());
    }
    if !matches!(m.state.as_deref(), Some("online" | "evacuated")) {
        return Some(format!("the cluster reports it as {}", m.state.as_deref().unwrap_or("unknown")));
    }
    if let Some(age_ms) = m.heartbeat_age_ms.filter(|ms| *ms >= OFFLINE_MS) {
        return Some(format!("its last heartbeat was {} s ago", age_ms / 1000));
    }
    let answering = health.quorum.answering;
    (answering < voters).then(|| format!("only {answering} of {voters} database voters are responding"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::maintenance::evacuation::Disposition;

    fn health(members: &[(&str, Role, ApiState)]) -> Health {
        let votes = |m: &&(&str, Role, ApiState)| m.1.votes();
        let answering = members.iter().filter(votes).filter(|m| m.2 == ApiState::Ready).count();
        let voters = members.iter().filter(votes).count();
        let down = members.iter().filter(|m| m.2 != ApiState::Ready);
        Health {
            level: Level::Healthy,
            quorum: Quorum::new(voters, answering, Some(answering * 2 > voters)),
            leader: members.iter().find(|m| m.1 == Role::Leader).map(|m| m.0.to_owned()),
            certificate_expires: None,
            members: members
                .iter()
                .map(|(name, role, api)| MemberHealth {
                    name: (*name).into(),
                    api: Some(*api),
                    state: Some("online".into()),
                    role: Some(*role),
                    ..MemberHealth::default()
                })
                .collect(),
            problems: down
                .map(|m| {
                    Problem::new(Level::Critical, crate::health::Kind::MemberDown, "is unreachable", "")
                        .on(m.0)
                })
                .collect(),
            inspection: crate::health::Inspection::default(),
        }
    }

    const THREE: [(&str, Role, ApiState); 3] = [
        ("a", Role::Leader, ApiState::Ready),
        ("b", Role::Voter, ApiState::Ready),
        ("c", Role::Voter, ApiState::Ready),
    ];

    fn observed(health: Health) -> Observed {
        Observed { unfinished: None, health, kernels: BTreeMap::new(), evacuations: BTreeMap::new() }
    }

    #[test]
    fn no_member_goes_down_while_a_database_role_is_unknown() {
        let with = |role| {
            let ready = [("a", Role::Leader), ("b", Role::Voter), ("c", Role::Voter), ("d", role)];
            quorum_risk(&health(&ready.map(|(name, role)| (name, role, ApiState::Ready))), &"b".into())
        };
        assert_eq!(with(Role::StandBy), None);
        assert!(with(Role::Unknown).unwrap().contains("the database role of d"));
    }

    #[test]
    fn leader_goes_last_and_every_turn_has_all_steps() {
        let options = UpgradeOptions {
            before: Some("page off {member}".into()),
            run: Some("apt-get -y dist-upgrade".into()),
            reboot: true,
            after: Some("page on {member}".into()),
            ..UpgradeOptions::default()
        };
        let mut observed = observed(health(&THREE));
        let stuck = Evacuation::example("b", &[("db", Disposition::Unmovable)]);
        observed.evacuations.insert("b".into(), stuck);
        insta::assert_snapshot!(Plan::new(&observed, &options), @r"
            1. b: run `page off b` locally, evacuate, run `apt-get -y dist-upgrade` on the member, reboot, wait until healthy, restore, run `page on b` locally
               blocked: db is running and cannot be moved: it is pinned to its member
            2. c: run `page off c` locally, evacuate, run `apt-get -y dist-upgrade` on the member, reboot, wait until healthy, restore, run `page on c` locally
            3. a: run `page off a` locally, evacuate, run `apt-get -y dist-upgrade` on the member, reboot, wait until healthy, restore, run `page on a` locally
            ");
    }

    #[test]
    fn every_stop_is_named() {
        let mut observed = observed(health(&THREE));
        let remaining =
            [("db", Disposition::Unmovable), ("old", Disposition::Idle), ("web", Disposition::StopsByPolicy)];
        observed.evacuations.insert("b".into(), Evacuation::example("b", &remaining));
        let text = |stop_unmovable| {
            Plan::new(&observed, &UpgradeOptions { stop_unmovable, ..UpgradeOptions::default() }).to_string()
        };
        assert!(text(true).contains("stops until restored: db, web\n2."), "{}", text(true));
        assert!(text(false).contains("stops until restored: web\n   blocked: db"), "{}", text(false));
    }

    #[test]
    fn only_needed_skips_members_with_a_current_kernel() {
        let mut observed = observed(health(&THREE));
        let kernels =
            |installed: &str| HostKernels { running: "6.1.0-9".into(), newest: Some(installed.into()) };
        observed.kernels =
            BTreeMap::from([("a".into(), kernels("6.1.0-13")), ("b".into(), kernels("6.1.0-9"))]);
        let options = UpgradeOptions { reboot: true, only_needed: true, ..UpgradeOptions::default() };
        insta::assert_snapshot!(Plan::new(&observed, &options), @r"
            1. a: evacuate, reboot, wait until healthy, restore
            b is skipped: it runs 6.1.0-9, and no newer kernel is installed
            c is skipped: its kernels cannot be inspected without shell access
            ");
    }

    #[test]
    fn second_voter_is_never_taken_down() {
        let mut members = THREE;
        members[2].2 = ApiState::Silent;
        let gate = |members: &[_], name: &str| blockers(&health(members), &name.into(), None, false);
        insta::assert_snapshot!(gate(&members, "b").join("\n"), @r"
            c is unreachable
            without b, only 1 of 3 voters would be available, but the quorum is 2
            ");
        assert_eq!(gate(&members, "c"), ["c is unreachable"]);
        let with_spare = [&THREE[..], &[("d", Role::None, ApiState::Ready)]].concat();
        assert_eq!(gate(&with_spare, "d"), Vec::<String>::new());
        let two = [("a", Role::Leader, ApiState::Ready), ("b", Role::StandBy, ApiState::Ready)];
        assert_eq!(gate(&two, "b"), Vec::<String>::new());
        assert!(gate(&two, "a")[0].contains("0 of 1 voters"));
    }

    #[test]
    fn the_leader_stays_up_while_its_followers_are_split() {
        let mut split = health(&THREE);
        split.members[1].unreachable_voters = Some(vec!["c".into()]);
        assert!(quorum_risk(&split, &"a".into()).unwrap().contains("no voter would reach enough others"));
        assert_eq!(quorum_risk(&split, &"b".into()), None);
    }

    #[test]
    fn member_is_ready_once_it_has_rejoined_the_database() {
        let missing = |members: &[_]| not_ready_reason(&health(members), &"b".into(), 3);
        assert_eq!(missing(&THREE), None);
        let with = |role, api| {
            let mut members = THREE;
            members[1] = ("b", role, api);
            missing(&members).unwrap_or_default()
        };
        assert_eq!(with(Role::Voter, ApiState::Starting), "its API is not ready yet");
        assert_eq!(with(Role::None, ApiState::Ready), "only 2 of 3 database voters are responding");
    }
}
