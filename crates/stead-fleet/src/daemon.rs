//! The engine's daemon on the host of a member, for work that the API cannot do: while the cluster has no majority,
//! or waits for members with an older version.
//!
//! Owns what a host says of its daemon, and the commands as they are typed there. Does not own when they are run.

use crate::shell::Shell;
use futures_util::future::join_all;
use std::{collections::BTreeMap, time::Duration};
use stead_incus::Dialect;
use stead_model::EngineFacts;
use stead_placement::snapshot::MemberName;

/// Prints the first of the directories given as arguments that has an engine's database, the size of the database in
/// KiB, and the name of the host's first process.
const QUESTION: &str = r#"for d; do [ -d "$d/database/global" ] && break; done
[ -d "$d/database/global" ] || { echo "no engine has a database here" >&2; exit 1; }
echo "$d"; du -sk "$d/database" | cut -f1
if [ "$(readlink /proc/1/exe)" = "/init (deleted)" ]; then echo stead-node; else cat /proc/1/comm; fi"#;

/// Sends a signal to the process of this name that listens on the engine's socket. Programs of the same name work for
/// single instances, and go on.
const SIGNAL: &str =
    r#"kill -"$2" $(ss -xlpH | sed -n "s|.*/unix\.socket .*((\"$1\",pid=\([0-9]*\),.*|\1|p")"#;

/// Hosts that are there answer within seconds; ssh gives the others up after minutes.
const ANSWER: Duration = Duration::from_secs(15);

/// What is appended to an engine's directory in the table of engines.
const SOCKET: &str = "/unix.socket";

/// What starts and stops the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keeper {
    Systemd,
    Snap,
    /// `stead-node`, which starts a service again that has ended.
    Node,
}

/// The daemon of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Daemon {
    /// Which engine.
    pub dialect: Dialect,
    /// Where it keeps its state.
    pub directory: String,
    /// Size of its database.
    pub database_kib: u64,
    keeper: Keeper,
}

/// What is known of the daemons of members, or why nothing is.
pub type Daemons = BTreeMap<MemberName, Result<Daemon, String>>;

/// Asks the hosts of members for their daemons, all at the same time.
pub async fn daemons(shell: &dyn Shell, members: impl IntoIterator<Item = &MemberName>) -> Daemons {
    let asked = members.into_iter().map(|member| async move {
        let found = tokio::time::timeout(ANSWER, Daemon::on(shell, member)).await;
        (member.clone(), found.unwrap_or_else(|_| Err("its host does not answer".to_owned())))
    });
    join_all(asked).await.into_iter().collect()
}

impl Daemon {
    async fn on(shell: &dyn Shell, member: &MemberName) -> Result<Self, String> {
        if !shell.reaches(&member.0) {
            return Err(
                "there is no way to run programs on it: give one, as --shell 'ssh root@{member}'".to_owned()
            );
        }
        let directories =
            EngineFacts::all().flat_map(|f| f.sockets).filter_map(|socket| socket.strip_suffix(SOCKET));
        let argv: Vec<String> =
            ["sh", "-c", QUESTION, "sh"].into_iter().chain(directories).map(str::to_owned).collect();
        let ran = shell.run(&member.0, &argv).await?;
        match ran.code {
            0 => Self::of(&ran.stdout),
            code if ran.stderr.trim().is_empty() => Err(format!("a program on it ended with {code}")),
            _ => Err(ran.stderr.trim().to_owned()),
        }
    }

    /// From the answer to [`QUESTION`].
    pub(crate) fn of(answer: &str) -> Result<Self, String> {
        let mut lines = answer.lines().map(str::trim);
        let mut next = || lines.next().unwrap_or_default();
        let (directory, kib, first) = (next(), next(), next());
        let keeps = |dialect: &Dialect| {
            dialect.facts().sockets.iter().any(|socket| socket.strip_suffix(SOCKET) == Some(directory))
        };
        let dialect = [Dialect::Incus, Dialect::Lxd].into_iter().find(keeps);
        let dialect = dialect.ok_or_else(|| format!("its answer is not understood: {answer:?}"))?;
        let keeper = match first {
            _ if directory.starts_with("/var/snap/") => Keeper::Snap,
            "systemd" => Keeper::Systemd,
            "stead-node" => Keeper::Node,
            other => {
                return Err(format!("its first process is {other}, and only systemd's commands are known"));
            }
        };
        Ok(Self { dialect, directory: directory.to_owned(), database_kib: kib.parse().unwrap_or(0), keeper })
    }

    /// One of a host with systemd.
    #[cfg(test)]
    pub(crate) fn example(dialect: Dialect) -> Self {
        let directory = dialect.facts().directory.to_owned();
        Self { dialect, directory, database_kib: 1, keeper: Keeper::Systemd }
    }

    /// The systemd service and its socket.
    fn units(&self) -> [&'static str; 2] {
        match self.dialect {
            Dialect::Incus => ["incus.service", "incus.socket"],
            Dialect::Lxd => ["lxd.service", "lxd.socket"],
        }
    }

    fn signal(&self, signal: &str) -> Vec<String> {
        words(&["sh", "-c", SIGNAL, "sh", self.dialect.facts().daemon, signal])
    }

    /// Whether [`Self::stop`] also shuts down the member's instances. The snap's stop script always does.
    pub fn stop_shuts_down_instances(&self) -> bool {
        self.keeper == Keeper::Snap
    }

    /// Stops the daemon. A Stead node would restart it, so there it is only suspended.
    ///
    /// Packages have a unit (`incus-startup.service`, `lxd-containers.service`) that requires the socket and shuts down all
    /// instances when it is stopped. The job mode keeps systemd from stopping that unit too. The socket is stopped first,
    /// so that no client starts the daemon again.
    pub fn stop(&self) -> Vec<String> {
        let [service, socket] = self.units();
        match self.keeper {
            Keeper::Systemd => {
                words(&["systemctl", "stop", "--job-mode=ignore-requirements", socket, service])
            }
            Keeper::Snap => words(&["snap", "stop", "lxd"]),
            Keeper::Node => self.signal("STOP"),
        }
    }

    /// Starts it after [`Self::stop`].
    pub fn start(&self) -> Vec<String> {
        match self.keeper {
            Keeper::Systemd => words(&["systemctl", "start", self.units()[1], self.units()[0]]),
            Keeper::Snap => words(&["snap", "start", "lxd"]),
            Keeper::Node => self.signal("KILL"),
        }
    }

    /// Commands that restart the daemon and leave its instances running, also with the snap.
    pub fn restart(&self) -> Vec<Vec<String>> {
        match self.keeper {
            Keeper::Snap => vec![words(&["systemctl", "reload", "snap.lxd.daemon"])],
            // A daemon that waits for other members is never ready, so its start is not awaited.
            Keeper::Systemd => vec![self.stop(), [self.start(), words(&["--no-block"])].concat()],
            Keeper::Node => vec![self.signal("KILL")],
        }
    }

    /// Makes this member the only one that holds the database. For a daemon that is stopped.
    pub fn take_database(&self) -> Vec<String> {
        // The program asks whether the daemon answers, and would wait for one that is held.
        let elsewhere = match (self.keeper, self.dialect) {
            (Keeper::Node, Dialect::Incus) => &["env", "INCUS_SOCKET=/dev/null"][..],
            (Keeper::Node, Dialect::Lxd) => &["env", "LXD_SOCKET=/dev/null"],
            _ => &[],
        };
        // The client of Incus has an option of that name, too.
        let quietly = match self.dialect {
            Dialect::Incus => &["--", "--quiet"][..],
            Dialect::Lxd => &["--quiet"],
        };
        words(&[elsewhere, self.admin(), &["cluster", "recover-from-quorum-loss"], quietly].concat())
    }

    /// Prints the members that hold the database, as this one remembers them, in YAML.
    pub fn show(&self) -> Vec<String> {
        words(&[self.admin(), &["cluster", "show"]].concat())
    }

    /// Runs SQL on the cluster's database.
    pub fn sql(&self, query: &str) -> Vec<String> {
        words(&[self.admin(), &["sql", "global", query]].concat())
    }

    /// Has the engine run SQL on the cluster's database when it starts next, before all else.
    pub fn patch(&self, query: &str) -> Vec<String> {
        words(&[
            "sh",
            "-c",
            r#"printf '%s\n' "$2" >>"$1/database/patch.global.sql""#,
            "sh",
            &self.directory,
            query,
        ])
    }

    /// Removes a member that is lost, with all that the cluster knows of it.
    pub fn forget(&self, member: &MemberName) -> Vec<String> {
        words(&[self.dialect.client(), "cluster", "remove", "--force", "--yes", &local(&member.0)])
    }

    /// Moves an instance to another member.
    pub fn move_instance(&self, project: &str, name: &str, target: &MemberName) -> Vec<String> {
        let (project, target) = (format!("--project={project}"), format!("--target={target}"));
        words(&[self.dialect.client(), "move", &local(name), &project, &target])
    }

    /// Prints the members. Fails while the cluster does not answer.
    pub fn members(&self) -> Vec<String> {
        words(&[self.dialect.client(), "cluster", "list", &local("")])
    }

    fn admin(&self) -> &'static [&'static str] {
        match self.dialect {
            Dialect::Incus => &["incus", "admin"],
            Dialect::Lxd => &["lxd"],
        }
    }
}

/// Qualifies a name with the client's remote for its own host. Root's default remote may be another cluster.
fn local(name: &str) -> String {
    format!("local:{name}")
}

/// Quotes values as a comma-separated list of SQL strings.
pub fn sql_list<'a>(values: impl IntoIterator<Item = &'a str>) -> String {
    values.into_iter().map(|value| format!("'{}'", value.replace('\'', "''"))).collect::<Vec<_>>().join(", ")
}

fn words(all: &[&str]) -> Vec<String> {
    all.iter().map(|word| (*word).to_owned()).collect()
}

/// Between the cells of a table; Incus 7 has lines of its own.
const BARS: [char; 2] = ['|', '│'];

/// The rows of a table as the engines' programs print it, without its head.
pub fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let rows = text.lines().filter_map(|line| line.trim().strip_prefix(BARS)?.strip_suffix(BARS));
    rows.skip(1).map(|row| row.split(BARS).map(str::trim).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::typed;

    fn daemon(answer: &str) -> Daemon {
        Daemon::of(answer).unwrap()
    }

    #[test]
    fn a_host_says_how_its_daemon_is_stopped() {
        let debian = daemon("/var/lib/incus\n2048\nsystemd\n");
        assert_eq!((debian.dialect, debian.database_kib), (Dialect::Incus, 2048));
        let all = [
            debian,
            daemon("/var/snap/lxd/common/lxd\n1\nsystemd\n"),
            daemon("/var/lib/lxd\n1\nstead-node\n"),
        ];
        let typed: Vec<String> = all
            .iter()
            .flat_map(|d| [d.stop(), d.take_database(), d.start(), d.forget(&"n2".into())])
            .map(|argv| typed(&argv))
            .collect();
        assert_eq!(typed[0], "systemctl stop --job-mode=ignore-requirements incus.socket incus.service");
        assert_eq!(typed[1], "incus admin cluster recover-from-quorum-loss -- --quiet");
        assert_eq!(typed[2], "systemctl start incus.socket incus.service");
        assert_eq!(typed[3], "incus cluster remove --force --yes local:n2");
        assert_eq!((typed[4].as_str(), typed[6].as_str()), ("snap stop lxd", "snap start lxd"));
        assert_eq!(typed[9], "env LXD_SOCKET=/dev/null lxd cluster recover-from-quorum-loss --quiet");
        assert_eq!(all[1].restart(), [["systemctl", "reload", "snap.lxd.daemon"]]);
        for strange in ["", "/srv\n1\nsystemd\n", "/var/lib/incus\n1\nrunit\n"] {
            assert!(Daemon::of(strange).is_err(), "{strange}");
        }
    }

    #[test]
    fn tables_have_rows() {
        let table = "+----+---+\n| a  | b |\n+----+---+\n| n1 | 3 |\n+----+---+\n| n2 |   |\n+----+---+\n";
        assert_eq!(rows(table).collect::<Vec<_>>(), [["n1", "3"], ["n2", ""]]);
        let lines = table.replace('|', "│").replace('-', "─").replace('+', "┼");
        assert_eq!(rows(&lines).collect::<Vec<_>>(), [["n1", "3"], ["n2", ""]]);
        assert_eq!(rows("Error: no\n").count(), 0);
    }
}
