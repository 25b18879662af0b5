//! `stead cluster serve`.

use crate::{
    cli::{App, Exit, Run},
    commands::{image::missing, preflight},
    error::{Error, Result},
    output,
    progress::interrupted,
};
use clap::{Args, ValueHint};
use std::{
    collections::BTreeMap,
    fs::Metadata,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};
use stead_cluster::Capability;
use stead_cluster::{
    Event as ClusterEvent, Events,
    metal::{Netboot, NetbootOptions, Source},
    up::UpRequest,
};
use stead_core::{ImageName, MacAddress, SpecError};
use stead_image::boot_media::CONSOLES;
use stead_metal::{Event, EventSink, Settings};
use stead_spec::metal::cmdline;
use tokio::sync::mpsc;

/// How often the cluster file or directory is checked for changes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Network-boot bare-metal machines, until Ctrl-C
///
/// Pass a cluster file whose nodes have a `mac`, or a directory with one node spec per machine,
/// named like `52-54-00-12-34-56.json`. Point the machines' firmware or iPXE at
/// http://THIS-HOST:8080/boot.ipxe, or use --tftp and --proxy-dhcp so that the machines find this
/// server automatically. Changes to the file or directory apply at each machine's next boot.
/// While the server runs, `stead up FILE` reboots the machines into them, one at a time.
///
/// Each machine receives its spec once, over TLS, and stores it on its disk. The boot network must be
/// trusted, because firmware loads the image without authentication.
///
/// Examples:
///   stead cluster serve rack.yaml
///   stead cluster serve specs/ --image base
///   stead cluster serve rack.yaml --listen 10.0.0.1:8080 --tftp --proxy-dhcp eth1 --strict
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
    /// Run proxyDHCP on this interface, alongside the network's DHCP server. Requires --tftp.
    #[arg(long, value_name = "INTERFACE", requires = "tftp")]
    proxy_dhcp: Option<String>,
    /// Give UEFI machines the iPXE that uses their firmware's network driver. Try this if iPXE hangs or finds no NIC.
    #[arg(long)]
    snp: bool,
    /// Ignore unknown machines.
    #[arg(long)]
    strict: bool,
    /// Deliver the spec again, once, to the machine with this MAC address. If the machine's data disk is gone, the
    /// machine may format a blank disk. Can be repeated.
    #[arg(long, value_name = "MAC")]
    reissue: Vec<MacAddress>,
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
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let loaded = version(&app.context.absolute(&self.what));
        cmdline::check(&self.cmdline)?;
        let (source, tolerated) = source(app, &self, None)?;
        match &source {
            Source::Cluster(request) => preflight::ensure_images(app, &request.spec)?,
            Source::Directory { image, .. } => missing::ensure(app, image)?,
        }
        app.block_on(serve(app, self, (source, tolerated), loaded))
    }
}

async fn serve(
    app: &App,
    args: Serve,
    (source, tolerated): (Source, Vec<SpecError>),
    loaded: Version,
) -> Result<Exit> {
    let (events, receiver) = mpsc::unbounded_channel();
    let events = Events::to(events);
    let settings = Settings {
        listen: args.listen,
        arguments: args.cmdline.clone(),
        is_strict: args.strict,
        tftp: args.tftp,
        snp: args.snp,
        proxy_dhcp: args.proxy_dhcp.clone(),
    };
    let options = NetbootOptions { settings, reissue: args.reissue.clone(), every_time: args.every_time };
    let netboot = Netboot::bind(&app.host, source, options, event_printer(app, args.json), &events).await?;
    app.output.print_err(format_args!(
        "stead: serving {} machine{} with image {} ({}) at http://{}:{}/boot.ipxe",
        netboot.machines,
        if netboot.machines == 1 { "" } else { "s" },
        netboot.image,
        output::size(netboot.image_bytes),
        match args.listen.ip() {
            address if address.is_unspecified() => "THIS-HOST".to_owned(),
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        },
        netboot.port()
    ));
    let (sender, changes) = mpsc::channel(1);
    tokio::select! {
        () = netboot.run(&app.host, changes, &events) => {}
        () = watch(app, &args, &tolerated, loaded, sender) => {}
        () = show(app, receiver, args.json) => {}
        signal = interrupted() => signal?,
    }
    Ok(Exit::SUCCESS)
}

/// The modification time and size of a file, or of each file in a directory.
type Version = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

fn version(path: &Path) -> Version {
    let files = match path.read_dir() {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![path.to_owned()],
    };
    let stamp = |file: PathBuf| {
        let metadata = file.metadata().ok().filter(Metadata::is_file)?;
        Some((file, (metadata.modified().ok(), metadata.len())))
    };
    files.into_iter().filter_map(stamp).collect()
}

/// Sends the source again after each change. Never returns.
async fn watch(
    app: &App,
    args: &Serve,
    tolerated: &[SpecError],
    mut loaded: Version,
    changes: mpsc::Sender<Source>,
) {
    let path = app.context.absolute(&args.what);
    let mut last = loaded.clone();
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let now = version(&path);
        // A file that has changed since the last poll may be half written.
        if now == last && now != loaded {
            loaded.clone_from(&now);
            match source(app, args, Some(tolerated)) {
                Ok((source, _)) => drop(changes.send(source).await),
                Err(e) => {
                    app.output.print_err(format_args!("warning: the change was not applied: {}", e.message()))
                }
            }
        }
        last = now;
    }
}

/// Reads the file or directory, and also returns its unsupported keys. A reload accepts only those in `tolerated`.
fn source(app: &App, args: &Serve, tolerated: Option<&[SpecError]>) -> Result<(Source, Vec<SpecError>)> {
    let path = app.context.absolute(&args.what);
    if path.is_dir() {
        return args.image.clone().map(|image| (Source::Directory { path, image }, Vec::new())).ok_or_else(
            || {
                Error::bad_input_hint(
                    "a directory of node specs requires an image",
                    "specify one with --image",
                )
            },
        );
    }
    if args.image.is_some() {
        return Err(Error::bad_input(
            "--image only applies to a directory of node specs; a cluster file specifies its own image",
        ));
    }
    let (name, text) = crate::input::read_text(app, &args.what)?;
    let spec = crate::input::cluster_file(app, &name, &text)?;
    let keys = crate::input::check_bare_metal(app, &name, &text, &spec)?;
    for unsupported in &keys {
        let is_new = tolerated.is_some_and(|old| old.iter().all(|old| old.key != unsupported.key));
        // For an existing bare-metal cluster, print a warning instead of failing. Earlier releases accepted these keys,
        // and the cluster's machines cannot boot without this server.
        if is_new || app.host.site(&spec.name)?.controls(Capability::Machines) {
            return Err(unsupported.clone().into());
        }
        app.output.print_err(format_args!("warning: {unsupported}"));
    }
    let base_dir = path.parent().unwrap_or(Path::new("/")).to_owned();
    Ok((Source::Cluster(Box::new(UpRequest { spec, base_dir })), keys))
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
            ClusterEvent::Step { text } if !json => app.output.print_err(format_args!("stead: {text}")),
            ClusterEvent::Warning { text } => app.output.print_err(format_args!("warning: {text}")),
            event if json => {
                let _ = serde_json::to_string(&event).map(|line| app.output.print(line + "\n"));
            }
            _ => {}
        }
    }
    std::future::pending().await
}
