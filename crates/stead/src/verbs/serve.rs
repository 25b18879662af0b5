//! `stead serve`.

use crate::{
    cli::{App, Exit, Run},
    error::{Doing, Error, Result},
    output,
    progress::interrupted,
};
use clap::{Args, ValueHint};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};
use stead_cluster::{
    ClusterError, Event as ClusterEvent, Events,
    bare::{self, BareCluster, BareNode},
    up::UpRequest,
};
use stead_image::metal::CONSOLES;
use stead_metal::{Book, Event, Machine, Server, Settings, Tell, book};
use stead_model::{
    ClusterSpec, Digest, ImageName, MacAddress,
    metal::{check, cmdline},
};
use tokio::sync::mpsc;

/// Boot bare machines over the network, until Ctrl-C
///
/// Give it a cluster file whose nodes have a `mac`, or a folder with a node spec for each machine,
/// named `52-54-00-12-34-56.json`. Have the machines' firmware or iPXE load
/// http://THIS-HOST:8080/boot.ipxe; with --tftp and --proxy-dhcp they find it by themselves.
///
/// Each machine gets its spec once, by TLS, and keeps it on its disk. docs/metal.md says what others
/// on that network can see and do.
///
/// Examples:
///   stead serve rack.yaml
///   stead serve specs/ --image base
///   stead serve rack.yaml --listen 10.0.0.1:8080 --tftp --proxy-dhcp eth1 --strict
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Serve {
    /// A cluster file, or a folder of node specs.
    #[arg(value_name = "FILE|DIR", value_hint = ValueHint::AnyPath)]
    what: PathBuf,
    /// The image, for a folder.
    #[arg(long)]
    image: Option<ImageName>,
    /// Address and port for machines.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:8080")]
    listen: SocketAddr,
    /// Give out iPXE by TFTP, for firmware that loads nothing else.
    #[arg(long)]
    tftp: bool,
    /// Tell firmware on this interface what to boot, beside the DHCP server that gives it an address.
    #[arg(long, value_name = "INTERFACE", requires = "tftp")]
    proxy_dhcp: Option<String>,
    /// Do not answer machines that are not named.
    #[arg(long)]
    strict: bool,
    /// Give this machine its spec once more, and let it format a blank disk if its data disk is gone; may be repeated.
    #[arg(long, value_name = "MAC")]
    again: Vec<MacAddress>,
    /// Give specs as often as they are asked for: for machines without disks, where everybody on the network may have their keys.
    #[arg(long)]
    every_time: bool,
    /// Arguments for the kernel, such as its console.
    #[arg(long, value_name = "WORDS", default_value = CONSOLES, allow_hyphen_values = true)]
    cmdline: String,
    /// Print what happens as JSON, a line each.
    #[arg(long)]
    json: bool,
}

impl Run for Serve {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(serve(app, self))
    }
}

/// What is served.
struct Site {
    machines: Vec<Machine>,
    image: ImageName,
    overlays: Vec<Digest>,
    cluster: Option<BareCluster>,
}

async fn serve(app: &App, args: Serve) -> Result<Exit> {
    let (events, told) = mpsc::unbounded_channel();
    let events = Events::to(events);
    cmdline::check(&args.cmdline)?;
    let source = source(app, &args)?;
    let state = app.host.own.join("metal");
    stead_files::private_dir(&state).context("cannot make the state directory")?;
    let name = match &source {
        Source::File(spec) => spec.name.to_string(),
        Source::Folder(_) => {
            let folder =
                app.context.absolute(&args.what).canonicalize().context("cannot resolve the folder")?;
            format!("folder.{}", stead_image::digest::of_bytes(folder.as_os_str().as_encoded_bytes()).short())
        }
    };
    // A second server would give each spec a second time.
    let alone = stead_files::Lock::take(&state.join(format!("{name}.lock")), std::time::Duration::ZERO);
    let _alone = alone
        .context("cannot lock the state directory")?
        .ok_or_else(|| Error::failed("another `stead serve` has these machines"))?;
    let site = site(app, &args, source, &events).await?;
    let mut again = args.again;
    if site.cluster.as_ref().is_some_and(BareCluster::is_new) {
        // Records of an earlier cluster with this name do not apply.
        again.extend(site.machines.iter().map(|machine| machine.mac));
    }
    let given = state.join(format!("{name}.given.json"));
    let book = Book::open(site.machines, &given, &again, args.every_time)?;
    let count = book.machines().count();
    let book = Arc::new(Mutex::new(book));
    let image = bare::image(&app.host, site.image, site.overlays).await?;
    let settings = Settings {
        listen: args.listen,
        arguments: args.cmdline,
        is_strict: args.strict,
        tftp: args.tftp,
        proxy_dhcp: args.proxy_dhcp,
    };
    let server = Server::bind(settings, &image, Arc::clone(&book), tell(app, args.json)).await?;
    // Nothing was stored so far, so a failed start leaves a running rack's files as they were.
    book.lock().unwrap_or_else(PoisonError::into_inner).commit()?;
    if let Some(cluster) = &site.cluster {
        cluster.save()?;
        cluster.warnings().into_iter().for_each(|warning| events.warning(warning));
    }
    let size = image.files.iter().filter_map(|(_, path)| path.metadata().ok()).map(|about| about.len()).sum();
    app.output.note(format_args!(
        "stead: {count} machine{} may boot {} ({}) from http://{}:{}/boot.ipxe",
        if count == 1 { "" } else { "s" },
        image.contents.name,
        output::size(size),
        args.listen.ip(),
        server.port()
    ));
    // Its files stay open, so that the store may be tidied up meanwhile.
    drop(image);
    let joining = async {
        let Some(cluster) = site.cluster else { return std::future::pending().await };
        let changed = |nodes: &[BareNode]| -> Result<(), ClusterError> {
            let mut book = book.lock().unwrap_or_else(PoisonError::into_inner);
            nodes.iter().try_for_each(|node| {
                book.change(node.mac, node.text()?);
                Ok(())
            })
        };
        cluster.keep_joining(&events, changed).await
    };
    tokio::select! {
        ended = server.run() => ended?,
        ended = joining => ended?,
        () = show(app, told, args.json) => {}
        signal = interrupted() => signal?,
    }
    Ok(Exit::SUCCESS)
}

/// What the command's argument names.
enum Source {
    /// A directory of node specs, with the image for them.
    Folder(ImageName),
    File(Box<ClusterSpec>),
}

fn source(app: &App, args: &Serve) -> Result<Source> {
    if app.context.absolute(&args.what).is_dir() {
        return args.image.clone().map(Source::Folder).ok_or_else(|| {
            Error::bad_input_hint("a folder of node specs does not name an image", "name one with --image")
        });
    }
    if args.image.is_some() {
        return Err(Error::bad_input("--image is for folders: a cluster file names its image"));
    }
    let (name, text) = super::read_text(app, &args.what)?;
    let spec = crate::input::cluster_file(app, &name, &text)?;
    for unsupported in check::cluster(&name, &text, &spec)? {
        // Earlier releases accepted these keys, and the machines of an existing rack need their server to boot.
        if !bare::is_one(&app.host, &spec.name)? {
            return Err(unsupported.into());
        }
        app.output.note(format_args!("warning: {unsupported}"));
    }
    Ok(Source::File(spec.into()))
}

async fn site(app: &App, args: &Serve, source: Source, events: &Events) -> Result<Site> {
    let path = app.context.absolute(&args.what);
    let spec = match source {
        Source::File(spec) => *spec,
        Source::Folder(image) => {
            return Ok(Site {
                machines: book::read_folder(&path)?,
                image,
                overlays: Vec::new(),
                cluster: None,
            });
        }
    };
    let base_dir = path.parent().unwrap_or(Path::new("/")).to_owned();
    let cluster = BareCluster::prepare(&app.host, UpRequest { spec, base_dir }, events).await?;
    let machine = |node: &BareNode| {
        Ok(Machine {
            mac: node.mac,
            node: node.spec.name.to_string(),
            spec: node.text()?,
            arguments: node.arguments.clone(),
        })
    };
    Ok(Site {
        machines: cluster.nodes().iter().map(machine).collect::<Result<_, ClusterError>>()?,
        image: cluster.image().clone(),
        overlays: cluster.overlays().to_vec(),
        cluster: Some(cluster),
    })
}

/// Prints what machines do.
fn tell(app: &App, json: bool) -> Tell {
    let output = app.output.clone();
    Arc::new(move |event: Event| {
        let _ = match json {
            true => serde_json::to_string(&event).map(|line| output.print(line + "\n")).unwrap_or(Ok(())),
            false => output.print(format!("{event}\n")),
        };
    })
}

/// Prints what becomes of the cluster. Never ends.
async fn show(app: &App, mut told: mpsc::UnboundedReceiver<ClusterEvent>, json: bool) {
    while let Some(event) = told.recv().await {
        match event {
            ClusterEvent::Node { node, phase, detail } if !json => {
                let _ = app.output.print(format!("{node}  {phase}, {detail}\n"));
            }
            ClusterEvent::Warning { text } => app.output.note(format_args!("warning: {text}")),
            event if json => {
                let _ = serde_json::to_string(&event).map(|line| app.output.print(line + "\n"));
            }
            _ => {}
        }
    }
    std::future::pending().await
}
