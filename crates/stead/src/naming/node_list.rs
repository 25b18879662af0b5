//! The argument that selects nodes.

use crate::error::Result;
use std::str::FromStr;
use stead_cluster::{Host, access::remote};
use stead_model::{ClusterName, NodeName};

/// Node names, separated by commas. They are checked against the cluster later, so that the error can list its nodes.
#[derive(Debug, Clone)]
pub struct NodeList(String);

impl FromStr for NodeList {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl NodeList {
    /// Returns the argument as it was typed.
    pub fn into_text(self) -> String {
        self.0
    }

    pub fn names(&self) -> impl Iterator<Item = String> {
        self.0.split(',').map(str::to_owned)
    }

    /// Returns each node once, in the given order. Fails if the cluster lacks any of them.
    pub fn resolve(&self, host: &Host, cluster: &ClusterName) -> Result<Vec<NodeName>> {
        let mut nodes = Vec::new();
        for name in self.names() {
            let node = remote::require_node(host, cluster, &name)?;
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        Ok(nodes)
    }
}
