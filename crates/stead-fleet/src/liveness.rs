//! Looks for signs that a supposedly dead host still runs.
//!
//! Any answer proves that a host is up, and that includes a refused connection. Silence proves nothing, because a host
//! that is cut off from the network is silent too. The result therefore lists what was tried, and callers need another
//! reason to treat the host as off, such as a fence command or the operator's word.
//!
//! The host is probed through the shell, from this host, and from other members, which may be the only hosts with a
//! route to it.

use crate::shell::{REACH_TIMEOUT, Shell, ShellError, check_reach, stdout_of};
use futures_util::future::join_all;
use serde::Serialize;
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::{net::TcpStream, time::timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const SSH_PORT: u16 = 22;
const DEFAULT_API_PORT: u16 = 8443;
/// Maximum number of members to probe from.
const MAX_WITNESSES: usize = 3;

/// Messages with which ssh reports that the host has answered.
const SSH_ANSWERS: [&str; 4] = [
    ": Connection refused",
    "Permission denied (",
    "Host key verification failed",
    "Too many authentication",
];

/// Prints the addresses of the names `$@`. The addresses of a name that cannot exist come from a wildcard record.
const RESOLVE_SCRIPT: &str = r#"resolve() { timeout 5 getent ahosts "$2" | sed "s/^/$1 /"; }
resolve wildcard stead-no-such-host & for name; do resolve address "$name" & done; wait"#;

/// Probes the addresses `$2...` on the port `$1`, on the SSH port and with ping. Prints `RESULT ADDRESS WHAT`.
const PROBE_SCRIPT: &str = r#"api=$1; shift; export LC_ALL=C
connect() {
  said=$(timeout 5 bash -c 'exec 3<>"/dev/tcp/$0/$1"' "$1" "$2" 2>&1)
  case $?:$said in
    0:*) echo "accepted $1 port $2" ;;
    *"Connection refused"*) echo "refused $1 port $2" ;;
    124:* | *"No route to host"* | *"timed out"*) echo "silent $1 port $2" ;;
  esac
}
for address; do
  connect "$address" "$api" & connect "$address" 22 &
  { timeout 5 ping -c 1 -W 4 "$address" >/dev/null 2>&1 && echo "replied $address ping"; } &
done
wait"#;

/// What this host knows about a member's host, beyond the cluster's own records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// Further addresses of the host.
    pub addresses: Vec<IpAddr>,
    /// Whether connections from this host reach the cluster's network, and not other hosts with the same addresses.
    pub is_routable: bool,
    /// Whether the member's machine runs. It is known only for machines that Stead runs on this host.
    pub machine_runs: Option<bool>,
}

/// The results of probing a host. Each is a sentence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Evidence {
    /// Signs that the host runs.
    #[serde(skip)]
    pub signs_of_life: Vec<String>,
    /// The checks that found no such sign.
    pub verified: Vec<String>,
    /// The checks that could not be made.
    pub not_checked: Vec<String>,
}

/// The host to probe.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Suspect<'a> {
    pub member: &'a str,
    /// The member's address in the cluster, as `HOST:PORT`. Empty if it is unknown.
    pub address: &'a str,
    pub facts: &'a HostFacts,
}

/// Probes a member's host. `witnesses` are working members.
pub(crate) async fn probe(shell: &dyn Shell, suspect: Suspect<'_>, witnesses: &[&str]) -> Evidence {
    let mut evidence = Evidence::default();
    match suspect.facts.machine_runs {
        Some(true) => evidence.signs_of_life.push("Stead lists its machine as running".to_owned()),
        Some(false) => evidence.verified.push("Stead lists its machine as stopped".to_owned()),
        None => {}
    }
    let witnesses: Vec<&str> =
        witnesses.iter().copied().filter(|name| shell.reaches(name)).take(MAX_WITNESSES).collect();
    let (host, port) = split_address(suspect.address);
    let over_network = async {
        let addresses = addresses(shell, suspect, host, &witnesses).await;
        let from_members = witnesses.iter().map(async |witness| {
            (witness.to_string(), probe_from_member(shell, witness, &addresses, port).await)
        });
        let mut results = join_all(from_members).await;
        if suspect.facts.is_routable {
            results.push(("this host".to_owned(), probe_from_here(&addresses, port).await));
        }
        (addresses, results)
    };
    let (through_shell, (addresses, results)) =
        tokio::join!(check_reach(shell, suspect.member), over_network);
    evidence.add_shell_result(through_shell);
    if addresses.is_empty() {
        evidence.not_checked.push("none of its addresses is known".to_owned());
    }
    for address in addresses {
        evidence.add_address_results(address, &results);
    }
    evidence
}

impl Evidence {
    fn add_shell_result(&mut self, result: Result<(), ShellError>) {
        match result {
            Ok(()) => self.signs_of_life.push("it runs commands through the shell".to_owned()),
            // A member that has booted without its data disk also looks like a wrong host.
            Err(error @ ShellError::WrongHost { .. }) => self.signs_of_life.push(error.to_string()),
            Err(ShellError::Connection(reason)) if SSH_ANSWERS.iter().any(|text| reason.contains(text)) => {
                self.signs_of_life.push(format!("it answers the shell: {reason}"));
            }
            Err(ShellError::Connection(_) | ShellError::Timeout(_)) => {
                self.verified.push("it does not answer through the shell".to_owned());
            }
            Err(error) => self.not_checked.push(error.to_string()),
        }
    }

    /// `results` has the name of each probing host, and its output in the format of [`PROBE_SCRIPT`].
    fn add_address_results(&mut self, address: IpAddr, results: &[(String, String)]) {
        let mut silent_for = BTreeSet::new();
        for (from, output) in results {
            for line in output.lines() {
                let [result, probed, what] = line.trim().splitn(3, ' ').collect::<Vec<_>>()[..] else {
                    continue;
                };
                let sign = match result {
                    _ if probed.parse::<IpAddr>() != Ok(address) => continue,
                    "accepted" | "refused" => {
                        format!("{address} {result} a connection to {what} from {from}")
                    }
                    "replied" => format!("{address} answered a ping from {from}"),
                    _ => {
                        silent_for.insert(from.as_str());
                        continue;
                    }
                };
                return self.signs_of_life.push(sign);
            }
        }
        match Vec::from_iter(silent_for).join(", ") {
            hosts if hosts.is_empty() => self.not_checked.push(format!("no host could probe {address}")),
            hosts => self.verified.push(format!("{address} does not answer connections from {hosts}")),
        }
    }
}

/// Splits `HOST:PORT`, with or without a URL scheme.
fn split_address(address: &str) -> (&str, u16) {
    let address = address.trim_start_matches("https://");
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.unwrap_or((address, DEFAULT_API_PORT));
    (host.trim_matches(['[', ']']), port)
}

/// Collects the host's addresses. Names are resolved on the other members, because the cluster's names may mean
/// something else on this host.
async fn addresses(shell: &dyn Shell, suspect: Suspect<'_>, host: &str, witnesses: &[&str]) -> Vec<IpAddr> {
    let mut found: BTreeSet<IpAddr> =
        suspect.facts.addresses.iter().copied().chain(host.parse::<IpAddr>()).collect();
    let mut argv = vec!["sh", "-c", RESOLVE_SCRIPT, "sh"];
    argv.extend([suspect.member, host].into_iter().filter(|name| name.starts_with(char::is_alphanumeric)));
    for output in join_all(witnesses.iter().map(|witness| output_of(shell, witness, &argv))).await {
        found.extend(resolved(&output));
    }
    found.into_iter().collect()
}

/// Parses the output of [`RESOLVE_SCRIPT`].
fn resolved(output: &str) -> Vec<IpAddr> {
    let labelled = |label: &str| -> Vec<IpAddr> {
        let lines = output.lines().filter_map(|line| line.strip_prefix(label));
        lines.filter_map(|rest| rest.split_whitespace().next()?.parse().ok()).collect()
    };
    let wildcard = labelled("wildcard ");
    let mut addresses = labelled("address ");
    addresses.retain(|ip| !wildcard.contains(ip) && !ip.is_loopback() && !ip.is_unspecified());
    addresses
}

async fn probe_from_member(shell: &dyn Shell, witness: &str, addresses: &[IpAddr], port: u16) -> String {
    let arguments: Vec<String> =
        [port.to_string()].into_iter().chain(addresses.iter().map(ToString::to_string)).collect();
    let mut argv = vec!["sh", "-c", PROBE_SCRIPT, "sh"];
    argv.extend(arguments.iter().map(String::as_str));
    output_of(shell, witness, &argv).await
}

/// Returns a command's output, or nothing if the command fails.
async fn output_of(shell: &dyn Shell, member: &str, argv: &[&str]) -> String {
    timeout(REACH_TIMEOUT, stdout_of(shell, member, argv)).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Like [`PROBE_SCRIPT`], from this host and without ping.
async fn probe_from_here(addresses: &[IpAddr], port: u16) -> String {
    let targets = addresses.iter().flat_map(|ip| [port, SSH_PORT].map(|port| SocketAddr::new(*ip, port)));
    let probes = targets.map(async |target| {
        let result = match timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await {
            Ok(Ok(_)) => "accepted",
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => "refused",
            Ok(Err(error)) if error.kind() != io::ErrorKind::HostUnreachable => return String::new(),
            _ => "silent",
        };
        format!("{result} {} port {}\n", target.ip(), target.port())
    });
    join_all(probes).await.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_answer_on_any_address_is_a_sign_of_life() {
        let results = [
            ("a", "silent 10.0.0.2 port 8443\nsilent 10.1.0.2 port 22\nsilent fd00::2 port 22\n"),
            ("b", "silent 10.0.0.2 port 22\nrefused 10.1.0.2 port 22\nreplied fd00::2 ping\n"),
        ]
        .map(|(from, output)| (from.to_owned(), output.to_owned()));
        let mut evidence = Evidence::default();
        for address in ["10.0.0.2", "10.1.0.2", "fd00::2", "10.2.0.2"] {
            evidence.add_address_results(address.parse().unwrap(), &results);
        }
        assert_eq!(
            evidence.signs_of_life,
            ["10.1.0.2 refused a connection to port 22 from b", "fd00::2 answered a ping from b"]
        );
        assert_eq!(evidence.verified, ["10.0.0.2 does not answer connections from a, b"]);
        assert_eq!(evidence.not_checked, ["no host could probe 10.2.0.2"]);
    }

    #[test]
    fn a_failed_shell_is_not_always_silence() {
        let counts = |error| {
            let mut evidence = Evidence::default();
            evidence.add_shell_result(Err(error));
            [evidence.signs_of_life, evidence.verified, evidence.not_checked].map(|list| list.len())
        };
        let ssh = |text: &str| ShellError::Connection(text.to_owned());
        assert_eq!(counts(ssh("ssh: connect to host a port 22: Connection refused")), [1, 0, 0]);
        assert_eq!(counts(ssh("root@a: Permission denied (publickey).")), [1, 0, 0]);
        assert_eq!(counts(ssh("ssh: connect to host a port 22: No route to host")), [0, 1, 0]);
        assert_eq!(counts(ShellError::NoAccess("a".into())), [0, 0, 1]);
    }

    #[test]
    fn addresses_are_parsed_without_wildcards() {
        assert_eq!(split_address("https://[fd00::2]:9443"), ("fd00::2", 9443));
        assert_eq!(split_address("node2.example"), ("node2.example", 8443));
        let output = "address 10.0.0.2 STREAM a\nwildcard 192.0.2.1 STREAM\naddress 192.0.2.1 RAW\naddress 127.0.1.1 RAW";
        assert_eq!(resolved(output), [IpAddr::from([10, 0, 0, 2])]);
    }
}
