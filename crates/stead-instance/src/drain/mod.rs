//! Empties a member that leaves its cluster, and returns its instances if it comes back.
//!
//! The engine's evacuation and restore move instances without protection, so they are used only to set the member's
//! status. Both functions can be repeated after an interruption.

mod leftovers;
mod plan;

pub use leftovers::check_leftovers;
pub use plan::{check_protection, plan};

use crate::{
    id_of, migrate,
    mover::{Move, Mover, RestartOutcome},
    power, project_of,
    temporary::belongs_to,
    volumes::VolumeError,
};
use stead_core::{engine_names::InstanceId, instance::RETURNS_TO};
use stead_incus::{
    Client, Error,
    requests::cluster::MemberAction,
    types::{Config, Devices, Instance},
};

/// The key in which the engines record the member that they have evacuated an instance from.
pub const ORIGIN: &str = "volatile.evacuate.origin";
/// The scheduler can place new instances on a member while it is drained.
const MAX_ROUNDS: usize = 5;

#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    #[error("cannot {action}")]
    Engine {
        action: &'static str,
        #[source]
        source: Box<Error>,
    },
    /// Removing the member would delete its custom volumes.
    #[error(
        "{member} has custom volumes that would be lost ({volumes}): move them to another member or delete them first"
    )]
    HoldsVolumes {
        member: String,
        /// A list of `pool/volume` names.
        volumes: String,
    },
    /// Removing the member could delete the only good copy of an instance.
    #[error("{member} has {leftover}, which may be needed: {reason}; {choices}")]
    HoldsLeftover { member: String, leftover: String, reason: String, choices: String },
    #[error("cannot check the leftover volumes on {member}")]
    Volumes {
        member: String,
        #[source]
        source: Box<VolumeError>,
    },
    /// Some instances can only run on this member.
    #[error(
        "cannot remove {member} ({reasons}): fix these causes; unset user.stead.pin to release a pin, and \
         list devices that exist on every member in user.stead.portable-devices"
    )]
    Tied {
        member: String,
        /// Each affected instance, with the reason why it cannot be moved.
        reasons: String,
    },
    /// Stopping the instances for a move would delete them.
    #[error(
        "{member} runs ephemeral instances, which a move would delete ({instances}): stop them, or make \
         them persistent (`ephemeral: false` in `config edit`)"
    )]
    Ephemeral { member: String, instances: String },
    /// The instance's project excludes every other member.
    #[error(
        "instance {instance} cannot be moved off {member}: project {project} is restricted to cluster \
         groups with no other online member"
    )]
    NoEligibleMember { instance: String, project: String, member: String },
    #[error("cannot move the instances off {member}: {reasons}")]
    Unprotected { member: String, reasons: String },
    #[error("cannot move {instance} to {to}: {reason}")]
    Move { instance: InstanceId, to: String, reason: String },
    #[error("an interrupted move has left {instance} stopped: {reason}")]
    Stopped { instance: InstanceId, reason: String },
    #[error(
        "{member} still has {instance} after its instances were moved; `stead fleet health` shows any interrupted move"
    )]
    NotEmpty { member: String, instance: InstanceId },
}

impl DrainError {
    /// Returns whether the plan has refused the drain, which then changed nothing.
    pub fn is_refusal(&self) -> bool {
        !matches!(
            self,
            Self::Engine { .. }
                | Self::Volumes { .. }
                | Self::Move { .. }
                | Self::Stopped { .. }
                | Self::NotEmpty { .. }
        )
    }
}

fn failed(action: &'static str) -> impl Fn(Error) -> DrainError {
    move |source| DrainError::Engine { action, source: Box::new(source) }
}

/// Moves all instances to other members. Anything that cannot be moved is reported before any instance is stopped.
pub async fn drain(mover: &Mover<'_>, member: &str) -> Result<(), DrainError> {
    let client = mover.client;
    finish_interrupted(mover, member).await?;
    for _ in 0..MAX_ROUNDS {
        let moves = plan(client, member).await?;
        check_protection(client, |member| mover.shell.reaches(member), &moves).await?;
        for planned in &moves {
            set_home(client, &planned.instance, member).await?;
            perform(mover, planned).await?;
        }
        if moves.is_empty() {
            break;
        }
    }
    match instances(client).await?.iter().find(|instance| instance.location == member) {
        Some(left) => Err(DrainError::NotEmpty { member: member.to_owned(), instance: id_of(left) }),
        None => Ok(()),
    }
}

/// Marks a member that [`drain`] has emptied as evacuated, so that it gets no new instances.
pub async fn mark_evacuated(client: &Client, member: &str) -> Result<(), DrainError> {
    match client.set_member_state(member, MemberAction::Evacuate).await {
        Err(error) if !error.is_already_in_state() => Err(failed("evacuate the member")(error)),
        _ => Ok(()),
    }
}

/// Puts a member back into service, and returns the instances that a drain has moved away. An instance that cannot return
/// stays where it is.
pub async fn restore(mover: &Mover<'_>, member: &str) -> Result<(), DrainError> {
    let client = mover.client;
    let is_from =
        |instance: &Instance, key: &str| instance.config.get(key).is_some_and(|from| from == member);
    for instance in instances(client).await? {
        if is_from(&instance, ORIGIN) {
            set_home(client, &id_of(&instance), member).await?;
        }
        if is_from(&instance, ORIGIN) || instance.location == member {
            migrate::power_mark(client, &instance, member)
                .await
                .map_err(failed("record that an instance should run"))?;
        }
    }
    forget(client, member, &[ORIGIN]).await.map_err(failed("take over the engine's evacuation"))?;
    if client.member(member).await.map_err(failed("get the member"))?.value.status == "Evacuated" {
        client.set_member_state(member, MemberAction::Restore).await.map_err(failed("restore the member"))?;
    }
    finish_interrupted(mover, member).await?;
    for instance in instances(client).await? {
        let is_away = is_from(&instance, RETURNS_TO) && instance.location != member;
        let may_return = is_away && !instance.ephemeral && belongs_to(&instance).is_none();
        // It may have been given a volume or a host directory of its current member.
        if may_return && plan::ties(client, &[&instance]).await?.is_empty() {
            let id = id_of(&instance);
            let moved = perform(mover, &Move::new(id.clone(), &instance.location, member)).await;
            let is_as_before = |now: &Instance| {
                now.location == instance.location && power::is_running(now) == power::is_running(&instance)
            };
            if moved.is_err()
                && !client.instance(&id.project, &id.name).await.is_ok_and(|now| is_as_before(&now.value))
            {
                return moved;
            }
        }
    }
    forget(client, member, &[RETURNS_TO]).await.map_err(failed("clear the origin of instances"))
}

/// Removes each of `keys` that names `member` from all instances. Tries every instance, and returns the first error.
pub async fn forget(client: &Client, member: &str, keys: &[&str]) -> Result<(), Error> {
    let names_it = |key: &String, value: &String| keys.contains(&key.as_str()) && value == member;
    let without = |now: &Instance| {
        let mut changed = now.writable();
        changed.config.retain(|key, value| !names_it(key, value));
        changed
    };
    let mut outcome = Ok(());
    for instance in client.instances().await? {
        if instance.config.iter().any(|(key, value)| names_it(key, value)) {
            outcome =
                outcome.and(client.change_instance(project_of(&instance), &instance.name, without).await);
        }
    }
    outcome
}

/// Finishes or undoes the interrupted moves from and to `member`.
async fn finish_interrupted(mover: &Mover<'_>, member: &str) -> Result<(), DrainError> {
    let mut abandoned = mover.abandoned().await.map_err(failed("list instances"))?;
    abandoned.retain(|_, traces| traces.members.iter().any(|name| name == member));
    for (instance, traces) in abandoned {
        if let Some(restart) = traces.restart
            && let RestartOutcome::Failed(reason) = mover.restart(&restart).await
        {
            return Err(DrainError::Stopped { instance, reason });
        }
        mover.tidy(&instance).await;
    }
    Ok(())
}

async fn perform(mover: &Mover<'_>, planned: &Move) -> Result<(), DrainError> {
    let Move { instance, to, .. } = planned;
    let moved = Box::pin(mover.perform(planned)).await;
    moved.map_err(|reason| DrainError::Move { instance: instance.clone(), to: to.0.clone(), reason })
}

async fn set_home(client: &Client, id: &InstanceId, member: &str) -> Result<(), DrainError> {
    let home = Config::from([(RETURNS_TO.to_owned(), member.to_owned())]);
    let recorded = client.patch_instance(&id.project, &id.name, &home, &Devices::new()).await;
    recorded.map_err(failed("record the origin of an instance"))
}

async fn instances(client: &Client) -> Result<Vec<Instance>, DrainError> {
    client.instances().await.map_err(failed("list instances"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::{Dialect, requests::instances::NewInstance};
    use stead_testkit::fake::{Fake, Usage};

    fn fake(instances: &[(NewInstance, bool)]) -> Fake {
        let fake = Fake::cluster(Dialect::Incus, 2).start();
        for (new, runs) in instances {
            fake.put_instance("default", "node1", new, *runs, Usage::default());
        }
        fake
    }

    fn named(name: &str) -> NewInstance {
        NewInstance { name: name.into(), ..NewInstance::default() }
    }

    #[tokio::test]
    async fn drained_instances_return_in_their_power_states() {
        let fake = fake(&[(named("ran"), true), (named("rested"), false)]);
        let client = fake.client();
        let states = || ["ran", "rested"].map(|name| fake.location_and_status("default", name).unwrap());
        let on = |member: &str| {
            [(member.to_owned(), "Running".to_owned()), (member.to_owned(), "Stopped".to_owned())]
        };
        drain(&Mover::new(&client), "node1").await.unwrap();
        mark_evacuated(&client, "node1").await.unwrap();
        assert_eq!(states(), on("node2"));
        restore(&Mover::new(&client), "node1").await.unwrap();
        assert_eq!(states(), on("node1"));
        let all = client.instances().await.unwrap();
        assert_eq!(all.len(), 2);
        assert!(all.iter().flat_map(|i| i.config.keys()).all(|key| !key.starts_with("user.")), "{all:?}");
    }

    #[tokio::test]
    async fn a_restore_that_an_earlier_release_began_is_finished() {
        let away = |name: &str, origin: &str, keys: &[&str]| {
            let mut config = Config::from([(ORIGIN.to_owned(), origin.to_owned())]);
            config.extend(keys.iter().map(|key| ((*key).to_owned(), "true".to_owned())));
            NewInstance { config, ..named(name) }
        };
        let fake = Fake::cluster(Dialect::Incus, 3).start();
        let all = [
            (away("runs", "node1", &[]), true, ("node1", "Running")),
            (away("was-stopped", "node1", &[migrate::WAS_RUNNING]), false, ("node1", "Running")),
            (away("rests", "node1", &[]), false, ("node1", "Stopped")),
            (away("other", "node3", &[]), true, ("node2", "Running")),
        ];
        for (new, runs, _) in &all {
            fake.put_instance("default", "node2", new, *runs, Usage::default());
        }
        restore(&Mover::new(&fake.client()), "node1").await.unwrap();
        for (new, _, (member, status)) in all {
            let now = fake.location_and_status("default", &new.name).unwrap();
            assert_eq!(now, (member.into(), status.into()), "{}", new.name);
        }
    }

    #[tokio::test]
    async fn a_refused_drain_stops_nothing() {
        let ephemeral = NewInstance { ephemeral: true, ..named("passing") };
        for (blocker, reason) in [(ephemeral, "ephemeral"), (named(&"x".repeat(50)), "power cut")] {
            let fake = fake(&[(named("first"), true), (blocker, true)]);
            let error = drain(&Mover::new(&fake.client()), "node1").await.unwrap_err();
            assert!(error.is_refusal() && error.to_string().contains(reason), "{error}");
            assert_eq!(
                fake.location_and_status("default", "first").unwrap(),
                ("node1".into(), "Running".into())
            );
        }
    }
}
