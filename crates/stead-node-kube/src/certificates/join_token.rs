//! Encodes everything that a node needs to join the cluster in a single token.
//!
//! A control plane issues the node's certificates along with the token, so the node can join without waiting for a CSR.
//! The kubelet rotates its own certificates afterwards.

use super::pki::{ClusterKeys, Pair};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use stead_core::NodeName;
use stead_spec::agent::Token;

/// Maximum token length, in characters. A control plane's token takes 12 KiB.
const MAX_LENGTH: usize = 256 << 10;

/// A join token is invalid or meant for another node.
#[derive(Debug, thiserror::Error)]
pub enum JoinTokenError {
    /// The token is too long or is not valid base64.
    #[error("the join token is corrupt")]
    Damaged,
    /// The token's contents do not match this version's format.
    #[error("the token is not a Kubernetes join token")]
    Content(#[source] serde_json::Error),
    #[error("the join token is for {0}, not for this node")]
    OtherNode(NodeName),
    #[error("the join token is for a {0}, but this node has a different role")]
    WrongRole(&'static str),
}

/// The contents of a join token, which include private keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinToken {
    /// The node that may join.
    pub node: NodeName,
    /// The addresses of the API servers.
    pub control_planes: Vec<SocketAddr>,
    pub identity: NodeIdentity,
    /// Present if the node joins as a control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_plane: Option<ControlPlaneJoin>,
}

/// A node's certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeIdentity {
    /// The cluster's CA.
    pub ca: String,
    /// The CAs of client certificates, if they differ from `ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<String>,
    /// The kubelet's client certificate.
    pub kubelet: Pair,
    /// The kubelet's serving certificate.
    pub kubelet_server: Pair,
    /// The client certificate of kube-proxy and the node's own controllers.
    pub proxy: Pair,
}

/// The additional data that a joining control plane needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ControlPlaneJoin {
    pub keys: ClusterKeys,
    /// etcd's `--initial-cluster` value, including the new member.
    pub members: String,
    /// The etcd ID of the new member, which starts as a learner.
    pub learner: String,
}

impl JoinToken {
    pub fn encode(&self) -> Token {
        let json = serde_json::to_vec(self).unwrap_or_default();
        Token { token: URL_SAFE_NO_PAD.encode(json) }
    }

    /// Decodes a token and checks that it is for this node and role.
    pub fn decode(token: &Token, node: &NodeName, control_plane: bool) -> Result<Self, JoinTokenError> {
        let text = token.token.trim();
        if text.len() > MAX_LENGTH {
            return Err(JoinTokenError::Damaged);
        }
        let json = URL_SAFE_NO_PAD.decode(text).map_err(|_| JoinTokenError::Damaged)?;
        let join: Self = serde_json::from_slice(&json).map_err(JoinTokenError::Content)?;
        if join.node != *node {
            return Err(JoinTokenError::OtherNode(join.node));
        }
        match (control_plane, &join.control_plane) {
            (true, None) => Err(JoinTokenError::WrongRole("worker")),
            (false, Some(_)) => Err(JoinTokenError::WrongRole("control plane")),
            _ => Ok(join),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> JoinToken {
        let pair = || Pair { certificate: "C".into(), key: "K".into() };
        JoinToken {
            node: NodeName::new("node2").unwrap(),
            control_planes: vec!["10.0.0.2:6443".parse().unwrap()],
            identity: NodeIdentity {
                ca: "CA".into(),
                client_ca: None,
                kubelet: pair(),
                kubelet_server: pair(),
                proxy: pair(),
            },
            control_plane: None,
        }
    }

    #[test]
    fn token_is_bound_to_one_node_and_role() {
        let (join, name) = (sample(), |n: &str| NodeName::new(n).unwrap());
        let token = join.encode();
        assert_eq!(JoinToken::decode(&token, &name("node2"), false).unwrap(), join);
        let error = |node: &str, part| JoinToken::decode(&token, &name(node), part).unwrap_err().to_string();
        assert_eq!(error("node3", false), "the join token is for node2, not for this node");
        assert_eq!(
            error("node2", true),
            "the join token is for a worker, but this node has a different role"
        );
        assert!(!format!("{join:?}").contains('K'), "Debug must not print keys");
    }

    proptest! {
        #[test]
        fn arbitrary_tokens_are_rejected(token in "(?s).{0,200}") {
            let node = NodeName::new("node2").unwrap();
            let decoded = JoinToken::decode(&Token { token }, &node, false);
            prop_assert!(decoded.is_err());
        }
    }
}
