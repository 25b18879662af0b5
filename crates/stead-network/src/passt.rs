//! Rootless user-mode networking for a standalone machine, using passt, which makes the machine's connections as the
//! current user.
//!
//! The machine gets a private address, a gateway and a resolver by DHCP. It can reach everything that the host can,
//! except services on the host's loopback interface.

use crate::uplink_log::Output;
use rustix::process::Signal;
use std::{
    fs,
    fs::File,
    io,
    io::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::{
        fd::AsRawFd,
        unix::net::{UnixListener, UnixStream},
    },
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};
use stead_os::{PathContext, PathError, Program, chain, note, poll::Poller};
use stead_spec::machine::PublishArg;
use stead_supervisor::child::SupervisedChild;
use stead_switch::frame::length_prefix;
use tokio::task::JoinHandle;

/// The machine's address and prefix length.
pub const ADDRESS: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 0, 2, 15), 24);
/// The machine's default gateway.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
/// The machine's DNS server, which forwards to the host's resolver.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);

const PROGRAM: &str = "passt";
/// The release date of the oldest passt that is known not to drop connections.
const OLDEST_RELIABLE: u32 = 20_250_503;
/// passt is normally ready within milliseconds. The margin is for overloaded hosts.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before restarting passt. If passt exited because its machine stopped, the restart is cancelled during this
/// delay.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The socket in the machine's directory to which passt is connected.
pub const SOCKET: &str = "uplink.sock";
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns whether the installed passt keeps connections to published ports open.
///
/// The version in Debian 12 (March 2023) closes each connection after 80 s, even if it is active. The version in Debian
/// 13 (May 2025) does not. Versions in between are untested.
pub fn keeps_connections() -> bool {
    let output = Program::new(PROGRAM).arg("--version").run().map(|output| output.text());
    // The passt in Debian 13 prints its version only to a terminal.
    output.is_ok_and(|output| {
        output.is_empty() || release_date(&output).is_some_and(|date| date >= OLDEST_RELIABLE)
    })
}

/// Extracts the release date as a number from passt's version, such as `passt 0.0~git20250503.587980c-2` or `passt
/// 2025_05_03.587980c`.
fn release_date(output: &str) -> Option<u32> {
    let words = output.lines().next()?.split(['~', '.', ' ', '-']);
    words
        .map(|word| word.trim_start_matches("git").replace('_', ""))
        .find_map(|word| (word.len() == 8).then(|| word.parse().ok())?)
}

/// A failure to start passt or to publish a port.
#[derive(Debug, thiserror::Error)]
pub enum PasstError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error("passt is not installed; it is provided by the package passt")]
    Missing,
    #[error("cannot run passt")]
    Exec(#[source] io::Error),
    #[error("cannot publish {port}{}", publish_hint(.source))]
    Publish {
        port: PublishArg,
        #[source]
        source: io::Error,
    },
    /// passt exited or timed out. `output` is the last line of its log.
    #[error("cannot start the machine's user-mode network: {output}{}", hint(.output))]
    Start { output: String },
}

/// The advice is part of the message, because a supervisor passes on only the text of an error.
fn publish_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => " (use an address of this host)",
        io::ErrorKind::PermissionDenied => " (use a host port from 1024 on, or run as root)",
        _ => "",
    }
}

impl PasstError {
    /// Returns passt's message if this host cannot run passt but can run QEMU's user-mode network.
    ///
    /// passt cannot run if the host has no route, or if passt cannot create the namespaces for its sandbox. The default
    /// seccomp profiles of Docker and containerd forbid creating namespaces without CAP_SYS_ADMIN.
    pub fn fallback_reason(&self) -> Option<&str> {
        let Self::Start { output } = self else { return None };
        // passt reports "Can't set GID" when it runs as root without the capability to change its user.
        let is_confined = output.contains("namespace") || output.starts_with("Can't set GID");
        (is_confined || is_offline(output)).then_some(output)
    }
}

fn is_offline(output: &str) -> bool {
    output.contains("interface")
}

fn hint(output: &str) -> &'static str {
    if is_offline(output) { "; if this host is offline, start the machine with `--nic none`" } else { "" }
}

/// A passt process that is restarted whenever it exits, until this value is dropped.
#[derive(Debug)]
pub struct Uplink(JoinHandle<()>);

impl Uplink {
    /// Starts passt and waits until its ports are open.
    ///
    /// Returns a listener with a pending connection from passt; each restarted passt connects to it too. The
    /// connections carry Ethernet frames, each prefixed with a four-byte length.
    pub async fn start(dir: &Path, publish: &[PublishArg]) -> Result<(Self, UnixListener), PasstError> {
        let handle = File::open(dir).at("open", dir)?;
        // Go through /proc, because the full path may be too long for a socket address.
        let socket = |dir: &File| format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd());
        let _ = fs::remove_file(socket(&handle));
        let listener = UnixListener::bind(socket(&handle)).at("listen in", dir)?;
        let first = UnixStream::connect(socket(&handle)).at("connect in", dir)?;
        let mut passt = Passt::start(dir, publish, first).await?;
        let (dir, publish) = (dir.to_owned(), publish.to_vec());
        let keep = async move {
            loop {
                let _ = passt.0.wait().await;
                let mut has_logged = false;
                passt = loop {
                    tokio::time::sleep(RESTART_DELAY).await;
                    let Ok(mut next) = UnixStream::connect(socket(&handle)) else { continue };
                    let _ = next.write_all(&arp_probe());
                    match Passt::start(&dir, &publish, next).await {
                        Ok(passt) => break passt,
                        Err(_) if has_logged => {}
                        Err(e) => note(format_args!(
                            "passt exited and could not be restarted, retrying: {}",
                            chain(&e)
                        )),
                    }
                    has_logged = true;
                };
                note("passt exited and was restarted; the machine's open connections were lost");
            }
        };
        Ok((Self(tokio::spawn(keep)), listener))
    }
}

impl Drop for Uplink {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns a length-prefixed ARP probe for the machine's address (RFC 5227).
///
/// A restarted passt cannot deliver any frames until it has learned the machine's MAC address from the reply.
fn arp_probe() -> Vec<u8> {
    let from = [0x02, 0, 0, 0, 0, 1];
    // An ARP request for IPv4 over Ethernet.
    let kind = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
    let frame = [&[0xff; 6][..], &from, &kind, &from, &[0; 4 + 6], &ADDRESS.0.octets()].concat();
    [&length_prefix(&frame)[..], &frame].concat()
}

/// One passt process. It exits when its connection closes, and is killed on drop.
#[derive(Debug)]
struct Passt(SupervisedChild);

impl Passt {
    /// Starts passt on the given connection and waits until its ports are open.
    async fn start(dir: &Path, publish: &[PublishArg], theirs: UnixStream) -> Result<Self, PasstError> {
        check_ports_free(publish).await?;
        let (output, log) = Output::capture(dir).at("create a log in", dir)?;
        let failed = PasstError::Exec;
        let mut command = Command::new(PROGRAM);
        command
            .args(&argv(publish, theirs.as_raw_fd())[1..])
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log);
        let started = SupervisedChild::start_shielded(command, None, vec![theirs.into()]).await;
        let mut passt = Self(started.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => PasstError::Missing,
            _ => failed(e),
        })?);
        let poller = Poller::new(TIMEOUT, POLL_INTERVAL);
        while !passt.is_ready() {
            if passt.0.try_wait().is_some() || !poller.wait().await {
                let output = output.tail().await;
                let reason =
                    output.lines().rfind(|line| !line.contains("syslog")).unwrap_or("passt printed no error");
                return Err(PasstError::Start { output: reason.to_owned() });
            }
        }
        Ok(passt)
    }

    /// passt installs its seccomp filter once all its ports are open. In a container it also inherits filters, so this
    /// compares the number of filters instead of checking whether there are any.
    fn is_ready(&self) -> bool {
        filters(&self.0.pid.to_string()) > filters("self")
    }
}

/// Returns a process's number of seccomp filters from /proc/PID/status, or 0 if it has exited.
fn filters(pid: &str) -> u32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let number = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok());
    // The filter count is available from Linux 5.9. Older kernels report only whether seccomp is active.
    number("Seccomp_filters:").or_else(|| number("Seccomp:")).unwrap_or(0)
}

/// Checks that the ports to publish are free, because passt and QEMU give no useful error if they are not.
pub async fn check_ports_free(publish: &[PublishArg]) -> Result<(), PasstError> {
    // A test socket on `::` would be dual-stack and also claim the IPv4 port.
    for one in publish.iter().filter(|one| one.listen.ip() != IpAddr::from(Ipv6Addr::UNSPECIFIED)) {
        crate::port::probe(one.listen, one.udp)
            .await
            .map_err(|source| PasstError::Publish { port: *one, source })?;
    }
    Ok(())
}

impl Drop for Passt {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
    }
}

/// Returns passt's command line.
pub fn argv(publish: &[PublishArg], socket: i32) -> Vec<String> {
    // Keep the host's loopback unreachable. Use a private address, because a machine that shared the host's address
    // could not reach the host.
    let mut words: Vec<String> =
        [PROGRAM, "--foreground", "--quiet", "--no-map-gw"].map(str::to_owned).to_vec();
    let (address, prefix) = ADDRESS;
    for (option, value) in [
        ("--address", address.to_string()),
        ("--netmask", prefix.to_string()),
        ("--gateway", GATEWAY.to_string()),
        ("--dns-forward", RESOLVER.to_string()),
    ] {
        words.extend([option.to_owned(), value]);
    }
    words.extend(["--fd".to_owned(), socket.to_string()]);
    for one in publish {
        words.push(if one.udp { "--udp-ports" } else { "--tcp-ports" }.into());
        words.push(format!("{}/{}:{}", one.listen.ip(), one.listen.port(), one.port));
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_dates_are_parsed() {
        assert_eq!(release_date("passt 0.0~git20250503.587980c-2+deb13u1\nCopyright 2020"), Some(20_250_503));
        assert_eq!(release_date("passt 2024_09_06.6b38f07"), Some(20_240_906));
        assert_eq!(release_date("passt unknown version\n"), None);
    }

    #[test]
    fn published_ports_become_passt_arguments() {
        let publish = ["8080:80", "[::1]:53:5353/udp"].map(|word| word.parse().unwrap());
        let words = argv(&publish, 5);
        assert_eq!(
            words[words.len() - 4..],
            ["--tcp-ports", "127.0.0.1/8080:80", "--udp-ports", "::1/53:5353"]
        );
    }
}
