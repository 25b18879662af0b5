//! `stead pod run`.

use crate::{
    cli::{App, Exit, Run},
    commands::read_text,
    error::Result,
    progress::interrupted,
};
use clap::{Args, ValueHint};
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use stead_pod::file::{POD_FILE, PodFile, Vmm};
use stead_pod::{Pod, init, plan::Plan};

/// Run an Incus or LXD cluster member in this pod until SIGTERM.
///
/// Settings missing from the pod file are chosen automatically; `stead tool schema pod` lists the keys. The node's console
/// is printed to standard output. The engine listens on port 8443. Port 8080 serves /startupz, /livez, /readyz,
/// /quorumz and /metrics.
#[derive(Debug, Args)]
pub struct Start {
    /// The pod file [default: /etc/stead/pod.yaml, if it exists].
    #[arg(value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// The program that runs the VM: qemu or firecracker [default: the pod file's `backend`, or qemu].
    #[arg(long)]
    backend: Option<Vmm>,
    /// Print the plan and the complete pod file as JSON, without starting anything.
    #[arg(long)]
    dry_run: bool,
}

/// The output of `--dry-run`.
#[derive(Serialize)]
struct DryRun<'a> {
    #[serde(flatten)]
    plan: &'a Plan,
    file: &'a PodFile,
}

impl Run for Start {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let file = self.file.or_else(|| Some(Path::new(POD_FILE).to_owned()).filter(|file| file.exists()));
        let mut file = match file {
            Some(path) => {
                let (name, text) = read_text(app, &path)?;
                let mut file = PodFile::from_yaml(&name, &text)?;
                if let Some(home) = app.context.tilde(&app.context.directory) {
                    file.expand_home(home);
                }
                file
            }
            None => PodFile::default(),
        };
        file.backend = self.backend.unwrap_or(file.backend);
        let pod = Pod::prepare(&app.standalone_host(), file)?;
        if self.dry_run {
            app.output.json(&DryRun { plan: &pod.plan, file: &pod.file })?;
            return Ok(Exit::SUCCESS);
        }
        if init::is_pid1() {
            let code = app.block_on(async { Ok(init::run_child(&mut init::reexec_command()?).await?) })?;
            return Ok(Exit((code & 0xff) as u8));
        }
        let output = app.output.clone();
        let log = move |text: String| output.print_err(format_args!("stead: {text}"));
        let stop = async { drop(interrupted().await) };
        app.block_on(async {
            Ok(pod.run(&app.standalone_host(), stop, Arc::new(log), app.output.out()).await?)
        })?;
        Ok(Exit::SUCCESS)
    }
}
