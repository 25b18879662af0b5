//! Manages a cluster's CA and the certificates of the operator and the nodes.

use crate::{ClusterError, Layout, Record, error::NotUp};
use std::{
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::SystemTime,
};
use stead_agent::{
    Identity,
    pki::{ClusterCa, PkiError, renewal_due},
};
use stead_core::NodeName;
use stead_files::state;
use stead_spec::NodeSpec;

/// All certificates of a cluster.
pub(crate) struct Pki {
    ca: ClusterCa,
    pub(crate) operator: Identity,
    pub(crate) nodes: BTreeMap<NodeName, Identity>,
}

impl Pki {
    /// Loads the certificates. Missing ones and those due for renewal are issued in memory; [`Self::save`] writes them.
    pub(crate) fn load(layout: &Layout, record: &Record) -> Result<Self, ClusterError> {
        let cluster = layout.cluster();
        let failed = |e: PkiError| ClusterError::Pki { cluster: cluster.clone(), source: Box::new(e) };
        let now = SystemTime::now().into();
        let ca = match (read_text(&layout.pki().join("ca.pem"))?, read_text(&layout.pki().join("ca.key"))?) {
            (Some(certificate), Some(key)) => {
                ClusterCa::from_pem(cluster, &certificate, &key).map_err(failed)?
            }
            _ => ClusterCa::create(cluster, now).map_err(failed)?,
        };
        let usable = |i: &Identity| i.ca_pem == ca.certificate_pem() && !renewal_due(&i.certificate_pem, now);
        let operator: Option<Identity> = state::read_json(&layout.operator()).ok().flatten().filter(usable);
        // A node's certificate is stored in its node spec.
        let stored = |node: &NodeName| {
            let spec: Option<NodeSpec> =
                state::read_json(&layout.node_spec_dir(node).join("node.json")).ok().flatten();
            spec?.agent.as_ref().map(Identity::from).filter(usable)
        };
        let operator = match operator {
            Some(i) => i,
            None => ca.issue_client("operator", now).map_err(failed)?,
        };
        let mut nodes = BTreeMap::new();
        for node in record.spec.resolve() {
            let identity = match stored(&node.name) {
                Some(i) => i,
                None => {
                    let addresses: Vec<IpAddr> =
                        node.nics.iter().flat_map(|n| n.addresses.iter().map(|a| a.addr())).collect();
                    ca.issue_node(&node.name, &addresses, now).map_err(failed)?
                }
            };
            nodes.insert(node.name, identity);
        }
        Ok(Self { ca, operator, nodes })
    }

    /// Returns a file of the CA that is missing although the operator's certificate exists.
    pub(crate) fn lost_file(layout: &Layout) -> Option<PathBuf> {
        let files = ["ca.pem", "ca.key"].map(|name| layout.pki().join(name));
        files.into_iter().find(|file| layout.operator().exists() && !file.exists())
    }

    /// Writes the CA and the operator's certificate if they changed. Node certificates are written with the node specs.
    pub(crate) fn save(&self, layout: &Layout) -> Result<(), ClusterError> {
        state::private_dir(&layout.pki())?;
        state::write(&layout.pki().join("ca.pem"), self.ca.certificate_pem().as_bytes())?;
        state::write(&layout.pki().join("ca.key"), self.ca.key_pem().as_bytes())?;
        state::write_json(&layout.operator(), &self.operator)?;
        Ok(())
    }
}

/// Loads the operator's identity. Fails if the first `up` was interrupted before writing it.
pub fn operator(layout: &Layout) -> Result<Identity, ClusterError> {
    state::read_json(&layout.operator())?.ok_or_else(|| NotUp::Incomplete(layout.cluster().clone()).into())
}

fn read_text(path: &Path) -> Result<Option<String>, ClusterError> {
    match fs::read_to_string(path) {
        Ok(t) => Ok(Some(t)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(ClusterError::file("read", path)(e)),
    }
}
