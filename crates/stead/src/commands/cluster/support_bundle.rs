//! `stead cluster support-bundle`.

use crate::{
    cli::{App, Exit, Run},
    commands::doctor,
    error::{Error, Result, ResultExt},
    naming::default_cluster,
    output, progress, version,
};
use clap::{Args, ValueHint};
use rustix::fs::{Access, access};
use std::{fs, io, panic::resume_unwind, path::PathBuf, thread};
use stead_cluster::ClusterError;
use stead_core::ClusterName;
use stead_operations::support;

/// The number of missing items to print. The archive lists all of them.
const MAX_SHOWN: usize = 10;

/// Write a cluster's logs, status and settings to an archive, without secrets.
///
/// The command also works on a stopped, broken or partially created cluster. If no cluster exists, the archive
/// describes only this host. Items that cannot be collected are listed in the archive's missing.txt.
///
/// Keys, tokens and passwords are redacted. Workloads can log anything, so review the archive before you publish it.
#[derive(Debug, Args)]
pub struct SupportBundle {
    /// Cluster name or cluster file [default: the only cluster]
    cluster: Option<ClusterName>,
    /// The file to create. It must not exist [default: stead-support-CLUSTER-TIME.tar.gz]
    #[arg(long, short, value_name = "FILE", value_hint = ValueHint::FilePath)]
    output: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for SupportBundle {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let cluster = match self.cluster {
            Some(name) if app.host.any_layout(&name).dir().exists() => Some(name),
            Some(name) => return Err(ClusterError::NoCluster(name).into()),
            None if app.host.all_clusters()?.is_empty() => None,
            None => Some(default_cluster::only(&app.host)?),
        };
        let now = jiff::Timestamp::now();
        let file = self.output.unwrap_or_else(|| {
            let name = cluster.as_ref().map_or("host", ClusterName::as_str);
            format!("stead-support-{name}-{}.tar.gz", now.strftime("%Y%m%d-%H%M%S")).into()
        });
        if file.as_os_str() == "-" {
            return Err(Error::bad_input(
                "a support bundle cannot be written to standard output; name a file with -o",
            ));
        }
        let (path, shown) = (app.context.absolute(&file), file.display());
        if path.symlink_metadata().is_ok() {
            return Err(Error::bad_input_hint(
                format!("{shown} already exists"),
                "choose another file with -o",
            ));
        }
        let writable = access(path.parent().unwrap_or(&path), Access::WRITE_OK).map_err(io::Error::from);
        writable.input_context(format!("cannot create {shown}"))?;

        let (bundle, checks) = thread::scope(|scope| {
            let checks = scope.spawn(|| doctor::checks(app, doctor::Task::All, true));
            // A step that timed out may have left a blocking task behind.
            let bundle = app.block_on_detached(async {
                let (events, display) = progress::start(app);
                let bundle = support::collect(&app.host, cluster.as_ref(), &events).await;
                display.end(events).await;
                Ok(bundle)
            });
            (bundle, checks.join().unwrap_or_else(|panic| resume_unwind(panic)))
        });
        let mut bundle = bundle?;
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let versions =
            [format!("stead {}\n", version::TEXT), read("/proc/version"), read("/etc/os-release")].concat();
        bundle.add("versions.txt", &format!("collected at {now:.0}\n{versions}"));
        bundle.add("doctor.txt", &doctor::render(&checks?));
        let bytes = bundle.write(&path)?;
        if let Some(caller) = app.context.sudo_caller {
            caller.adopt(&path).context(format!("cannot change the owner of {shown}"))?;
        }

        let (files, missing) = (Vec::from_iter(bundle.names()), bundle.missing());
        if self.json {
            let file = path.to_string_lossy();
            app.output.json(
                &serde_json::json!({ "file": file, "bytes": bytes, "files": files, "missing": missing }),
            )?;
            return Ok(Exit::SUCCESS);
        }
        for item in missing.iter().take(MAX_SHOWN) {
            app.output.print_err(format_args!("not collected: {}: {}", item.item, item.reason));
        }
        if missing.len() > MAX_SHOWN {
            app.output.print_err(format_args!(
                "not collected: {} more; see missing.txt",
                missing.len() - MAX_SHOWN
            ));
        }
        app.output.print(format!("wrote {shown} ({} files, {})\n", files.len(), output::size(bytes)))?;
        Ok(Exit::SUCCESS)
    }
}
