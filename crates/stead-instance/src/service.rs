//! Decides whether the service in an instance works, and whether its group can do without it.

use crate::{id_of, interval, power, project_of, temporary::belongs_to, unit::names::is_auxiliary};
use futures_util::{StreamExt, stream};
use jiff::SignedDuration;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use stead_core::{
    engine_names::InstanceId,
    instance::{CHECK, CHECK_TIMEOUT, GROUP, GROUP_MODE},
    text::one_line,
};
use stead_incus::{
    Client, Error, Scope,
    requests::{exec::Command, instances::Detail},
    types::Instance,
};
use stead_os::{chain, poll::Poller};

/// Time allowed for one run of a check.
const RUN_TIMEOUT: Duration = Duration::from_secs(20);
const DEFAULT_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const OUTPUT_LIMIT_BYTES: usize = 16 << 20;
/// How many checks run at once.
const CONCURRENCY: usize = 16;

/// Returns the instance's check, if it has one.
pub fn check_of(instance: &Instance) -> Option<&str> {
    instance.setting(CHECK).filter(|command| !command.trim().is_empty())
}

/// Returns the time in which the check must pass after a start.
pub fn timeout_of(instance: &Instance) -> Result<Duration, String> {
    let timeout = interval::of(instance, CHECK_TIMEOUT, SignedDuration::from_secs(1))?;
    Ok(timeout.unwrap_or(DEFAULT_TIMEOUT).unsigned_abs())
}

/// Runs a running instance's check once. The error continues a sentence about the instance. It omits the command and its
/// output, which may contain secrets.
pub async fn probe(client: &Client, instance: &Instance) -> Result<(), String> {
    let Some(check) = check_of(instance) else { return Ok(()) };
    // The command stays out of the engine's operations and events, which list arguments.
    let (project, command) = (project_of(instance), Command::new(["sh"]));
    let script = format!("{{\n{check}\n}} </dev/null >/dev/null 2>&1\n");
    let ran = client.exec_to_end(
        project,
        &instance.name,
        &command,
        script.as_bytes(),
        OUTPUT_LIMIT_BYTES,
        RUN_TIMEOUT,
    );
    match Box::pin(ran).await {
        Ok(result) if result.code == 0 => Ok(()),
        Ok(result) => Err(format!("its {CHECK} exits with {}", result.code)),
        Err(Error::Timeout { .. }) => {
            Err(format!("its {CHECK} does not end within {} s", RUN_TIMEOUT.as_secs()))
        }
        Err(error) => Err(format!("its {CHECK} cannot be run: {}", one_line(chain(&error)))),
    }
}

/// Waits until the check of a started instance passes. Calls `on_wait` with the timeout if the first run fails.
pub async fn wait(client: &Client, instance: &Instance, on_wait: impl Fn(Duration)) -> Result<(), String> {
    let Err(mut reason) = probe(client, instance).await else { return Ok(()) };
    // `health` reports an invalid timeout.
    let timeout = timeout_of(instance).unwrap_or(DEFAULT_TIMEOUT.unsigned_abs());
    on_wait(timeout);
    let poller = Poller::new(timeout, POLL_INTERVAL);
    while poller.wait().await {
        match probe(client, instance).await {
            Ok(()) => return Ok(()),
            Err(latest) => reason = latest,
        }
    }
    Err(format!("after {} s, {reason}", timeout.as_secs()))
}

/// Runs the checks of those `instances` that run, and returns each result.
pub async fn probe_all<'a>(
    client: &Client,
    instances: impl Iterator<Item = &'a Instance>,
) -> Vec<(&'a Instance, Result<(), String>)> {
    let running = Vec::from_iter(instances.filter(|i| ["Running", "Ready"].contains(&i.status.as_str())));
    let probes = Vec::from_iter(running.into_iter().map(async |i| (i, probe(client, i).await)));
    stream::iter(probes).buffered(CONCURRENCY).collect().await
}

/// Which services may be interrupted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outages {
    /// The instances that the user allows to be stopped, as `NAME` or `PROJECT/NAME`.
    pub allowed: Vec<String>,
    /// Whether the policy makes groups compact unless they set a mode.
    pub is_compact_by_default: bool,
}

/// A spread group of several instances that must keep a serving one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Serving {
    pub group: String,
    /// The instances that run and pass their checks.
    pub instances: BTreeSet<InstanceId>,
}

impl Serving {
    /// Says why the group's serving instances must not all be stopped.
    pub fn refusal(&self) -> String {
        let names = Vec::from_iter(self.instances.iter().map(ToString::to_string));
        format!(
            "the group {} would have no serving instance without {}; start or repair another one, or pass \
             --allow-outage {} to `stead fleet`",
            self.group,
            names.join(" and "),
            names.first().map_or("", String::as_str)
        )
    }
}

impl Outages {
    /// Observes the groups of those instances for which `is_affected` holds. `all` has the instances of all projects.
    pub async fn groups(
        &self,
        client: &Client,
        all: &[Instance],
        is_affected: impl Fn(&Instance) -> bool,
    ) -> Vec<Serving> {
        let mut found = Vec::new();
        for ((_, group), members) in self.spread_groups(all) {
            if !members.iter().any(|instance| is_affected(instance) && power::is_running(instance)) {
                continue;
            }
            let results = probe_all(client, members.into_iter()).await;
            let instances =
                BTreeSet::from_iter(results.iter().filter(|(_, r)| r.is_ok()).map(|(i, _)| id_of(i)));
            let is_allowed = |id: &InstanceId| self.allowed.iter().any(|name| id.is_named(name));
            if !instances.is_empty() && !instances.iter().any(is_allowed) {
                found.push(Serving { group: group.to_owned(), instances });
            }
        }
        found
    }

    /// Returns the refusal to stop `instance`, if it is the last serving one of its group.
    pub async fn obstacle(&self, client: &Client, instance: &Instance) -> Result<Option<String>, Error> {
        if instance.setting(GROUP).is_none_or(str::is_empty) {
            return Ok(None);
        }
        let only = BTreeSet::from([id_of(instance)]);
        let all = client.list_instances(Scope::AllProjects, Detail::Settings, None).await?;
        let groups = self.groups(client, &all, |other| only.contains(&id_of(other))).await;
        Ok(groups.iter().find(|group| group.instances == only).map(Serving::refusal))
    }

    /// Returns the spread groups that have or may have several instances, by project and name.
    fn spread_groups<'a>(&self, all: &'a [Instance]) -> BTreeMap<(&'a str, &'a str), Vec<&'a Instance>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        // The API hides the settings of an offline member's instances.
        let mut has_unknown = BTreeSet::new();
        for instance in all.iter().filter(|i| !is_auxiliary(&i.name) && belongs_to(i).is_none()) {
            match instance.setting(GROUP).filter(|group| !group.is_empty()) {
                Some(group) => groups.entry((project_of(instance), group)).or_default().push(instance),
                None if instance.expanded_config.is_empty() && instance.status == "Error" => {
                    has_unknown.insert(project_of(instance));
                }
                None => {}
            }
        }
        groups.retain(|(project, _), members| {
            let sets = |mode| members.iter().any(|instance| instance.setting(GROUP_MODE) == Some(mode));
            let is_spread = sets("spread") || !sets("compact") && !self.is_compact_by_default;
            is_spread && (members.len() > 1 || has_unknown.contains(project))
        });
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(name: &str, status: &str, settings: &[(&str, &str)]) -> Instance {
        let expanded_config = settings.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        Instance { name: name.into(), status: status.into(), expanded_config, ..Instance::default() }
    }

    #[test]
    fn a_group_counts_if_it_is_spread_and_may_have_several_instances() {
        let counts = |other: Instance| {
            let all = [instance("a", "Running", &[(GROUP, "web")]), other];
            !Outages::default().spread_groups(&all).is_empty()
        };
        assert!(counts(instance("b", "Stopped", &[(GROUP, "web")])));
        assert!(counts(instance("offline", "Error", &[])));
        assert!(!counts(instance("b", "Running", &[(GROUP, "web"), (GROUP_MODE, "compact")])));
        assert!(!counts(instance("b", "Running", &[(GROUP, "db")])));
        assert!(!counts(instance("stead-diverged-1-a", "Stopped", &[(GROUP, "web")])));
    }
}
