//! The entry point for `stead-ssh`: connects [`stead_provision::emulator`] to a cluster and to the standard streams.

use crate::{
    Context, Output,
    cli::{App, Exit, host},
    commands::{exec, fleet::provision::InstanceConnection},
    error::{Error, Result, ResultExt, report},
};
use std::{ffi::OsString, io::Write, path::Path};
use stead_cluster::{Record, access::remote};
use stead_incus::{Dialect, ExecChunk, requests::exec::Command};
use stead_operations::status;
use stead_provision::{
    emulator,
    emulator::{SshArgs, UNREACHABLE},
    link::{LINK_NAME, user_dir},
};
use stead_spec::agent::ExecRequest;
use tokio::io::stdin;

/// Emulates ssh for the given arguments, and returns the exit code.
pub fn run(link: &Path, arguments: &[OsString], context: Context, output: Output) -> u8 {
    let state_dir = user_dir(link).to_owned();
    let app = App {
        host: host(state_dir.clone(), &state_dir, &context),
        context,
        output,
        cluster_file: None,
        audit: std::sync::OnceLock::new(),
    };
    if let Err(e) = app.join_session_of_clusters() {
        return report(&e, &app.output, false);
    }
    let words: Vec<String> = arguments.iter().map(|a| a.to_string_lossy().into_owned()).collect();
    let line = SshArgs::parse(&words);
    if let Some((line, file)) = line.zip(line.and_then(|line| line.connection_file())) {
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
    let (line, shell) = line.zip(line.and_then(|line| line.shell_command())).ok_or_else(usage_error)?;
    let unknown =
        || Error::bad_input(format!("unknown host {}: expected NODE.CLUSTER or INSTANCE.CLUSTER", line.host));
    let (name, cluster) = line.name_and_cluster().ok_or_else(unknown)?;
    let record = Record::require(&app.host.layout(&cluster))?;
    let (node, request) = match record.spec.node_names().iter().any(|n| n.as_str() == name) {
        true => (name.to_owned(), ExecRequest::new(shell)),
        false => {
            let status = app.block_on(async { Ok(status::status(&app.host, &cluster).await?) })?;
            let instance = status.instances.iter().find(|one| emulator::is_instance(name, &one.name));
            let (instance, dialect) = instance.zip(Dialect::of(record.engine)).ok_or_else(unknown)?;
            (
                instance.node.clone(),
                ExecRequest::new(emulator::command_in_instance(dialect, &instance.name, &shell)),
            )
        }
    };
    exec::run_to_exit(app, &remote::connect(&app.host, &cluster, &node)?, &request)
}

async fn in_instance(app: &App, line: SshArgs<'_>, file: &Path) -> Result<Exit> {
    let instance: Option<InstanceConnection> =
        stead_files::read_json(file).context("cannot read the instance connection file")?;
    let InstanceConnection { target, id } = instance.ok_or_else(usage_error)?;
    if let (Some(address), Some(cluster)) = (line.forward, &target.cluster) {
        let address = address.parse().map_err(|_| usage_error())?;
        let stream = remote::dial(&app.host, cluster, address).await?;
        emulator::forward(stream).await.context("the connection failed")?;
        return Ok(Exit::SUCCESS);
    }
    let command = Command::new(line.shell_command().ok_or_else(usage_error)?);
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
