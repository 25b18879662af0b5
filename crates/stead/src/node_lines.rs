//! Prefixes each line of a node's output with the node's name, for commands that read from several nodes.

use stead_core::NodeName;

/// One node's stream. The default has no prefix, and passes all bytes through at once.
#[derive(Debug, Clone, Default)]
pub struct NodeLines {
    prefix: String,
    /// The start of a line, which is held back so that the lines of different nodes do not mix.
    partial: Vec<u8>,
}

impl NodeLines {
    /// Aligns the prefix with those of `all`.
    pub fn prefixed(node: &NodeName, all: &[NodeName]) -> Self {
        let width = all.iter().map(|node| node.as_str().len()).max().unwrap_or(0);
        Self { prefix: format!("{node:width$}  "), partial: Vec::new() }
    }

    /// Like [`Self::prefixed`], but a single node gets no prefix.
    pub fn among(node: &NodeName, all: &[NodeName]) -> Self {
        if all.len() == 1 { Self::default() } else { Self::prefixed(node, all) }
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the lines that these bytes complete.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        if self.prefix.is_empty() {
            return bytes.to_vec();
        }
        let mut lines = Vec::new();
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend(part);
            if part.ends_with(b"\n") {
                lines.extend(self.prefix.as_bytes());
                lines.append(&mut self.partial);
            }
        }
        lines
    }

    /// Returns the last line, if it had no newline.
    pub fn finish(mut self) -> Vec<u8> {
        if self.partial.is_empty() { Vec::new() } else { self.push(b"\n") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_prefixed_whole_unless_there_is_one_node() {
        let all: [NodeName; 2] = ["a", "b"].map(|name| name.parse().unwrap());
        let mut lines = NodeLines::among(&all[0], &all);
        assert_eq!(lines.push(b"on"), b"");
        assert_eq!(lines.push(b"e\n\ntwo"), b"a  one\na  \n");
        assert_eq!(lines.finish(), b"a  two\n");
        assert_eq!(NodeLines::among(&all[0], &all[..1]).push(b"on"), b"on");
    }
}
