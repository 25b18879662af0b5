//! The record of a bare-metal cluster's retired servers, whose keys must not be trusted again.

use crate::{ClusterError, Layout};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_agent::tls::valid_from;
use stead_core::{
    MacAddress, NodeName,
    format::{Format, Stored},
};
use stead_files::state;
use stead_spec::{NodeSpec, agent::KeyScope};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retired {
    /// For each name, the Unix time from which its last retired agent certificate is valid. A later server with that name
    /// has a later certificate.
    pub(crate) certificates: BTreeMap<NodeName, u64>,
    /// The MAC addresses that the servers booted from.
    pub(crate) macs: BTreeSet<MacAddress>,
    /// The Kubernetes keys that any of the servers knew.
    known_keys: Option<KeyScope>,
    /// The Kubernetes keys that have not been replaced yet.
    pub(crate) due_keys: Option<KeyScope>,
}

impl Stored for Retired {
    const FORMAT: Format = Format::new("record of retired servers");
}

impl Retired {
    pub(crate) fn path(layout: &Layout) -> PathBuf {
        layout.dir().join("retired.json")
    }

    pub(crate) fn load(layout: &Layout) -> Result<Self, ClusterError> {
        Ok(state::read_json(&Self::path(layout))?.unwrap_or_default())
    }

    fn update(layout: &Layout, change: impl FnOnce(&mut Self)) -> Result<(), ClusterError> {
        let before = Self::load(layout)?;
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            state::write_json(&Self::path(layout), &after)?;
        }
        Ok(())
    }

    /// Adds a server. Call this before its files are deleted.
    pub(crate) fn add(layout: &Layout, spec: &NodeSpec, mac: MacAddress) -> Result<(), ClusterError> {
        Self::update(layout, |retired| {
            let since = spec.agent.as_ref().and_then(|agent| valid_from(&agent.certificate_pem));
            retired.certificates.extend(since.map(|since| (spec.name.clone(), since)));
            retired.macs.insert(mac);
            retired.known_keys = retired.known_keys.max(KeyScope::known_to(spec));
            retired.due_keys = retired.due_keys.max(KeyScope::known_to(spec));
        })
    }

    pub(crate) fn mark_keys_replaced(layout: &Layout) -> Result<(), ClusterError> {
        Self::update(layout, |retired| retired.due_keys = None)
    }

    /// Makes the next `up` replace the keys again, because a backup may bring back those that a retired server knew.
    pub fn mark_keys_restored(layout: &Layout) -> Result<(), ClusterError> {
        Self::update(layout, |retired| retired.due_keys = retired.known_keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::desired_state;
    use stead_core::EngineKind;
    use stead_testkit::released::assert_opens;

    #[test]
    fn stored_records_open() {
        assert_opens::<Retired>("metal-retired.");
    }

    #[test]
    fn a_restore_makes_all_keys_due_that_any_server_knew() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path(), &"rack".parse().unwrap());
        Retired::mark_keys_restored(&layout).unwrap();
        assert!(!Retired::path(&layout).exists());
        std::fs::create_dir_all(layout.dir()).unwrap();
        let due = || Retired::load(&layout).unwrap().due_keys;
        let nodes = desired_state("nodes: 2", 1, EngineKind::Kubernetes).nodes;
        for (node, scope) in nodes.iter().zip([KeyScope::All, KeyScope::Clients]) {
            Retired::add(&layout, &node.spec, MacAddress([2; 6])).unwrap();
            assert_eq!(due(), Some(scope));
            Retired::mark_keys_replaced(&layout).unwrap();
        }
        assert_eq!(due(), None);
        Retired::mark_keys_restored(&layout).unwrap();
        assert_eq!(due(), Some(KeyScope::All));
    }
}
