//! Reads a member's instances and its list of peers from its host, without the engine's daemon or global database.

use crate::{
    daemon::Daemon,
    database::{certificate_fingerprint, sqlite::Database},
    instance::{id_from_host_name, own},
    shell::{Shell, ShellError, stdout_of},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use std::collections::BTreeSet;
use stead_incus::Dialect;
use stead_placement::snapshot::InstanceId;

/// Prints the engine's instance links, the command lines of possible instance processes, the files of an unfinished
/// restore, and the server certificate. Processes in other PID namespaces belong to nested engines.
const INSPECT_SCRIPT: &str = r#"cd "$STEAD_ENGINE_DIR" && own=$(readlink /proc/self/ns/pid) || exit
for link in containers/* virtual-machines/*; do [ -L "$link" ] && echo "stored ${link#*/}"; done
for file in $(grep -alE 'lxc monitor|forkstart|qemu[.]pid' /proc/[0-9]*/cmdline 2>/dev/null); do
  [ "$(readlink "${file%/*}/ns/pid")" = "$own" ] && echo "process $(tr '\0\n' '  ' <"$file")"
done
grep -qs user.stead.restored database/patch.global.sql && echo patch
grep -qs restore-database database/patch.local.sql && echo fence
cat server.crt"#;

#[derive(Debug, Clone, Default)]
pub struct Host {
    pub running: BTreeSet<InstanceId>,
    /// The instances that ran here when a restore began. [`Self::inspect`] leaves this empty.
    pub was_running: BTreeSet<InstanceId>,
    /// The instances that the engine has set up on this host. A failover leaves such traces on the dead member.
    pub stored: BTreeSet<InstanceId>,
    /// Whether a restore's changes are queued for the daemon's next start.
    pub has_patch: bool,
    /// Whether a restore keeps the daemon from starting.
    pub is_fenced: bool,
    /// The fingerprint of the server certificate.
    pub server: String,
    /// Whether stopping the daemon shuts down its instances.
    pub stops_instances: bool,
    /// The container on this host that this process runs in.
    pub own: Option<InstanceId>,
}

impl Host {
    pub async fn inspect(shell: &dyn Shell, member: &str, daemon: &Daemon) -> Result<Self, ShellError> {
        let output = stdout_of(shell, member, &["sh", "-c", INSPECT_SCRIPT]).await?;
        let stops_instances = daemon.stop_shuts_down_instances();
        let host = Self::parse(&output, daemon.dialect, &daemon.directory);
        Ok(Self { stops_instances, own: own::container().filter(|id| host.running.contains(id)), ..host })
    }

    fn parse(output: &str, dialect: Dialect, directory: &str) -> Self {
        let labelled = |label: &'static str| output.lines().filter_map(move |line| line.strip_prefix(label));
        let running = labelled("process ").filter_map(|line| instance_of_process(line, dialect, directory));
        Self {
            running: running.map(id_from_host_name).collect(),
            stored: labelled("stored ").map(id_from_host_name).collect(),
            has_patch: output.lines().any(|line| line == "patch"),
            is_fenced: output.lines().any(|line| line == "fence"),
            server: certificate_fingerprint(output.as_bytes()).unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// A member as another member's local database lists it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftMember {
    /// Empty if the member has only just joined.
    pub name: String,
    /// `HOST:PORT`.
    pub address: String,
    pub is_voter: bool,
}

/// Returns the members that a member's local database lists, or `None` if it is unreadable.
///
/// The engines' `cluster show` reads the same table. It fails if the global database is missing, and waits forever for a
/// daemon that is waiting for other members.
pub async fn known_members(shell: &dyn Shell, member: &str) -> Option<Vec<RaftMember>> {
    /// `DQLITE_VOTER`.
    const VOTER: &str = "0";
    let script = r#"base64 <"$STEAD_ENGINE_DIR/database/local.db""#;
    let encoded = stdout_of(shell, member, &["sh", "-c", script]).await.ok()?;
    let file = STANDARD.decode(encoded.split_whitespace().collect::<String>()).ok()?;
    let rows = Database::from_file(file)?.select("raft_nodes", &["name", "address", "role"])?;
    let parse = |[name, address, role]: [String; 3]| RaftMember { name, address, is_voter: role == VOTER };
    rows.into_iter().map(|row| row.try_into().ok().map(parse)).collect()
}

/// Returns the instance that a process of this engine runs, as `PROJECT_NAME` or `NAME`.
fn instance_of_process<'a>(command_line: &'a str, dialect: Dialect, directory: &str) -> Option<&'a str> {
    let words: Vec<&str> = command_line.split_whitespace().collect();
    match words[..] {
        // The monitor keeps its first command line if it lacks the capability to change its title.
        ["[lxc", "monitor]", path, name, ..] | [_, "forkstart", name, path, ..] => {
            (path.strip_suffix("/containers") == Some(directory)).then_some(name)
        }
        [program, ..] if program.contains("qemu") => {
            let file = words.iter().skip_while(|word| **word != "-pidfile").nth(1)?;
            let (parent, name) = file.strip_suffix("/qemu.pid")?.rsplit_once('/')?;
            let engine = dialect.facts().directory.rsplit('/').next()?;
            parent.split('/').any(|part| part == engine).then_some(name)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_engines_instances_count_as_running() {
        let output = "\
stored web
stored shop_db
process [lxc monitor] /var/lib/incus/containers web
process [lxc monitor] /var/lib/lxd/containers other
process /usr/libexec/incus/incusd forkstart shop_db /var/lib/incus/containers /run/incus/shop_db/lxc.conf
process /usr/bin/qemu-system-x86_64 -S -name vm -pidfile /run/incus/vm/qemu.pid -D /var/log/incus/vm/qemu.log
process /usr/bin/qemu-system-x86_64 -pidfile /var/log/lxd/far/qemu.pid
process grep -alE lxc monitor|forkstart|qemu[.]pid";
        let host = Host::parse(output, Dialect::Incus, "/var/lib/incus");
        let names = |ids: &BTreeSet<InstanceId>| ids.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(names(&host.running), ["vm", "web", "shop/db"]);
        assert_eq!(names(&host.stored), ["web", "shop/db"]);
    }
}
