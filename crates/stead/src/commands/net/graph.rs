//! `stead net graph`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    lab_view::{page, page::LabState, picture::Picture, serve::Server},
    naming::cluster_file,
    output_file,
    progress::interrupted,
};
use clap::{Args, ValueHint};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_cluster_file::Topology;
use stead_core::ClusterName;
use stead_machine::supervise;
use stead_operations::{lab, lab::Lab};
use tokio::sync::watch;

/// How often the live page is updated.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes sent and received on each link.
type Traffic = BTreeMap<String, (u64, u64)>;

/// Show a cluster's topology: networks, nodes and routes
///
/// Examples:
///   stead net graph lab
///   stead net graph examples/labs/diamond.yaml --svg diamond.svg
///   stead net graph lab --serve
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Graph {
    /// Cluster name or cluster file.
    #[arg(value_name = "CLUSTER|FILE")]
    cluster: String,
    /// Write an SVG picture to this file.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    svg: Option<PathBuf>,
    /// Serve a live page with traffic and faults on 127.0.0.1 until Ctrl-C [default: a free port].
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0", conflicts_with = "json")]
    serve: Option<u16>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Graph {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        // Cluster names cannot contain a dot or a slash.
        let is_file = self.cluster == "-" || self.cluster.contains(['.', '/']);
        let name = match is_file {
            false => Some(self.cluster.parse::<ClusterName>()?),
            true if self.serve.is_some() && self.cluster != "-" => {
                Some(cluster_file::resolve(&app.context, &app.host, self.cluster.as_ref(), false)?)
            }
            true => None,
        };
        let lab = name.as_ref().map(|name| Lab::open(&app.host, name)).transpose()?;
        let topology = match &lab {
            Some(lab) => lab.topology().clone(),
            None => {
                let (name, text) = crate::input::read_text(app, Path::new(&self.cluster))?;
                let spec = crate::input::cluster_file(app, &name, &text)?;
                Topology::from_spec(&spec).map_err(|stead_core::KeyError { key, reason }| {
                    Error::bad_input(format!("{name}: {key}: {reason}"))
                })?
            }
        };
        if self.serve.is_some() && lab.is_none() {
            return Err(Error::bad_input("--serve cannot read the cluster file from standard input"));
        }
        let picture = Picture::new(&topology);
        if let Some(file) = &self.svg {
            let path = app.context.absolute(file);
            let source = app.context.absolute(Path::new(&self.cluster)).canonicalize().ok();
            if is_file && source.is_some() && source == path.canonicalize().ok() {
                return Err(Error::bad_input(format!(
                    "--svg would overwrite the cluster file {}",
                    self.cluster
                )));
            }
            output_file::write(app, file, &picture.svg().into_string(), 0o644)
                .input_context(format!("cannot write {}", file.display()))?;
        }
        if let Some((port, (lab, name))) = self.serve.zip(lab.zip(name)) {
            return app.block_on_detached(serve(app, &lab, name.as_str(), &picture, port));
        }
        match self.json {
            true => app.output.json(&topology)?,
            false if self.svg.is_none() => app.output.print(picture.text())?,
            false => {}
        }
        Ok(Exit::SUCCESS)
    }
}

async fn serve(app: &App, lab: &Lab, name: &str, picture: &Picture<'_>, port: u16) -> Result<Exit> {
    let server = Server::bind(port).await?;
    app.output.print(format!("{}\n", server.address()?))?;
    let (sender, receiver) = watch::channel("{}".to_owned());
    tokio::select! {
        never = server.run(page::text(name, picture), receiver) => match never {},
        result = follow(app, lab, name, picture, &sender) => result?,
        stopped = interrupted() => stopped?,
    }
    Ok(Exit::SUCCESS)
}

/// Periodically sends the lab's state to the page.
async fn follow(
    app: &App,
    lab: &Lab,
    name: &str,
    picture: &Picture<'_>,
    sender: &watch::Sender<String>,
) -> Result<()> {
    let mut last: Option<(Instant, Traffic)> = None;
    loop {
        let (seen, traffic) = sample(app, lab, name, last.as_ref())?;
        last = Some((Instant::now(), traffic));
        let event = serde_json::to_string(&page::elements(picture, &seen))?;
        sender.send_if_modified(|old| {
            let is_new = *old != event;
            *old = event;
            is_new
        });
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Collects the lab's current state. Traffic rates are averages over the time since the previous sample, `last`.
fn sample(
    app: &App,
    lab: &Lab,
    name: &str,
    last: Option<&(Instant, Traffic)>,
) -> Result<(LabState, Traffic)> {
    // The cluster may be temporarily down.
    let traffic = lab::traffic(lab).unwrap_or_default();
    let rate = |wire: &String, now: u64| {
        let (at, before) = last?;
        let (sent, got) = before.get(wire)?;
        let bytes = now.saturating_sub(sent + got) as f64;
        Some((bytes / at.elapsed().as_secs_f64().max(0.001)) as u64)
    };
    let rates = traffic
        .iter()
        .filter_map(|(wire, (sent, got))| Some((wire.clone(), rate(wire, sent + got)?)))
        .collect();
    let state = lab.faults();
    let partitions = state.partitions.iter().map(|partition| lab.describe(partition)).collect();
    let bad = state.wires.into_iter().map(|bad| (bad.wire.name.clone(), bad.faults.to_string()));
    let layout = app.host.layout(&name.parse::<ClusterName>()?);
    let runs = |place: &&stead_cluster_file::topology::TopologyNode| {
        supervise::observe(&layout.node(&place.name)).is_some()
    };
    let running = lab.topology().nodes.iter().filter(runs).map(|place| place.name.to_string()).collect();
    Ok((LabState { rates, faults: bad.collect(), running, partitions }, traffic))
}
