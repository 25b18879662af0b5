//! `stead image load`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result},
    progress,
};
use clap::{Args, ValueEnum, ValueHint};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};
use stead_cluster::access::containers::{self, Archive, ContainerEngine};
use stead_core::ClusterName;
use stead_spec::oci::Reference;

/// Load container images into all nodes of a running Kubernetes cluster.
///
/// Accepts the names of images in Docker or podman, and archives from `docker save`, `podman save` and
/// `stead image export`. To add an archive from `stead image save` to the store, use `stead image import`.
#[derive(Debug, Args)]
pub struct Load {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Images to load: an archive, `-` for an archive on stdin, or the name of an image in Docker or podman. An
    /// existing file takes precedence over an image.
    #[arg(required = true, value_hint = ValueHint::FilePath)]
    archives: Vec<PathBuf>,
    /// Look up every argument in this engine. By default, Docker is searched first.
    #[arg(long, value_name = "ENGINE")]
    from: Option<Engine>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Engine {
    Docker,
    Podman,
}

impl Run for Load {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    // The command joins the session itself, once it has its images.
    const NEEDS_SESSION: bool = false;
    const AFTER_CLUSTER: Operand = Operand::File;

    fn run(self, app: &App) -> Result<Exit> {
        if self.archives.iter().filter(|argument| argument.as_os_str() == "-").count() > 1 {
            return Err(Error::bad_input("`-` can be given only once"));
        }
        let sources: Vec<Source<'_>> =
            self.archives.iter().map(|a| self.source(app, a)).collect::<Result<_>>()?;
        // Report a bad file before anything else. Streams can be slow, so they are read only for a valid cluster.
        let (files, streams): (Vec<_>, Vec<_>) =
            sources.iter().enumerate().partition(|(_, source)| source.is_file());
        let open = |(at, source): (usize, &Source<'_>)| Ok((at, source.open(app)?));
        let mut opened: BTreeMap<usize, Archive> = files.into_iter().map(open).collect::<Result<_>>()?;
        containers::check_cluster(&app.host, &self.cluster)?;
        opened.extend(streams.into_iter().map(open).collect::<Result<Vec<_>>>()?);
        let archives: Vec<Archive> = opened.into_values().collect();
        for Archive { label, problems, .. } in &archives {
            problems
                .iter()
                .for_each(|problem| app.output.print_err(format_args!("warning: {label}: {problem}")));
        }
        let usable = archives.iter().flat_map(|archive| &archive.images).filter(|image| image.is_native);
        let images: Vec<&str> = usable.map(|image| image.name.as_str()).collect();
        // Join only now, because rootless podman finds no images from inside the session's user namespace.
        app.join_session()?;
        let nodes = app.block_on(async {
            let (events, display) = progress::start(app);
            let result = tokio::select! {
                result = containers::load(&app.host, &self.cluster, &archives, &events) => result.map_err(Error::from),
                interrupted = progress::interrupted() => {
                    interrupted?;
                    Err(Error::interrupted("interrupted; the images may have been loaded on some nodes"))
                }
            };
            display.end(events).await;
            result
        })?;
        if self.json {
            app.output.json(&serde_json::json!({ "images": images, "nodes": nodes }))?;
            return Ok(Exit::SUCCESS);
        }
        let count = |n: usize, noun: &str| format!("{n} {noun}{}", if n == 1 { "" } else { "s" });
        let names: String = images.iter().flat_map(|name| ["  ", name, "\n"]).collect();
        let (archives, nodes) = (count(archives.len(), "archive"), count(nodes.len(), "node"));
        app.output.print(format!("{archives} imported into {nodes}\n{names}"))?;
        Ok(Exit::SUCCESS)
    }
}

enum Source<'a> {
    Stdin,
    Path(PathBuf),
    Image(&'a str, &'static [ContainerEngine]),
}

impl Load {
    fn source<'a>(&self, app: &App, argument: &'a Path) -> Result<Source<'a>> {
        let (path, text) = (app.context.absolute(argument), argument.to_str().unwrap_or_default());
        let is_archive_name = [".tar", ".tar.gz", ".tgz", ".tar.zst"].iter().any(|end| text.ends_with(end));
        Ok(match self.from {
            Some(Engine::Docker) => Source::Image(text, &[ContainerEngine::Docker]),
            Some(Engine::Podman) => Source::Image(text, &[ContainerEngine::Podman]),
            None if text == "-" && app.context.terminals.stdin => {
                return Err(Error::bad_input_hint(
                    "stdin is a terminal, not an archive",
                    format!("run `docker save IMAGE | stead image load {} -`", self.cluster),
                ));
            }
            None if text == "-" => Source::Stdin,
            // A project's directory often has the name of its image.
            None if (!path.exists() || path.is_dir())
                && !is_archive_name
                && text.parse::<Reference>().is_ok() =>
            {
                Source::Image(text, &ContainerEngine::ALL)
            }
            None => Source::Path(path),
        })
    }
}

impl Source<'_> {
    /// Returns whether this is a path, other than that of a pipe or a device.
    fn is_file(&self) -> bool {
        matches!(self, Self::Path(path) if path.metadata().map_or(true, |found| found.is_file() || found.is_dir()))
    }

    fn open(&self, app: &App) -> Result<Archive> {
        let spool = &app.host.user_dir;
        Ok(match self {
            Self::Stdin => Archive::from_stream("stdin", io::stdin().lock(), spool),
            Self::Path(path) => Archive::from_path(path, spool),
            Self::Image(name, engines) => {
                if app.context.terminals.stderr {
                    app.output.print_err(format_args!("exporting {name}"));
                }
                Archive::from_engine(name, engines, spool)
            }
        }?)
    }
}
