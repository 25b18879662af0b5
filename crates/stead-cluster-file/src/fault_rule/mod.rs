//! The syntax of a fault, which is the same in a cluster file's `faults` and in the options of `stead fault`.

mod resolve;
#[cfg(test)]
mod tests;
mod typed;
mod when;

pub use resolve::Targets;
pub use typed::{Action, LinkEffect, LinkName, NodeEffect, ProcessEffect, Rule};
pub use when::{CallEffect, Trigger, When};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use stead_core::{Bytes, ImageName, KeyError, names::NodeName};
use stead_spec::faults::{
    Bitrate, CallError, Offset, Share, Time,
    kinds::{self, Chosen, Key, Kind as _},
};

macro_rules! define_rule {
    ($($Type:ident $key:ident [$($KeyType:tt)*] [$($attributes:tt)*] $_option:tt)*) => {
        /// A fault to inject: one target, what happens to it, and when.
        #[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub struct FaultRule {
            /// Target: a link name, or a node with an interface or network, such as `node1:eth1` or `node1:lan`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub link: Option<String>,
            /// Target: groups of nodes or roles, such as `[[node1, node2], [node3]]`. Two nodes reach each other only if they
            /// share a group. The nodes that are not listed form one more group.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub partition: Option<Vec<Vec<NodeName>>>,
            /// Target: a node or role, or a list of them.
            #[serde(default, deserialize_with = "super::lab::one_or_more", skip_serializing_if = "Vec::is_empty")]
            #[schemars(schema_with = "super::lab::one_or_more_schema")]
            pub node: Vec<String>,
            /// Target: the disk of `node` with this name.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub disk: Option<String>,
            /// Target: the service of `node` with this name, such as `etcd`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub service: Option<String>,
            /// Target: a Kubernetes pod, as `NAME` or `NAMESPACE/NAME`. In a lab with several clusters, `CLUSTER:` comes first. In a
            /// scenario, also a target that selects pods.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub pod: Option<String>,
            /// Target: an Incus or LXD instance, as `NAME` or `PROJECT/NAME`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub instance: Option<String>,
            /// Target: one of the files on the disks of `node` that match this pattern, such as `*.wal` or `/data/**/db`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub file: Option<String>,
            /// When the fault starts, relative to the moment the cluster is up. Defaults to immediately.
            #[serde(default)]
            pub at: Time,
            /// How long the fault lasts. By default, it lasts until `stead heal` is run.
            #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
            pub lasts: Option<Time>,
            /// Repeat the fault with this period, measured from one start to the next.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub every: Option<Time>,
            /// From `at` on, wait for a system call or a log line of a service. The effect then lasts for the rest of `for`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub when: Option<When>,
            /// Scenarios only: if no other fault is active, first wait until the system works.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub after_recovery: bool,
            /// Affect only the frames sent by the link's first node, by the pod, or by the partition's first group.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub one_way: bool,
            /// Link or pod: the delay added to each frame.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub delay: Option<Time>,
            /// Link or pod: the maximum random variation of the delay, in either direction.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub jitter: Option<Time>,
            /// Link or pod: the percentage of frames to drop.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub loss: Option<Share>,
            /// Link or pod: the percentage of frames in which one bit is flipped.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub corrupt: Option<Share>,
            /// Link or pod: the percentage of frames to duplicate.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub duplicate: Option<Share>,
            /// Link or pod: the percentage of frames to deliver out of order.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub reorder: Option<Share>,
            /// Link or pod: the bandwidth limit, in bits per second.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub rate: Option<Bitrate>,
            /// Link or pod: drop all frames.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub down: bool,
            /// Link: limit `down` to TCP and UDP traffic from or to this port.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub port: Option<u16>,
            /// Link: limit `down` to the traffic with this node.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub peer: Option<NodeName>,
            /// Pod: limit `down` to the traffic with this other pod, which is given like `pod`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub peer_pod: Option<String>,
            /// Pod: limit `down` to the traffic with the API server.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub api_server: bool,
            /// Link: remove the carrier, like unplugging the cable. Requires the `namespace` or `qemu` backend.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub no_carrier: bool,
            /// Node: cut the power, which loses unsynced writes. The node boots when the fault ends.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub power_cut: bool,
            /// Node: let this percentage of the unsynced pages, chosen at random, survive `power_cut`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub keep_unsynced: Option<Share>,
            /// Node: cut the power and remove the disks. A blank node with the same name replaces it when the fault ends.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub lose: bool,
            /// Node, service, pod or instance: stop it from running, without ending it.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub pause: bool,
            $(
                $($attributes)*
                #[serde(default, skip_serializing_if = "Key::is_unset")]
                pub $key: $($KeyType)*,
            )*
            /// Service, pod or instance: kill its processes once or, with `for`, keep them dead for that long.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub kill: bool,
            /// Service: stop it gracefully, and start it again at once or, with `for`, after that long.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub restart: bool,
            /// With `when.call`: hold the calling thread for this long. Any other effect follows afterwards.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub hold: Option<Time>,
            /// Service, with `when.call`: return this error instead of running the call.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub fail_call: Option<CallError>,
            /// Service, with `when.call: sync`: the disk fails to write one block of the file, so the call fails once.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub fail_write: bool,
            /// File: flip this many random bits.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub flip_bits: Option<u32>,
            /// File: remove this much from its end.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub truncate: Option<Bytes>,
            /// Scenarios only: a shell command to run on `node`, or on this host. It is killed if it outlasts `for`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub run: Option<String>,
            /// Scenarios only: the command that undoes `run` when the fault ends. It is repeated until it succeeds.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub undo: Option<String>,
            /// Scenarios only: restart `node` gracefully into this image and, with `for`, back again after that long.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub image: Option<ImageName>,
            /// Scenarios only: suspend the workloads that are programs, so that the system is idle.
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            pub idle: bool,
        }

        impl FaultRule {
            /// Sets the key of a fault in [`kinds`].
            pub fn with(self, chosen: Chosen) -> Self {
                match chosen {
                    $(Chosen::$Type(value) => Self { $key: Key::of(value), ..self },)*
                }
            }

            /// Takes the keys of the faults in [`kinds`] that apply to a disk, or to a node.
            fn take_chosen(&mut self, of_disk: bool) -> Vec<(&'static str, Option<Chosen>)> {
                let mut choices = Vec::new();
                $(if kinds::$Type::IS_OF_DISK == of_disk {
                    choices.push((stringify!($key), self.$key.take_value().map(Chosen::$Type)));
                })*
                choices
            }
        }
    };
}
stead_spec::with_fault_keys!(define_rule);

fn fail<T>(key: &str, reason: impl Into<String>) -> Result<T, KeyError> {
    Err(KeyError::new(key, reason.into()))
}
