//! `stead image kernel build`.

use super::KernelArgs;
use crate::{
    cli::{App, Exit, Run},
    commands::image::build::{steps_table, with_spinner},
    error::{Result, ResultExt},
    output,
};
use clap::{Args, ValueHint};
use serde_json::json;
use std::{fs, path::PathBuf, time::Instant};
use stead_image::kernel::build;

/// Build a kernel for VM nodes from Debian's source or your own.
///
/// The kernel has no modules; all features are built in. It is saved in the image store, where recipes with `kernel:
/// {build: [minimal]}` use it. An unchanged kernel is not rebuilt, and an interrupted build resumes.
#[derive(Debug, Args)]
pub struct Build {
    #[command(flatten)]
    kernel: KernelArgs,
    /// Also copy `vmlinux` and `bzImage` to this directory.
    #[arg(long, short, value_name = "DIR", value_hint = ValueHint::DirPath)]
    output: Option<PathBuf>,
    /// Number of parallel compile jobs [default: number of CPUs]
    #[arg(long, short, value_name = "NUMBER")]
    jobs: Option<usize>,
    /// Print the build plan without building.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Build {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let started = Instant::now();
        let request = build::KernelRequest { jobs: self.jobs, ..self.kernel.request(app)? };
        let store = app.host.store()?;
        if self.dry_run {
            let steps = build::plan(&store, &request)?;
            match self.json {
                true => app.output.json(&steps)?,
                false => app.output.print(steps_table(&steps))?,
            }
            return Ok(Exit::SUCCESS);
        }
        let kernel = with_spinner(app, |progress| build::build(&store, &request, progress))?;
        let files = [("vmlinux", Some(&kernel.vmlinux)), ("bzImage", kernel.bzimage.as_ref())];
        let files = files.into_iter().filter_map(|(name, file)| Some((name, file?)));
        if let Some(dir) = self.output.map(|dir| app.context.absolute(&dir)) {
            fs::create_dir_all(&dir).input_context(format!("cannot create {}", dir.display()))?;
            for (name, file) in files.clone() {
                let bytes = fs::read(store.blob(&file.digest))
                    .context("cannot read the kernel from the image store")?;
                let to = dir.join(name);
                stead_files::write_via(&dir, &to, &bytes, 0o644, stead_files::Durability::Durable)
                    .input_context(format!("cannot write {}", to.display()))?;
            }
        }
        if self.json {
            let paths: serde_json::Map<_, _> =
                files.map(|(name, file)| (name.to_owned(), json!(store.blob(&file.digest)))).collect();
            app.output.json(&json!({ "kernel": kernel, "paths": paths }))?;
            return Ok(Exit::SUCCESS);
        }
        let rows: Vec<Vec<String>> = files
            .map(|(name, file)| {
                let path = store.blob(&file.digest).display().to_string();
                vec![format!("  {name}"), output::size(file.size.0), path]
            })
            .collect();
        let seconds = started.elapsed().as_secs_f64();
        let table = output::table(&["  FILE", "SIZE", "PATH"], &rows);
        app.output.print(format!("kernel {}, built in {seconds:.1} s\n{table}", kernel.release))?;
        Ok(Exit::SUCCESS)
    }
}
