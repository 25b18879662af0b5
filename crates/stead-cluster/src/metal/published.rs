//! What each machine boots next. Commands write these files under the cluster's lock, and `stead cluster serve` follows them.
//!
//! ```text
//! nodes/<node>/boot.json          the MAC address, the image and the kernel arguments
//! nodes/<node>/spec/node.json     the node spec
//! nodes/<node>/spec/node.cmdline  the kernel arguments again, for `stead image disk`
//! served.json                     written by the server: the labels of the configurations that it has loaded
//! ```

use crate::{ClusterError, Host, Layout, Record, access::bare_metal, plan, state::retired::Retired};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
    time::Duration,
};
use stead_core::{
    Digest, ImageName, MacAddress, NodeName,
    format::{Format, Stored},
};
use stead_files::{Lock, state};
use stead_image::{boot_media::CMDLINE_EXTENSION, digest};
use stead_os::poll::Poller;
use stead_spec::{NodeSpec, node::EngineRole};

/// How long the server may take to load a configuration. It only opens the image's files.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One build of an image, with a node's overlays.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Image {
    pub(super) name: ImageName,
    /// The digest of the manifest.
    pub(super) digest: Digest,
    pub(super) overlays: Vec<Digest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BootFile {
    /// The MAC address of the boot interface.
    pub(super) mac: MacAddress,
    pub(super) image: Image,
    /// The node's own kernel arguments: its disks and its `kernel_arguments`.
    pub(super) arguments: String,
}

impl Stored for BootFile {
    const FORMAT: Format = Format::new("boot configuration");
}

/// Everything that one machine boots with.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct NodeConfig {
    pub(super) boot: BootFile,
    pub(super) spec: NodeSpec,
}

impl NodeConfig {
    /// Returns `None` if nothing has been published for the node.
    pub(super) fn read(layout: &Layout, node: &NodeName) -> Result<Option<Self>, ClusterError> {
        let boot = state::read_json(&layout.node(node).join("boot.json"))?;
        Ok(boot.zip(bare_metal::spec(layout, node)?).map(|(boot, spec)| Self { boot, spec }))
    }

    /// Returns the published configurations of the record's nodes, in order.
    pub(super) fn read_all(layout: &Layout, record: &Record) -> Result<Vec<Self>, ClusterError> {
        record.spec.node_names().iter().filter_map(|node| Self::read(layout, node).transpose()).collect()
    }

    /// Writes the image before the spec, because a newer image accepts an older spec.
    pub(super) fn publish(&self, layout: &Layout) -> Result<(), ClusterError> {
        let directory = layout.node_spec_dir(&self.spec.name);
        let path = directory.join("node.json");
        state::private_dir(&directory)?;
        state::write_json(&layout.node(&self.spec.name).join("boot.json"), &self.boot)?;
        state::write(
            &path.with_extension(CMDLINE_EXTENSION),
            format!("{}\n", self.boot.arguments).as_bytes(),
        )?;
        state::write_json(&path, &self.spec)?;
        Ok(())
    }

    /// Returns this configuration with the engine role that `initialises` selects.
    pub(super) fn with_role(&self, initialises: bool) -> Self {
        let mut config = self.clone();
        let role = if initialises { EngineRole::Init } else { EngineRole::Join };
        config.spec.engine.iter_mut().for_each(|engine| engine.role = role);
        config
    }

    pub(super) fn label(&self) -> Label {
        let short =
            |value: serde_json::Value| digest::of_bytes(value.to_string().as_bytes()).hex()[..8].to_owned();
        let BootFile { image, arguments, .. } = &self.boot;
        Label {
            image: short(serde_json::json!([image.digest, image.overlays])),
            spec: short(serde_json::json!([plan::comparable(&self.spec), arguments])),
            initialises: self.spec.engine.as_ref().is_some_and(|engine| engine.role == EngineRole::Init),
        }
    }
}

/// Returns the manifests and overlays that the machines of all bare-metal clusters need for their next boot.
pub fn images_in_use(host: &Host) -> Result<Vec<Digest>, ClusterError> {
    let mut used = Vec::new();
    for cluster in Layout::list(&host.metal())? {
        let layout = host.metal_layout(&cluster);
        let Some(record) = Record::load(&layout)? else { continue };
        for NodeConfig { boot, .. } in NodeConfig::read_all(&layout, &record)? {
            used.push(boot.image.digest);
            used.extend(boot.image.overlays);
        }
        used.push(record.image);
    }
    Ok(used)
}

/// Identifies the parts of a configuration that only a reboot can change. It is displayed as a kernel argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Label {
    pub(super) image: String,
    pub(super) spec: String,
    pub(super) initialises: bool,
}

impl Label {
    const ARGUMENT: &str = "stead.config=";

    pub(super) fn from_cmdline(command_line: &str) -> Option<Self> {
        let value =
            command_line.split_ascii_whitespace().find_map(|word| word.strip_prefix(Self::ARGUMENT))?;
        let mut parts = value.split('-').map(str::to_owned);
        Some(Self { image: parts.next()?, spec: parts.next()?, initialises: parts.next().is_some() })
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}{}-{}{}",
            Self::ARGUMENT,
            self.image,
            self.spec,
            if self.initialises { "-init" } else { "" }
        )
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Served {
    labels: BTreeMap<NodeName, String>,
}

impl Stored for Served {
    const FORMAT: Format = Format::new("list of served configurations");
}

/// Returns the lock that the server for a cluster, or for a directory of specs, holds while it runs.
pub(super) fn server_lock(host: &Host, name: &str) -> PathBuf {
    host.metal().join(format!("{name}.lock"))
}

/// Returns the file in which a server records the specs that it has delivered.
pub(super) fn deliveries(host: &Host, name: &str) -> PathBuf {
    host.metal().join(format!("{name}.given.json"))
}

/// Returns the MAC addresses of the retired servers that have not been added again.
pub(super) fn retired_macs(layout: &Layout) -> Result<BTreeSet<MacAddress>, ClusterError> {
    let mut macs = Retired::load(layout)?.macs;
    if !macs.is_empty() {
        for node in layout.existing_nodes()? {
            if let Some(config) = NodeConfig::read(layout, &node)? {
                macs.remove(&config.boot.mac);
            }
        }
    }
    Ok(macs)
}

pub(super) fn is_served(host: &Host, layout: &Layout) -> bool {
    Lock::is_held(&server_lock(host, layout.cluster().as_str())).unwrap_or(false)
}

/// Records that the server has loaded these configurations.
pub(super) fn acknowledge(layout: &Layout, configs: &[NodeConfig]) -> Result<(), ClusterError> {
    let labels =
        configs.iter().map(|config| (config.spec.name.clone(), config.label().to_string())).collect();
    state::write_json(&layout.dir().join("served.json"), &Served { labels })?;
    Ok(())
}

/// Waits until a running server has loaded a published configuration.
pub(super) async fn await_served(
    host: &Host,
    layout: &Layout,
    config: &NodeConfig,
) -> Result<(), ClusterError> {
    let (poller, label) = (Poller::new(LOAD_TIMEOUT, POLL_INTERVAL), config.label().to_string());
    loop {
        let served: Option<Served> = state::read_json(&layout.dir().join("served.json"))?;
        if is_served(host, layout) && served.is_some_and(|s| s.labels.get(&config.spec.name) == Some(&label))
        {
            return Ok(());
        }
        if !poller.wait().await {
            let reason = "it was not rebooted, because `stead cluster serve` has not loaded its configuration; check the \
                          server's output, or restart it";
            return Err(ClusterError::Program { node: config.spec.name.clone(), reason: reason.to_owned() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::released::assert_opens;

    #[test]
    fn files_of_earlier_releases_open() {
        assert_opens::<BootFile>("metal-boot.");
        assert_opens::<Served>("metal-served.");
    }
}
