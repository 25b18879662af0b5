//! The argument that selects nodes, and the failures of a command on them.

use crate::{
    cli::App,
    error::{Error, Result},
};
use std::str::FromStr;
use stead_cluster::{Host, access::remote};
use stead_core::{ClusterName, NodeName};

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

    /// Fails if a name is empty, as in `node1, node2`.
    pub fn check(&self) -> Result<()> {
        if self.names().any(|name| name.is_empty()) {
            return Err(Error::bad_input("a node name is empty; separate nodes with commas and no spaces"));
        }
        Ok(())
    }

    /// Returns each node once, in the given order. Fails if the cluster lacks any of them.
    pub fn resolve(&self, host: &Host, cluster: &ClusterName) -> Result<Vec<NodeName>> {
        self.check()?;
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

/// Takes the result of every node, so that one failure does not hide the other nodes. Prints all errors but the last,
/// which is returned.
pub fn report_failures(app: &App, results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let mut last: Option<Error> = None;
    for error in results.into_iter().filter_map(Result::err) {
        if matches!(error, Error::BrokenPipe) {
            return Err(last.unwrap_or(error));
        }
        if let Some(earlier) = last.as_ref().map(Error::message).filter(|text| *text != error.message()) {
            app.output.print_err(format_args!("error: {earlier}"));
        }
        last = Some(error);
    }
    last.map_or(Ok(()), Err)
}
