//! An ssh emulator that lets Ansible reach nodes and instances without an SSH server, a key or a network route.
//!
//! Inventories set `ansible_ssh_executable` to the symlink in [`crate::link`]. This module interprets ssh's command
//! line. The caller opens the connection to a node's agent or to the engine.

use crate::{inventory::host_name, link::CONNECTION_FILE};
use std::{io, path::Path};
use stead_core::ClusterName;
use stead_incus::Dialect;
use tokio::{
    io::{AsyncWriteExt, copy, stdin, stdout},
    net::TcpStream,
};

/// Options of ssh(1) that take an argument.
const WITH_ARGUMENT: &str = "BbcDEeFIiJLlmOopQRSWw";
/// The exit code of ssh(1) for connection errors, which Ansible reports as "unreachable".
pub const UNREACHABLE: u8 = 255;

/// The parts of an ssh(1) command line that the emulator uses. Other options are ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SshArgs<'a> {
    /// `-F`: the configuration file.
    file: Option<&'a str>,
    /// `-W`: the address to forward stdin and stdout to.
    pub forward: Option<&'a str>,
    pub host: &'a str,
    command: Option<&'a str>,
}

impl<'a> SshArgs<'a> {
    pub fn parse(words: &'a [String]) -> Option<Self> {
        let mut line = Self::default();
        let mut words = words.iter().map(String::as_str);
        loop {
            let word = words.next()?;
            let Some(options) = word.strip_prefix('-') else {
                line.host = word.rsplit('@').next().unwrap_or(word);
                line.command = words.next();
                return Some(line);
            };
            let Some(at) = options.find(|o| WITH_ARGUMENT.contains(o)) else { continue };
            // The option's argument either follows the option letter directly or is the next word.
            let (option, rest) = options[at..].split_at(1);
            let argument = if rest.is_empty() { words.next()? } else { rest };
            match option {
                "F" => line.file = Some(argument),
                "W" => line.forward = Some(argument),
                _ => {}
            }
        }
    }

    /// Returns the instance connection file, if `-F` names one.
    pub fn connection_file(&self) -> Option<&'a Path> {
        self.file.map(Path::new).filter(|file| file.ends_with(CONNECTION_FILE))
    }

    /// Splits the host, `NODE.CLUSTER` or `INSTANCE.CLUSTER`, into its name and its cluster.
    pub fn name_and_cluster(&self) -> Option<(&'a str, ClusterName)> {
        let (name, cluster) = self.host.rsplit_once('.')?;
        Some((name, cluster.parse().ok()?))
    }

    /// Returns the argument vector that runs the command through a shell, as an SSH server does.
    pub fn shell_command(&self) -> Option<[&'a str; 3]> {
        Some(["/bin/sh", "-c", self.command?])
    }
}

/// Returns whether an inventory's host `name` refers to `instance`, which is `NAME` or `PROJECT/NAME`.
pub fn is_instance(name: &str, instance: &str) -> bool {
    let dotted = instance.replace('/', ".");
    // Inventories saved by earlier releases contain unescaped names.
    host_name(&dotted) == name || dotted == name
}

/// Returns the command that runs `command` in `instance` from the instance's node.
pub fn command_in_instance(dialect: Dialect, instance: &str, command: &[&str]) -> Vec<String> {
    let (project, name) = instance.split_once('/').unwrap_or(("default", instance));
    let project = format!("--project={project}");
    [dialect.client(), "exec", &project, name, "--"]
        .iter()
        .chain(command)
        .map(|word| (*word).to_owned())
        .collect()
}

/// Implements `ssh -W`: connects stdin and stdout to `stream`, until the other end closes it.
pub async fn forward(stream: TcpStream) -> io::Result<()> {
    let (mut from, mut to) = stream.into_split();
    let send = async {
        let sent = copy(&mut stdin(), &mut to).await;
        let _ = to.shutdown().await;
        sent?;
        // Keep receiving after stdin is closed.
        std::future::pending().await
    };
    let receive = async { copy(&mut from, &mut stdout()).await };
    tokio::select! {
        received = receive => received.map(drop),
        failed = send => failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_of_other_projects_are_found_and_entered() {
        assert!(
            is_instance("dev.a_20b", "dev/a b")
                && is_instance("dev.a b", "dev/a b")
                && !is_instance("web", "dev/web")
        );
        assert_eq!(
            command_in_instance(Dialect::Incus, "dev/web", &["id"]).join(" "),
            "incus exec --project=dev web -- id"
        );
    }

    #[test]
    fn ssh_command_lines_are_parsed() {
        let node = |command| Some(SshArgs { host: "node1.demo", command, ..SshArgs::default() });
        for (line, want) in [
            ("-C -o ControlMaster=auto -o User=root -tt node1.demo /bin/true", node(Some("/bin/true"))),
            ("-p22 -lroot root@node1.demo id", node(Some("id"))),
            ("-Cp 22 node1.demo id", node(Some("id"))),
            ("-o ControlPersist", None),
            ("node1.demo", node(None)),
            (
                "-F /x/instance.json -W 10.0.0.2:22 web1",
                Some(SshArgs {
                    file: Some("/x/instance.json"),
                    forward: Some("10.0.0.2:22"),
                    host: "web1",
                    command: None,
                }),
            ),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(SshArgs::parse(&words), want, "{line}");
        }
    }
}
