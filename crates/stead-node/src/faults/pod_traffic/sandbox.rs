//! Finds a pod's network namespace, and applies faults in it.

use super::{
    TrafficError,
    ruleset::{self, INTERFACE, NETWORK_TAP, POD_TAP},
};
use crate::faults::processes;
use rustix::{
    process::Pid,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use serde::Deserialize;
use std::{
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
    netem: Option<UserspaceNetem>,
    /// The longest time that a packet may spend in `netem`.
    transit: Duration,
    /// When the last packet leaves `netem`, if it gets no new ones.
    drained: Option<Instant>,
}

/// An interface in the output of `ip -json address`.
#[derive(Default, Deserialize)]
struct Interface {
    address: String,
    addr_info: Vec<Address>,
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
        Some(Self { namespace, inode, pid, netem: None, transit: Duration::ZERO, drained: None })
    }

    pub(super) fn is_alive(&self) -> bool {
        fs::metadata(namespace_path(self.pid)).is_ok_and(|found| found.ino() == self.inode)
    }

    pub(super) fn has_taps(&self) -> bool {
        self.netem.is_some()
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
        Ok(self.interface(handle).await?.addr_info.iter().map(|address| address.local).collect())
    }

    /// Replaces the pod's faults.
    pub(super) async fn apply(
        &mut self,
        handle: &Handle,
        effects: &[&TrafficEffect],
    ) -> Result<(), TrafficError> {
        let impairment = ruleset::impairment(effects);
        match (impairment, &self.netem) {
            (Some(faults), Some(netem)) => netem.change(faults),
            (Some(faults), None) => self.netem = Some(self.start_netem(handle, faults).await?),
            (None, _) => {}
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
        let script = ruleset::script(effects, &api_service, keeps_taps);
        run(&self.program("nft").arg(script), TIMEOUT, handle.reaper()).await?;
        // The taps go last, because the previous rules refer to them.
        if !keeps_taps {
            self.netem = None;
            self.drained = None;
        }
        Ok(())
    }

    /// Names the namespace by this process's descriptor, because the pod's process may exit at any time.
    fn program(&self, name: &str) -> Program {
        let namespace = format!("--net=/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd());
        Program::new("nsenter").package("util-linux").args([&namespace, "--", name])
    }

    async fn interface(&self, handle: &Handle) -> Result<Interface, TrafficError> {
        let show = self.program("ip").args(["-json", "address", "show", "dev", INTERFACE]);
        let text = output(&show, TIMEOUT, handle.reaper()).await?;
        let [interface] = serde_json::from_str(&text).map_err(TrafficError::Interface)?;
        Ok(interface)
    }

    async fn start_netem(&self, handle: &Handle, faults: WireFaults) -> Result<UserspaceNetem, TrafficError> {
        let mac = self.interface(handle).await?.address;
        // A namespace node has no modules, and uses its host's driver.
        let _ = run(&Program::new("modprobe").args(["--quiet", "tun"]), TIMEOUT, handle.reaper()).await;
        let namespace = self.namespace.try_clone().map_err(TrafficError::Taps)?;
        let netem = blocking(move || create_taps(&namespace, faults)).await.map_err(TrafficError::Taps)?;
        let commands: [&[&str]; 3] = [
            // The pod accepts only the frames for the interface on which they arrive.
            &["link", "set", POD_TAP, "address", &mac, "arp", "off", "up"],
            &["address", "add", TAP_ADDRESS, "dev", POD_TAP, "scope", "host"],
            &["link", "set", NETWORK_TAP, "arp", "off", "up"],
        ];
        for arguments in commands {
            run(&self.program("ip").args(arguments), TIMEOUT, handle.reaper()).await?;
        }
        Ok(netem)
    }
}

/// Blocks. The taps are deleted with the result.
fn create_taps(namespace: &File, faults: WireFaults) -> io::Result<UserspaceNetem> {
    let open = |name: &str| {
        let tap = tap::open_plain(name)?;
        fs::write(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"), "2")?;
        // Without a link-local address, the tap sends nothing by itself. The kernel may lack IPv6.
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/addr_gen_mode"), "1");
        io::Result::Ok(tap)
    };
    let inside = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        UserspaceNetem::start(open(POD_TAP)?, open(NETWORK_TAP)?, faults)
    };
    // The thread cannot return to the node's namespace, so it must not be one of the runtime's.
    thread::scope(|scope| scope.spawn(inside).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}
