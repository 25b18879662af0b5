//! Finds a pod's network namespace, and applies faults in it.

use super::{TrafficError, ruleset};
use crate::faults::processes;
use rustix::{
    process::Pid,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::IpAddr,
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::MetadataExt as _,
    },
    thread,
    time::{Duration, Instant},
};
use stead_init::{
    handle::Handle,
    sys::{
        blocking::blocking,
        command::{output, run},
    },
};
use stead_os::{Program, tap};
use stead_spec::{
    agent::TrafficEffect,
    faults::{Process, WireFaults},
};
use stead_switch::netem::UserspaceNetem;

/// `ip` and `nft` normally take only milliseconds.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
/// The reverse path filter drops everything on an interface without an address. Programs ignore a loopback address.
const TAP_ADDRESS: &str = "127.255.255.254/32";

/// Covers the queue of a rate limit, and the delay of a reordered packet.
const DRAIN_MARGIN: Duration = Duration::from_millis(250);

/// The network namespace of a pod.
#[derive(Debug)]
pub(super) struct Sandbox {
    namespace: File,
    inode: u64,
    /// A process of the pod in that namespace.
    pid: Pid,
    /// By the index of the pod's interface.
    netems: BTreeMap<u32, UserspaceNetem>,
    /// The longest time that a packet may spend in `netems`.
    transit: Duration,
    /// When the last packet leaves `netems`, if they get no new ones.
    drained: Option<Instant>,
}

/// An interface in the output of `ip -details -json address`.
#[derive(Deserialize)]
struct Interface {
    ifindex: u32,
    ifname: String,
    link_type: String,
    #[serde(default)]
    address: String,
    /// Set if the interface's peer or parent is in another namespace.
    link_netnsid: Option<i32>,
    #[serde(default)]
    linkinfo: serde_json::Value,
    addr_info: Vec<Address>,
}

impl Interface {
    /// Returns whether frames leave the pod here. Those of a bridge or a tunnel inside the pod pass another interface too.
    fn leaves_pod(&self) -> bool {
        let is_hardware = self.link_type == "ether" && self.linkinfo.get("info_kind").is_none();
        // A pod can name its own interfaces, and nftables has no escape for these characters.
        let is_quotable = !self.ifname.contains(['"', '\\']);
        is_quotable && (self.ifname == "eth0" || self.link_netnsid.is_some() || is_hardware)
    }
}

#[derive(Deserialize)]
struct Address {
    local: IpAddr,
}

fn namespace_path(pid: Pid) -> String {
    format!("/proc/{}/ns/net", pid.as_raw_nonzero())
}

impl Sandbox {
    /// Returns `None` if the pod has no processes on this node.
    pub(super) async fn find(pod: &Process) -> Result<Option<Self>, TrafficError> {
        let Process::Pod(name) = pod.clone() else { return Ok(None) };
        blocking(move || {
            let of_node = fs::metadata("/proc/self/ns/net").map(|found| found.ino()).ok();
            let all: Vec<Self> = processes::of_pod(&name).into_iter().filter_map(Self::of_process).collect();
            if all.is_empty() {
                return Ok(None);
            }
            // A container's first process starts in the node's namespace.
            all.into_iter()
                .find(|sandbox| Some(sandbox.inode) != of_node)
                .map(Some)
                .ok_or(TrafficError::HostNetwork)
        })
        .await
    }

    fn of_process(pid: Pid) -> Option<Self> {
        let namespace = File::open(namespace_path(pid)).ok()?;
        let inode = namespace.metadata().ok()?.ino();
        Some(Self { namespace, inode, pid, netems: BTreeMap::new(), transit: Duration::ZERO, drained: None })
    }

    pub(super) fn is_alive(&self) -> bool {
        fs::metadata(namespace_path(self.pid)).is_ok_and(|found| found.ino() == self.inode)
    }

    pub(super) fn has_taps(&self) -> bool {
        !self.netems.is_empty()
    }

    pub(super) fn has_drained(&self) -> bool {
        self.drained.is_some_and(|time| time <= Instant::now())
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode
    }

    /// Keeps the taps when one container has exited, but the pod's namespace has not changed.
    pub(super) fn follow_process_of(&mut self, other: &Self) {
        self.pid = other.pid;
    }

    pub(super) async fn addresses(&self, handle: &Handle) -> Result<Vec<IpAddr>, TrafficError> {
        let own = self.interfaces(handle).await?.into_iter().flat_map(|interface| interface.addr_info);
        Ok(own.map(|address| address.local).collect())
    }

    /// Replaces the pod's faults.
    pub(super) async fn apply(
        &mut self,
        handle: &Handle,
        effects: &[&TrafficEffect],
    ) -> Result<(), TrafficError> {
        let impairment = ruleset::impairment(effects);
        let interfaces = self.interfaces(handle).await?;
        for interface in &interfaces {
            let Some(faults) = impairment else { break };
            if let Some(netem) = self.netems.get(&interface.ifindex) {
                netem.change(faults);
            } else {
                let netem = self.start_netem(handle, interface, faults).await?;
                self.netems.insert(interface.ifindex, netem);
            }
        }
        // The end of a delay must not lose the packets that are still waiting.
        if let Some(WireFaults { from, .. }) = impairment {
            self.transit =
                self.transit.max(Duration::from_micros(from.delay_us + from.jitter_us) + DRAIN_MARGIN);
            self.drained = None;
        } else if self.has_taps() {
            self.drained.get_or_insert(Instant::now() + self.transit);
        }
        let keeps_taps = self.has_taps() && !self.has_drained();
        let kubernetes = handle.spec().engine.as_ref().and_then(|engine| engine.kubernetes.as_ref());
        let api_service = kubernetes.map(|spec| spec.api_service_addresses()).unwrap_or_default();
        let interfaces =
            Vec::from_iter(interfaces.iter().map(|Interface { ifname, ifindex, .. }| ruleset::Interface {
                name: ifname,
                index: *ifindex,
                has_taps: keeps_taps && self.netems.contains_key(ifindex),
            }));
        let script = ruleset::script(effects, &api_service, &interfaces);
        run(&self.program("nft").arg(script), TIMEOUT, handle.reaper()).await?;
        // The taps go last, because the previous rules refer to them.
        if !keeps_taps {
            self.netems.clear();
            self.drained = None;
        }
        Ok(())
    }

    /// Names the namespace by this process's descriptor, because the pod's process may exit at any time.
    fn program(&self, name: &str) -> Program {
        let namespace = format!("--net=/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd());
        Program::new("nsenter").package("util-linux").args([&namespace, "--", name])
    }

    async fn interfaces(&self, handle: &Handle) -> Result<Vec<Interface>, TrafficError> {
        let show = self.program("ip").args(["-details", "-json", "address", "show"]);
        let text = output(&show, TIMEOUT, handle.reaper()).await?;
        let all: Vec<Interface> = serde_json::from_str(&text).map_err(TrafficError::Interface)?;
        Ok(all.into_iter().filter(Interface::leaves_pod).collect())
    }

    async fn start_netem(
        &self,
        handle: &Handle,
        Interface { ifindex, address: mac, .. }: &Interface,
        faults: WireFaults,
    ) -> Result<UserspaceNetem, TrafficError> {
        let index = *ifindex;
        let [pod_tap, network_tap] = &ruleset::taps(index);
        // A namespace node has no modules, and uses its host's driver.
        let _ = run(&Program::new("modprobe").args(["--quiet", "tun"]), TIMEOUT, handle.reaper()).await;
        let namespace = self.namespace.try_clone().map_err(TrafficError::Taps)?;
        let netem =
            blocking(move || create_taps(&namespace, index, faults)).await.map_err(TrafficError::Taps)?;
        let commands: [&[&str]; 3] = [
            // The pod accepts only the frames for the interface on which they arrive.
            &["link", "set", pod_tap, "address", mac, "arp", "off", "up"],
            &["address", "add", TAP_ADDRESS, "dev", pod_tap, "scope", "host"],
            &["link", "set", network_tap, "arp", "off", "up"],
        ];
        for arguments in commands {
            run(&self.program("ip").args(arguments), TIMEOUT, handle.reaper()).await?;
        }
        Ok(netem)
    }
}

/// Blocks. The taps are deleted with the result.
fn create_taps(namespace: &File, index: u32, faults: WireFaults) -> io::Result<UserspaceNetem> {
    let [pod_tap, network_tap] = &ruleset::taps(index);
    let open = |name: &str| {
        let tap = tap::open_offloaded(name)?;
        fs::write(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"), "2")?;
        // Without a link-local address, the tap sends nothing by itself. The kernel may lack IPv6.
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/addr_gen_mode"), "1");
        io::Result::Ok(tap)
    };
    let inside = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        UserspaceNetem::start(open(pod_tap)?, open(network_tap)?, faults)
    };
    // The thread cannot return to the node's namespace, so it must not be one of the runtime's.
    thread::scope(|scope| scope.spawn(inside).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}
