//! Network partitions: groups of nodes that cannot reach any node outside their own group.

use super::topology::Topology;
use crate::{ParseError, names::NodeName};
use std::collections::BTreeSet;

impl Topology {
    /// Expands groups of node and role names into groups of nodes. The nodes that no group lists form one more group,
    /// which is not part of the result.
    ///
    /// # Errors
    /// Fails if a name is unknown, a node is in two groups, or the groups separate no nodes.
    pub fn partition(&self, groups: &[Vec<NodeName>]) -> Result<Vec<Vec<NodeName>>, ParseError> {
        let mut seen = BTreeSet::new();
        let mut expanded = Vec::new();
        for names in groups {
            let mut group = BTreeSet::new();
            for name in names {
                let is_node = self.node(name.as_str()).is_some();
                let selected =
                    self.nodes.iter().filter(|n| *name == *if is_node { &n.name } else { &n.role });
                let nodes: Vec<&NodeName> = selected.map(|node| &node.name).collect();
                if nodes.is_empty() {
                    return Err(ParseError(format!("no node has the name or the role {name}")));
                }
                group.extend(nodes);
            }
            if group.is_empty() {
                return Err(ParseError("a group of a partition needs at least one node".to_owned()));
            }
            if let Some(twice) = group.iter().find(|node| !seen.insert(**node)) {
                return Err(ParseError(format!("{twice} is in two groups of the partition")));
            }
            expanded.push(group.into_iter().cloned().collect());
        }
        if expanded.len() + usize::from(seen.len() < self.nodes.len()) < 2 {
            return Err(ParseError(
                "all nodes are in one group, so the partition separates nothing".to_owned(),
            ));
        }
        Ok(expanded)
    }
}

#[cfg(test)]
mod tests {
    use crate::ClusterSpec;

    fn parse(rule: &str, machine: &str) -> Result<ClusterSpec, String> {
        let text =
            format!("name: d\nimage: base\nnodes: {{node: 3, tester: 1}}\nfaults:\n- {rule}\n{machine}\n");
        ClusterSpec::from_yaml("c.yaml", &text).map_err(|e| e.to_string())
    }

    #[test]
    fn roles_are_expanded() {
        let spec = parse("{partition: [[node, node1], [tester1]], at: 1s, for: 2s, every: 9s}", "").unwrap();
        let topology = super::Topology::from_spec(&spec).unwrap();
        let groups = topology.partition(spec.faults[0].partition.as_ref().unwrap()).unwrap();
        assert_eq!(serde_json::json!(groups), serde_json::json!([["node1", "node2", "node3"], ["tester1"]]));
    }

    #[test]
    fn invalid_rules_are_refused_with_their_line() {
        for (rule, machine, expected) in [
            ("{partition: []}", "", "separates nothing"),
            ("{partition: [[node, tester]]}", "", "separates nothing"),
            ("{partition: [[node1], []]}", "", "at least one node"),
            ("{partition: [[node], [node2]]}", "", "node2 is in two groups"),
            ("{partition: [[node9]]}", "", "the role node9"),
            ("{partition: [[node1]], every: 5s}", "", "requires `for`"),
            ("{partition: [[node1]], loss: 5%}", "", "only `at`, `for` and `every`"),
            ("{partition: [[node1]], link: 'node1:lan'}", "", "either `link` or `partition`"),
            ("{down: true}", "", "either `link` or `partition`"),
            ("{link: 'node1:lan', no_carrier: true, one_way: true}", "", "both directions"),
            ("{link: 'node1:lan', no_carrier: true}", "machine: {backend: firecracker}", "cannot remove"),
        ] {
            let error = parse(rule, machine).unwrap_err();
            assert!(error.contains("c.yaml:5") && error.contains(expected), "{rule}: {error}");
        }
    }
}
