//! Evaluates the health of a cluster.
//!
//! [`probe()`] contacts the members, and [`evaluate`] judges them, their links and the quorum. That is quick, and works
//! without a quorum. [`inspect`] adds what takes longer to find: storage, networks, images, instances, the engine's
//! warnings, and which members can be lost. [`metrics`] exports the result for Prometheus. Values that the engine does not
//! report are never guessed, and every check that was not made is listed.

mod coverage;
mod inspection;
mod members;
pub mod metrics;
pub mod overview;
pub mod probe;
mod problem;
mod voters;

pub use crate::observe::storage::{Disk, Pool};
pub use inspection::{InspectOptions, Inspection, MemberLoss, Recovery, inspect};
pub use probe::{ProbeOptions, probe};
pub use problem::{Kind, Level, Problem};

use crate::observe::links::LinkError;
use jiff::{Timestamp, fmt::rfc2822, tz::TimeZone};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};
use stead_incus::{
    PingResponse,
    quorum::{KnownMember, Reachability},
    tls,
    types::{Config, Member},
};

/// The raw health data of a cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Observation {
    pub at: Timestamp,
    /// Whether the database responded, which requires a quorum.
    pub database: bool,
    /// The cluster certificate.
    pub certificate_pem: Option<String>,
    /// The engine's global settings. A restricted client sees none.
    pub config: Config,
    pub members: Vec<MemberObservation>,
}

/// The raw health data of a member.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberObservation {
    /// The member's name and last known voter status.
    pub known: KnownMember,
    /// The result of contacting the member directly, or `None` if that was not attempted.
    pub contact: Option<Reachability>,
    /// The member's entry in the cluster's member list.
    pub listed: Option<Member>,
    /// The member's response to a request forwarded by another member.
    pub forwarded: Option<PingResponse>,
    pub heartbeat_age_ms: Option<u64>,
    /// The server certificate that identifies the member to its peers.
    pub certificate_pem: Option<String>,
    /// The responding voters that this member cannot reach. `None` unless it is itself one of several such voters.
    pub unreachable_voters: Option<Result<Vec<String>, LinkError>>,
}

/// The state of a member's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApiState {
    Ready,
    /// The daemon is running but its API is not ready.
    Starting,
    /// The host is reachable but the daemon is not running.
    Down,
    /// The host is unreachable, or presents another certificate.
    Silent,
}

impl fmt::Display for ApiState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Down => "down",
            Self::Silent => "silent",
        })
    }
}

/// A member's role in the cluster's database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Leader,
    Voter,
    /// Replicates the database and is promoted when a voter is lost.
    StandBy,
    /// Does not hold the database.
    None,
    /// Has a database role that Stead does not know.
    Unknown,
}

impl Role {
    fn of(member: &Member) -> Self {
        let has = |role: &str| member.roles.iter().any(|r| r == role);
        match () {
            () if has("database-leader") => Self::Leader,
            () if member.is_voter() => Self::Voter,
            () if member.unknown_database_role().is_some() => Self::Unknown,
            () if has("database-standby") => Self::StandBy,
            () => Self::None,
        }
    }
    /// Returns whether this role counts towards the quorum.
    pub fn votes(self) -> bool {
        matches!(self, Self::Leader | Self::Voter)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::StandBy => "stand-by",
            Self::None => "none",
            Self::Unknown => "unknown",
        })
    }
}

/// The health of a member. Unknown values are `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct MemberHealth {
    pub name: String,
    pub api: Option<ApiState>,
    /// The status that the cluster reports, in lower case: `online`, `offline`, `evacuated` or `blocked`.
    pub state: Option<String>,
    /// The database role. Without a quorum, this is the last known role.
    pub role: Option<Role>,
    pub heartbeat_age_ms: Option<u64>,
    /// Offset of the member's clock from the cluster median.
    pub clock_ahead_s: Option<i64>,
    /// Expiry time of the member's server certificate.
    pub certificate_expires: Option<Timestamp>,
    /// Version of the engine.
    pub version: Option<String>,
    /// Version of the running kernel.
    pub kernel: Option<String>,
    /// The responding voters that this voter cannot reach.
    pub unreachable_voters: Option<Vec<String>>,
}

impl MemberHealth {
    fn has_broken_link(&self) -> bool {
        self.unreachable_voters.as_ref().is_some_and(|peers| !peers.is_empty())
    }

    /// Returns whether the member responds although the cluster lists it as offline.
    pub fn lacks_heartbeat(&self) -> bool {
        self.api == Some(ApiState::Ready) && self.state.as_deref() == Some("offline")
    }
}

/// The state of the database quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Quorum {
    /// Whether the database responds, or `None` if no member could be reached.
    pub holds: Option<bool>,
    pub voters: usize,
    /// Number of voters whose API responds.
    pub answering: usize,
    /// Number of voters required for a quorum.
    pub needed: usize,
    /// Number of additional voters that can fail without loss of quorum, whichever they are.
    pub may_lose: usize,
}

impl Quorum {
    pub fn new(voters: usize, answering: usize, holds: Option<bool>) -> Self {
        let needed = voters / 2 + 1;
        Self { holds, voters, answering, needed, may_lose: answering.saturating_sub(needed) }
    }
}

/// The health of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Health {
    /// The severity of the worst problem.
    pub level: Level,
    pub quorum: Quorum,
    /// Name of the database leader.
    pub leader: Option<String>,
    /// Expiry time of the cluster certificate.
    pub certificate_expires: Option<Timestamp>,
    pub members: Vec<MemberHealth>,
    /// All problems, most severe first.
    pub problems: Vec<Problem>,
    /// Empty until [`inspect`] has run.
    #[serde(flatten)]
    pub inspection: Inspection,
}

impl Health {
    fn add(&mut self, problems: impl IntoIterator<Item = Problem>) {
        self.problems.extend(problems);
        self.problems.sort_by_key(|p| std::cmp::Reverse(p.level));
        self.level = self.problems.first().map_or(Level::Healthy, |p| p.level);
    }

    pub fn member(&self, name: &str) -> Option<&MemberHealth> {
        self.members.iter().find(|m| m.name == name)
    }
}

/// Evaluates raw health data.
pub fn evaluate(observation: &Observation) -> Health {
    let clocks: BTreeMap<&str, i64> = observation
        .members
        .iter()
        .filter_map(|m| Some((m.known.name.as_str(), clock_ahead_s(greeting(m)?)?)))
        .collect();
    let median = median(clocks.values().copied().collect());
    let members: Vec<MemberHealth> = observation
        .members
        .iter()
        .map(|m| {
            let environment = m.forwarded.as_ref().map(|g| &g.server.environment);
            let non_empty = |text: &String| Some(text.clone()).filter(|t| !t.is_empty());
            MemberHealth {
                name: m.known.name.clone(),
                api: api(m),
                state: m.listed.as_ref().map(|l| l.status.to_lowercase()),
                role: m.listed.as_ref().map(Role::of).or(m.known.votes.then_some(Role::Voter)),
                heartbeat_age_ms: m.heartbeat_age_ms,
                clock_ahead_s: clocks
                    .get(m.known.name.as_str())
                    .zip(median)
                    .map(|(ahead, median)| ahead - median),
                certificate_expires: m.certificate_pem.as_deref().and_then(expires),
                version: environment.and_then(|e| non_empty(&e.server_version)),
                kernel: environment.and_then(|e| non_empty(&e.kernel_version)),
                unreachable_voters: m.unreachable_voters.clone().and_then(Result::ok),
            }
        })
        .collect();
    let voters = members.iter().filter(|m| m.role.is_some_and(Role::votes));
    let answering = voters.clone().filter(|m| m.api == Some(ApiState::Ready)).count();
    let any_reachable = members.iter().any(|m| matches!(m.api, Some(ApiState::Ready | ApiState::Starting)));
    let quorum = Quorum::new(
        voters.count(),
        answering,
        (observation.database || any_reachable).then_some(observation.database),
    );
    let leader = members.iter().find(|m| m.role == Some(Role::Leader)).map(|m| m.name.clone());
    let mut health = Health {
        level: Level::Healthy,
        quorum,
        leader,
        certificate_expires: observation.certificate_pem.as_deref().and_then(expires),
        members,
        problems: Vec::new(),
        inspection: Inspection::default(),
    };
    health.add(members::problems(&health, observation));
    for m in &observation.members {
        if let Some(tested) = &m.unreachable_voters {
            health.add_links(&m.known.name, tested);
        }
    }
    health.quorum.may_lose = health.failure_tolerance();
    if !observation.database {
        health.add_skipped_check("storage, networks, images and instances", "the database is not responding");
    }
    health
}

fn greeting(m: &MemberObservation) -> Option<&PingResponse> {
    match (&m.contact, &m.forwarded) {
        (Some(Reachability::Ready(greeting)), _) => Some(greeting),
        (_, through) => through.as_ref(),
    }
}

fn api(m: &MemberObservation) -> Option<ApiState> {
    match &m.contact {
        _ if greeting(m).is_some() => Some(ApiState::Ready),
        Some(Reachability::Starting) => Some(ApiState::Starting),
        Some(Reachability::Refused) => Some(ApiState::Down),
        Some(_) => Some(ApiState::Silent),
        // This host has no route to the members, so only the cluster's heartbeats show a failure.
        None => m.listed.as_ref().is_some_and(|l| l.status == "Offline").then_some(ApiState::Silent),
    }
}

/// Returns the offset of a server's clock from this host's, in seconds.
fn clock_ahead_s(greeting: &PingResponse) -> Option<i64> {
    let server_time = rfc2822::DateTimeParser::new().parse_timestamp(greeting.date.as_deref()?).ok()?;
    let local_time = Timestamp::try_from(greeting.answered_at).ok()?;
    Some(server_time.as_second() - local_time.as_second())
}

/// Returns the lower median, or `None` if there are fewer than two values to compare.
fn median(mut all: Vec<i64>) -> Option<i64> {
    all.sort_unstable();
    (all.len() > 1).then(|| all[(all.len() - 1) / 2])
}

/// Returns the expiry time of a PEM certificate.
fn expires(pem: &str) -> Option<Timestamp> {
    let der = tls::certificate_from_pem(pem).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()
}

/// Formats a timestamp as a UTC date.
pub fn format_date(at: Timestamp) -> String {
    at.to_zoned_datetime(TimeZone::UTC).strftime("%Y-%m-%d").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::maintenance::record;
    use std::{
        collections::BTreeSet,
        time::{Duration, SystemTime},
    };
    use stead_incus::types::{Environment, MemberPut, Server};

    const NOW: i64 = 1_800_000_000;

    /// Builds an observation from member names and flags, such as a role, an API state, `ahead` or `old`.
    fn observation(database: bool, members: &[(&str, &[&str])]) -> Observation {
        let member = |(name, special): &(&str, &[&str])| {
            let is = |what: &str| special.contains(&what);
            let at = NOW + if is("ahead") { 9 } else { 0 };
            let date = Timestamp::from_second(at).unwrap().to_zoned_datetime(TimeZone::UTC);
            let environment = Environment {
                server_version: if is("old") { "6.0.3" } else { "6.0.4" }.into(),
                ..Environment::default()
            };
            let greeting = PingResponse {
                server: Server { environment, ..Server::default() },
                date: Some(date.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()),
                answered_at: SystemTime::UNIX_EPOCH + Duration::from_secs(NOW as u64),
            };
            let up = !is("refused") && !is("silent") && !is("starting");
            let role = if is("leader") {
                "database-leader"
            } else if is("spare") {
                ""
            } else {
                "database"
            };
            let status = if is("offline") {
                "Offline"
            } else if is("evacuated") {
                "Evacuated"
            } else {
                "Online"
            };
            MemberObservation {
                known: KnownMember { name: (*name).into(), address: String::new(), votes: !is("spare") },
                contact: Some(match () {
                    () if is("refused") => Reachability::Refused,
                    () if is("silent") => Reachability::Silent,
                    () if is("starting") => Reachability::Starting,
                    () => Reachability::Ready(Box::new(greeting.clone())),
                }),
                listed: database.then(|| Member {
                    server_name: (*name).into(),
                    status: status.into(),
                    roles: vec![role.into()],
                    ..Member::default()
                }),
                forwarded: (database && up).then_some(greeting),
                heartbeat_age_ms: None,
                certificate_pem: None,
                unreachable_voters: None,
            }
        };
        Observation {
            at: Timestamp::from_second(NOW).unwrap(),
            database,
            certificate_pem: None,
            config: Config::new(),
            members: members.iter().map(member).collect(),
        }
    }

    fn describe(database: bool, members: &[(&str, &[&str])]) -> String {
        let health = evaluate(&observation(database, members));
        let Quorum { answering, voters, may_lose, .. } = health.quorum;
        let problems: String = health.problems.iter().map(|p| format!("{p}\n")).collect();
        format!("{} ({answering} of {voters}, {may_lose} may be lost)\n{problems}", health.level)
    }

    #[test]
    fn unknown_roles_and_statuses_are_not_healthy() {
        let with = |role: &str, status: &str| {
            let mut observed = observation(true, &[("a", &["leader"]), ("b", &[]), ("c", &[])]);
            let listed = observed.members[1].listed.as_mut().unwrap();
            (listed.roles, listed.status) = (vec![role.into()], status.into());
            let health = evaluate(&observed);
            (health.level, health.quorum.voters)
        };
        assert_eq!(with("database-voter", "Online"), (Level::Healthy, 3));
        assert_eq!(with("database", "Sleeping"), (Level::Warning, 3));
        assert_eq!(with("database-witness", "Online"), (Level::Warning, 2));
    }

    #[test]
    fn offline_member_is_critical_without_direct_contact() {
        let mut observed =
            observation(true, &[("a", &["leader"]), ("b", &["silent", "offline"]), ("c", &[])]);
        observed.members.iter_mut().for_each(|m| m.contact = None);
        let problems: Vec<String> = evaluate(&observed).problems.iter().map(Problem::to_string).collect();
        assert_eq!(problems, ["critical: b is unreachable"]);
    }

    #[test]
    fn reports_each_kind_of_fault() {
        assert_eq!(
            describe(true, &[("a", &["leader"]), ("b", &[]), ("c", &[])]),
            "healthy (3 of 3, 1 may be lost)\n"
        );
        assert_eq!(
            describe(
                true,
                &[
                    ("a", &["leader"]),
                    ("b", &["refused", "offline"]),
                    ("c", &["ahead"]),
                    ("d", &["spare", "old"])
                ]
            ),
            "critical (2 of 3, 0 may be lost)\ncritical: b is reachable, but its daemon is not \
             running\nwarning: c has a clock that is 9 s ahead of the other members\nwarning: members run \
             different engine versions: 6.0.3, 6.0.4\n"
        );
        assert_eq!(
            describe(true, &[("a", &["leader"]), ("b", &["silent", "evacuated"]), ("c", &["starting"])]),
            "warning (1 of 3, 0 may be lost)\nwarning: b is unreachable\nwarning: c is not ready: its \
             daemon is starting or is waiting for other members to be upgraded\n"
        );
    }

    #[test]
    fn only_a_check_that_should_have_worked_changes_the_level() {
        let with = |error: LinkError| {
            let mut observed = observation(true, &[("a", &["leader"]), ("b", &[]), ("c", &[])]);
            observed.members[1].unreachable_voters = Some(Err(error));
            evaluate(&observed)
        };
        let skipped = with(LinkError::NoAccess);
        assert_eq!(skipped.level, Level::Healthy);
        assert_eq!(skipped.verdict(), "no problems found, but 1 check was not made");
        let failed = with(LinkError::NoResult("c".into()));
        assert_eq!(failed.verdict(), "warning");
        assert_eq!(failed.problems[0].kind, Kind::CheckFailed);
        assert_eq!(failed.inspection.not_checked.len(), 1);
    }

    #[test]
    fn reports_lost_quorum_and_unreachable_cluster() {
        assert_eq!(
            describe(false, &[("a", &[]), ("b", &["refused"]), ("c", &["starting"])]),
            "critical (1 of 3, 0 may be lost)\ncritical: the cluster has no quorum: 1 of 3 voters are \
             responding, but 2 are required\ncritical: b is reachable, but its daemon is not running\n"
        );
        assert_eq!(
            describe(false, &[("a", &["silent"]), ("b", &["silent"])]),
            "unknown (0 of 2, 0 may be lost)\nunknown: no member is reachable\n"
        );
        assert!(
            describe(false, &[("a", &[]), ("b", &[]), ("c", &[])])
                .contains("although a majority of its voters is")
        );
    }

    #[test]
    fn a_member_that_the_engine_has_evacuated_is_dead_until_stead_evacuates_it() {
        let mut observed =
            observation(true, &[("a", &["leader"]), ("b", &["silent", "evacuated"]), ("c", &[])]);
        assert_eq!(evaluate(&observed).level, Level::Warning);
        observed.config.insert("cluster.healing_threshold".into(), "30".into());
        assert_eq!(evaluate(&observed).problems[0].kind, Kind::MemberHealed);
        assert_eq!(evaluate(&observed).level, Level::Critical);
        let member = observed.members[1].listed.as_mut().unwrap();
        member.config = record::begin(member, &BTreeSet::new(), &[]).config;
        assert_eq!(evaluate(&observed).level, Level::Warning);
    }

    #[test]
    fn reports_an_evacuation_only_while_it_is_unfinished() {
        let mut observed = observation(true, &[("a", &["leader"]), ("b", &[]), ("c", &[])]);
        let mut after = |status: &str, change: fn(&Member) -> MemberPut| {
            let member = observed.members[1].listed.as_mut().unwrap();
            (member.config, member.status) = (change(member).config, status.into());
            evaluate(&observed)
        };
        let begun = after("Online", |member| record::begin(member, &BTreeSet::new(), &[]));
        assert_eq!(begun.level, Level::Warning);
        assert!(begun.problems[0].sentence().starts_with("b has an unfinished evacuation"), "{begun:?}");
        assert_eq!(after("Evacuating", Member::writable).problems, begun.problems);
        assert_eq!(after("Evacuated", Member::writable).problems, []);
        // A restore that was killed after the engine's part leaves automatic placement disabled.
        assert_eq!(after("Online", Member::writable).problems, begun.problems);
        assert_eq!(after("Online", record::restore_scheduler).problems, []);
    }
}
