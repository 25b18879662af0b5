//! How Ansible reaches what has no ssh server, or is out of reach.
//!
//! Ansible's ssh connection runs a program, which is normally `ssh`. Here it is a link to this one, called [`SSH`]: it
//! takes ssh's command line and runs the command through a node's agent, or in an instance through its engine. Nobody
//! needs a key.
//!
//! Owns the link, and what is done when it is called. Does not own the inventories that name it.

use crate::{
    Context, Output,
    cli::{App, Exit, host, join_session},
    error::{Doing, Error, Result, report},
    verbs::{exec, fleet::Target, inventory::host_name},
};
use serde::{Deserialize, Serialize};
use std::{
    ffi::OsString,
    fs,
    io::Write,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};
use stead_cluster::{Record, remote, status};
use stead_incus::{Dialect, Printed, requests::exec::Command};
use stead_model::format::{Format, Stored};
use stead_model::{ClusterName, agent::ExecRequest};
use stead_placement::snapshot::InstanceId;
use tokio::io::{AsyncWriteExt, copy, stdin, stdout};

/// The name of the link.
const SSH: &str = "stead-ssh";
/// Its directory below the state directory, by which it finds that again.
const DIRECTORY: &str = "ansible";
/// The name of files with an [`Instance`].
const INSTANCE: &str = "instance.json";
/// Options of ssh(1) that take an argument.
const WITH_ARGUMENT: &str = "BbcDEeFIiJLlmOopQRSWw";
/// What ssh(1) ends with when it cannot reach the host: Ansible then says so.
const UNREACHABLE: u8 = 255;

/// An instance of any cluster. Its file is given to the link where ssh(1) takes its configuration (`-F`).
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Instance {
    /// The cluster.
    pub target: Target,
    /// The instance.
    pub id: InstanceId,
}

impl Stored for Instance {
    const FORMAT: Format = Format::new("instance connection file");
}

/// The link by which Ansible calls this program, made if it is not there or leads elsewhere.
pub fn make(app: &App) -> Result<PathBuf> {
    let directory = directory(app);
    let path = directory.join(SSH);
    if fs::read_link(&path).is_ok_and(|to| to == app.host.exe) {
        return Ok(path);
    }
    fs::create_dir_all(&directory).context("cannot make the directory of Ansible's way to nodes")?;
    // Two may do this at the same time.
    let new = directory.join(format!("{SSH}.{}", rustix::process::getpid().as_raw_nonzero()));
    symlink(&app.host.exe, &new)
        .and_then(|()| fs::rename(&new, &path))
        .context("cannot link Ansible's way to nodes")?;
    Ok(path)
}

/// Where what Ansible needs is kept.
pub fn directory(app: &App) -> PathBuf {
    app.host.own.join(DIRECTORY)
}

impl Instance {
    /// Writes its file into a directory.
    pub fn write(&self, directory: &Path) -> Result<PathBuf> {
        let path = directory.join(INSTANCE);
        stead_files::write_json(&path, self, stead_files::Durability::Volatile)
            .context("cannot write Ansible's way to the instance")?;
        Ok(path)
    }
}

/// Whether this program was called as Ansible calls it.
pub fn called(argument: &Path) -> bool {
    argument.file_name().is_some_and(|name| name == SSH)
}

/// Does what ssh would do with this command line; gives the exit code.
pub fn run(link: &Path, arguments: &[OsString], context: Context, output: Output) -> u8 {
    let state_dir = link.parent().and_then(Path::parent).unwrap_or(Path::new("/")).to_owned();
    if let Err(e) = join_session(&context, &state_dir, false) {
        return report(&e, &output, false);
    }
    let app = App { host: host(state_dir.clone(), &state_dir, &context), context, output };
    let words: Vec<String> = arguments.iter().map(|a| a.to_string_lossy().into_owned()).collect();
    let line = Line::of(&words);
    let file = line.as_ref().and_then(|line| line.file).map(Path::new);
    if let (Some(line), Some(file)) = (&line, file.filter(|f| f.file_name().is_some_and(|f| f == INSTANCE))) {
        return app.wait_and_leave(in_instance(&app, line, file)).map_or_else(
            |e| {
                report(&e, &app.output, false);
                UNREACHABLE
            },
            |exit| exit.0,
        );
    }
    on_node(&app, line).map_or_else(|e| report(&e, &app.output, false), |exit| exit.0)
}

fn wrong() -> Error {
    Error::bad_input_hint(
        format!("{SSH} takes ssh's arguments: [OPTIONS] NODE.CLUSTER COMMAND"),
        "it is there for Ansible; to run a command yourself, use `stead exec`",
    )
}

fn on_node(app: &App, line: Option<Line<'_>>) -> Result<Exit> {
    let Some(Line { host, command: Some(command), .. }) = line else { return Err(wrong()) };
    let unknown = || Error::bad_input(format!("{host} is neither NODE.CLUSTER nor INSTANCE.CLUSTER"));
    let (name, cluster) = host.rsplit_once('.').ok_or_else(unknown)?;
    let cluster: ClusterName = cluster.parse().map_err(|_| unknown())?;
    let record = Record::require(&app.host.layout(&cluster))?;
    let shell = ["/bin/sh", "-c", command].map(str::to_owned);
    let (node, command) = match record.spec.node_names().iter().any(|n| n.as_str() == name) {
        true => (name.to_owned(), shell.into()),
        false => {
            let status = app.wait(async { Ok(status::status(&app.host, &cluster).await?) })?;
            // Inventories saved from earlier releases have names that are not escaped.
            let is_meant = |dotted: String| host_name(&dotted) == name || dotted == name;
            let instance = status.instances.iter().find(|i| is_meant(i.name.replace('/', ".")));
            let instance = instance.ok_or_else(unknown)?;
            let client = Dialect::of(record.engine).ok_or_else(unknown)?.client();
            // The engine's list names those of other projects as `project/name`.
            let (project, name) = instance.name.split_once('/').unwrap_or(("default", &instance.name));
            let project = format!("--project={project}");
            let enter = [client, "exec", &project, name, "--"].map(str::to_owned);
            (instance.node.clone(), enter.into_iter().chain(shell).collect::<Vec<_>>())
        }
    };
    let request = ExecRequest { command, environment: Default::default(), cwd: None, tty: None };
    exec::to_end(app, &remote::connect(&app.host, &cluster, &node)?, &request)
}

async fn in_instance(app: &App, line: &Line<'_>, file: &Path) -> Result<Exit> {
    let instance: Option<Instance> =
        stead_files::read_json(file).context("cannot read the way to the instance")?;
    let Instance { target, id } = instance.ok_or_else(wrong)?;
    if let (Some(address), Some(cluster)) = (line.forward, &target.cluster) {
        let address = address.parse().map_err(|_| wrong())?;
        return forward(app, cluster, address).await;
    }
    let command = Command::new(["/bin/sh", "-c", line.command.ok_or_else(wrong)?]);
    let running = target.client(app).await?.exec(&id.project, &id.name, &command).await?;
    let (mut out, mut err) = (app.output.out(), app.output.err());
    let print = |piece| {
        // Whoever reads it may have gone.
        let _ = match piece {
            Printed::Stdout(bytes) => out.write_all(&bytes).and_then(|()| out.flush()),
            Printed::Stderr(bytes) => err.write_all(&bytes).and_then(|()| err.flush()),
        };
    };
    let code = running.run(stdin(), print).await?;
    Ok(Exit((code & 0xff) as u8))
}

/// Connects the standard streams to an address in a cluster's network, where ssh's own connections do not get.
async fn forward(app: &App, cluster: &ClusterName, address: SocketAddr) -> Result<Exit> {
    let (mut from, mut to) = remote::dial(&app.host, cluster, address).await?.into_split();
    let send = async {
        let sent = copy(&mut stdin(), &mut to).await;
        let _ = to.shutdown().await;
        match sent {
            // The other end may still have something to say.
            Ok(_) => std::future::pending().await,
            Err(e) => Err(e),
        }
    };
    let receive = async { copy(&mut from, &mut stdout()).await };
    let ended = tokio::select! {
        received = receive => received,
        failed = send => failed,
    };
    ended.context("the connection broke")?;
    Ok(Exit::SUCCESS)
}

/// A command line of ssh(1). How it connects is no question here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Line<'a> {
    /// `-F`: the file with the configuration.
    file: Option<&'a str>,
    /// `-W`: the address that the standard streams are connected to.
    forward: Option<&'a str>,
    host: &'a str,
    command: Option<&'a str>,
}

impl<'a> Line<'a> {
    fn of(words: &'a [String]) -> Option<Self> {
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
            // The argument is the rest of the word, or the next one.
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
    fn ssh_is_called_in_many_ways() {
        let node = |command| Some(Line { host: "node1.demo", command, ..Line::default() });
        for (line, want) in [
            ("-C -o ControlMaster=auto -o User=root -tt node1.demo /bin/true", node(Some("/bin/true"))),
            ("-p22 -lroot root@node1.demo id", node(Some("id"))),
            ("-Cp 22 node1.demo id", node(Some("id"))),
            ("-o ControlPersist", None),
            ("node1.demo", node(None)),
            (
                "-F /x/instance.json -W 10.0.0.2:22 web1",
                Some(Line {
                    file: Some("/x/instance.json"),
                    forward: Some("10.0.0.2:22"),
                    host: "web1",
                    command: None,
                }),
            ),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(Line::of(&words), want, "{line}");
        }
    }
}
