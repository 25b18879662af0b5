//! The user's own Kubernetes binaries (`kubernetes.from`) and CNI plugins, which running nodes take without a restart.
//!
//! Such a node boots the binaries as its last layer, and its spec has a boot command that lists them. If only their
//! digests change, the machine keeps its old layer, and the plan replaces the binaries one by one. Any other change to
//! the list, such as another release, changes the spec, and so restarts the node.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use stead_core::Digest;
use stead_image::kubernetes::{BinaryLayer, own::SCRIPT_PATH};
use stead_spec::{
    NodeSpec,
    kubernetes::Bootstrap,
    programs::kubernetes::{ALL, CONTROL_PLANE},
    recipe::Onboot,
};

const BOOT_STEP: &str = "own-binaries";
/// The number of words of the boot command before the list of binaries.
const COMMAND_WORDS: usize = 2;

/// The binaries that a node reports, by name. The digest is `None` if a replacement was interrupted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Running(pub BTreeMap<String, Option<Digest>>);

impl Running {
    /// Parses the output of the script's `status` command.
    pub(crate) fn parse(text: &str) -> Self {
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        Self(lines.map(|(name, hex)| (name.to_owned(), parse_digest(hex))).collect())
    }

    pub(crate) fn has(&self, name: &str, digest: &Digest) -> bool {
        self.0.get(name).is_some_and(|found| found.as_ref() == Some(digest))
    }
}

fn parse_digest(hex: &str) -> Option<Digest> {
    format!("sha256:{hex}").parse().ok()
}

/// Adds the boot command to a member's spec. It lists the binaries that the node uses as `NAME:RELEASE:SHA256`.
pub(crate) fn add_to_spec(spec: &mut NodeSpec, layer: &BinaryLayer) {
    let Some(part) = spec.engine.as_ref().and_then(|engine| engine.kubernetes.as_ref()) else { return };
    let used = ALL.into_iter().filter(|name| part.control_plane || !CONTROL_PLANE.contains(name));
    let words = used.filter_map(|name| {
        let binary = layer.binaries.get(name)?;
        // The node does not supervise kubeadm's static pods, so every build of them counts as another release.
        let is_static_pod = part.bootstrap == Bootstrap::Kubeadm && CONTROL_PLANE.contains(&name);
        let release = if is_static_pod { binary.digest.short().to_owned() } else { binary.version.number() };
        Some(format!("{name}:{release}:{}", binary.digest.hex()))
    });
    let words =
        words.chain(layer.plugins.iter().map(|(name, digest)| format!("{name}:any:{}", digest.hex())));
    let command = [SCRIPT_PATH.to_owned(), "boot".to_owned()].into_iter().chain(words).collect();
    let step = Onboot { name: BOOT_STEP.to_owned(), command, environment: BTreeMap::new(), timeout_s: None };
    spec.system.onboot.push(step);
}

/// Returns the binaries that a spec lists, in upgrade order, or `None` if the node has no layer of own binaries.
pub(crate) fn of_spec(spec: &NodeSpec) -> Option<Vec<(&str, Digest)>> {
    let step = spec.system.onboot.iter().find(|step| step.name == BOOT_STEP)?;
    let words = step.command.iter().skip(COMMAND_WORDS);
    Some(
        words
            .filter_map(|word| Some((word.split_once(':')?.0, parse_digest(word.rsplit_once(':')?.1)?)))
            .collect(),
    )
}

/// Removes the digests from a spec, so that only the differences that require a restart remain.
pub(crate) fn clear_digests(spec: &mut NodeSpec) {
    for step in spec.system.onboot.iter_mut().filter(|step| step.name == BOOT_STEP) {
        for word in step.command.iter_mut().skip(COMMAND_WORDS) {
            word.truncate(word.rfind(':').unwrap_or(word.len()));
        }
    }
}
