//! Removes what interrupted moves have left in a cluster, as far as there is evidence that it is not needed.
//!
//! The engine refuses to move an instance to a member that has a volume of its name, and its API cannot delete such a
//! volume (cmd/incusd/storage_volumes.go). A repair therefore needs shell access. [`crate::volumes`] does the work.

use super::{
    copies,
    transfer_dirs::{self, TransferDir},
};
use crate::{
    deletion::Evidence,
    instance::id_of,
    observe::Facts,
    rebalance::{
        journal::{Entry, Journal, JournalError, JournalState},
        now_s,
    },
    volumes::{Command, Leftover, Survey, VolumeError, Volumes},
};
use jiff::ZonedDateTime;
use std::path::Path;
use stead_core::{Failure, FailureKind};
use stead_incus::types::Instance;
use stead_instance::unit::{UnitError, promotion};
use stead_placement::snapshot::{Constraint, InstanceId, MemberName};

/// What the user asks for.
#[derive(Debug, Clone, Copy)]
pub enum Task<'a> {
    /// Remove the redundant leftovers of these instances (`NAME` or `PROJECT/NAME`), or of all if there are none.
    Remove(&'a [String]),
    /// Delete the leftover `MEMBER:PATH`, whatever it contains.
    Discard(&'a str),
    /// Make the leftover `MEMBER:PATH` its instance's volume, then remove that instance's redundant leftovers.
    PutBack(&'a str),
}

#[derive(Debug)]
pub enum Outcome {
    /// This is a dry run.
    Listed,
    Removed(Evidence),
    PutBack {
        instance: InstanceId,
        missing_snapshots: Vec<String>,
    },
    /// A replica has become this instance.
    Promoted(InstanceId),
    Kept(VolumeError),
}

/// A leftover volume or transfer directory, and what has become of it.
#[derive(Debug)]
pub struct Finding {
    pub description: String,
    pub member: MemberName,
    /// `MEMBER:PATH`.
    pub name: String,
    pub can_be_put_back: bool,
    /// The commands that remove it when run on `member`, without any safety checks.
    pub commands: Vec<Command>,
    pub outcome: Outcome,
}

#[derive(Debug, Default)]
pub struct Report {
    pub findings: Vec<Finding>,
    /// An error for each member with shell access that could not be searched.
    pub unsearched: Vec<VolumeError>,
    /// Whether the disks of some members were not searched, because there is no shell access to them.
    pub lacks_shell: bool,
    /// The names in the task that match neither an instance nor a leftover.
    pub unknown_names: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Unit(#[from] UnitError),
}

impl Failure for RepairError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Journal(source) => source.failure_kind(),
            Self::Volume(source) => source.failure_kind(),
            Self::Unit(source) => source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Journal(source) => source.hint(),
            Self::Volume(source) => source.hint(),
            Self::Unit(source) => source.hint(),
        }
    }
}

/// Performs `task`. A leftover that is kept is listed in the report, and is not an error.
pub async fn repair(
    volumes: Volumes<'_>,
    facts: &Facts,
    journals: &Path,
    task: Task<'_>,
    dry_run: bool,
) -> Result<Report, RepairError> {
    // Locking the journal prevents a concurrent rebalance, which might be using these volumes.
    let (journal, past) = Journal::open(journals, &facts.fingerprint)?;
    let mut run = Run { volumes, facts, journal, dry_run, report: Report::default() };
    // Until then, the files of a diverged original look like a leftover of the instance that has replaced it.
    for instance in facts.instances.iter().filter(|i| !dry_run && volumes.shell.reaches(&i.location)) {
        Box::pin(promotion::finish_diverged(volumes, instance, &facts.instances)).await?;
    }
    if let Task::Discard(name) | Task::PutBack(name) = task
        && let Some(copy) = copies::find(&facts.instances, name)
    {
        Box::pin(run.settle_copy(copy, name, matches!(task, Task::PutBack(_)))).await?;
        return Ok(run.report);
    }
    let survey = run.survey(&past).await?;
    match task {
        Task::Remove(names) => {
            let is_named = |id: &InstanceId| names.iter().any(|name| id.is_named(name));
            let of_leftovers = survey.leftovers.iter().map(|leftover| leftover.instance.clone());
            let known: Vec<InstanceId> = facts.instances.iter().map(id_of).chain(of_leftovers).collect();
            let is_unknown = |name: &&String| !known.iter().any(|id| id.is_named(name));
            run.report.unknown_names = names.iter().filter(is_unknown).cloned().collect();
            run.remove_redundant(&survey, |id| names.is_empty() || is_named(id)).await?;
            if names.is_empty() {
                for dir in run.transfer_dirs().await {
                    run.remove_transfer_dir(&dir, prove_unused(&dir, &survey)).await;
                }
            }
        }
        Task::Discard(name) => run.discard(&survey, name.trim_end_matches('/')).await?,
        Task::PutBack(name) => run.put_back(&survey, name.trim_end_matches('/')).await?,
    }
    Ok(run.report)
}

/// The engine renames a received volume into place. If a power cut has undone that, the instance's data is still in the
/// transfer directory.
fn prove_unused(dir: &TransferDir, survey: &Survey) -> Result<Evidence, VolumeError> {
    let reason = match survey.missing.iter().find(|(_, member)| **member == dir.member) {
        Some((instance, _)) => format!("{instance} has no volume on {}, so its data may be here", dir.member),
        None if survey.is_searched(&dir.member) => return Ok(Evidence::Unused),
        None => format!("the volumes on {} could not be listed", dir.member),
    };
    Err(VolumeError::MayBeNeeded(reason))
}

struct Run<'a> {
    volumes: Volumes<'a>,
    facts: &'a Facts,
    journal: Journal,
    dry_run: bool,
    report: Report,
}

impl Run<'_> {
    /// Searches the members, and adds the volumes that only a rejected move has revealed.
    async fn survey(&mut self, past: &JournalState) -> Result<Survey, VolumeError> {
        let mut survey = self.volumes.survey(&self.facts.responding()).await?;
        let errors = survey.unsearched.drain(..).map(|(_, error)| error);
        let (without_shell, failed): (Vec<_>, _) =
            errors.partition(|error| matches!(error, VolumeError::NoShell(_)));
        self.report.lacks_shell = !without_shell.is_empty();
        self.report.unsearched = failed;
        for rejection in &past.rejections {
            let Constraint::LeftOver(pool) = &rejection.constraint else { continue };
            let pool = self.facts.resources.pools.iter().find(|known| known.name == pool.0);
            let instance = self.facts.instances.iter().find(|i| id_of(i) == rejection.instance);
            let instance = instance.filter(|i| i.location != rejection.member.0);
            if let Some((instance, pool)) = instance.zip(pool) {
                survey.add(self.volumes.client.dialect(), instance, &rejection.member, pool, false);
            }
        }
        survey.leftovers.sort();
        Ok(survey)
    }

    async fn settle_copy(&mut self, copy: &Instance, name: &str, is_put_back: bool) -> Result<(), UnitError> {
        let (volumes, dry_run) = (self.volumes, self.dry_run);
        volumes.host(&copy.location).await?;
        let outcome = match is_put_back {
            true => Outcome::Promoted(copies::put_back(volumes, copy, &self.facts.instances, dry_run).await?),
            false => {
                copies::discard(volumes, copy, dry_run).await.map(|()| Outcome::Removed(Evidence::Named))?
            }
        };
        self.report.findings.push(Finding {
            description: format!("{} has {} with its volumes", copy.location, id_of(copy)),
            member: copy.location.as_str().into(),
            name: name.to_owned(),
            can_be_put_back: false,
            commands: Vec::new(),
            outcome: if dry_run { Outcome::Listed } else { outcome },
        });
        Ok(())
    }

    async fn transfer_dirs(&mut self) -> Vec<TransferDir> {
        let btrfs = self.facts.resources.pools.iter().filter(|pool| pool.driver == "btrfs");
        let pools: Vec<&str> = btrfs.map(|pool| pool.name.as_str()).collect();
        let mut found = Vec::new();
        for member in self.facts.responding().into_iter().filter(|_| !pools.is_empty()) {
            // The survey has already reported a member that cannot be searched.
            found.extend(transfer_dirs::find(self.volumes, member, &pools).await.unwrap_or_default());
        }
        found
    }

    async fn remove_redundant(
        &mut self,
        survey: &Survey,
        is_selected: impl Fn(&InstanceId) -> bool,
    ) -> Result<(), JournalError> {
        for leftover in survey.leftovers.iter().filter(|leftover| is_selected(&leftover.instance)) {
            if self.dry_run {
                self.note(leftover, Outcome::Listed);
                continue;
            }
            match self.volumes.prove_redundant(leftover, &survey.leftovers).await {
                Ok(evidence) => self.remove(leftover, evidence).await?,
                Err(error) => self.note(leftover, Outcome::Kept(error)),
            }
        }
        Ok(())
    }

    async fn remove(&mut self, leftover: &Leftover, evidence: Evidence) -> Result<(), JournalError> {
        if let Err(error) = self.volumes.remove(leftover, &evidence).await {
            self.note(leftover, Outcome::Kept(error));
            return Ok(());
        }
        self.note(leftover, Outcome::Removed(evidence));
        if !leftover.path.is_in_place() {
            return Ok(());
        }
        let instance = leftover.instance.clone();
        self.journal.write(&Entry::Cleared {
            instance,
            member: leftover.member.clone(),
            at_s: now_s(&ZonedDateTime::now),
        })
    }

    async fn remove_transfer_dir(&mut self, dir: &TransferDir, evidence: Result<Evidence, VolumeError>) {
        let volumes = self.volumes;
        let removal = async {
            let evidence = evidence?;
            volumes.host(&dir.member.0).await?.delete_transfer_dir(&dir.path, &evidence).await?;
            Ok(evidence)
        };
        let outcome = match self.dry_run {
            true => Outcome::Listed,
            false => removal.await.map_or_else(Outcome::Kept, Outcome::Removed),
        };
        self.report.findings.push(Finding {
            description: dir.to_string(),
            member: dir.member.clone(),
            name: dir.name(),
            can_be_put_back: false,
            commands: dir.removal_commands(),
            outcome,
        });
    }

    async fn discard(&mut self, survey: &Survey, name: &str) -> Result<(), RepairError> {
        if let Some(dir) = self.transfer_dirs().await.iter().find(|dir| dir.name() == name) {
            self.remove_transfer_dir(dir, Ok(Evidence::Named)).await;
            return Ok(());
        }
        let leftover = self.named(survey, name)?;
        if self.dry_run {
            self.note(leftover, Outcome::Listed);
            return Ok(());
        }
        Ok(self.remove(leftover, Evidence::Named).await?)
    }

    async fn put_back(&mut self, survey: &Survey, name: &str) -> Result<(), RepairError> {
        let leftover = self.named(survey, name)?;
        if self.dry_run {
            self.volumes.preview_put_back(leftover).await?;
            self.note(leftover, Outcome::Listed);
            return Ok(());
        }
        let missing_snapshots = self.volumes.put_back(leftover).await?;
        self.note(leftover, Outcome::PutBack { instance: leftover.instance.clone(), missing_snapshots });
        // The copies can be compared only until the instance starts.
        let survey = self.survey(&JournalState::default()).await?;
        Ok(self.remove_redundant(&survey, |id| *id == leftover.instance).await?)
    }

    fn named<'s>(&mut self, survey: &'s Survey, name: &str) -> Result<&'s Leftover, VolumeError> {
        if let Some(leftover) = survey.leftovers.iter().find(|leftover| leftover.name() == name) {
            return Ok(leftover);
        }
        let member =
            self.facts.responding().into_iter().find(|member| name.starts_with(&format!("{member}:")));
        Err(match member {
            Some(member) if !self.volumes.shell.reaches(member) => VolumeError::NoShell(member.into()),
            _ => self.report.unsearched.pop().unwrap_or_else(|| VolumeError::NotFound(name.to_owned())),
        })
    }

    fn note(&mut self, leftover: &Leftover, outcome: Outcome) {
        self.report.findings.push(Finding {
            description: leftover.to_string(),
            member: leftover.member.clone(),
            name: leftover.name(),
            can_be_put_back: leftover.can_be_put_back(),
            commands: leftover.removal_commands(self.volumes.client.dialect()),
            outcome,
        });
    }
}
