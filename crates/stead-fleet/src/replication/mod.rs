//! Keeps a replica of each instance that asks for one, in another failure domain.
//!
//! [`plan`] decides what is due and where it goes. `stead_instance::unit` copies the data. All state is in the cluster, so
//! any operator can continue after an interruption.

mod plan;

pub use plan::{Action, Pause, Plan, Step, has_work, plan};

use crate::{
    deletion::Evidence,
    observe::FactsError,
    request::{RequestError, request_failed},
    shell::Shell,
    volumes::Volumes,
};
use stead_core::{Failure, FailureKind};
use stead_incus::Client;
use stead_instance::unit::{
    UnitError, copies, point,
    record::Replica,
    replica::{self, Replicated},
};
use stead_os::chain;
use stead_placement::{Policy, snapshot::InstanceId};
use tokio::sync::watch;

#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub client: &'a Client,
    pub shell: &'a dyn Shell,
    pub policy: &'a Policy,
}

#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error("instance {0} not found")]
    NoInstance(String),
    #[error(transparent)]
    Unit(#[from] UnitError),
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for ReplicationError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoInstance(_) => FailureKind::BadInput,
            Self::Unit(source) => source.failure_kind(),
            Self::Facts(source) => source.failure_kind(),
            Self::Request(e) => e.source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoInstance(_) => {
                Some("name an instance outside the default project as PROJECT/NAME".into())
            }
            Self::Unit(source) => source.hint(),
            Self::Facts(source) => source.hint(),
            Self::Request(e) => e.source.hint(),
        }
    }
}

#[derive(Debug, Default)]
pub struct Report {
    /// The result is `None` for a deletion.
    pub done: Vec<(Step, Option<Replicated>)>,
    pub failed: Vec<(InstanceId, String)>,
}

/// Plans and performs the replication of `names`, or of all instances that are due. The caller holds the cluster lock.
pub async fn replicate(
    request: Request<'_>,
    names: &[String],
    stop: watch::Receiver<bool>,
    on_step: &dyn Fn(&Step),
) -> Result<Report, ReplicationError> {
    point::resume_all(request.client).await.map_err(request_failed("resume the paused instances"))?;
    let Plan { steps, refused } = Box::pin(plan(request, names)).await?;
    let mut report = Report { done: Vec::new(), failed: refused };
    for mut step in steps {
        if *stop.borrow() {
            report.failed.push((step.instance, "the command was interrupted".to_owned()));
            continue;
        }
        on_step(&step);
        let mut result = Box::pin(apply(request, &step)).await;
        // A refresh that cannot work has deleted its base, so that this plan makes a new replica.
        if result.is_err()
            && step.action == Action::Refresh
            && let Ok(mut again) = Box::pin(plan(request, &[step.instance.to_string()])).await
            && let Some(new) = again.steps.pop().filter(|new| new.action == Action::Create)
        {
            on_step(&new);
            (result, step) = (Box::pin(apply(request, &new)).await, new);
        }
        match result {
            Ok(replicated) => report.done.push((step, replicated)),
            Err(error) => report.failed.push((step.instance, chain(&error))),
        }
    }
    Ok(report)
}

async fn apply(request: Request<'_>, step: &Step) -> Result<Option<Replicated>, UnitError> {
    let volumes = Volumes { client: request.client, shell: request.shell };
    let delete = async |is_complete: bool| {
        for Replica { instance, .. } in
            step.obsolete.iter().filter(|old| old.record.point.is_some() == is_complete)
        {
            Box::pin(copies::delete(volumes, instance, &Evidence::Unused)).await?;
        }
        Ok::<_, UnitError>(())
    };
    // A copy that never got a recovery point only takes space.
    delete(false).await?;
    let replicated = match (step.action, &step.current) {
        (Action::Delete, _) => {
            point::delete_except(volumes, &step.unit.disks(), None).await.map(|()| None)?
        }
        (_, Some(current)) => Some(Box::pin(replica::refresh(volumes, &step.unit, current.clone())).await?),
        (_, None) => {
            Some(Box::pin(replica::create(volumes, &step.unit, &step.replica, &step.member.0)).await?)
        }
    };
    delete(true).await?;
    Ok(replicated)
}
