//! An ssh emulator that lets Ansible reach nodes and instances without an SSH server, a key or a network route.
//!
//! Inventories set `ansible_ssh_executable` to a symlink that is named [`LINK_NAME`] and points to this executable.
//! When invoked through that link, Stead parses ssh's command line and runs the command through a node's agent or the
//! engine's exec API.
//!
//! Creating the link and the inventories is left to `stead-provision` and `stead inventory`.

use crate::{
    Context, Output,
    cli::{App, Exit, host, join_session},
    commands::{exec, provision::InstanceConnection},
    error::{Error, Result, ResultExt, report},
};
use std::{ffi::OsString, io::Write, net::SocketAddr, path::Path};
use stead_cluster::{Record, access::remote, status};
use stead_incus::{Dialect, ExecChunk, requests::exec::Command};
use stead_model::{ClusterName, agent::ExecRequest};
use stead_provision::{
    inventory::host_name,
    link::{CONNECTION_FILE, LINK_NAME},
};
use tokio::io::{AsyncWriteExt, copy, stdin, stdout};

/// Options of ssh(1) that take an argument.
const WITH_ARGUMENT: &str = "BbcDEeFIiJLlmOopQRSWw";
/// The exit code of ssh(1) for connection errors, which Ansible reports as "unreachable".
const UNREACHABLE: u8 = 255;

/// Emulates ssh for the given arguments, and returns the exit code.
pub fn run(link: &Path, arguments: &[OsString], context: Context, output: Output) -> u8 {
    let state_dir = link.parent().and_then(Path::parent).unwrap_or(Path::new("/")).to_owned();
    if let Err(e) = join_session(&context, &state_dir, false) {
        return report(&e, &output, false);
    }
    let app = App { host: host(state_dir.clone(), &state_dir, &context), context, output };
    let words: Vec<String> = arguments.iter().map(|a| a.to_string_lossy().into_owned()).collect();
    let line = SshArgs::parse(&words);
    let file = line.as_ref().and_then(|line| line.file).map(Path::new);
    if let (Some(line), Some(file)) =
        (&line, file.filter(|f| f.file_name().is_some_and(|f| f == CONNECTION_FILE)))
    {
        return app.block_on_detached(in_instance(&app, line, file)).map_or_else(
            |e| {
                report(&e, &app.output, false);
                UNREACHABLE
            },
            |exit| exit.0,
        );
    }
    on_node(&app, line).map_or_else(|e| report(&e, &app.output, false), |exit| exit.0)
}

fn usage_error() -> Error {
    Error::bad_input_hint(
        format!("usage: {LINK_NAME} [SSH OPTIONS] NODE.CLUSTER COMMAND"),
        "this command is meant for Ansible; use `stead exec` to run a command yourself",
    )
}

fn on_node(app: &App, line: Option<SshArgs<'_>>) -> Result<Exit> {
    let Some(SshArgs { host, command: Some(command), .. }) = line else { return Err(usage_error()) };
    let unknown =
        || Error::bad_input(format!("unknown host {host}: expected NODE.CLUSTER or INSTANCE.CLUSTER"));
    let (name, cluster) = host.rsplit_once('.').ok_or_else(unknown)?;
    let cluster: ClusterName = cluster.parse().map_err(|_| unknown())?;
    let record = Record::require(&app.host.layout(&cluster))?;
    let shell = ["/bin/sh", "-c", command].map(str::to_owned);
    let (node, command) = match record.spec.node_names().iter().any(|n| n.as_str() == name) {
        true => (name.to_owned(), shell.into()),
        false => {
            let status = app.block_on(async { Ok(status::status(&app.host, &cluster).await?) })?;
            // Inventories saved by earlier releases contain unescaped names.
            let is_meant = |dotted: String| host_name(&dotted) == name || dotted == name;
            let instance = status.instances.iter().find(|i| is_meant(i.name.replace('/', ".")));
            let instance = instance.ok_or_else(unknown)?;
            let client = Dialect::of(record.engine).ok_or_else(unknown)?.client();
            // The engine lists instances of other projects as `project/name`.
            let (project, name) = instance.name.split_once('/').unwrap_or(("default", &instance.name));
            let project = format!("--project={project}");
            let enter = [client, "exec", &project, name, "--"].map(str::to_owned);
            (instance.node.clone(), enter.into_iter().chain(shell).collect::<Vec<_>>())
        }
    };
    let request = ExecRequest::new(command);
    exec::run_to_exit(app, &remote::connect(&app.host, &cluster, &node)?, &request)
}

async fn in_instance(app: &App, line: &SshArgs<'_>, file: &Path) -> Result<Exit> {
    let instance: Option<InstanceConnection> =
        stead_files::read_json(file).context("cannot read the instance connection file")?;
    let InstanceConnection { target, id } = instance.ok_or_else(usage_error)?;
    if let (Some(address), Some(cluster)) = (line.forward, &target.cluster) {
        let address = address.parse().map_err(|_| usage_error())?;
        return forward(app, cluster, address).await;
    }
    let command = Command::new(["/bin/sh", "-c", line.command.ok_or_else(usage_error)?]);
    let running = target.client(app).await?.exec(&id.project, &id.name, &command).await?;
    let (mut out, mut err) = (app.output.out(), app.output.err());
    let print = |piece| {
        // Ignore errors, since the reader may have closed the pipe.
        let _ = match piece {
            ExecChunk::Stdout(bytes) => out.write_all(&bytes).and_then(|()| out.flush()),
            ExecChunk::Stderr(bytes) => err.write_all(&bytes).and_then(|()| err.flush()),
        };
    };
    let code = running.run(stdin(), print).await?;
    Ok(Exit((code & 0xff) as u8))
}

/// Implements `ssh -W`: connects stdin and stdout to an address on a cluster's private network.
async fn forward(app: &App, cluster: &ClusterName, address: SocketAddr) -> Result<Exit> {
    let (mut from, mut to) = remote::dial(&app.host, cluster, address).await?.into_split();
    let send = async {
        let sent = copy(&mut stdin(), &mut to).await;
        let _ = to.shutdown().await;
        match sent {
            // Keep receiving after stdin is closed.
            Ok(_) => std::future::pending().await,
            Err(e) => Err(e),
        }
    };
    let receive = async { copy(&mut from, &mut stdout()).await };
    let ended = tokio::select! {
        received = receive => received,
        failed = send => failed,
    };
    ended.context("the connection failed")?;
    Ok(Exit::SUCCESS)
}

/// The parts of an ssh(1) command line that the emulator uses. Other options are ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SshArgs<'a> {
    /// `-F`: the configuration file.
    file: Option<&'a str>,
    /// `-W`: the address to forward stdin and stdout to.
    forward: Option<&'a str>,
    host: &'a str,
    command: Option<&'a str>,
}

impl<'a> SshArgs<'a> {
    fn parse(words: &'a [String]) -> Option<Self> {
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
}

#[cfg(test)]
mod tests {
    use super::*;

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
