//! `stead image load`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    progress,
};
use clap::{Args, ValueEnum, ValueHint};
use std::{
    io,
    path::{Path, PathBuf},
};
use stead_cluster::access::containers::{self, Archive, ContainerEngine};
use stead_model::{ClusterName, oci::Reference};

/// Load container images into all nodes of a running Kubernetes cluster.
///
/// Accepts the names of images in Docker or podman, and archives from `docker save`, `podman save` and
/// `stead image export`. To add an archive from `stead image save` to the store, use `stead image import`.
#[derive(Debug, Args)]
pub struct Load {
    /// Name of the cluster.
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
    fn run(self, app: &App) -> Result<Exit> {
        let sources: Vec<Source<'_>> =
            self.archives.iter().map(|a| self.source(app, a)).collect::<Result<_>>()?;
        // Report an unreadable file before anything else. Streams can be slow, so they are read only for a valid cluster.
        for source in &sources {
            if let Source::Path(path) = source
                && path.metadata().map_or(true, |metadata| metadata.is_file() || metadata.is_dir())
            {
                source.open(app)?;
            }
        }
        containers::check_cluster(&app.host, &self.cluster)?;
        let archives: Vec<Archive> = sources.iter().map(|source| source.open(app)).collect::<Result<_>>()?;
        let mut images = Vec::new();
        for archive in &archives {
            match archive.image_names() {
                Some(names) if names.is_empty() => app.output.print_err(format_args!(
                    "warning: {} contains no image name; tag the image, and give its name instead of its ID",
                    archive.label
                )),
                names => images.extend(names.unwrap_or_default()),
            }
        }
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
        let noun = if archives.len() == 1 { "archive" } else { "archives" };
        let names: String = images.iter().map(|name| format!("  {}\n", name.escape_debug())).collect();
        app.output.print(format!(
            "{} {noun} imported into {} nodes\n{names}",
            archives.len(),
            nodes.len()
        ))?;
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
