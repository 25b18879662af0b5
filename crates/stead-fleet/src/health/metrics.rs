//! Exports a cluster's health as Prometheus metrics.
//!
//! Dashboards depend on the metric names. Unknown values produce no sample.

use super::{ApiState, Health, Inspection, Pool, Recovery, Role};
use jiff::Timestamp;
use std::{collections::BTreeMap, fmt::Write as _};

/// Renders the metrics in the Prometheus text format, version 0.0.4. Every sample has the label `cluster`.
pub fn text(health: &Health, cluster: &str, now: Timestamp) -> String {
    let mut text = String::new();
    let cluster = labels(&[("cluster", cluster)]);
    let mut family = |name: &str, help: &str, samples: Samples| {
        if samples.is_empty() {
            return;
        }
        let _ = writeln!(text, "# HELP stead_fleet_{name} {help}\n# TYPE stead_fleet_{name} gauge");
        for (labels, value) in samples {
            let comma = if labels.is_empty() { "" } else { "," };
            let _ = writeln!(text, "stead_fleet_{name}{{{labels}{comma}{cluster}}} {value}");
        }
    };
    let one = |value: String| vec![(String::new(), value)];
    let flag = |yes: bool| u8::from(yes).to_string();
    family(
        "health",
        "Overall health: 0 healthy, 1 warning, 2 critical, 3 unknown.",
        one(health.level.exit_code().to_string()),
    );
    family("check_timestamp_seconds", "Time of this check.", one(now.as_second().to_string()));
    let quorum = health.quorum;
    family("quorum", "Whether the cluster has a quorum.", quorum.holds.map_or(vec![], |h| one(flag(h))));
    family("voters", "Number of database voters.", one(quorum.voters.to_string()));
    family(
        "voters_answering",
        "Number of voters whose API is responding.",
        one(quorum.answering.to_string()),
    );
    family(
        "voters_spare",
        "Number of voters that can fail without loss of quorum.",
        one(quorum.may_lose.to_string()),
    );
    let expires = health.certificate_expires.map_or(vec![], |at| one(at.as_second().to_string()));
    family("certificate_expiry_timestamp_seconds", "Expiry time of the cluster certificate.", expires);
    let mut each = |name: &str, help: &str, value: &dyn Fn(&super::MemberHealth) -> Option<String>| {
        let samples = health.members.iter().filter_map(|m| Some((labels(&[("member", &m.name)]), value(m)?)));
        family(name, help, samples.collect());
    };
    each("member_up", "Whether the member's API is responding.", &|m| Some(flag(m.api? == ApiState::Ready)));
    each("member_online", "Whether the cluster lists the member as online.", &|m| {
        Some(flag(m.state.as_deref()? == "online"))
    });
    each("member_evacuated", "Whether the member is evacuated.", &|m| {
        Some(flag(m.state.as_deref()? == "evacuated"))
    });
    each("member_votes", "Whether the member is a database voter.", &|m| Some(flag(m.role?.votes())));
    each("member_leads", "Whether the member is the database leader.", &|m| {
        Some(flag(m.role? == Role::Leader))
    });
    each("member_heartbeat_age_seconds", "Time since the member's last heartbeat.", &|m| {
        Some(format!("{:.3}", m.heartbeat_age_ms? as f64 / 1e3))
    });
    each("member_clock_ahead_seconds", "Offset of the member's clock from the cluster median.", &|m| {
        Some(m.clock_ahead_s?.to_string())
    });
    each(
        "member_certificate_expiry_timestamp_seconds",
        "Expiry time of the member's server certificate.",
        &|m| Some(m.certificate_expires?.as_second().to_string()),
    );
    let info = health.members.iter().filter_map(|m| {
        let (version, kernel) = (m.version.as_deref()?, m.kernel.as_deref().unwrap_or_default());
        Some((labels(&[("member", &m.name), ("version", version), ("kernel", kernel)]), "1".to_owned()))
    });
    family("member_info", "Versions of the member's engine and running kernel.", info.collect());
    of_inspection(health, &mut family);
    text
}

/// The labels and the value of each sample.
type Samples = Vec<(String, String)>;

fn of_inspection(health: &Health, family: &mut impl FnMut(&str, &str, Samples)) {
    let mut problems = BTreeMap::<String, usize>::new();
    for problem in &health.problems {
        let kind = serde_json::json!(problem.kind);
        let level = problem.level.to_string();
        let pairs = [
            ("kind", kind.as_str()),
            ("level", Some(level.as_str())),
            ("member", problem.member.as_deref()),
            ("subject", problem.subject.as_deref()),
        ];
        let pairs = Vec::from_iter(pairs.into_iter().filter_map(|(name, value)| Some((name, value?))));
        *problems.entry(labels(&pairs)).or_default() += 1;
    }
    let problems = problems.into_iter().map(|(labels, count)| (labels, count.to_string()));
    family("problem", "Number of problems with these labels.", problems.collect());
    let Inspection { pools, database_disks, losses, recovery_points, not_checked, .. } = &health.inspection;
    let of_pools = |value: fn(&Pool) -> Option<u64>| -> Samples {
        let sample = |pool: &Pool| {
            Some((labels(&[("member", &pool.member), ("pool", &pool.name)]), value(pool)?.to_string()))
        };
        pools.iter().filter_map(sample).collect()
    };
    family(
        "pool_available",
        "Whether the member can use the pool.",
        of_pools(|pool| Some(pool.is_available().into())),
    );
    family("pool_size_bytes", "Size of the pool.", of_pools(|pool| pool.size_bytes));
    family("pool_free_bytes", "Free space in the pool.", of_pools(|pool| pool.free_bytes));
    let disks =
        database_disks.iter().map(|disk| (labels(&[("member", &disk.member)]), disk.free_bytes.to_string()));
    family(
        "database_disk_free_bytes",
        "Free space on the filesystem of the member's database.",
        disks.collect(),
    );
    let (mut members, mut domains) = (Vec::new(), Vec::new());
    for loss in losses {
        let value = u8::from(loss.can_be_lost).to_string();
        match &loss.instances.domain {
            Some(domain) => domains.push((labels(&[("domain", domain)]), value)),
            None => members.push((labels(&[("member", &loss.name())]), value)),
        }
    }
    family(
        "member_can_be_lost",
        "Whether the quorum and all instances could do without the member.",
        members,
    );
    family(
        "domain_can_be_lost",
        "Whether the quorum and all instances could do without the failure domain.",
        domains,
    );
    let moments = |moment: fn(&Recovery) -> Option<Timestamp>| -> Samples {
        let sample = |of: &Recovery| {
            let names = labels(&[("project", &of.instance.project), ("name", &of.instance.name)]);
            Some((names, moment(of)?.as_second().to_string()))
        };
        recovery_points.iter().filter_map(sample).collect()
    };
    family(
        "replica_timestamp_seconds",
        "Time of the data in the instance's replica.",
        moments(|of| of.replica),
    );
    family(
        "backup_timestamp_seconds",
        "Time of the data in the instance's last backup.",
        moments(|of| of.backup),
    );
    let skipped = vec![(String::new(), not_checked.len().to_string())];
    family("checks_skipped", "Number of checks that could not be made.", skipped);
}

fn labels(pairs: &[(&str, &str)]) -> String {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let all: Vec<String> =
        pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    all.join(",")
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Kind, Level, MemberHealth, Problem, Quorum},
        *,
    };

    /// Checks the output with the parser that also reads the engines' metrics.
    #[test]
    fn output_parses_and_omits_unknown_values() {
        let member = |name: &str, api| MemberHealth {
            name: name.into(),
            api: Some(api),
            state: None,
            role: Some(Role::Voter),
            heartbeat_age_ms: (api == ApiState::Ready).then_some(1500),
            clock_ahead_s: None,
            certificate_expires: None,
            version: (api == ApiState::Ready).then(|| "6.0\"4".into()),
            kernel: None,
            unreachable_voters: None,
        };
        let down = Problem::new(Level::Critical, Kind::MemberDown, "is unreachable", "").on("b");
        let health = Health {
            level: Level::Critical,
            quorum: Quorum::new(2, 1, Some(false)),
            leader: None,
            certificate_expires: None,
            members: vec![member("a", ApiState::Ready), member("b", ApiState::Silent)],
            problems: vec![down.clone(), down],
            inspection: Inspection::default(),
        };
        let text = text(&health, "lab", Timestamp::UNIX_EPOCH);
        let samples = stead_incus::metrics::parse(text.as_bytes()).unwrap();
        assert_eq!(samples.len(), 6 + 2 + 2 + 2 + 1 + 1 + 2, "{text}");
        assert!(
            text.contains(r#"_problem{kind="member-down",level="critical",member="b",cluster="lab"} 2"#),
            "{text}"
        );
        assert!(text.contains("stead_fleet_member_up{member=\"b\",cluster=\"lab\"} 0\n"), "{text}");
        assert!(
            text.contains("stead_fleet_member_heartbeat_age_seconds{member=\"a\",cluster=\"lab\"} 1.500\n"),
            "{text}"
        );
        assert!(text.contains(r#"version="6.0\"4""#) && !text.contains("online"), "{text}");
    }
}
