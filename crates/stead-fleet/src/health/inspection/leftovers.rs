//! Reports the volumes that interrupted moves have left, and the instances whose volumes are missing or damaged.

use super::{CONFIRMATION_DELAY, Inspector, NEEDS_SHELL, confirmed_by};
use crate::{
    health::{
        Kind,
        Level::{Critical, Warning},
        Problem,
    },
    instance::{operations::is_busy, temporary::is_temporary_name},
    shell::quote,
    volumes::{Damage, Damaged, Survey, VolumeError, Volumes, choices},
};
use stead_incus::Dialect;
use stead_instance::unit::{names::is_auxiliary, point};
use stead_os::chain;
use stead_placement::snapshot::InstanceId;

const WHAT: &str = "leftover and missing volumes";

impl Inspector<'_> {
    pub(super) async fn leftovers(&self) -> Vec<Problem> {
        if !self.may_check(WHAT) {
            return Vec::new();
        }
        let first = self.search_volumes().await;
        if first.is_empty() {
            return Vec::new();
        }
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        let mut confirmed = Vec::new();
        for (id, problem) in confirmed_by(&first, self.search_volumes().await) {
            // While the engine creates or moves an instance, its volumes come and go.
            let busy = is_busy(self.options.client, &id.project, &id.name);
            if self.attempt("operations", busy).await != Some(true) {
                confirmed.push(problem);
            }
        }
        confirmed
    }

    async fn search_volumes(&self) -> Vec<(InstanceId, Problem)> {
        let volumes = Volumes { client: self.options.client, shell: self.options.shell };
        let Some(survey) = self.attempt(WHAT, volumes.survey(&self.ready)).await else { return Vec::new() };
        for (member, error) in &survey.unsearched {
            match error {
                VolumeError::NoShell(_) => self.skip(WHAT, NEEDS_SHELL),
                other => self.omit(&format!("{WHAT} on {member}"), chain(other), true),
            }
        }
        let damaged = self.attempt("damaged volumes", volumes.damage(&survey)).await.unwrap_or_default();
        let damaged = damaged.into_iter().filter(|Damaged { subject, damage, .. }| match damage {
            // The next replication deletes a damaged recovery point, and restores a replica's disks from its own.
            Damage::SnapshotWithoutFiles(name) | Damage::SnapshotWithoutRecord { name, .. } => {
                !name.starts_with(point::PREFIX) && !is_copy(&subject.name)
            }
            _ => !is_copy(&subject.name),
        });
        let dialect = self.options.client.dialect();
        let mut found = problems(&survey);
        found.extend(damaged.map(|damaged| (damaged.subject.clone(), describe(damaged, dialect))));
        found
    }
}

/// Other checks report the temporary instances of a move, and the copies of a unit.
fn is_copy(name: &str) -> bool {
    is_temporary_name(name) || is_auxiliary(name)
}

fn describe(Damaged { member, subject, damage }: Damaged, dialect: Dialect) -> Problem {
    let (level, text, next) = match damage {
        Damage::NoRecord => (
            Critical,
            format!("has no record of the volume of {subject}, so the engine cannot start or move it"),
            "do not stop it; copy its data out, or restore the database from a backup".to_owned(),
        ),
        Damage::NoFiles => (
            Critical,
            format!("has no files in the volume of {subject}"),
            "restore the instance from a snapshot or a backup".to_owned(),
        ),
        Damage::NoLink(command) => (
            Warning,
            format!("lacks the engine's link to the volume of {subject}, so the engine cannot start it"),
            format!("on {member}, run `{command}`"),
        ),
        Damage::SnapshotWithoutFiles(name) => {
            let arguments = match dialect {
                Dialect::Lxd => format!("delete {}", quote(&format!("{}/{name}", subject.name))),
                _ => format!("snapshot delete {} {}", quote(&subject.name), quote(&name)),
            };
            (
                Warning,
                format!(
                    "has no files for the snapshot {name} of {subject}; restoring it would empty the instance"
                ),
                format!(
                    "delete the snapshot with `{} {arguments} --project {}`",
                    dialect.client(),
                    quote(&subject.project)
                ),
            )
        }
        Damage::SnapshotWithoutRecord { name, path } => (
            Warning,
            format!("has the snapshot {name} of {subject} on disk, but no record of its volume"),
            format!(
                "if the engine still lists the snapshot, do not stop the instance, and restore the database from a backup; \
                 otherwise move {path} elsewhere"
            ),
        ),
        Damage::NoInstance(path) => (
            Warning,
            format!("has a volume of the unknown instance {subject}, in {path}"),
            "if the instance was renamed, rename it back; otherwise import the volume with the engine's recover command, \
             or move it elsewhere"
                .to_owned(),
        ),
        Damage::NoCustomVolume { pool } => (
            Critical,
            format!("has no files for the custom volume {subject} in pool {pool}"),
            "restore the volume from a backup, or delete it".to_owned(),
        ),
    };
    Problem::new(level, Kind::VolumeDamaged, text, next).on(&member.0).about(&subject)
}

fn problems(survey: &Survey) -> Vec<(InstanceId, Problem)> {
    let mut found = Vec::new();
    for (id, member) in survey.missing.iter().filter(|(id, _)| !is_copy(&id.name)) {
        let text = format!("has no volume for its instance {id}");
        let next = "run `stead fleet repair`, which lists the leftovers that may have its data; if there are none, \
                    restore the instance from a backup";
        found.push((
            id.clone(),
            Problem::new(Critical, Kind::VolumeMissing, text, next).on(&member.0).about(id),
        ));
    }
    for leftover in &survey.leftovers {
        let id = &leftover.instance;
        let text = format!("has {}", leftover.describe());
        let next = format!(
            "if no command is still moving it, run `stead fleet repair`, which deletes it only if it is redundant; {}",
            choices(&leftover.name(), leftover.can_be_put_back(), "")
        );
        found.push((
            id.clone(),
            Problem::new(Warning, Kind::LeftoverVolume, text, next).on(&leftover.member.0).about(id),
        ));
    }
    found
}
