//! Finds out what a running bare-metal node has booted, and compares it with a configuration.

use super::published::{Label, NodeConfig};
use crate::{ClusterError, access::remote, apply::reboot::slots};
use stead_agent::Client;
use stead_core::Digest;
use stead_spec::{
    agent::{NodePhase, NodeStatus},
    metal::ImageLocation,
};

/// Where a node's image and spec came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Boot {
    /// From a server. There is no label if the server is of an earlier release or cannot be identified.
    Network(Option<Label>),
    /// From the node's own disk, which has the image with this manifest digest.
    Disk(Option<Digest>),
    /// From a CD or a USB stick.
    Medium,
}

impl Boot {
    pub(super) async fn read(agent: &Client, status: &NodeStatus) -> Result<Self, ClusterError> {
        let command_line = match remote::run(agent, &["cat", "/proc/cmdline"], "").await {
            // A node in rescue mode may have no programs.
            Err(_) if status.phase == NodePhase::Rescue => String::new(),
            result => result?,
        };
        Ok(match ImageLocation::from_cmdline(&command_line).and_then(Result::ok) {
            Some(ImageLocation::Disk { .. }) => Self::Disk(slots::running_image(agent).await?),
            Some(ImageLocation::Medium) => Self::Medium,
            Some(ImageLocation::Memory) | None => Self::Network(Label::from_cmdline(&command_line)),
        })
    }

    /// Returns the differences from `desired` that a reboot resolves.
    pub(super) fn outdated(&self, desired: &NodeConfig) -> Vec<String> {
        let (image, spec) = match self {
            Self::Network(None) => return vec!["its configuration is unknown".to_owned()],
            Self::Network(Some(booted)) => {
                let label = desired.label();
                (booted.image != label.image, booted.spec != label.spec)
            }
            Self::Disk(image) => (image.as_ref() != Some(&desired.boot.image.digest), false),
            Self::Medium => (false, false),
        };
        let reasons = [(image, "its image changed"), (spec, "its node spec changed")];
        reasons.into_iter().filter(|(differs, _)| *differs).map(|(_, reason)| reason.to_owned()).collect()
    }

    /// Returns why a reboot cannot take the node from `published` to `desired`.
    pub(super) fn obstacle(&self, published: &NodeConfig, desired: &NodeConfig) -> Option<&'static str> {
        let has_new_spec = published.label().spec != desired.label().spec;
        let has_new_image = published.boot.image.digest != desired.boot.image.digest;
        match self {
            Self::Disk(_) | Self::Medium if !desired.boot.image.overlays.is_empty() => Some(
                "boots from a medium, which lacks the file's `overlays` until you move them to the image's recipe",
            ),
            Self::Disk(_) if has_new_spec => {
                Some("boots from its own disk, where Stead can replace only the image")
            }
            Self::Medium if has_new_spec || has_new_image => Some("boots from a read-only medium"),
            _ => None,
        }
    }
}
