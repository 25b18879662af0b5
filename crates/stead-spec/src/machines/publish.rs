//! A port of the host that is forwarded to a node.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use std::{fmt, net::SocketAddr};
use stead_core::{NodeName, ParseError};

/// A forwarded port, written as `HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT`. An IPv6 host address goes in brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publish {
    /// The address to listen on. Port 0 selects any free port.
    pub listen: SocketAddr,
    /// The target node, or [`Publish::ANY`].
    pub node: NodeName,
    /// The target port on the node.
    pub port: u16,
    pub udp: bool,
}

impl Publish {
    /// The node name that stands for any reachable node. If the cluster has a node that is actually named `any`, the
    /// name refers to that node instead.
    pub const ANY: &str = "any";

    /// Returns whether the target is [`Publish::ANY`].
    pub fn is_any(&self) -> bool {
        self.node.as_str() == Self::ANY
    }
}

impl std::str::FromStr for Publish {
    type Err = ParseError;
    fn from_str(s: &str) -> Result<Self, ParseError> {
        let bad = |reason: &str| {
            ParseError(format!(
                "invalid port forward {:?}: {reason}; expected HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT[/udp]",
                s.chars().take(120).collect::<String>()
            ))
        };
        let without_udp = s.strip_suffix("/udp");
        if without_udp.is_none() && s.contains('/') {
            return Err(bad("the only suffix is /udp"));
        }
        let mut parts = without_udp.unwrap_or(s).rsplitn(3, ':');
        let (port, node, listen) = match (parts.next(), parts.next(), parts.next()) {
            (Some(p), Some(n), Some(l)) => (p, n, l),
            _ => return Err(bad("too few parts")),
        };
        Ok(Self {
            listen: listen.parse().map_err(|_| bad("invalid host address or port"))?,
            node: node.parse().map_err(|e| bad(&format!("{e}")))?,
            port: port.parse().ok().filter(|p| *p != 0).ok_or_else(|| bad("invalid node port"))?,
            udp: without_udp.is_some(),
        })
    }
}
impl fmt::Display for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}{}", self.listen, self.node, self.port, if self.udp { "/udp" } else { "" })
    }
}
impl Serialize for Publish {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}
impl<'de> Deserialize<'de> for Publish {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(Error::custom)
    }
}
impl JsonSchema for Publish {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Publish".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string",
            "description": "A port forward, as HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT[/udp]. Use `any` as the node to forward to \
             any reachable node." })
    }
}
