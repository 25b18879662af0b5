//! Network partitions: groups of nodes that cannot reach any node outside their own groups.

use super::topology::Topology;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::{ParseError, names::NodeName};

impl Topology {
    /// Returns the node with this name, or else the nodes with this role.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn select(&self, name: &NodeName) -> Result<Vec<&NodeName>, ParseError> {
        let is_node = self.node(name.as_str()).is_some();
        let selected = self.nodes.iter().filter(|n| *name == *if is_node { &n.name } else { &n.role });
        let nodes: Vec<&NodeName> = selected.map(|node| &node.name).collect();
        if nodes.is_empty() {
            return Err(ParseError(format!("no node has the name or the role {name}")));
        }
        Ok(nodes)
    }

    /// Expands groups of node and role names into groups of nodes. The nodes that no group lists form one more group,
    /// which is not part of the result.
    ///
    /// # Errors
    /// Fails if a name is unknown, or one group has all nodes.
    pub fn partition(&self, groups: &[Vec<NodeName>]) -> Result<Vec<Vec<NodeName>>, ParseError> {
        let mut expanded: Vec<Vec<NodeName>> = Vec::new();
        for names in groups {
            let mut group = BTreeSet::new();
            for name in names {
                group.extend(self.select(name)?);
            }
            if group.is_empty() {
                return Err(ParseError("a group of a partition needs at least one node".to_owned()));
            }
            expanded.push(group.into_iter().cloned().collect());
        }
        if expanded.is_empty() || expanded.iter().any(|group| group.len() == self.nodes.len()) {
            return Err(ParseError(
                "all nodes are in one group, so the partition separates nothing".to_owned(),
            ));
        }
        Ok(expanded)
    }
}

/// Returns a test for whether a partition drops the frames that one node sends to another; see
/// [`stead_spec::faults::Fault::Partition`].
pub fn separation(groups: &[Vec<NodeName>], one_way: bool) -> impl Fn(&NodeName, &NodeName) -> bool + use<> {
    let (count, mut groups_of) = (groups.len(), BTreeMap::<NodeName, Vec<usize>>::new());
    for (at, group) in groups.iter().enumerate() {
        group.iter().for_each(|node| groups_of.entry(node.clone()).or_default().push(at));
    }
    move |from, to| {
        let [from, to] = [from, to].map(|node| groups_of.get(node).map_or(&[][..], Vec::as_slice));
        match (one_way, count) {
            (true, 1) => from.contains(&0) && !to.contains(&0),
            (true, _) => from.contains(&0) && to.contains(&1),
            (false, _) => !(from.is_empty() && to.is_empty() || from.iter().any(|group| to.contains(group))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_reach_each_other_if_they_share_a_group() {
        let cuts = |groups: &[&str], one_way| {
            let name = |c: char| NodeName::new(c.to_string()).unwrap();
            let groups: Vec<Vec<NodeName>> =
                groups.iter().map(|group| group.chars().map(name).collect()).collect();
            let pairs = "abcd".chars().flat_map(|from| "abcd".chars().map(move |to| (from, to)));
            let cut = pairs.filter(|(from, to)| separation(&groups, one_way)(&name(*from), &name(*to)));
            Vec::from_iter(cut.map(|(from, to)| format!("{from}{to}"))).join(" ")
        };
        assert_eq!(cuts(&["a"], false), "ab ac ad ba ca da");
        assert_eq!(cuts(&["ab", "bc", "cd", "da"], false), "ac bd ca db");
        assert_eq!(cuts(&["a"], true), "ab ac ad");
        assert_eq!(cuts(&["a", "b"], true), "ab");
    }
}
