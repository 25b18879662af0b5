//! The commands that a restore runs on the members' hosts. `apply` decides when each of them runs.
//!
//! Stopping a daemon is not enough, because its host starts it again after a power cut. It would then write to the
//! database that is being replaced, or form a cluster with members that have the other database. So a stopped daemon is
//! also fenced: `database/patch.local.sql` gets a statement that fails. Both engines run that file before they open the
//! cluster's database, and exit if it fails.

use super::{Backup, RestoreError};
use crate::{
    daemon::{Daemon, detect_all},
    database::hosts::{Host, known_members},
    shell::{Shell, ShellError, to_argv},
};
use futures_util::future::{join_all, try_join_all};
use sha2::{Digest, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::Path,
};
use stead_os::PathContext;
use stead_placement::snapshot::MemberName;

const DISCARD_SCRIPT: &str = r#"rm -rf "$STEAD_ENGINE_DIR/stead-restore""#;
/// Extracts the path `$1` from the archive on stdin into the staging directory.
const UNPACK_SCRIPT: &str =
    r#"umask 077; cd "$STEAD_ENGINE_DIR" && mkdir -p stead-restore && tar -C stead-restore -xzf - "$1""#;
/// Stages the member's current local database, for a member that has no archive.
const KEEP_LOCAL_SCRIPT: &str = r#"cd "$STEAD_ENGINE_DIR" && cp -a database/local.db stead-restore/database/ ||
{ echo "this member needs a backup that has its archive, because its local database is unreadable" >&2; exit 1; }"#;
/// Stages the SQL on stdin, whose SHA-256 digest is `$1`. A daemon runs this file before it reads any instance. The sync
/// covers everything that is staged.
const PATCH_SCRIPT: &str = r#"umask 077; cd "$STEAD_ENGINE_DIR/stead-restore/database" && cat >patch.global.sql &&
[ "$(sha256sum <patch.global.sql)" = "$1  -" ] && sync -f ."#;

/// The daemon's log shows the name of this missing table.
const FENCE: &str = "SELECT * FROM [rerun stead fleet restore-database, which has not finished];";
/// Writes the fence `$1`, and runs the remaining arguments. One command does both, so that a killed restore leaves no
/// daemon that runs but cannot restart. The file is renamed into place, because a daemon deletes an empty one.
const FENCE_SCRIPT: &str = r#"(umask 077; cd "$STEAD_ENGINE_DIR" && mkdir -p database && cd database || exit
if [ -s patch.local.sql ] && [ "$(cat patch.local.sql)" != "$1" ]; then
  echo "$PWD/patch.local.sql has queued SQL; restart the daemon or remove the file" >&2; exit 1
fi
echo "$1" >stead-fence && sync -f . && mv stead-fence patch.local.sql && sync -f .) && shift && exec "$@""#;
/// Removes the fence `$1`, and runs the remaining arguments.
const UNFENCE_SCRIPT: &str = r#"file=$STEAD_ENGINE_DIR/database/patch.local.sql
if [ "$(cat "$file" 2>/dev/null)" = "$1" ]; then rm "$file" && sync -f "${file%/*}" || exit; fi; shift; exec "$@""#;

/// Keeps the database in `database.$1`, and puts the staged one in its place. The directory itself stays, with the fence.
/// A rerun can follow an interruption at any line: the local database is never missing, and the patch arrives first.
const SWAP_SCRIPT: &str = r#"set -e; cd "$STEAD_ENGINE_DIR"; old=database.$1; new=stead-restore/database
mkdir -m 700 "$old"
for file in local.db patch.global.sql; do [ ! -e "database/$file" ] || cp -a "database/$file" "$old"; done
sync -f "$old"
mv "$new/patch.global.sql" database
for file in global local.db-journal local.db-wal local.db-shm; do [ ! -e "database/$file" ] || mv "database/$file" "$old"; done
mv -T "$new/global" database/global
mv "$new/local.db" database
rmdir "$new" stead-restore
sync -f database"#;

/// The members that a backup lists, each with its daemon.
pub(super) struct Members<'a> {
    shell: &'a dyn Shell,
    pub daemons: BTreeMap<MemberName, Daemon>,
    /// The members that no other member lists any more. They have no daemon here.
    pub removed: BTreeSet<MemberName>,
}

/// The evidence that no member's daemon runs or can start.
pub(super) struct Fenced<'a>(&'a Members<'a>);

impl<'a> Members<'a> {
    /// `removed` are the members that an interrupted restore has found to be removed.
    pub async fn detect(
        shell: &'a dyn Shell,
        backup: &Backup,
        removed: &BTreeSet<MemberName>,
    ) -> Result<Self, RestoreError> {
        let found =
            detect_all(shell, backup.members().iter().filter(|member| !removed.contains(member))).await;
        let reached = found.iter().filter(|(_, daemon)| daemon.is_ok());
        let lists = join_all(
            reached.map(async |(member, _)| Some((member.clone(), known_members(shell, &member.0).await?))),
        );
        let lists = Vec::from_iter(lists.await.into_iter().flatten());
        let mut members = Self { shell, daemons: BTreeMap::new(), removed: removed.clone() };
        for (member, daemon) in found {
            let others =
                Vec::from_iter(lists.iter().filter(|(other, _)| *other != member).flat_map(|(_, list)| list));
            // A member that has only just joined is listed without its name.
            if !others.is_empty()
                && others.iter().all(|known| !known.name.is_empty() && known.name != member.0)
            {
                members.removed.insert(member);
            } else {
                let daemon =
                    daemon.map_err(|reason| RestoreError::Member { member: member.clone(), reason })?;
                members.daemons.insert(member, daemon);
            }
        }
        Ok(members)
    }

    /// Removes the members again that the restored database has brought back.
    pub async fn remove_again(&self) -> Result<(), RestoreError> {
        let Some((member, daemon)) = self.daemons.first_key_value() else { return Ok(()) };
        for removed in &self.removed {
            self.run(member, "remove a former member again", &daemon.force_remove(removed)).await?;
        }
        Ok(())
    }

    pub async fn inspect(&self) -> Result<BTreeMap<MemberName, Host>, RestoreError> {
        let inspections = self.daemons.iter().map(async |(member, daemon)| {
            let host = Host::inspect(self.shell, &member.0, daemon).await;
            host.map(|host| (member.clone(), host)).map_err(failed("list the instances", member))
        });
        Ok(try_join_all(inspections).await?.into_iter().collect())
    }

    pub async fn discard_staged(&self) -> Result<(), RestoreError> {
        self.on_all("remove the staged files", |_| script(DISCARD_SCRIPT, "")).await
    }

    /// Unpacks the backup beside each member's database. All members get the same raft log, so that the cluster starts
    /// with exactly the database that the plan was made for.
    pub async fn stage(&self, backup: &Backup) -> Result<(), RestoreError> {
        const ACTION: &str = "unpack the backup";
        let stagings = self.daemons.keys().map(async |member| {
            let unpack = async |archive: &Path, path: &str| {
                self.upload(member, ACTION, &script(UNPACK_SCRIPT, path), archive).await
            };
            unpack(&backup.newest, "database/global").await?;
            match backup.manifest.members.get(member) {
                Some(archive) => unpack(&backup.dir.join(&archive.file), "database/local.db").await,
                None => self.run(member, ACTION, &script(KEEP_LOCAL_SCRIPT, "")).await,
            }
        });
        try_join_all(stagings).await.map(drop)
    }

    /// Stages the SQL that adjusts the backup. `file` contains `sql`.
    pub async fn stage_patch(&self, sql: &str, file: &Path) -> Result<(), RestoreError> {
        let argv = script(PATCH_SCRIPT, &stead_os::hex(&Sha256::digest(sql)));
        let uploads = self.daemons.keys().map(|member| self.upload(member, "adjust the backup", &argv, file));
        try_join_all(uploads).await.map(drop)
    }

    /// Stops the daemons, so that they stay stopped even after a reboot.
    pub async fn fence(&self) -> Result<Fenced<'_>, RestoreError> {
        let command = |daemon: &Daemon| [script(FENCE_SCRIPT, FENCE), daemon.stop_if_running()].concat();
        self.on_all("stop the daemon", command).await?;
        Ok(Fenced(self))
    }

    /// Undoes [`Self::fence`]. Either all members or none must have been swapped.
    pub async fn start(&self) -> Result<(), RestoreError> {
        let command =
            |daemon: &Daemon| [script(UNFENCE_SCRIPT, FENCE), daemon.start_in_background()].concat();
        self.on_all("start the daemon", command).await
    }

    pub async fn run(
        &self,
        member: &MemberName,
        action: &'static str,
        argv: &[String],
    ) -> Result<(), RestoreError> {
        let output = self.shell.run(&member.0, argv).await;
        output.and_then(|output| output.check()).map_err(failed(action, member))
    }

    async fn upload(
        &self,
        member: &MemberName,
        action: &'static str,
        argv: &[String],
        file: &Path,
    ) -> Result<(), RestoreError> {
        let output = self.shell.run_from_file(&member.0, argv, File::open(file).at("read", file)?).await;
        output.and_then(|output| output.check()).map_err(failed(action, member))
    }

    /// Runs a command on all members in parallel. A failure on one member does not cancel the others.
    async fn on_all(
        &self,
        action: &'static str,
        command: impl Fn(&Daemon) -> Vec<String>,
    ) -> Result<(), RestoreError> {
        let runs = self
            .daemons
            .iter()
            .map(async |(member, daemon)| self.run(member, action, &command(daemon)).await);
        join_all(runs).await.into_iter().collect()
    }
}

impl Fenced<'_> {
    /// Replaces a member's database with the staged one. The old one is kept as `database.SUFFIX`.
    pub async fn swap(&self, member: &MemberName, suffix: &str) -> Result<(), RestoreError> {
        self.0.run(member, "replace the database", &script(SWAP_SCRIPT, suffix)).await
    }
}

fn script(text: &str, argument: &str) -> Vec<String> {
    to_argv(&["sh", "-c", text, "sh", argument])
}

fn failed(action: &'static str, member: &MemberName) -> impl FnOnce(ShellError) -> RestoreError {
    move |reason| RestoreError::Command { action, member: member.clone(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, process::Command};

    #[test]
    fn the_fence_never_replaces_or_removes_an_operators_sql() {
        let engine = tempfile::tempdir().unwrap();
        let file = engine.path().join("database/patch.local.sql");
        let succeeds = |text: &str| {
            // A sync of the whole filesystem can take long.
            let argv = script(&format!("sync() {{ :; }}; {text}"), FENCE);
            let mut command = Command::new(&argv[0]);
            command.args(&argv[1..]).arg("true").env("STEAD_ENGINE_DIR", engine.path());
            command.output().unwrap().status.success()
        };
        assert!(succeeds(FENCE_SCRIPT) && succeeds(FENCE_SCRIPT) && file.exists());
        assert!(succeeds(UNFENCE_SCRIPT) && !file.exists());
        fs::write(&file, "DELETE FROM config;").unwrap();
        assert!(!succeeds(FENCE_SCRIPT) && succeeds(UNFENCE_SCRIPT));
        assert_eq!(fs::read_to_string(&file).unwrap(), "DELETE FROM config;");
    }
}
