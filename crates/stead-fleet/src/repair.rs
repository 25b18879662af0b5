//! Left-over volumes of moves that were cut short: found, explained, and removed where programs can be run.
//!
//! A move that loses its target's daemon or link in the middle may leave a volume there, in the engine's database, on its
//! disk, or both; from then on the engine refuses that instance on that member. The engine's API deletes no volume of an
//! instance (cmd/incusd/storage_volumes.go), so this needs a way to run programs on the member.
//!
//! A daemon that is killed while it sends or receives a volume also leaves the folder in which it did that.
//!
//! Nothing is deleted that may be an instance: the program must run on the member that is meant, whose pool must not be another
//! member's too; the volume is renamed, the instance is looked up once more, and only then the volume is deleted.
//!
//! Owns what is left over, and the steps that remove it. Does not own how programs are run.

use crate::{
    facts::{Facts, FactsError},
    ground::project_of,
    journal::Past,
    shell::{Ran, Shell, typed},
    size::{snapshots_path, volume_path},
    snapshot::id_of,
};
use std::{fmt, time::Duration};
use stead_incus::{
    Client, Dialect, Error, copies,
    types::{Instance, Server},
};
use stead_model::{Failure, FailureKind};
use stead_placement::snapshot::{Bar, InstanceId, MemberName, PoolName};

/// What the engine's program for SQL says while another member writes to the database. Its API waits by itself.
const LOCKED: &str = "database is locked";
/// Pause before a locked database is asked again.
const LOCKED_PAUSE: Duration = Duration::from_millis(200);
/// Attempts on a locked database: half a minute.
const LOCKED_TRIES: u32 = 150;

/// A volume that belongs to no instance on its member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeftOver {
    /// The instance whose name it has.
    pub instance: InstanceId,
    /// The member that the instance is on.
    pub at: MemberName,
    /// The member that the volume is on.
    pub member: MemberName,
    /// Its pool.
    pub pool: PoolName,
    /// The pool's driver.
    pub driver: String,
    /// Whether the engine's database has it.
    pub recorded: bool,
    /// Where it is on the disk, if anything is there.
    pub path: String,
    /// The command that removes its record.
    pub forget: Command,
}

impl LeftOver {
    /// The commands that remove it, as typed on its member: from the disk, unless its driver keeps volumes outside of the file
    /// system, then from the database.
    pub fn remedy(&self) -> Vec<Command> {
        let mut all = self.keeps().map_or_else(|_| Vec::new(), |keeps| keeps.removal(&self.path));
        all.extend(self.recorded.then(|| self.forget.clone()));
        all
    }

    fn keeps(&self) -> Result<Keeps, RepairError> {
        match self.driver.as_str() {
            "btrfs" => Ok(Keeps::Subvolumes),
            "dir" => Ok(Keeps::Directories),
            driver => Err(RepairError::Driver { pool: self.pool.clone(), driver: driver.to_owned() }),
        }
    }
}

impl fmt::Display for LeftOver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { instance, at, member, pool, recorded, .. } = self;
        let known = match recorded {
            true => "the engine still has a record of",
            false => "the engine refused, because there may be",
        };
        write!(f, "{instance} is on {at}, but on {member} {known} a volume of its name in pool {pool}")
    }
}

/// How a driver keeps a volume in the file system of its member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keeps {
    Subvolumes,
    Directories,
}

impl Keeps {
    /// The commands that delete the volume at `path` and its snapshots.
    fn removal(self, path: &str) -> Vec<Command> {
        let snapshots = snapshots_path(path);
        let mut commands = Vec::new();
        if self == Self::Subvolumes {
            // A read-only subvolume is not removed as a directory is; what is no subvolume is.
            let each =
                ["-mindepth", "1", "-maxdepth", "1", "-exec", "btrfs", "subvolume", "delete", "{}", "+"];
            let of_snapshots = Command::new(&[&["find", &snapshots][..], &each].concat());
            commands.push(Command { may_fail: true, ..of_snapshots });
            commands
                .push(Command { may_fail: true, ..Command::new(&["btrfs", "subvolume", "delete", path]) });
        }
        commands.push(Command::new(&["rm", "-rf", "--", &snapshots, path]));
        commands
    }
}

/// A folder that a member's daemon had made for a copy in progress when it was killed ([`copies`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remnant {
    /// The member that it is on.
    pub member: MemberName,
    /// The folder.
    pub path: String,
}

impl Remnant {
    /// The commands that remove it, as typed on its member.
    pub fn remedy(&self) -> [Command; 2] {
        copies::removal(&self.path).map(|argv| Command::new(&argv))
    }
}

impl fmt::Display for Remnant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} is left of a copy whose daemon was killed", self.member, self.path)
    }
}

/// The command that lists folders of copies that were begun before the present daemon was: each daemon makes the socket of its
/// guests' API when it starts.
fn find_remnants(dialect: Dialect, pools: &[&str]) -> Command {
    let directory = dialect.facts().directory;
    let socket = match dialect {
        Dialect::Incus => "guestapi/sock",
        Dialect::Lxd => "devlxd/sock",
    };
    let folders: Vec<String> = pools
        .iter()
        .flat_map(|pool| copies::PARENTS.map(|folder| format!("{directory}/storage-pools/{pool}/{folder}")))
        .collect();
    let mut argv = vec!["find"];
    argv.extend(folders.iter().map(String::as_str));
    let socket = format!("{directory}/{socket}");
    argv.extend(["-mindepth", "1", "-maxdepth", "1", "-type", "d", "-name", "migration.*", "!", "-newer"]);
    argv.push(&socket);
    // A pool need not have every folder.
    Command { may_fail: true, ..Command::new(&argv) }
}

/// Folders of copies whose daemon was killed, on the members that answer and where programs can be run.
///
/// # Errors
/// [`RepairError`], for each member that could not be searched.
pub async fn remnants(client: &Client, shell: &dyn Shell, facts: &Facts) -> (Vec<Remnant>, Vec<RepairError>) {
    let pools: Vec<&str> =
        facts.ground.pools.iter().filter(|p| p.driver == "btrfs").map(|p| p.name.as_str()).collect();
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for member in facts.members.iter().filter(|m| m.answers() && !pools.is_empty()) {
        let name = MemberName(member.member.server_name.clone());
        if !shell.reaches(&name.0) {
            continue;
        }
        let listed = async {
            let on = On::member(shell, &name, client.dialect(), &facts.fingerprint).await?;
            on.run(&find_remnants(client.dialect(), &pools)).await
        };
        match listed.await {
            Ok(ran) => found.extend(
                ran.stdout
                    .lines()
                    .filter(|path| copies::is_of_a_copy(path))
                    .map(|path| Remnant { member: name.clone(), path: path.to_owned() }),
            ),
            Err(error) => errors.push(error),
        }
    }
    (found, errors)
}

/// Removes such a folder, unless something in it is mounted.
///
/// # Errors
/// [`RepairError`].
pub async fn sweep(
    client: &Client,
    shell: &dyn Shell,
    cluster: &str,
    remnant: &Remnant,
) -> Result<(), RepairError> {
    let on = On::member(shell, &remnant.member, client.dialect(), cluster).await?;
    let mounted = Command { may_fail: true, ..Command::new(&["grep", "-F", &remnant.path, "/proc/mounts"]) };
    match on.run(&mounted).await? {
        Ran { code: 1, .. } => {}
        Ran { stdout, stderr, .. } => {
            return Err(on.failed(&mounted, format!("it may be mounted: {}{}", stdout.trim(), stderr.trim())));
        }
    }
    for command in remnant.remedy() {
        on.run(&command).await?;
    }
    Ok(())
}

/// Why a left-over volume was not removed.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The cluster cannot be observed.
    #[error(transparent)]
    Facts(#[from] FactsError),
    /// The cluster does not answer.
    #[error("cannot ask for the state of {instance}")]
    Ask {
        /// The instance.
        instance: InstanceId,
        /// Why.
        #[source]
        source: Box<Error>,
    },
    /// It is not left over any more.
    #[error("{0} is being moved or has been moved: look again when that has ended")]
    Moving(InstanceId),
    /// Its volumes are no files.
    #[error(
        "pool {pool} is of the driver {driver}: remove the volume with the tools of {driver} before its record"
    )]
    Driver {
        /// The pool.
        pool: PoolName,
        /// Its driver.
        driver: String,
    },
    /// What is there is the instance itself.
    #[error(
        "{member} and {at} share the directory of pool {pool}, so the volume on {member} is the instance's own"
    )]
    Shared {
        /// The pool.
        pool: PoolName,
        /// The member that the volume is on.
        member: MemberName,
        /// The member that the instance is on.
        at: MemberName,
    },
    /// The instance's own volume was not found, so the other volume may be the only copy of its data.
    #[error("{instance} has no volume on {at}, so the volume on {member} may be the only copy of its data")]
    OnlyCopy {
        /// The instance.
        instance: InstanceId,
        /// The member that the volume is on.
        member: MemberName,
        /// The member that the instance is on.
        at: MemberName,
    },
    /// No program can be run on the member.
    #[error("there is no way to run programs on {0}")]
    NoShell(MemberName),
    /// Programs run on another machine.
    #[error("the programs for {member} run on {found}")]
    Stranger {
        /// The member.
        member: MemberName,
        /// Which server answers there.
        found: String,
    },
    /// A command failed.
    #[error("on {member}, {command} failed: {why}")]
    Command {
        /// The member.
        member: MemberName,
        /// The command.
        command: String,
        /// Why.
        why: String,
    },
}

impl Failure for RepairError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Facts(source) => source.failure_kind(),
            Self::NoShell(_) | Self::Stranger { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Facts(source) => source.hint(),
            Self::NoShell(member) => Some(format!(
                "give one (--shell 'ssh root@{{member}}'), or run the commands on {member} yourself"
            )),
            Self::Stranger { member, .. } => {
                Some(format!("make the command given as --shell reach {member} itself, as root"))
            }
            _ => None,
        }
    }
}

/// Everything that is left over: by the engine's volumes, and by what earlier runs learned.
pub fn left_overs(facts: &Facts, past: &Past, dialect: Dialect) -> Vec<LeftOver> {
    let mut found = Vec::new();
    let mut add = |instance: &Instance, member: &str, pool: &str, recorded: bool| {
        let driver = facts.ground.pools.iter().find(|p| p.name == pool).map_or("", |p| p.driver.as_str());
        let Some(path) = volume_path(dialect.facts().directory, pool, instance) else { return };
        found.push(LeftOver {
            instance: id_of(instance),
            at: MemberName(instance.location.clone()),
            member: MemberName(member.to_owned()),
            pool: PoolName(pool.to_owned()),
            driver: driver.to_owned(),
            recorded,
            forget: forget(dialect, instance, member, pool),
            path,
        });
    };
    for (pool, volume, instance) in facts.ground.left_overs(&facts.instances) {
        add(instance, &volume.location, pool, true);
    }
    let recorded: Vec<(InstanceId, String)> = facts
        .ground
        .left_overs(&facts.instances)
        .into_iter()
        .map(|(_, v, i)| (id_of(i), v.location.clone()))
        .collect();
    for b in &past.barred {
        let Bar::LeftOver(pool) = &b.bar else { continue };
        let instance = facts.instances.iter().find(|i| id_of(i) == b.instance);
        let shown = recorded.iter().any(|(id, member)| *id == b.instance && *member == b.member.0);
        if let Some(i) = instance.filter(|i| !shown && i.location != b.member.0) {
            add(i, &b.member.0, &pool.0, false);
        }
    }
    found.sort();
    found
}

/// A command on a member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Command {
    /// Its words.
    pub argv: Vec<String>,
    /// Whether the next one does its work if it fails.
    pub may_fail: bool,
}

impl Command {
    fn new(argv: &[&str]) -> Self {
        Self { argv: argv.iter().map(|w| (*w).to_owned()).collect(), may_fail: false }
    }
}

/// As it is typed.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&typed(&self.argv))
    }
}

/// The command that removes the record of a volume on a member.
fn forget(dialect: Dialect, instance: &Instance, member: &str, pool: &str) -> Command {
    let kind = if instance.kind == "virtual-machine" { 3 } else { 0 };
    let (name, project) = (sql(&instance.name), sql(project_of(instance)));
    // Once more in the same statement: never the volume of an instance where it is.
    let query = format!(
        "DELETE FROM storage_volumes WHERE type={kind} AND name={name} AND \
         node_id=(SELECT id FROM nodes WHERE name={member}) AND \
         project_id=(SELECT id FROM projects WHERE name={project}) AND \
         storage_pool_id=(SELECT id FROM storage_pools WHERE name={pool}) AND \
         NOT EXISTS (SELECT 1 FROM instances JOIN nodes ON nodes.id=instances.node_id JOIN projects ON \
         projects.id=instances.project_id WHERE instances.name={name} AND nodes.name={member} AND \
         projects.name={project})",
        member = sql(member),
        pool = sql(pool),
    );
    match dialect {
        Dialect::Incus => Command::new(&["incus", "admin", "sql", "global", &query]),
        Dialect::Lxd => Command::new(&["lxd", "sql", "global", &query]),
    }
}

/// A string of SQL.
fn sql(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Programs on one member.
struct On<'a> {
    shell: &'a dyn Shell,
    member: &'a MemberName,
}

impl<'a> On<'a> {
    /// A member of this cluster (SHA-256 of its certificate), which is proved: a name may lead to another machine.
    async fn member(
        shell: &'a dyn Shell,
        member: &'a MemberName,
        dialect: Dialect,
        cluster: &str,
    ) -> Result<Self, RepairError> {
        if !shell.reaches(&member.0) {
            return Err(RepairError::NoShell(member.clone()));
        }
        let on = Self { shell, member };
        let query = Command::new(&[dialect.client(), "query", "local:/1.0"]);
        let ran = on.run(&query).await?;
        let server: Server =
            serde_json::from_str(&ran.stdout).map_err(|e| on.failed(&query, e.to_string()))?;
        let found = &server.environment;
        if found.server_name == member.0 && found.certificate_fingerprint == cluster {
            return Ok(on);
        }
        let of = if found.certificate_fingerprint == cluster { "" } else { " of another cluster" };
        Err(RepairError::Stranger { member: member.clone(), found: format!("{}{of}", found.server_name) })
    }

    fn failed(&self, command: &Command, why: String) -> RepairError {
        RepairError::Command { member: self.member.clone(), command: command.to_string(), why }
    }

    /// Runs a command that must succeed, unless it may fail.
    async fn run(&self, command: &Command) -> Result<Ran, RepairError> {
        let mut tries = 1;
        let ran = loop {
            let ran = self.shell.run(&self.member.0, &command.argv).await;
            let ran = ran.map_err(|why| self.failed(command, why))?;
            if ran.code == 0 || tries == LOCKED_TRIES || !ran.stderr.contains(LOCKED) {
                break ran;
            }
            tries += 1;
            tokio::time::sleep(LOCKED_PAUSE).await;
        };
        if ran.code != 0 && !command.may_fail {
            let said = if ran.stderr.trim().is_empty() { &ran.stdout } else { &ran.stderr };
            return Err(self.failed(command, format!("exit code {}: {}", ran.code, said.trim())));
        }
        Ok(ran)
    }

    async fn exists(&self, path: &str) -> Result<bool, RepairError> {
        let test = Command { may_fail: true, ..Command::new(&["test", "-e", path]) };
        match self.run(&test).await?.code {
            0 => Ok(true),
            1 => Ok(false),
            code => Err(self.failed(&test, format!("exit code {code}"))),
        }
    }

    /// Renames a volume and its snapshots, as far as they are there.
    async fn rename(&self, from: &str, to: &str) -> Result<(), RepairError> {
        for (from, to) in [(from, to), (&*snapshots_path(from), &*snapshots_path(to))] {
            if self.exists(from).await? {
                self.run(&Command::new(&["mv", "-T", "--", from, to])).await?;
            }
        }
        Ok(())
    }

    async fn delete(&self, keeps: Keeps, path: &str) -> Result<(), RepairError> {
        if self.exists(path).await? || self.exists(&snapshots_path(path)).await? {
            for command in keeps.removal(path) {
                self.run(&command).await?;
            }
        }
        Ok(())
    }
}

/// Removes a left-over volume in a cluster, which SHA-256 of its certificate identifies.
///
/// # Errors
/// [`RepairError`]. What was done before the error is not undone, but nothing of an instance is lost; doing it again is right.
pub async fn repair(
    client: &Client,
    shell: &dyn Shell,
    cluster: &str,
    left: &LeftOver,
) -> Result<(), RepairError> {
    let keeps = left.keeps()?;
    let there = On::member(shell, &left.member, client.dialect(), cluster).await?;
    let (folder, name) = left.path.rsplit_once('/').unwrap_or(("", &left.path));
    if keeps == Keeps::Directories {
        let home = On::member(shell, &left.at, client.dialect(), cluster).await?;
        is_apart(&there, &home, folder, left).await?;
    }
    is_idle(client, left).await?;
    // Without the pool's directory, as in the LXD snap, the record would be removed and the volume left behind.
    there.run(&Command::new(&["test", "-d", folder])).await?;
    has_own_volume(client, shell, cluster, left).await?;
    let aside = format!("{folder}/.stead-left-{name}");
    // An earlier repair may have been cut short.
    there.delete(keeps, &aside).await?;
    there.rename(&left.path, &aside).await?;
    // The instance may have arrived since it was looked up. From now on it would get a new volume.
    if let Err(moving) = is_idle(client, left).await {
        there.rename(&aside, &left.path).await?;
        return Err(moving);
    }
    there.delete(keeps, &aside).await?;
    if left.recorded {
        is_idle(client, left).await?;
        there.run(&left.forget).await?;
    }
    Ok(())
}

/// Proves that the instance does not need the left-over volume: it runs, or its own volume is on its member's disk.
async fn has_own_volume(
    client: &Client,
    shell: &dyn Shell,
    cluster: &str,
    left: &LeftOver,
) -> Result<(), RepairError> {
    let LeftOver { instance, member, at, .. } = left.clone();
    let ask = |source| RepairError::Ask { instance: instance.clone(), source: Box::new(source) };
    let now = client.instance(&instance.project, &instance.name).await.map_err(ask)?.value;
    if crate::power::is_running(&now) {
        return Ok(());
    }
    let home = On::member(shell, &left.at, client.dialect(), cluster).await?;
    match now.root_pool().and_then(|pool| volume_path(client.dialect().facts().directory, pool, &now)) {
        Some(path) if home.exists(&path).await? => Ok(()),
        _ => Err(RepairError::OnlyCopy { instance, member, at }),
    }
}

/// Whether a folder of a pool is not the same one on both members, as on NFS: what is made on one is not seen on the other.
async fn is_apart(there: &On<'_>, home: &On<'_>, folder: &str, left: &LeftOver) -> Result<(), RepairError> {
    home.run(&Command::new(&["test", "-d", folder])).await?;
    let made = there.run(&Command::new(&["mktemp", "-d", "-p", folder, ".stead-mark-XXXXXXXXXX"])).await?;
    let mark = made.stdout.trim();
    let seen = home.exists(mark).await;
    there.run(&Command::new(&["rmdir", "--", mark])).await?;
    match seen? {
        false => Ok(()),
        true => Err(RepairError::Shared {
            pool: left.pool.clone(),
            member: left.member.clone(),
            at: left.at.clone(),
        }),
    }
}

/// Whether the instance is where it was, and nobody is at work on it.
async fn is_idle(client: &Client, left: &LeftOver) -> Result<(), RepairError> {
    let ask = |source| RepairError::Ask { instance: left.instance.clone(), source: Box::new(source) };
    let (project, name) = (left.instance.project.as_str(), left.instance.name.as_str());
    let busy = crate::rebalance::is_busy(client, project, name).await.map_err(ask)?;
    let now = client.instance(project, name).await.map_err(ask)?.value;
    match busy || now.location != left.at.0 {
        true => Err(RepairError::Moving(left.instance.clone())),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_copies_left_is_found_and_removed_by_commands() {
        let find = find_remnants(Dialect::Lxd, &["one"]).to_string();
        assert!(find.starts_with("find /var/lib/lxd/storage-pools/one/containers "), "{find}");
        assert!(find.ends_with("-name 'migration.*' '!' -newer /var/lib/lxd/devlxd/sock"), "{find}");
        let remnant = Remnant { member: MemberName("a".into()), path: "/p/migration.1".into() };
        let remedy: Vec<String> = remnant.remedy().iter().map(ToString::to_string).collect();
        assert_eq!(
            remedy,
            [
                "find /p/migration.1 -depth -mindepth 1 -type d -inum 256 -exec btrfs subvolume delete '{}' ';'",
                "rm -rf --one-file-system -- /p/migration.1",
            ]
        );
    }

    #[test]
    fn the_commands_name_one_volume_of_one_member() {
        let instance = Instance { name: "c'1".into(), project: "web".into(), ..Instance::default() };
        let left = |driver: &str| LeftOver {
            instance: id_of(&instance),
            at: MemberName("node1".into()),
            member: MemberName("node2".into()),
            pool: PoolName("default".into()),
            driver: driver.into(),
            recorded: true,
            path: "/pools/default/containers/web_c1".into(),
            forget: forget(Dialect::Lxd, &instance, "node2", "default"),
        };
        let shown =
            |driver: &str| -> Vec<String> { left(driver).remedy().iter().map(ToString::to_string).collect() };
        let of_btrfs = shown("btrfs");
        assert_eq!(
            of_btrfs[..3],
            [
                "find /pools/default/containers-snapshots/web_c1 -mindepth 1 -maxdepth 1 -exec btrfs subvolume delete '{}' +",
                "btrfs subvolume delete /pools/default/containers/web_c1",
                "rm -rf -- /pools/default/containers-snapshots/web_c1 /pools/default/containers/web_c1",
            ]
        );
        assert_eq!(shown("dir"), of_btrfs[2..]);
        assert_eq!(LeftOver { recorded: false, ..left("dir") }.remedy().len(), 1);
        assert_eq!(shown("zfs"), of_btrfs[3..]);
        let query = &left("zfs").forget.argv;
        assert_eq!(query[..3], ["lxd", "sql", "global"]);
        assert!(query[3].contains("name='c''1'") && query[3].contains("nodes.name='node2'"), "{}", query[3]);
    }
}
