//! Limits a lab's record to one of its Kubernetes clusters. Such a record is only for reading.

use super::Record;
use crate::{ClusterError, error::RequestError};
use stead_cluster_file::ClusterSpec;
use stead_core::NodeName;

impl Record {
    /// Returns one record for each of the engine's clusters.
    pub fn split(&self) -> Vec<Self> {
        self.spec.split().into_iter().map(|spec| self.limited_to(spec)).collect()
    }

    /// Returns the record of the named Kubernetes cluster or, without a name, that of the whole lab.
    pub fn select(&self, name: Option<&NodeName>) -> Result<Self, ClusterError> {
        let Some(name) = name else { return Ok(self.clone()) };
        let unknown = || RequestError::UnknownSelection {
            cluster: self.spec.name.clone(),
            name: name.clone(),
            known: self.spec.cluster_names(),
        };
        Ok(self.limited_to(self.spec.select(name).ok_or_else(unknown)?))
    }

    /// Like [`Self::select`], but a lab with several clusters requires a name.
    pub fn select_one(&self, name: Option<&NodeName>) -> Result<Self, ClusterError> {
        match (name, &self.spec.cluster_names()[..]) {
            (None, [only]) => self.select(Some(only)),
            (None, known @ [_, _, ..]) => {
                Err(RequestError::NoSelection { cluster: self.spec.name.clone(), known: known.to_vec() }
                    .into())
            }
            _ => self.select(name),
        }
    }

    /// Returns the nodes that the settings make members of the engine.
    pub fn wanted_members(&self) -> Vec<NodeName> {
        self.spec.resolve().into_iter().filter(|node| node.is_member).map(|node| node.name).collect()
    }

    /// Returns the Kubernetes cluster of a node, in a lab with several.
    pub fn cluster_of(&self, node: &NodeName) -> Option<NodeName> {
        let node = self.spec.resolve().into_iter().find(|resolved| resolved.name == *node)?;
        self.spec.cluster_of(&node).cloned()
    }

    fn limited_to(&self, spec: ClusterSpec) -> Self {
        let mut record = Self { spec, ..self.clone() };
        if record.spec.selected().is_some() {
            let own = record.wanted_members();
            record.members.retain(|node| own.contains(node));
            record.leaving.retain(|_, through| own.contains(through));
        }
        record
    }
}
