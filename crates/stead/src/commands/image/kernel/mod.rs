//! The `stead image kernel` commands, one per file, and the code that locates a kernel configuration.

mod build;
mod check;
mod config;
mod diff;
mod merge;

use crate::{
    cli::{App, command_group},
    error::{Error, Result, ResultExt},
    input::read_bytes,
    naming::default_cluster,
};
use clap::{Args, ValueHint, builder::NonEmptyStringValueParser};
use std::{fs, os::unix::fs::FileTypeExt, path::Path};
use stead_cluster::{Record, access::remote};
use stead_core::{ClusterName, ImageName};
use stead_image::kernel::{
    MAX_FILE_BYTES,
    build::{KernelRequest, SourceRequest},
    config::Config,
    read_config_file,
};
use stead_spec::{
    agent::ExecRequest,
    kernel_source::{KernelDownload, KernelSource},
    recipe::Debian,
};

/// The running kernel's configuration, if it was built with `CONFIG_IKCONFIG_PROC`.
const PROC_CONFIG: &str = "/proc/config.gz";

command_group! {
    /// Build kernels, and inspect or check their configurations.
    ///
    /// A configuration can be read from a text file (optionally compressed), a kernel that embeds it, an image, or a
    /// running node. `CLUSTER/NODE` is short for `--cluster CLUSTER` with `NODE`.
    Kernel {
        Build(build::Build),
        Config(config::Config),
        Check(check::Check),
        Diff(diff::Diff),
        Merge(merge::Merge),
    }
}

/// Options that select the source, patches and configuration of a kernel.
#[derive(Debug, Args)]
struct KernelArgs {
    /// Config fragments: `minimal`, `full` or file paths. Later ones override earlier ones, and `minimal` is always
    /// applied first.
    #[arg(long, value_name = "FRAGMENT", value_delimiter = ',', default_value = "minimal")]
    config: Vec<String>,
    /// Kernel source tree, tarball, or HTTPS URL of a tarball to use instead of Debian's source. It is never modified.
    #[arg(long, value_name = "PATH|URL", value_hint = ValueHint::AnyPath, conflicts_with_all = ["suite", "mirror", "refresh"], value_parser = NonEmptyStringValueParser::new())]
    source: Option<String>,
    /// SHA-256 checksum of the tarball. Required if --source is a URL.
    #[arg(long, value_name = "CHECKSUM", requires = "source")]
    sha256: Option<String>,
    /// Patch file or directory of patches to apply to the source. Can be repeated.
    #[arg(long = "patch", value_name = "PATH", value_hint = ValueHint::AnyPath, value_parser = NonEmptyStringValueParser::new())]
    patches: Vec<String>,
    /// Debian suite to take the kernel source from.
    #[arg(long, default_value = "trixie")]
    suite: String,
    /// Debian mirror to use instead of deb.debian.org.
    #[arg(long, value_name = "URL", value_hint = ValueHint::Url)]
    mirror: Option<String>,
    /// Check the mirror for a newer source package.
    #[arg(long)]
    refresh: bool,
}

impl KernelArgs {
    fn request(&self, app: &App) -> Result<KernelRequest> {
        let expand = |path: &String| match path.starts_with('~') {
            true => app.context.absolute(path.as_ref()).display().to_string(),
            false => path.clone(),
        };
        let source = match (&self.source, &self.sha256) {
            (None, _) => SourceRequest::Debian(
                Debian::archive(&self.suite, self.mirror.as_deref())
                    .map_err(|reason| Error::bad_input(format!("invalid --suite or --mirror: {reason}")))?,
            ),
            (Some(url), sha256) if KernelSource::is_url(url) => {
                let sha256 = sha256.clone().ok_or_else(|| {
                    Error::bad_input_hint(
                        "--source is a URL, which requires a checksum",
                        "pass --sha256 CHECKSUM",
                    )
                })?;
                SourceRequest::Custom(KernelSource::Download(KernelDownload { url: url.clone(), sha256 }))
            }
            (Some(_), Some(_)) => return Err(Error::bad_input("--sha256 applies only if --source is a URL")),
            (Some(path), None) => SourceRequest::Custom(KernelSource::Path(expand(path))),
        };
        Ok(KernelRequest {
            fragments: self.config.iter().map(expand).collect(),
            source,
            patches: self.patches.iter().map(expand).collect(),
            dir: app.context.directory.clone(),
            refresh: self.refresh,
            jobs: None,
        })
    }
}

/// Reads the configuration of the host's kernel.
fn host_config() -> Result<Config> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let installed = boot_config_path(&release);
    match [PROC_CONFIG, &installed].into_iter().find(|path| Path::new(path).exists()) {
        Some(path) => Config::read(&fs::read(path).context(path)?).context(path),
        None => Err(Error::failed_hint(
            format!(
                "cannot find this host's kernel configuration: neither {PROC_CONFIG} nor {installed} exists"
            ),
            "pass a configuration file, a kernel, an image name or a node",
        )),
    }
}

/// Returns the path at which distributions install a kernel's configuration.
fn boot_config_path(release: &str) -> String {
    format!("/boot/config-{release}")
}

/// Selects the cluster in which node names are looked up.
#[derive(Debug, Args)]
struct Sources {
    /// Cluster name or cluster file. Its nodes take precedence over files and images [default: the only cluster, whose
    /// nodes are tried last]
    #[arg(long)]
    cluster: Option<ClusterName>,
}

impl Sources {
    /// Reads the configuration of a node, a file or an image.
    fn read(&self, app: &App, name: &str) -> Result<Config> {
        let is_file_or_image = app.context.absolute(name.as_ref()).exists()
            || name
                .parse::<ImageName>()
                .is_ok_and(|image| app.host.stores().contains(&image).unwrap_or(true));
        let cluster = match &self.cluster {
            Some(cluster) => Some(Record::require(&app.host.any_layout(cluster))?.spec.name),
            None if is_file_or_image => None,
            None => default_cluster::only(&app.host).ok(),
        };
        match cluster.filter(|cluster| remote::require_node(&app.host, cluster, name).is_ok()) {
            Some(cluster) => app.block_on(node_config(app, &cluster, name)),
            None => read_config(app, name),
        }
    }
}

/// Reads the configuration that an argument refers to. The argument is tried as a file, then as CLUSTER/NODE, and then
/// as an image name.
fn read_config(app: &App, name: &str) -> Result<Config> {
    let path = app.context.absolute(name.as_ref());
    if name == "-" || path.exists() {
        if path.metadata().is_ok_and(|metadata| metadata.file_type().is_char_device()) {
            return Err(Error::bad_input(format!("{name} is a device, not a kernel or configuration file")));
        }
        return Config::read(&read_bytes(app, name.as_ref(), MAX_FILE_BYTES)?).context(name);
    }
    if let Some((cluster, node)) = name.split_once('/')
        && let Ok(cluster) = cluster.parse::<ClusterName>()
        && !node.contains('/')
    {
        return app.block_on(node_config(app, &cluster, node));
    }
    match name.parse::<ImageName>() {
        Ok(image) => image_config(app, &image),
        Err(_) => Err(Error::bad_input(format!("file {name} not found"))),
    }
}

async fn node_config(app: &App, cluster: &ClusterName, node: &str) -> Result<Config> {
    let client = remote::connect(&app.host, cluster, node)?;
    let installed = boot_config_path(&client.status().await?.kernel);
    for path in [PROC_CONFIG, &installed] {
        let session = client.exec(&ExecRequest::new(["cat", path])).await?;
        let mut bytes = Vec::new();
        let output = session.output_to(b"", &mut bytes).await.context("lost the connection to the node")?;
        if output.code == 0 {
            return Config::read(&bytes).context(format!("{path} on {cluster}/{node}"));
        }
    }
    Err(Error::failed(format!("cannot find the kernel configuration on {cluster}/{node}")))
}

/// Reads the configuration from an image's kernel layer.
fn image_config(app: &App, image: &ImageName) -> Result<Config> {
    let store = app.host.stores().of(image)?;
    let (_, manifest) = store.manifest(image)?;
    let Some(bytes) = read_config_file(&store, &manifest)? else {
        return Err(Error::bad_input(format!("image {image} does not include a kernel")));
    };
    if bytes.is_empty() {
        return Err(Error::failed(format!("image {image} does not include its kernel's configuration")));
    }
    Config::read(&bytes).context(format!("image {image}"))
}
