//! Creates and removes the clusters of a test. Their names start with a prefix of the test, so no other cluster is touched.

use super::{Journal, Shell};
use crate::Experiment;
use std::{collections::BTreeSet, io, time::Duration};
use stead_cluster::{
    Cluster, ClusterError, Events, Host, Layout, LockedCluster,
    error::{MemoryProblem, RequestError, SnapshotProblem},
    up,
};
use stead_core::{ClusterName, Failure, names::NameError};
use stead_operations::snapshot::{self, Contents, Existing, Keys, Restoration, SnapshotName};
use stead_os::{chain, poll::Poller};

/// How long the work of an interrupted step may keep a cluster's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Clusters<'a> {
    pub host: &'a Host,
    pub experiment: &'a Experiment,
    pub prefix: String,
}

/// Why a test's cluster or snapshot could not be created or removed. Each message is complete, with its causes and its
/// hint, because it goes into the report.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LifecycleError {
    #[error("{}", with_hint(.0))]
    Cluster(#[from] ClusterError),
    /// The error's hint is left out, because it is about a cluster that is about to be deleted.
    #[error("{}\nhint: the report has the nodes' logs, and --keep keeps the cluster", chain(.0))]
    Start(ClusterError),
    #[error("{}", chain(.0))]
    Shell(ClusterError),
    #[error("{command}: {reason}")]
    SetupCommand { command: String, reason: String },
    #[error("cannot enter the cluster's network: {0}")]
    Network(io::Error),
    #[error("cannot remove cluster {name}: {}", chain(&**error))]
    Remove { name: ClusterName, error: Box<ClusterError> },
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("{0}")]
    Runtime(io::Error),
    #[error("{}", one_per_line(.0))]
    Several(Vec<LifecycleError>),
}

fn with_hint(error: &ClusterError) -> String {
    match error.hint() {
        Some(hint) => format!("{}\nhint: {hint}", chain(error)),
        None => chain(error),
    }
}

fn one_per_line(errors: &[LifecycleError]) -> String {
    let lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

/// Returns whether a snapshot was refused only because of the cluster's backend or mounts, which needs no warning.
fn file_rules_out_memory(error: &RequestError) -> bool {
    let RequestError::Snapshot { problem, .. } = error else { return false };
    matches!(problem, SnapshotProblem::Memory(MemoryProblem::Backend(..) | MemoryProblem::Mounts(_)))
}

impl Clusters<'_> {
    pub fn name(&self, suffix: &str) -> Result<ClusterName, NameError> {
        ClusterName::new(format!("{}-{suffix}", self.prefix))
    }

    /// Returns the snapshot from which runs start. Without set-up steps, a new cluster is as fast as a copy. A cluster on
    /// a remote cannot be captured, so each of its runs repeats the steps.
    pub fn snapshot(&self) -> Option<SnapshotName> {
        let Experiment { scenario, cluster, .. } = self.experiment;
        if scenario.setup.is_empty() || cluster.spec.machine.remote.is_some() {
            return None;
        }
        self.prefix.parse().ok()
    }

    async fn lock(&self, name: &ClusterName) -> Result<LockedCluster, ClusterError> {
        let poller = Poller::new(LOCK_TIMEOUT, LOCK_POLL_INTERVAL);
        loop {
            match Cluster::inspect(self.host, name)?.lock(&Events::none()).await {
                Err(ClusterError::Busy(_)) if poller.wait().await => {}
                result => return result,
            }
        }
    }

    /// Creates a cluster from the cluster file, and runs the set-up steps.
    async fn create(&self, name: &ClusterName, journal: &Journal<'_>) -> Result<(), LifecycleError> {
        let request = self.experiment.request(name);
        journal.step(&format!("creating cluster {name}"));
        let created =
            journal.with_warnings(async |events| up::up(&self.lock(name).await?, request, events).await);
        created.await.map_err(|error| self.start_error(error))?;
        for command in &self.experiment.scenario.setup {
            journal.step(&format!("running {}", command.run));
            let shell =
                Shell::new(self.host, self.experiment, name, 0).await.map_err(LifecycleError::Shell)?;
            if let Err(failure) = shell.run(command, journal).await {
                return Err(LifecycleError::SetupCommand {
                    command: command.run.clone(),
                    reason: failure.reason,
                });
            }
        }
        Ok(())
    }

    /// Takes the snapshot from a new cluster with this name.
    pub async fn capture(
        &self,
        name: &ClusterName,
        snapshot: &SnapshotName,
        journal: &Journal<'_>,
    ) -> Result<(), LifecycleError> {
        self.create(name, journal).await?;
        journal.step("taking a snapshot");
        let captured = journal.with_warnings(async |events| {
            let cluster = self.lock(name).await?;
            let take = async |contents| {
                Box::pin(snapshot::capture(&cluster, snapshot, contents, events)).await?.snapshot
            };
            match take(Contents::DisksAndMemory).await {
                Err(ClusterError::Request(e)) if file_rules_out_memory(&e) => {}
                Err(e) => journal.step(&format!("warning: taking a snapshot without memory: {}", chain(&e))),
                taken => return taken,
            }
            take(Contents::Disks).await
        });
        captured.await?;
        Ok(())
    }

    /// Starts the cluster of one run.
    pub async fn start(&self, name: &ClusterName, journal: &Journal<'_>) -> Result<(), LifecycleError> {
        let Some(snapshot) = self.snapshot() else { return self.create(name, journal).await };
        journal.step(&format!("creating cluster {name} from the snapshot, whose keys it shares"));
        let started = journal.with_warnings(async |events| {
            let cluster = self.lock(name).await?;
            Restoration::plan(&cluster, &snapshot, Existing::Keep, Keys::Shared)
                .await?
                .apply(&cluster, events)
                .await?;
            up::resume(&cluster, events).await
        });
        started.await.map_err(|error| self.start_error(error))?;
        Ok(())
    }

    pub async fn remove(&self, name: &ClusterName) -> Result<(), LifecycleError> {
        let removed = async { Box::pin(up::roll_back(&self.lock(name).await?, &Events::none())).await };
        removed.await.map_err(|error| LifecycleError::Remove { name: name.clone(), error: Box::new(error) })
    }

    /// Removes all clusters of this test except `kept`. Continues after errors.
    pub async fn remove_all(&self, kept: Option<&ClusterName>) -> Result<(), LifecycleError> {
        let mut names = BTreeSet::from_iter(self.host.clusters()?);
        // A killed test can leave a lock without a cluster.
        names.extend(Layout::list_locks(&self.host.user_dir)?);

        let prefix = format!("{}-", self.prefix);
        names.retain(|name| name.as_str().starts_with(&prefix) && Some(name) != kept);

        let mut errors = Vec::new();
        for name in &names {
            if let Err(error) = self.remove(name).await {
                errors.push(error);
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(LifecycleError::Several(errors)) }
    }

    pub fn remove_snapshot(&self) -> Result<(), LifecycleError> {
        let names = snapshot::names(self.host)?;
        if let Some(name) = names.iter().find(|name| name.as_str() == self.prefix) {
            snapshot::remove(self.host, name)?;
        }
        Ok(())
    }

    /// A hint is only text, so the cluster's name in it is the only sign that it needs the cluster.
    fn start_error(&self, error: ClusterError) -> LifecycleError {
        let hint_names_cluster = error.hint().is_some_and(|hint| hint.contains(&self.prefix));
        if hint_names_cluster { LifecycleError::Start(error) } else { LifecycleError::Cluster(error) }
    }
}
