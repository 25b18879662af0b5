//! The host side of machines' networks.
//!
//! - A cluster's network ([`up`], [`down`]) is one namespace with bridges, dnsmasq, NAT, published ports, link
//!   [`faults`] and packet [`capture`]. A rootless [`session`] lets an unprivileged user create such a network.
//! - [`inspect`] compares that network with the kernel's state, and [`firewall`] handles the host's other firewalls.
//! - A standalone machine uses [`passt`] or, in a pod, [`kernel_net`]. A [`frame_relay`] can add a [`metadata`]
//!   service.
//! - [`private_taps`] connect a relay to a VMM that supports only taps.
//! - [`netlink`], [`netns`] and [`tap`] wrap the kernel's interfaces, and [`trials`] finds out which ones work.
//!
//! This crate does not start machines. `stead-machine` attaches each machine's interfaces to these networks.

// `eprintln!` panics if the write fails, which would kill a supervisor. Use `stead_os::note` instead.
#![deny(clippy::print_stderr)]

mod cluster;
pub mod firewall;
pub mod frame_relay;
pub mod kernel_net;
pub mod metadata;
pub mod netlink;
pub mod netns;
mod nftables;
pub mod passt;
pub mod port;
pub mod private_taps;
pub mod relay;
pub mod session;
pub mod trials;
mod uplink_log;

pub use cluster::{ApiProbe, CacheHandler, Extensions, HostService, ServiceTarget, run_with};
pub use cluster::{
    BridgeSpec, Drift, HostEntry, HostNetworkSpec, Inspection, NatError, NetworkError, NetworkState,
    PublishTarget, SUPERVISOR_VERSION, capture, dns_alias, domain, down, faults, forward, host_routes,
    inspect, observe, pcapng, refuse_newer, run, tracer, up,
};
pub use netlink::drivers;
pub use stead_os::tap;
