//! Compares the instances that should run with the processes that do.

use super::{CONCURRENCY, CONFIRMATION_DELAY, Inspector, confirmed_by};
use crate::{
    daemon::detect_all,
    database::hosts::Host,
    health::{
        Kind,
        Level::{Critical, Warning},
        Problem,
    },
    instance::{
        id_of,
        operations::is_busy,
        power,
        temporary::{LXD_MOVE_PREFIX, belongs_to},
    },
};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use stead_core::instance::{IDENTITY, UNPROVEN};
use stead_incus::{Dialect, Scope, requests::instances::Detail, should_run::ShouldRun, types::Instance};
use stead_placement::snapshot::{InstanceId, MemberName};

/// The instances that have processes, by member. Members without shell access are missing.
type Running<'a> = BTreeMap<&'a str, BTreeSet<InstanceId>>;

impl Inspector<'_> {
    pub(super) async fn instances(&self) -> Vec<Problem> {
        self.may_check("the instances of other projects");
        let first = self.compare().await;
        if first.is_empty() {
            return Vec::new();
        }
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        let mut confirmed = Vec::new();
        for (id, problem) in confirmed_by(&first, self.compare().await) {
            // During a live migration, both members have a process.
            let is_moving = problem.level == Critical
                && self.attempt("operations", is_busy(self.options.client, &id.project, &id.name)).await
                    == Some(true);
            confirmed.extend((!is_moving).then_some(problem));
        }
        confirmed
    }

    async fn compare(&self) -> Vec<(InstanceId, Problem)> {
        let client = self.options.client;
        let listed =
            self.attempt("instances", client.list_instances(Scope::AllProjects, Detail::Settings, None));
        let (Some(mut instances), running) = tokio::join!(listed, self.running()) else { return Vec::new() };
        let mut found = misplaced(&instances, &running, client.dialect());
        let is_online =
            |name: &str| self.health.member(name).is_some_and(|m| m.state.as_deref() == Some("online"));
        // Starting an instance that runs on another member would make a second copy.
        instances.retain(|i| found.iter().all(|(id, _)| *id != id_of(i)));
        instances.retain(|i| self.ready.contains(&i.location.as_str()) && is_online(&i.location));
        let members = self.attempt("power records", client.members()).await.unwrap_or_default();
        let records: Vec<ShouldRun> = members.iter().flat_map(ShouldRun::of_member).collect();
        found.extend(
            instances.iter().filter_map(|i| Some((id_of(i), stopped(i, &records, client.dialect())?))),
        );
        found
    }

    async fn running(&self) -> Running<'_> {
        const WHAT: &str = "instances that run twice";
        let shell = self.options.shell;
        if !self.may_check(WHAT) {
            return Running::new();
        }
        let of_member = async |member: &str| {
            if !shell.reaches(member) {
                self.skip(WHAT, "it needs --shell");
                return None;
            }
            let what = format!("the processes on {member}");
            let (_, daemon) = detect_all(shell, [&MemberName::from(member)]).await.pop_first()?;
            let daemon = self.attempt(&what, async { daemon }).await?;
            Some(self.attempt(&what, Host::inspect(shell, member, &daemon)).await?.running)
        };
        let all = stream::iter(&self.ready).map(|member| async { Some((*member, of_member(member).await?)) });
        all.buffered(CONCURRENCY).collect::<Vec<_>>().await.into_iter().flatten().collect()
    }
}

fn stopped(instance: &Instance, records: &[ShouldRun], dialect: Dialect) -> Option<Problem> {
    let id = id_of(instance);
    let problem = if let Some(original) = belongs_to(instance) {
        let text = format!("has {id}, a second copy of {original} from a move");
        let next = "if no command is still moving it, run `stead fleet rebalance`, which finishes or undoes the move";
        Problem::new(Warning, Kind::InterruptedMove, text, next)
    } else if instance.name.starts_with(LXD_MOVE_PREFIX) {
        let text = format!("has {id}, which LXD made to move an instance");
        let next = "if no command is still moving it, run `stead fleet rebalance`; if it remains, compare it with the \
                    instance that it is a copy of, and delete the incomplete one";
        Problem::new(Warning, Kind::InterruptedMove, text, next)
    } else if !power::may_run(instance) && records.iter().any(|record| record.is_about(instance, dialect)) {
        let text = format!("should run {id}, which was stopped for a move");
        let next = "if no command is still moving it, run `stead fleet rebalance`, which finishes the move and starts it; if the instance also has a leftover, settle that first";
        Problem::new(Warning, Kind::InterruptedMove, text, next)
    } else if [IDENTITY, UNPROVEN].iter().any(|key| instance.config.contains_key(*key)) {
        let text = format!("has {id}, whose autostart a move has disabled");
        let next = "if no command is still moving it, run `stead fleet rebalance`, which finishes the move; if the instance also has a leftover, settle that first";
        Problem::new(Warning, Kind::InterruptedMove, text, next)
    } else if power::is_due(instance) {
        let text = format!("should run {id}, but its status is {}", instance.status);
        let client = dialect.client();
        let next =
            format!("run `{client} start {} --project {}`, which reports why it fails", id.name, id.project);
        Problem::new(Warning, Kind::InstanceStopped, text, next)
    } else if power::has_ended_despite_autostart(instance) {
        let text = format!("does not run {id}, which has boot.autostart=true and may have crashed");
        let [client, name, project] = [dialect.client(), &id.name, &id.project];
        let next = format!(
            "run `{client} start {name} --project {project}`; if you stopped it on purpose, set boot.autostart=false"
        );
        Problem::new(Warning, Kind::InstanceStopped, text, next)
    } else {
        return None;
    };
    Some(problem.on(&instance.location).about(&id))
}

/// Finds the processes of instances that the database does not list on their member.
fn misplaced(instances: &[Instance], running: &Running<'_>, dialect: Dialect) -> Vec<(InstanceId, Problem)> {
    let records: BTreeMap<InstanceId, &Instance> = instances.iter().map(|i| (id_of(i), i)).collect();
    let mut found = Vec::new();
    for (member, id) in running.iter().flat_map(|(member, ids)| ids.iter().map(move |id| (*member, id))) {
        let next = format!(
            "save what that copy has written, then end its processes; `{} stop` does not reach them",
            dialect.client()
        );
        let problem = match records.get(id) {
            Some(record) if record.location == member => continue,
            Some(record) if power::is_running(record) => {
                let text = format!("runs a second copy of {id}, which also runs on {}", record.location);
                Problem::new(Critical, Kind::InstanceRunsTwice, text, next)
            }
            Some(record) => {
                let text = format!("runs {id}, which the database lists on {}", record.location);
                Problem::new(Critical, Kind::InstanceUnmanaged, text, next)
            }
            None => Problem::new(
                Warning,
                Kind::InstanceUnmanaged,
                format!("runs {id}, which the database does not list"),
                next,
            ),
        };
        found.push((id.clone(), problem.on(member).about(id)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instance::id_from_host_name;

    #[test]
    fn a_problem_that_follows_its_instance_to_another_member_is_confirmed() {
        let stopped = |name: &str, member: &str| {
            (id_from_host_name(name), Problem::new(Warning, Kind::InterruptedMove, "stopped", "").on(member))
        };
        let second = vec![stopped("web", "b"), stopped("db", "a")];
        assert_eq!(confirmed_by(&[stopped("web", "a")], second), [stopped("web", "b")]);
    }

    #[test]
    fn processes_are_compared_with_the_records() {
        let record = |name: &str, status: &str| Instance {
            name: name.into(),
            location: "a".into(),
            status: status.into(),
            ..Instance::default()
        };
        let records = [record("web", "Running"), record("db", "Stopped")];
        let running = Running::from([
            ("a", ["web"].map(id_from_host_name).into()),
            ("b", ["web", "db", "shop_web"].map(id_from_host_name).into()),
        ]);
        let found = misplaced(&records, &running, Dialect::Incus);
        assert_eq!(
            Vec::from_iter(found.iter().map(|(_, problem)| problem.to_string())),
            [
                "critical: b runs db, which the database lists on a",
                "critical: b runs a second copy of web, which also runs on a",
                "warning: b runs shop/web, which the database does not list"
            ]
        );
    }
}
