//! `stead node cp`: copies files and directories between this host and nodes as tar streams.
//!
//! This module applies the argument rules of cp(1) in both directions, and always copies like `cp -a`.
//! `stead_agent::files` packs and unpacks the archives.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    naming::{NodeList, default_cluster, report_failures},
};
use clap::Args;
use futures_util::stream;
use std::{
    ffi::{OsStr, OsString},
    fs,
    fs::File,
    io,
    io::{Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use stead_agent::{
    Client, ClientError,
    files::{
        chunks::ChunkWriter,
        pack::{Packer, Source},
        unpack::{Target, Top, UnpackError, is_tree},
    },
};
use stead_cluster::{Record, access::remote};
use stead_core::{ClusterName, NodeName};
use stead_standalone::Detached;
use tokio::sync::mpsc;

/// Copy files between this host and nodes.
///
/// A path on a node is written `NODE:PATH` and must be absolute, and `-` is a tar archive on stdin or stdout.
/// `NODE,NODE:PATH` selects several nodes, and `:PATH` all nodes; files copied from them go into one directory per node.
/// `CLUSTER/NODE:PATH` is short for `--cluster CLUSTER` with `NODE:PATH`.
#[derive(Debug, Args)]
pub struct Cp {
    /// Local paths, `NODE:PATH`, or `-` for a tar archive on stdin.
    #[arg(required = true)]
    source: Vec<String>,
    /// A local file or directory, `NODE:PATH`, or `-` for a tar archive on stdout.
    #[arg(required = true)]
    destination: String,
    /// Cluster name or cluster file [default: the only cluster]
    #[arg(long)]
    cluster: Option<ClusterName>,
}

impl Cp {
    /// Expands `NODE:PATH` and `:PATH`. If any argument names a cluster, these forms are local paths instead.
    fn add_cluster_name(&mut self, app: &App) -> Result<()> {
        fn target(text: &str) -> Option<&str> {
            text.split_once(':').map(|(target, _)| target).filter(|target| !target.starts_with(['/', '.']))
        }
        let mut arguments: Vec<&mut String> = self.source.iter_mut().chain([&mut self.destination]).collect();
        if arguments.iter().any(|text| target(text).is_some_and(|target| target.contains('/'))) {
            return match self.cluster {
                Some(_) => Err(Error::bad_input_hint(
                    "--cluster cannot be used with CLUSTER/NODE:PATH",
                    "write NODE:PATH, and start a local path that contains a colon with ./",
                )),
                None => Ok(()),
            };
        }
        arguments.retain(|text| {
            target(text).is_some_and(|nodes| {
                nodes.is_empty() || nodes.split(',').all(|node| node.parse::<NodeName>().is_ok())
            })
        });
        for text in arguments.into_iter().filter(|text| text.contains(":/")) {
            let cluster = self.cluster.clone().map_or_else(|| default_cluster::only(&app.host), Ok)?;
            *text = format!("{cluster}/{text}");
        }
        Ok(())
    }
}

impl Run for Cp {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(mut self, app: &App) -> Result<Exit> {
        self.add_cluster_name(app)?;
        if let Some((cluster, nodes, path)) = split_several_nodes(&self.destination) {
            if self.source.iter().any(|source| source == "-") {
                return Err(Error::bad_input("cannot copy standard input to several nodes"));
            }
            let nodes = select(app, cluster, nodes)?;
            let copies = nodes.iter().map(|node| {
                copy(app, &self.source, &format!("{cluster}/{node}:{path}"), &CLUSTER_SYNTAX).map(drop)
            });
            return report_failures(app, copies).map(|()| Exit::SUCCESS);
        }
        let Some((cluster, nodes, _)) = self.source.iter().find_map(|source| split_several_nodes(source))
        else {
            return copy(app, &self.source, &self.destination, &CLUSTER_SYNTAX);
        };
        if self
            .source
            .iter()
            .filter_map(|source| split_several_nodes(source))
            .any(|(_, other, _)| other != nodes)
        {
            return Err(Error::bad_input("all sources on several nodes must list the same nodes"));
        }
        if matches!(place(&self.destination, &CLUSTER_SYNTAX)?, Place::Node(_)) {
            return Err(between_nodes());
        }
        if self.destination == "-" {
            return Err(Error::bad_input_hint(
                "cannot copy from several nodes to standard output",
                "name one node, or copy to a directory",
            ));
        }
        let copies = select(app, cluster, nodes)?.into_iter().map(|node| {
            let own = |source: &String| match split_several_nodes(source) {
                Some((cluster, _, path)) => format!("{cluster}/{node}:{path}"),
                None => source.clone(),
            };
            let sources: Vec<String> = self.source.iter().map(own).collect();
            let into = Path::new(&self.destination).join(node.as_str());
            let shown = format!("cannot create {}", into.display());
            fs::create_dir_all(app.context.absolute(&into)).input_context(shown)?;
            copy(app, &sources, &format!("{}/", into.display()), &CLUSTER_SYNTAX).map(drop)
        });
        report_failures(app, copies).map(|()| Exit::SUCCESS)
    }
}

/// Splits `CLUSTER/:PATH` or `CLUSTER/NODE,NODE:PATH` into the cluster, the nodes and the path.
fn split_several_nodes(text: &str) -> Option<(&str, &str, &str)> {
    let (target, path) = text.split_once(':').filter(|_| !text.starts_with(['/', '.']))?;
    let (cluster, nodes) = target.split_once('/')?;
    (nodes.is_empty() || nodes.contains(',')).then_some((cluster, nodes, path))
}

/// Returns the listed nodes, or all nodes for an empty list.
fn select(app: &App, cluster: &str, nodes: &str) -> Result<Vec<NodeName>> {
    let cluster = cluster.parse()?;
    if nodes.is_empty() {
        return Ok(Record::require(&app.host.any_layout(&cluster))?.spec.node_names());
    }
    let Ok(list) = nodes.parse::<NodeList>();
    list.resolve(&app.host, &cluster)
}

/// The syntax for the remote side of a copy.
pub struct RemoteSyntax<'a> {
    /// The form of the part before the colon, such as `CLUSTER/NODE`. Used in error messages.
    pub form: &'static str,
    /// Resolves the part before the colon to a node. Returns `None` if the text does not have the expected form.
    pub find: &'a dyn Fn(&str) -> Result<Option<Node>>,
}

const CLUSTER_SYNTAX: RemoteSyntax<'_> = RemoteSyntax { form: "CLUSTER/NODE", find: &parse_cluster_node };

fn parse_cluster_node(text: &str) -> Result<Option<Node>> {
    let Some((cluster, node)) = text.split_once('/') else { return Ok(None) };
    Ok(Some(Node::InCluster(cluster.parse::<ClusterName>().context(text)?, node.to_owned())))
}

/// Copies `sources` to `destination`, as given on the command line.
pub fn copy(app: &App, sources: &[String], destination: &str, places: &RemoteSyntax<'_>) -> Result<Exit> {
    let sources = sources.iter().map(|s| place(s, places)).collect::<Result<Vec<_>>>()?;
    match place(destination, places)? {
        Place::Node(to) => {
            if sources.iter().any(|s| matches!(s, Place::Node(_))) {
                return Err(between_nodes());
            }
            app.block_on_detached(to_node(app, &sources, &to))?;
        }
        to => {
            let mut from = Vec::new();
            for source in sources {
                let Place::Node(source) = source else {
                    let reason = format!(
                        "either the source or the destination must be on a node ({}:PATH)",
                        places.form
                    );
                    return Err(Error::bad_input(reason));
                };
                from.push(source);
            }
            app.block_on(from_nodes(app, &from, &to))?;
        }
    }
    Ok(Exit::SUCCESS)
}

fn between_nodes() -> Error {
    Error::bad_input_hint(
        "cannot copy from one node to another",
        "copy to this host first, or pipe one `stead node cp … -` into another",
    )
}

/// A cluster node or a standalone machine.
pub enum Node {
    InCluster(ClusterName, String),
    Machine(Detached),
}

impl Node {
    fn connect(&self, app: &App) -> Result<Client> {
        Ok(match self {
            Self::InCluster(cluster, node) => remote::connect(&app.host, cluster, node)?,
            Self::Machine(machine) => machine.agent()?,
        })
    }
}

enum Place {
    Stream,
    Local(PathBuf),
    Node(OnNode),
}

struct OnNode {
    node: Node,
    path: String,
}

fn place(text: &str, places: &RemoteSyntax<'_>) -> Result<Place> {
    if text == "-" {
        return Ok(Place::Stream);
    }
    // A local path that looks like a remote one can be prefixed with `./`.
    if !text.starts_with(['/', '.'])
        && let Some((target, path)) = text.split_once(':')
        && let Some(node) = (places.find)(target)?
    {
        if !path.starts_with('/') {
            return Err(Error::bad_input(format!("{text}: the path on the node must be absolute")));
        }
        return Ok(Place::Node(OnNode { node, path: path.to_owned() }));
    }
    Ok(Place::Local(text.into()))
}

/// Returns the last component of a source path. Returns `None` for `.`, `..` and `/`, which select the contents of the
/// directory.
fn base_name(path: &Path) -> Option<OsString> {
    let bytes = path.as_os_str().as_bytes();
    let bare = bytes.iter().rposition(|b| *b != b'/').map_or(&b""[..], |end| &bytes[..=end]);
    match bare.rsplit(|b| *b == b'/').next().unwrap_or_default() {
        b"" | b"." | b".." => None,
        name => Some(OsStr::from_bytes(name).to_owned()),
    }
}

/// Where a source is copied to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Destination {
    /// The source is copied into this directory, with this name.
    Under(PathBuf, OsString),
    /// The source's contents go into this directory.
    Into(PathBuf),
}

/// A phrase that explains why the destination is invalid.
type Refusal = &'static str;

/// Applies the rules of cp(1). `name` and `is_dir` describe the source, and `to_dir` is whether the destination is a
/// directory.
fn resolve_destination(
    name: Option<&OsStr>,
    is_dir: bool,
    to: &Path,
    to_dir: bool,
    several: bool,
) -> Result<Destination, Refusal> {
    if to_dir {
        return Ok(match name {
            Some(name) => Destination::Under(to.to_owned(), name.to_owned()),
            None => Destination::Into(to.to_owned()),
        });
    }
    if several || (to.as_os_str().as_bytes().ends_with(b"/") && !is_dir) {
        return Err("is not a directory");
    }
    match (to.parent(), base_name(to)) {
        (Some(parent), Some(name)) => Ok(Destination::Under(parent.to_owned(), name)),
        _ => Err("is not a directory"),
    }
}

/// Converts a client error. A broken pipe on this host is not reported as a failure of the node.
fn failed(e: ClientError) -> Error {
    match &e {
        ClientError::Local { source, .. } if source.kind() == io::ErrorKind::BrokenPipe => Error::BrokenPipe,
        _ => e.into(),
    }
}

async fn from_nodes(app: &App, from: &[OnNode], to: &Place) -> Result<()> {
    let Place::Local(to) = to else {
        let [one] = from else {
            return Err(Error::bad_input("only one source can be written to stdout"));
        };
        let client = one.node.connect(app)?;
        app.output.stop_wrapping();
        let stream = &mut tokio::io::stdout();
        return client.get_files(&one.path, stream).await.map(drop).map_err(failed);
    };
    let local = app.context.absolute(to);
    let mut skipped = Ok(());
    for source in from {
        let client = source.node.connect(app)?;
        // Spool to a file first, so that a broken connection leaves no partial copy.
        let mut spool = tokio::fs::File::from_std(spool(app)?);
        client.get_files(&source.path, &mut spool).await.map_err(failed)?;
        let mut spool = spool.into_std().await;
        spool.seek(SeekFrom::Start(0))?;
        let done = unpack(spool, Path::new(&source.path), to, &local, from.len() > 1);
        if skipped.is_ok() {
            skipped = done?;
        }
    }
    skipped
}

fn spool(app: &App) -> Result<File> {
    let dir = &app.context.temp_dir;
    rustix::fs::open(
        dir,
        rustix::fs::OFlags::TMPFILE | rustix::fs::OFlags::RDWR,
        rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR,
    )
    .map(File::from)
    .map_err(io::Error::from)
    .context(format!("cannot create a temporary file in {}", dir.display()))
}

/// Unpacks the archive of `source` to the destination `to`. `local` is the absolute form of `to`. The inner result is
/// an error if some entries were skipped.
fn unpack(mut tar: File, source: &Path, to: &Path, local: &Path, several: bool) -> Result<Result<()>> {
    let refuse = |reason: &str| Error::bad_input(format!("{} {reason}", to.display()));
    if local.metadata().is_ok_and(|m| !m.is_file() && !m.is_dir()) {
        return Err(refuse("is not a regular file or directory; use `-` to write a tar archive to stdout"));
    }
    let slash = to.as_os_str().as_bytes().ends_with(b"/");
    // `absolute` strips a trailing slash, so restore it.
    let shaped = if slash { local.join("") } else { local.to_owned() };
    let destination = resolve_destination(
        base_name(source).as_deref(),
        is_tree(&mut &tar).context("the node did not send a tar archive")?,
        &shaped,
        local.is_dir(),
        several,
    );
    let (dir, top) = match destination.as_ref().map_err(|reason| refuse(reason))? {
        Destination::Under(dir, name) => (dir, Top::Renamed(name)),
        Destination::Into(dir) => (dir, Top::Removed),
    };
    tar.seek(SeekFrom::Start(0))?;
    let unpacked = Target::open(dir.clone()).and_then(|target| target.without_setuid().unpack(&mut tar, top));
    match unpacked {
        Ok(()) => Ok(Ok(())),
        Err(e @ UnpackError::Target { .. }) => Err(Error::bad_input(stead_os::chain(&e))),
        Err(e @ UnpackError::Skipped { .. }) => Ok(Err(Error::failed(stead_os::chain(&e)))),
        Err(e) => Err(Error::failed(stead_os::chain(&e))),
    }
}

async fn to_node(app: &App, sources: &[Place], to: &OnNode) -> Result<()> {
    let client = to.node.connect(app)?;
    if let [Place::Stream] = sources {
        let put = client.put_files(&to.path, &mut tokio::io::stdin()).await;
        return put.map_err(failed);
    }
    let to_dir = client.is_directory(&to.path).await.map_err(failed)?;
    let several = sources.len() > 1;
    let mut copies = Vec::new();
    for source in sources {
        let Place::Local(path) = source else {
            return Err(Error::bad_input("`-` cannot be combined with other sources"));
        };
        let shown = path.display();
        // `absolute` strips the trailing `/` or `.` that makes the kernel follow a symlink.
        let local = app.context.absolute(path);
        let local = if follows(path) { local.join(".") } else { local };
        let source = Source::find(local).input_context(format!("cannot read {shown}"))?;
        let destination = resolve_destination(
            base_name(path).as_deref(),
            source.is_dir(),
            Path::new(&to.path),
            to_dir,
            several,
        )
        .map_err(|reason| Error::bad_input(format!("{} {reason} on {}", to.path, client.node())))?;
        copies.push((source, destination));
    }
    // One archive is enough, because multiple sources always go into the same directory.
    let dir = match copies.first() {
        Some((_, Destination::Under(parent, _))) => parent.to_string_lossy().into_owned(),
        _ => to.path.clone(),
    };
    let pack = move |writer: &mut ChunkWriter| {
        let mut packer = Packer::new(writer);
        for (source, destination) in &copies {
            let name = match destination {
                Destination::Under(_, name) => name.as_os_str(),
                Destination::Into(_) => OsStr::new("."),
            };
            packer.add(source, name)?;
        }
        packer.finish()
    };
    let (chunks, mut receiver) = mpsc::channel(2);
    let writer = ChunkWriter::new(chunks, Duration::MAX);
    thread::Builder::new().spawn(move || writer.run(pack))?;
    client.put_chunks(&dir, stream::poll_fn(|context| receiver.poll_recv(context))).await.map_err(failed)
}

/// Returns whether a symlink in the last component of the path is followed. This is the case if the path ends in `/`,
/// `.` or `..`.
fn follows(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/") || base_name(path).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_and_remote_paths_are_distinguished() {
        let place = |text| place(text, &CLUSTER_SYNTAX);
        assert!(matches!(place("demo/node1:/etc/x").unwrap(), Place::Node(_)));
        assert!(matches!(place("./demo/node1:/etc/x").unwrap(), Place::Local(_)));
        assert!(matches!(place("/a:b").unwrap(), Place::Local(_)));
        assert!(matches!(place("-").unwrap(), Place::Stream));
        assert!(place("demo/node1:etc").is_err());
        assert_eq!(split_several_nodes("demo/:/etc/x"), Some(("demo", "", "/etc/x")));
        assert_eq!(
            [
                split_several_nodes("./demo/:/x"),
                split_several_nodes("a/b/:/x"),
                split_several_nodes("demo/n:/x")
            ],
            [None; 3]
        );
    }

    /// The expected results are those of cp(1). `-` marks a combination that is rejected.
    #[test]
    fn destinations_match_cp() {
        for (source, is_dir, to, to_dir, several, want) in [
            ("/a/f", false, "/d", true, false, "/d f"),
            ("/a/f", false, "/d/", true, false, "/d/ f"),
            ("/a/f", false, "/d/new", false, false, "/d new"),
            ("/a/f", false, "/d/new/", false, false, "-"),
            ("/a/f", false, "/d", true, true, "/d f"),
            ("/a/f", false, "/d/new", false, true, "-"),
            ("/a/t", true, "/d", true, false, "/d t"),
            ("/a/t/", true, "/d", true, false, "/d t"),
            ("/a/t", true, "/d/new", false, false, "/d new"),
            ("/a/t", true, "/d/new/", false, false, "/d new"),
            ("/a/t/.", true, "/d", true, false, "/d *"),
            ("/a/t/.", true, "/d/new", false, false, "/d new"),
            (".", true, "/d", true, false, "/d *"),
            ("..", true, "/d", true, false, "/d *"),
            ("/", true, "/d", true, false, "/d *"),
            ("/a/f", false, "/", true, false, "/ f"),
            ("/a/f", false, "/d/.", false, false, "-"),
            ("/a/f", false, "/new", false, false, "/ new"),
        ] {
            let got = match resolve_destination(
                base_name(Path::new(source)).as_deref(),
                is_dir,
                Path::new(to),
                to_dir,
                several,
            ) {
                Ok(Destination::Under(dir, name)) => format!("{} {}", dir.display(), name.display()),
                Ok(Destination::Into(dir)) => format!("{} *", dir.display()),
                Err(_) => "-".to_owned(),
            };
            assert_eq!(got, want, "{source} to {to}");
        }
    }
}
