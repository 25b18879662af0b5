//! `stead fault`, and the options and output that it shares with `stead heal` and `stead status`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::Result,
    naming::{NodeList, Select},
    output, progress,
};
use clap::Args;
use serde::de::{DeserializeOwned, IntoDeserializer, value};
use stead_cluster_file::{FaultRule, fault_rule::When};
use stead_core::{Bytes, ClusterName, NodeName, names::NameError};
use stead_faults::{FaultState, ListedFault};
use stead_spec::faults::{
    Bitrate, Call, CallError, Offset, Previous, Share, Time,
    kinds::{self, Kind as _},
};

const OF_NODES: &str = "Nodes and processes";
const OF_DISKS: &str = "Disks and files";

/// Inject a fault into a node, process, disk or link, or partition the network
///
/// The options are the keys of `faults` in a cluster file. A fault lasts until `stead heal`, unless you give --for.
///
/// Examples:
///   stead fault dev node1 --power-cut --for 30s
///   stead fault dev node2 --service etcd --pause
///   stead fault dev node2 --disk data --iops 20
///   stead fault dev node2 --when-service etcd --when-call sync --when-file '*.wal' --power-cut
///   stead fault dev --link node1:lan --delay 20ms --loss 1%
///   stead fault dev --partition node1,node2 --partition node2,node3
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Fault {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Target")]
    target: Target,
    /// Nodes or roles that reach each other, separated by commas; repeat it for each group. Groups may overlap, and the
    /// nodes that you do not list form one more.
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    partition: Vec<Group>,
    #[command(flatten, next_help_heading = "Time")]
    time: Times,
    #[command(flatten, next_help_heading = "Exact moments")]
    moment: MomentFaults,
    #[command(flatten, next_help_heading = OF_NODES)]
    node: NodeFaults,
    #[command(flatten)]
    in_table: TableFaults,
    #[command(flatten, next_help_heading = OF_DISKS)]
    disk: DiskFaults,
    #[command(flatten, next_help_heading = "Traffic of links and pods")]
    link: LinkFaults,
}

/// The target of a fault, other than a partition.
#[derive(Debug, Args)]
pub struct Target {
    /// Node or role names, separated by commas or spaces.
    #[arg(value_name = "NODE", help_heading = None, conflicts_with_all = ["node", "partition", "pod", "instance", "link"])]
    nodes: Vec<NodeList>,
    /// The same as the NODE argument.
    #[arg(long)]
    node: Vec<NodeList>,
    /// A service of the nodes, such as etcd.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// A disk of the nodes.
    #[arg(long, value_name = "NAME")]
    disk: Option<String>,
    /// A Kubernetes pod. In a lab with several clusters, put `CLUSTER:` first, or pass --select.
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    pod: Option<String>,
    /// An Incus or LXD instance.
    #[arg(long, value_name = "[PROJECT/]NAME")]
    instance: Option<String>,
    /// A link name, `NODE:INTERFACE` or `NODE:NETWORK`.
    #[arg(long)]
    link: Option<String>,
}

#[derive(Debug, Args)]
struct Times {
    /// Start after this time, for example 10s.
    #[arg(long, value_name = "TIME")]
    at: Option<Time>,
    /// End after this time. The command does not wait for that.
    #[arg(long = "for", value_name = "TIME")]
    lasts: Option<Time>,
    /// Repeat with this period.
    #[arg(long, value_name = "TIME")]
    every: Option<Time>,
}

#[derive(Debug, Args)]
struct MomentFaults {
    /// Wait for a system call: write, sync, resize, rename or delete. The cluster's `watch.calls` must have the service.
    #[arg(long, value_name = "CALL", value_parser = parse_word::<Call>)]
    when_call: Option<Call>,
    /// Count only the calls on files that match this pattern, such as '*.wal'.
    #[arg(long, value_name = "PATTERN")]
    when_file: Option<String>,
    /// Count only the calls that follow this on the same file: nothing, write, sync, resize or rename.
    #[arg(long, value_name = "CALL", value_parser = parse_word::<Previous>)]
    when_after: Option<Previous>,
    /// Wait for a log line that matches this regular expression.
    #[arg(long, value_name = "REGEX")]
    when_log: Option<String>,
    /// Wait for this many calls or lines [default: 1]
    #[arg(long, value_name = "N")]
    when_nth: Option<u32>,
    /// The service to watch [default: that of --service]
    #[arg(long, value_name = "NAME")]
    when_service: Option<String>,
    /// The node to watch [default: each node of the fault]
    #[arg(long, value_name = "NODE")]
    when_node: Option<NodeName>,
    /// Hold the calling thread for this long. Any other effect follows afterwards.
    #[arg(long, value_name = "TIME")]
    hold: Option<Time>,
    /// Return EIO or ENOSPC instead of running the call.
    #[arg(long, value_name = "ERROR", value_parser = parse_word::<CallError>)]
    fail_call: Option<CallError>,
    /// Make the disk fail to write one block of the file that is being synced.
    #[arg(long)]
    fail_write: bool,
}

#[derive(Debug, Args)]
struct NodeFaults {
    /// Cut the node's power, which loses unsynced writes. The node boots when the fault ends.
    #[arg(long)]
    power_cut: bool,
    /// Let this percentage of the unsynced pages, chosen at random, survive --power-cut.
    #[arg(long, value_name = "P%")]
    keep_unsynced: Option<Share>,
    /// Cut the node's power and remove its disks. A blank node replaces it when the fault ends.
    #[arg(long)]
    lose: bool,
    /// Pause the node, service, pod or instance.
    #[arg(long)]
    pause: bool,
    /// Kill the service, pod or instance once or, with --for, keep it dead.
    #[arg(long)]
    kill: bool,
    /// Stop the service gracefully, and start it again at once or, with --for, after that long.
    #[arg(long)]
    restart: bool,
}

macro_rules! define_options {
    ($($Type:ident $key:ident [$($KeyType:tt)*] $_key:tt [$($attributes:tt)*])*) => {
        #[derive(Debug, Args)]
        struct TableFaults {
            $(
                $($attributes)*
                #[arg(long, help_heading = if kinds::$Type::IS_OF_DISK { OF_DISKS } else { OF_NODES })]
                $key: $($KeyType)*,
            )*
        }

        impl TableFaults {
            fn add_to(self, rule: FaultRule) -> FaultRule {
                FaultRule { $($key: self.$key,)* ..rule }
            }
        }
    };
}
stead_spec::with_fault_keys!(define_options);

#[derive(Debug, Args)]
struct DiskFaults {
    /// Damage one of the node's files that match this pattern, such as '*.wal'. This cannot be healed.
    #[arg(long, value_name = "PATTERN")]
    file: Option<String>,
    /// Flip this many random bits of the file.
    #[arg(long, value_name = "N")]
    flip_bits: Option<u32>,
    /// Remove the zeros at the end of the file, and this much more.
    #[arg(long, value_name = "SIZE")]
    truncate: Option<Bytes>,
}

#[derive(Debug, Args)]
struct LinkFaults {
    /// Delay each frame, for example by 20ms.
    #[arg(long, value_name = "TIME")]
    delay: Option<Time>,
    /// Vary each frame's delay by up to this much in either direction.
    #[arg(long, value_name = "TIME")]
    jitter: Option<Time>,
    /// Drop this percentage of frames.
    #[arg(long, value_name = "P%")]
    loss: Option<Share>,
    /// Flip one bit in this percentage of frames.
    #[arg(long, value_name = "P%")]
    corrupt: Option<Share>,
    /// Duplicate this percentage of frames.
    #[arg(long, value_name = "P%")]
    duplicate: Option<Share>,
    /// Reorder this percentage of frames.
    #[arg(long, value_name = "P%")]
    reorder: Option<Share>,
    /// Limit the bandwidth, for example to 10mbit.
    #[arg(long)]
    rate: Option<Bitrate>,
    /// Drop all frames. The interface keeps its carrier.
    #[arg(long)]
    down: bool,
    /// Limit --down to TCP and UDP traffic from or to this port.
    #[arg(long)]
    port: Option<u16>,
    /// Limit --down to the traffic with this node.
    #[arg(long, value_name = "NODE")]
    peer: Option<NodeName>,
    /// Limit a pod's --down to the traffic with this other pod.
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    peer_pod: Option<String>,
    /// Limit a pod's --down to the traffic with the API server.
    #[arg(long)]
    api_server: bool,
    /// Remove the carrier, like unplugging the cable.
    #[arg(long)]
    no_carrier: bool,
    /// Affect only the frames sent by the link's node, by the pod, or by the partition's first group.
    #[arg(long)]
    one_way: bool,
}

/// One group of a partition.
#[derive(Debug, Clone)]
pub struct Group(pub Vec<NodeName>);

pub fn parse_group(text: &str) -> std::result::Result<Group, NameError> {
    text.split(',').map(str::parse).collect::<std::result::Result<_, _>>().map(Group)
}

/// Parses a word as a file would have it.
fn parse_word<T: DeserializeOwned>(word: &str) -> std::result::Result<T, value::Error> {
    T::deserialize(word.into_deserializer())
}

impl Target {
    /// Returns a rule that has only this target.
    pub fn rule(self) -> FaultRule {
        let Self { nodes, node, service, disk, pod, instance, link } = self;
        let node = nodes.iter().chain(&node).flat_map(NodeList::names).collect();
        FaultRule { node, service, disk, pod, instance, link, ..FaultRule::default() }
    }
}

impl Run for Fault {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Group;

    fn run(self, app: &App) -> Result<Exit> {
        let Self { cluster, select, json, target, partition, time, moment, node, in_table, disk, link } =
            self;
        let when = When {
            node: moment.when_node,
            service: moment.when_service,
            call: moment.when_call,
            file: moment.when_file,
            after: moment.when_after,
            log: moment.when_log,
            nth: moment.when_nth,
        };
        let groups: Vec<Vec<NodeName>> = partition.into_iter().map(|group| group.0).collect();
        let rule = FaultRule {
            partition: Some(groups).filter(|groups| !groups.is_empty()),
            at: time.at.unwrap_or_default(),
            lasts: time.lasts,
            every: time.every,
            when: Some(when).filter(|when| *when != When::default()),
            hold: moment.hold,
            fail_call: moment.fail_call,
            fail_write: moment.fail_write,
            power_cut: node.power_cut,
            keep_unsynced: node.keep_unsynced,
            restart: node.restart,
            lose: node.lose,
            pause: node.pause,
            kill: node.kill,
            file: disk.file,
            flip_bits: disk.flip_bits,
            truncate: disk.truncate,
            delay: link.delay,
            jitter: link.jitter,
            loss: link.loss,
            corrupt: link.corrupt,
            duplicate: link.duplicate,
            reorder: link.reorder,
            rate: link.rate,
            down: link.down,
            port: link.port,
            peer: link.peer,
            peer_pod: link.peer_pod,
            api_server: link.api_server,
            no_carrier: link.no_carrier,
            one_way: link.one_way,
            ..in_table.add_to(target.rule())
        };
        let inject = progress::show(app, async |events| {
            Ok(stead_faults::inject(&select.host(app), &cluster, &rule, events).await?)
        });
        show(app, &app.block_on(inject)?, json)
    }
}

pub fn show(app: &App, faults: &[ListedFault], json: bool) -> Result<Exit> {
    match faults {
        _ if json => app.output.json(&serde_json::json!({ "faults": faults }))?,
        [] => app.output.print("no faults remain\n")?,
        _ => app.output.print(table(faults))?,
    }
    Ok(Exit::SUCCESS)
}

pub fn table(faults: &[ListedFault]) -> String {
    let row = |listed: &ListedFault| {
        let state = match (listed.state, listed.changes_in_s.map(f64::ceil)) {
            (FaultState::Scheduled, Some(seconds)) => format!("starts in {seconds} s"),
            (FaultState::Scheduled, None) => "waiting for its node".to_owned(),
            (FaultState::Active, Some(seconds)) => format!("ends in {seconds} s"),
            (FaultState::Active, None) => "until healed".to_owned(),
            (FaultState::Healing, _) => "healing".to_owned(),
            (FaultState::Failed, _) => "failed".to_owned(),
            (FaultState::Done, _) => "done".to_owned(),
        };
        let error = listed.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        let cause = listed
            .triggered_by
            .as_ref()
            .map(|cause| format!("; triggered by {}", stead_core::text::one_line(cause)));
        vec![listed.effect.clone(), listed.target.clone(), state + &cause.unwrap_or_default() + &error]
    };
    output::table(&["FAULT", "TARGET", "STATE"], &Vec::from_iter(faults.iter().map(row)))
}
