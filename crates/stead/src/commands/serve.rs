//! `stead serve`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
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
    ClusterError, Event as ClusterEvent, Events, metal,
    metal::{MetalCluster, MetalNode},
    up::UpRequest,
};
use stead_image::boot_media::CONSOLES;
use stead_metal::{Event, EventSink, Inventory, Machine, Server, Settings, inventory};
use stead_model::{
    ClusterSpec, Digest, ImageName, MacAddress,
    metal::{check, cmdline},
};
use tokio::sync::mpsc;

/// Network-boot bare-metal machines, until Ctrl-C
///
/// Pass a cluster file whose nodes have a `mac`, or a directory with one node spec per machine,
/// named like `52-54-00-12-34-56.json`. Point the machines' firmware or iPXE at
/// http://THIS-HOST:8080/boot.ipxe, or use --tftp and --proxy-dhcp so that they find it automatically.
///
/// Each machine receives its spec once, over TLS, and stores it on its disk. See docs/metal.md for
/// what other hosts on the network can see and do.
///
/// Examples:
///   stead serve rack.yaml
///   stead serve specs/ --image base
///   stead serve rack.yaml --listen 10.0.0.1:8080 --tftp --proxy-dhcp eth1 --strict
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Serve {
    /// A cluster file, or a directory of node specs.
    #[arg(value_name = "FILE|DIR", value_hint = ValueHint::AnyPath)]
    what: PathBuf,
    /// The image to boot. Required for a directory of node specs.
    #[arg(long)]
    image: Option<ImageName>,
    /// Address and port to listen on.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:8080")]
    listen: SocketAddr,
    /// Serve iPXE over TFTP, for firmware without HTTP boot.
    #[arg(long)]
    tftp: bool,
    /// Run proxyDHCP on this interface, alongside the network's DHCP server.
    #[arg(long, value_name = "INTERFACE", requires = "tftp")]
    proxy_dhcp: Option<String>,
    /// Ignore unknown machines.
    #[arg(long)]
    strict: bool,
    /// Deliver this machine's spec once more, and let it format a blank disk if its data disk is gone; can be repeated.
    #[arg(long, value_name = "MAC")]
    again: Vec<MacAddress>,
    /// Deliver specs on every boot, for diskless machines. Any host on the network can then obtain their keys.
    #[arg(long)]
    every_time: bool,
    /// Kernel command line arguments, such as the console.
    #[arg(long, value_name = "WORDS", default_value = CONSOLES, allow_hyphen_values = true)]
    cmdline: String,
    /// Print events as JSON, one per line.
    #[arg(long)]
    json: bool,
}

impl Run for Serve {
    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(serve(app, self))
    }
}

/// The machines and image to serve.
struct Rack {
    machines: Vec<Machine>,
    image: ImageName,
    overlays: Vec<Digest>,
    cluster: Option<MetalCluster>,
}

async fn serve(app: &App, args: Serve) -> Result<Exit> {
    let (events, receiver) = mpsc::unbounded_channel();
    let events = Events::to(events);
    cmdline::check(&args.cmdline)?;
    let source = source(app, &args)?;
    let state = app.host.user_dir.join("metal");
    stead_files::private_dir(&state).context("cannot create the state directory")?;
    let name = match &source {
        Source::File(spec) => spec.name.to_string(),
        Source::Directory(_) => {
            let dir =
                app.context.absolute(&args.what).canonicalize().context("cannot resolve the directory")?;
            format!("folder.{}", stead_image::digest::of_bytes(dir.as_os_str().as_encoded_bytes()).short())
        }
    };
    // Take a lock, because a second server would deliver each spec a second time.
    let lock = stead_files::Lock::take(&state.join(format!("{name}.lock")), std::time::Duration::ZERO);
    let _lock = lock
        .context("cannot lock the state directory")?
        .ok_or_else(|| Error::failed("another `stead serve` is already serving these machines"))?;
    let site = load_rack(app, &args, source, &events).await?;
    let mut again = args.again;
    if site.cluster.as_ref().is_some_and(MetalCluster::is_new) {
        // Ignore delivery records from an earlier cluster with the same name.
        again.extend(site.machines.iter().map(|machine| machine.mac));
    }
    let given = state.join(format!("{name}.given.json"));
    let book = Inventory::open(site.machines, &given, &again, args.every_time)?;
    let count = book.machines().count();
    let book = Arc::new(Mutex::new(book));
    let image = metal::image(&app.host, site.image, site.overlays).await?;
    let settings = Settings {
        listen: args.listen,
        arguments: args.cmdline,
        is_strict: args.strict,
        tftp: args.tftp,
        proxy_dhcp: args.proxy_dhcp,
    };
    let server = Server::bind(settings, &image, Arc::clone(&book), event_printer(app, args.json)).await?;
    // Store state only now, so that a failed start leaves a running rack's files unchanged.
    book.lock().unwrap_or_else(PoisonError::into_inner).commit()?;
    if let Some(cluster) = &site.cluster {
        cluster.save()?;
        cluster.warnings().into_iter().for_each(|warning| events.warning(warning));
    }
    let size = image.files.iter().filter_map(|(_, path)| path.metadata().ok()).map(|about| about.len()).sum();
    app.output.print_err(format_args!(
        "stead: serving {count} machine{} with image {} ({}) at http://{}:{}/boot.ipxe",
        if count == 1 { "" } else { "s" },
        image.contents.name,
        output::size(size),
        args.listen.ip(),
        server.port()
    ));
    // The server keeps the image's files open, so the store may be pruned from here on.
    drop(image);
    let joining = async {
        let Some(cluster) = site.cluster else { return std::future::pending().await };
        let changed = |nodes: &[MetalNode]| -> Result<(), ClusterError> {
            let mut book = book.lock().unwrap_or_else(PoisonError::into_inner);
            nodes.iter().try_for_each(|node| {
                book.change(node.mac, node.spec_json()?);
                Ok(())
            })
        };
        cluster.run_join_loop(&events, changed).await
    };
    tokio::select! {
        result = server.run() => result?,
        result = joining => result?,
        () = show(app, receiver, args.json) => {}
        signal = interrupted() => signal?,
    }
    Ok(Exit::SUCCESS)
}

/// The command's positional argument, resolved.
enum Source {
    /// A directory of node specs, and the image that they boot.
    Directory(ImageName),
    File(Box<ClusterSpec>),
}

fn source(app: &App, args: &Serve) -> Result<Source> {
    if app.context.absolute(&args.what).is_dir() {
        return args.image.clone().map(Source::Directory).ok_or_else(|| {
            Error::bad_input_hint("a directory of node specs requires an image", "specify one with --image")
        });
    }
    if args.image.is_some() {
        return Err(Error::bad_input(
            "--image only applies to a directory of node specs; a cluster file specifies its own image",
        ));
    }
    let (name, text) = super::read_text(app, &args.what)?;
    let spec = crate::input::cluster_file(app, &name, &text)?;
    for unsupported in check::cluster(&name, &text, &spec)? {
        // Only warn for an existing rack: earlier releases accepted these keys, and its machines need this server to
        // boot.
        if !metal::is_bare_metal(&app.host, &spec.name)? {
            return Err(unsupported.into());
        }
        app.output.print_err(format_args!("warning: {unsupported}"));
    }
    Ok(Source::File(spec.into()))
}

async fn load_rack(app: &App, args: &Serve, source: Source, events: &Events) -> Result<Rack> {
    let path = app.context.absolute(&args.what);
    let spec = match source {
        Source::File(spec) => *spec,
        Source::Directory(image) => {
            return Ok(Rack {
                machines: inventory::read_spec_dir(&path)?,
                image,
                overlays: Vec::new(),
                cluster: None,
            });
        }
    };
    let base_dir = path.parent().unwrap_or(Path::new("/")).to_owned();
    let cluster = MetalCluster::prepare(&app.host, UpRequest { spec, base_dir }, events).await?;
    let machine = |node: &MetalNode| {
        Ok(Machine {
            mac: node.mac,
            node: node.spec.name.to_string(),
            spec: node.spec_json()?,
            arguments: node.arguments.clone(),
        })
    };
    Ok(Rack {
        machines: cluster.nodes().iter().map(machine).collect::<Result<_, ClusterError>>()?,
        image: cluster.image().clone(),
        overlays: cluster.overlays().to_vec(),
        cluster: Some(cluster),
    })
}

/// Returns an event sink that prints boot events.
fn event_printer(app: &App, json: bool) -> EventSink {
    let output = app.output.clone();
    Arc::new(move |event: Event| {
        let _ = match json {
            true => serde_json::to_string(&event).map(|line| output.print(line + "\n")).unwrap_or(Ok(())),
            false => output.print(format!("{event}\n")),
        };
    })
}

/// Prints cluster events. Never returns.
async fn show(app: &App, mut receiver: mpsc::UnboundedReceiver<ClusterEvent>, json: bool) {
    while let Some(event) = receiver.recv().await {
        match event {
            ClusterEvent::Node { node, phase, detail } if !json => {
                let _ = app.output.print(format!("{node}  {phase}, {detail}\n"));
            }
            ClusterEvent::Warning { text } => app.output.print_err(format_args!("warning: {text}")),
            event if json => {
                let _ = serde_json::to_string(&event).map(|line| app.output.print(line + "\n"));
            }
            _ => {}
        }
    }
    std::future::pending().await
}
