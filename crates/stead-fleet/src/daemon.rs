//! Detects how the engine's daemon runs on a member's host, and builds the commands that control it.
//!
//! These commands are needed when the API is unavailable: after the loss of quorum, or while the cluster waits for
//! members with an older version to be upgraded. Callers decide when to run them.

use crate::shell::{REACH_TIMEOUT, Shell, ShellError, to_argv};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use stead_incus::Dialect;
pub use stead_instance::engine_commands::{
    admin, pools_parent, sql_command, sql_list, sql_string, table_rows,
};
use stead_placement::snapshot::MemberName;

/// Prints three lines:
/// 1. the state directory of the cluster's engine
/// 2. the size of that engine's database in KiB
/// 3. the name of PID 1
const DETECT_SCRIPT: &str = r#"echo "$STEAD_ENGINE_DIR"; echo "$(du -sk "$STEAD_ENGINE_DIR/database" | cut -f1)"
if [ "$(readlink /proc/1/exe)" = "/init (deleted)" ]; then echo stead-node; else cat /proc/1/comm; fi"#;

/// Signals the process with the given name that listens on the engine's socket. Per-instance helper processes have the
/// same name and must not be signalled. The daemon may have just exited, so the script waits for the node to restart it.
/// If the daemon does not appear, the script exits with the status `$3`.
const SIGNAL_SCRIPT: &str = concat!(
    r#"for _ in $(seq "$4"); do "#,
    r#"kill -"$2" $(ss -xlpH | sed -n "s|.*/unix\.socket .*((\"$1\",pid=\([0-9]*\),.*|\1|p") 2>/dev/null && exit; "#,
    r#"sleep 1; done; echo "$1 is not running" >&2; exit "$3""#
);

/// Appending this suffix to an engine's state directory gives the path of its socket.
const SOCKET_SUFFIX: &str = "/unix.socket";

/// The service manager that starts and stops the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServiceManager {
    Systemd,
    Snap,
    /// `stead-node`, which restarts any service that exits.
    Node,
}

/// The engine's daemon on one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Daemon {
    pub dialect: Dialect,
    /// The engine's state directory.
    pub directory: String,
    pub database_kib: u64,
    manager: ServiceManager,
}

/// The reason why a member's daemon could not be detected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DetectError {
    #[error("no shell access to the member; pass --shell, for example --shell 'ssh root@{{member}}'")]
    NoShell,
    #[error("its host is not responding")]
    Timeout,
    #[error(transparent)]
    Shell(#[from] ShellError),
    #[error("unexpected output from the daemon detection script: {0:?}")]
    Output(String),
    #[error("its init system is {0}, but only systemd is supported")]
    InitSystem(String),
}

impl DetectError {
    pub fn is_wrong_host(&self) -> bool {
        matches!(self, Self::Shell(error) if error.is_wrong_host())
    }
}

/// Each member's daemon, or the reason why it could not be detected.
pub type Daemons = BTreeMap<MemberName, Result<Daemon, DetectError>>;

/// Detects the daemons of `members` in parallel.
pub async fn detect_all(shell: &dyn Shell, members: impl IntoIterator<Item = &MemberName>) -> Daemons {
    let detections = members.into_iter().map(|member| async move {
        let found = tokio::time::timeout(REACH_TIMEOUT, Daemon::detect(shell, member)).await;
        (member.clone(), found.unwrap_or(Err(DetectError::Timeout)))
    });
    join_all(detections).await.into_iter().collect()
}

impl Daemon {
    async fn detect(shell: &dyn Shell, member: &MemberName) -> Result<Self, DetectError> {
        if !shell.reaches(&member.0) {
            return Err(DetectError::NoShell);
        }
        let output = shell.run(&member.0, &to_argv(&["sh", "-c", DETECT_SCRIPT])).await?;
        match output.code {
            0 => Self::parse(&output.stdout),
            _ => Err(output.script_error("the command to detect its daemon").into()),
        }
    }

    /// Parses the output of [`DETECT_SCRIPT`].
    pub(crate) fn parse(answer: &str) -> Result<Self, DetectError> {
        let mut lines = answer.lines().map(str::trim);
        let mut next = || lines.next().unwrap_or_default();
        let (directory, kib, first) = (next(), next(), next());
        let keeps = |dialect: &Dialect| {
            dialect.facts().sockets.iter().any(|socket| socket.strip_suffix(SOCKET_SUFFIX) == Some(directory))
        };
        let dialect = [Dialect::Incus, Dialect::Lxd].into_iter().find(keeps);
        let dialect = dialect.ok_or_else(|| DetectError::Output(answer.to_owned()))?;
        let manager = match first {
            _ if directory.starts_with("/var/snap/") => ServiceManager::Snap,
            "systemd" => ServiceManager::Systemd,
            "stead-node" => ServiceManager::Node,
            other => return Err(DetectError::InitSystem(other.to_owned())),
        };
        Ok(Self { dialect, directory: directory.to_owned(), database_kib: kib.parse().unwrap_or(0), manager })
    }

    /// Returns a daemon managed by systemd.
    #[cfg(test)]
    pub(crate) fn example(dialect: Dialect) -> Self {
        let directory = dialect.facts().directory.to_owned();
        Self { dialect, directory, database_kib: 1, manager: ServiceManager::Systemd }
    }

    /// Returns the names of the systemd service and socket units.
    fn units(&self) -> [&'static str; 2] {
        match self.dialect {
            Dialect::Incus => ["incus.service", "incus.socket"],
            Dialect::Lxd => ["lxd.service", "lxd.socket"],
        }
    }

    fn signal(&self, signal: &str) -> Vec<String> {
        to_argv(&["sh", "-c", SIGNAL_SCRIPT, "sh", self.dialect.facts().daemon, signal, "1", "60"])
    }

    fn signal_if_running(&self, signal: &str) -> Vec<String> {
        to_argv(&["sh", "-c", SIGNAL_SCRIPT, "sh", self.dialect.facts().daemon, signal, "0", "5"])
    }

    /// Like [`Self::stop`], for a daemon that may be unable to run, for example because its database is damaged.
    pub fn stop_if_running(&self) -> Vec<String> {
        match self.manager {
            ServiceManager::Node => self.signal_if_running("STOP"),
            _ => self.stop(),
        }
    }

    /// Returns the command that undoes [`Self::stop_if_running`]. It does not wait for the daemon, which becomes ready
    /// only when enough other members run.
    pub fn start_in_background(&self) -> Vec<String> {
        match self.manager {
            ServiceManager::Systemd => [self.start(), to_argv(&["--no-block"])].concat(),
            ServiceManager::Snap => self.start(),
            ServiceManager::Node => self.signal_if_running("KILL"),
        }
    }

    pub fn is_snap(&self) -> bool {
        self.manager == ServiceManager::Snap
    }

    /// Returns whether [`Self::stop`] also shuts down the member's instances. The snap's stop script always does.
    pub fn stop_shuts_down_instances(&self) -> bool {
        self.is_snap()
    }

    /// Returns the command that stops the daemon. On a Stead node, the command suspends the daemon instead, because the
    /// node restarts any daemon that exits.
    ///
    /// Distribution packages include a systemd unit (`incus-startup.service`, `lxd-containers.service`) that requires
    /// the socket and shuts down all instances when it stops. The command's `--job-mode` option prevents systemd from
    /// stopping that unit. The socket is stopped first so that no client can activate the daemon again.
    pub fn stop(&self) -> Vec<String> {
        let [service, socket] = self.units();
        match self.manager {
            ServiceManager::Systemd => {
                to_argv(&["systemctl", "stop", "--job-mode=ignore-requirements", socket, service])
            }
            ServiceManager::Snap => to_argv(&["snap", "stop", "lxd"]),
            ServiceManager::Node => self.signal("STOP"),
        }
    }

    /// Returns the command that starts the daemon after [`Self::stop`].
    pub fn start(&self) -> Vec<String> {
        match self.manager {
            ServiceManager::Systemd => to_argv(&["systemctl", "start", self.units()[1], self.units()[0]]),
            ServiceManager::Snap => to_argv(&["snap", "start", "lxd"]),
            ServiceManager::Node => self.signal("KILL"),
        }
    }

    /// Returns commands that restart the daemon without stopping its instances, even with the snap.
    pub fn restart(&self) -> Vec<Vec<String>> {
        match self.manager {
            ServiceManager::Snap => vec![to_argv(&["systemctl", "reload", "snap.lxd.daemon"])],
            // Do not wait for the start: a daemon that is waiting for other members never becomes ready.
            ServiceManager::Systemd => vec![self.stop(), self.start_in_background()],
            ServiceManager::Node => vec![self.signal("KILL")],
        }
    }

    /// Returns the command that makes this member the only database member. The daemon must be stopped.
    pub fn recover_quorum(&self) -> Vec<String> {
        // The recovery command first checks whether the daemon responds, which would hang on a suspended daemon. Point
        // the check at /dev/null instead of the real socket.
        let socket_override = match (self.manager, self.dialect) {
            (ServiceManager::Node, Dialect::Incus) => &["env", "INCUS_SOCKET=/dev/null"][..],
            (ServiceManager::Node, Dialect::Lxd) => &["env", "LXD_SOCKET=/dev/null"],
            _ => &[],
        };
        // The `incus` client has its own `--quiet` flag, so pass the subcommand's `--quiet` after `--`.
        let quietly = match self.dialect {
            Dialect::Incus => &["--", "--quiet"][..],
            Dialect::Lxd => &["--quiet"],
        };
        to_argv(
            &[socket_override, admin(self.dialect), &["cluster", "recover-from-quorum-loss"], quietly]
                .concat(),
        )
    }

    /// Returns the command that runs SQL on the global database.
    pub fn sql(&self, query: &str) -> Vec<String> {
        sql_command(self.dialect, query)
    }

    /// Returns the command that queues SQL to run on the global database when the daemon next starts.
    pub fn patch(&self, query: &str) -> Vec<String> {
        to_argv(&[
            "sh",
            "-c",
            r#"printf '%s\n' "$2" >>"$1/database/patch.global.sql""#,
            "sh",
            &self.directory,
            query,
        ])
    }

    /// Returns the command that forcibly removes a lost member and all its records.
    pub fn force_remove(&self, member: &MemberName) -> Vec<String> {
        to_argv(&[self.dialect.client(), "cluster", "remove", "--force", "--yes", &local(&member.0)])
    }

    /// Returns the command that moves an instance to another member.
    pub fn move_instance(&self, project: &str, name: &str, target: &MemberName) -> Vec<String> {
        let (project, target) = (format!("--project={project}"), format!("--target={target}"));
        to_argv(&[self.dialect.client(), "move", &local(name), &project, &target])
    }

    /// Returns the command that has this member forward a request to `peer`.
    pub fn query_member(&self, peer: &MemberName) -> Vec<String> {
        let peer: String = peer.0.bytes().map(|byte| format!("%{byte:02X}")).collect();
        to_argv(&[self.dialect.client(), "query", &local(&format!("/1.0?target={peer}"))])
    }

    /// Returns the command that lists the members. It fails while the cluster is unavailable.
    pub fn list_members(&self) -> Vec<String> {
        to_argv(&[self.dialect.client(), "cluster", "list", &local("")])
    }
}

/// Prefixes a name with the `local:` remote, because root's default remote may be another cluster.
fn local(name: &str) -> String {
    format!("local:{name}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::format_command;

    fn daemon(answer: &str) -> Daemon {
        Daemon::parse(answer).unwrap()
    }

    #[test]
    fn commands_match_the_service_manager() {
        let debian = daemon("/var/lib/incus\n2048\nsystemd\n");
        assert_eq!((debian.dialect, debian.database_kib), (Dialect::Incus, 2048));
        let all = [
            debian,
            daemon("/var/snap/lxd/common/lxd\n1\nsystemd\n"),
            daemon("/var/lib/lxd\n1\nstead-node\n"),
        ];
        let typed: Vec<String> = all
            .iter()
            .flat_map(|d| [d.stop(), d.recover_quorum(), d.start(), d.force_remove(&"n2".into())])
            .map(|argv| format_command(&argv))
            .collect();
        assert_eq!(typed[0], "systemctl stop --job-mode=ignore-requirements incus.socket incus.service");
        assert_eq!(typed[1], "incus admin cluster recover-from-quorum-loss -- --quiet");
        assert_eq!(typed[2], "systemctl start incus.socket incus.service");
        assert_eq!(typed[3], "incus cluster remove --force --yes local:n2");
        assert_eq!((typed[4].as_str(), typed[6].as_str()), ("snap stop lxd", "snap start lxd"));
        assert_eq!(typed[9], "env LXD_SOCKET=/dev/null lxd cluster recover-from-quorum-loss --quiet");
        assert_eq!(all[1].restart(), [["systemctl", "reload", "snap.lxd.daemon"]]);
        for strange in ["", "/srv\n1\nsystemd\n", "/var/lib/incus\n1\nrunit\n"] {
            assert!(Daemon::parse(strange).is_err(), "{strange}");
        }
    }

    #[test]
    fn a_signal_waits_for_a_restarting_daemon() {
        use std::{os::unix::process::ExitStatusExt, process::Command};
        let dir = tempfile::tempdir().unwrap();
        let mut process = Command::new("sleep").arg("600").spawn().unwrap();
        // The socket is listed from the second call on.
        let socket =
            format!(r#"/var/lib/incus/unix.socket 7 * 0 users:(("incusd",pid={},fd=9))"#, process.id());
        let ss = format!("ss() {{ if [ -e called ]; then echo '{socket}'; fi; touch called; }}; ");
        let mut argv = daemon("/var/lib/incus\n1\nstead-node\n").restart().remove(0);
        argv[2].insert_str(0, &ss);
        let is_sent = Command::new(&argv[0]).args(&argv[1..]).current_dir(&dir).status().unwrap().success();
        if !is_sent {
            process.kill().unwrap();
        }
        assert_eq!((is_sent, process.wait().unwrap().signal()), (true, Some(9)));
    }

    #[test]
    fn parses_table_rows() {
        let table = "+----+---+\n| a  | b |\n+----+---+\n| n1 | 3 |\n+----+---+\n| n2 |   |\n+----+---+\n";
        assert_eq!(table_rows(table).collect::<Vec<_>>(), [["n1", "3"], ["n2", ""]]);
        let lines = table.replace('|', "│").replace('-', "─").replace('+', "┼");
        assert_eq!(table_rows(&lines).collect::<Vec<_>>(), [["n1", "3"], ["n2", ""]]);
        assert_eq!(table_rows("Error: no\n").count(), 0);
    }
}
