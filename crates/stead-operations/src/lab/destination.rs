//! Resolves where a trace or a connection goes: to a node, an address or a Kubernetes Service.

use futures_util::future::join_all;
use ipnet::IpNet;
use serde::Deserialize;
use std::net::{IpAddr, SocketAddr};
use stead_cluster::{ClusterError, Host, Record, access::remote, error::RequestError};
use stead_cluster_file::{ResolvedNic, Topology};
use stead_core::{ClusterName, KeyError, NodeName, ParseError};

const SERVICE_PREFIX: &str = "service/";

/// A destination as the user names it: `NODE`, `NODE:NETWORK`, `ADDRESS` or `service/[NAMESPACE/]NAME`. Each may end in `:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    place: Place,
    port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Place {
    Address(IpAddr),
    Node { name: String, network: Option<String> },
    Service { namespace: String, name: String },
}

/// A resolved [`Destination`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    pub address: IpAddr,
    /// The port that the user has named, or else the first one of the Service at this address.
    pub port: Option<u16>,
    /// Whether the user has asked for UDP, or the Service has the port only for UDP.
    pub udp: bool,
}

impl std::str::FromStr for Destination {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if let Ok(address) = text.parse() {
            return Ok(Self { place: Place::Address(address), port: None });
        }
        let invalid = || {
            let forms =
                "a node, NODE:NETWORK, an address or service/[NAMESPACE/]NAME, with an optional :PORT";
            ParseError(format!("{text:?} is not a destination; expected {forms}"))
        };
        let (rest, port) = match text.rsplit_once(':') {
            Some((rest, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
                (rest, Some(port.parse().ok().filter(|port| *port > 0).ok_or_else(invalid)?))
            }
            _ => (text, None),
        };
        let place = if let Ok(address) = rest.trim_matches(['[', ']']).parse() {
            Place::Address(address)
        } else if let Some(service) = rest.strip_prefix(SERVICE_PREFIX) {
            let (namespace, name) = service.split_once('/').unwrap_or(("default", service));
            Place::Service { namespace: namespace.to_owned(), name: name.to_owned() }
        } else {
            let (name, network) =
                rest.split_once(':').map_or((rest, None), |(name, net)| (name, Some(net.to_owned())));
            if name.parse::<NodeName>().is_err() || rest.contains('/') {
                return Err(invalid());
            }
            Place::Node { name: name.to_owned(), network }
        };
        Ok(Self { place, port })
    }
}

impl Destination {
    /// Returns whether the port is given, or can come from a Service.
    pub fn may_have_port(&self) -> bool {
        self.port.is_some() || matches!(self.place, Place::Service { .. })
    }

    /// Returns the node that this names, if it names one.
    pub fn node(&self) -> Option<&str> {
        let Place::Node { name, .. } = &self.place else { return None };
        Some(name)
    }

    /// # Errors
    /// Fails if the node or Service does not exist, or has no address that `from` could use.
    pub async fn resolve(
        &self,
        host: &Host,
        cluster: &ClusterName,
        from: &NodeName,
        udp: bool,
    ) -> Result<Endpoint, ClusterError> {
        let record = Record::require(&host.any_layout(cluster))?;
        let topology = Topology::from_spec(&record.spec)
            .map_err(|KeyError { key, reason }| RequestError::Key { key, reason })?;
        let selected = record.select(host.selected.as_ref())?;
        let plain = |address| Endpoint { address, port: self.port, udp };
        match &self.place {
            Place::Node { name, network } => {
                remote::require_node(host, cluster, name)?;
                Ok(plain(node_address(&topology, from, name, network.as_deref())?))
            }
            Place::Address(address)
                if !record.engine.has_control_planes() || topology.owner(*address).is_some() =>
            {
                Ok(plain(*address))
            }
            Place::Address(address) => {
                // An address must also work while a fault keeps the API from answering.
                let clusters = selected.split();
                let services = join_all(clusters.iter().map(|cluster| services(host, cluster))).await;
                let services = Vec::from_iter(services.into_iter().flatten().flatten());
                let mut own =
                    services.iter().filter(|service| service.addresses(true).any(|own| own == *address));
                Ok(own
                    .find_map(|service| service.endpoint(*address, self.port, udp))
                    .unwrap_or(plain(*address)))
            }
            Place::Service { namespace, name } => {
                record.require_kubernetes("Services")?;
                let record =
                    record.select_one(host.selected.clone().or_else(|| record.cluster_of(from)).as_ref())?;
                let refuse = |reason: String| {
                    RequestError::Destination(format!("Service {namespace}/{name} {reason}"))
                };
                let services = services(host, &record).await?;
                let service =
                    services.iter().find(|s| s.metadata.name == *name && s.metadata.namespace == *namespace);
                let service = service.ok_or_else(|| refuse("does not exist".to_owned()))?;
                let is_member = record.spec.resolve().iter().any(|node| node.name == *from && node.is_member);
                let address = service.addresses(is_member).next().ok_or_else(|| {
                    refuse(format!("has no address that {from} can reach; give it the type LoadBalancer or an external IP"))
                })?;
                let protocol = if udp { "UDP " } else { "" };
                let port = self.port.map(|port| format!(" {port}")).unwrap_or_default();
                Ok(service
                    .endpoint(address, self.port, udp)
                    .ok_or_else(|| refuse(format!("has no {protocol}port{port}")))?)
            }
        }
    }
}

impl Endpoint {
    /// # Errors
    /// Fails if there is no port.
    pub fn socket_address(&self) -> Result<SocketAddr, ClusterError> {
        let missing =
            || RequestError::Destination("the destination needs a port, as in node1:8080".to_owned());
        Ok(SocketAddr::new(self.address, self.port.ok_or_else(missing)?))
    }
}

/// Prefers the first address that the sender can reach outside the management network.
fn node_address(
    topology: &Topology,
    from: &NodeName,
    name: &str,
    network: Option<&str>,
) -> Result<IpAddr, RequestError> {
    let nics = topology.node(name).map_or(&[][..], |node| &node.nics);
    let matches_network = |nic: &&ResolvedNic| {
        !nic.addresses.is_empty() && network.is_none_or(|net| nic.network == net || nic.name == net)
    };
    let sender = topology.node(from.as_str());
    let is_reachable = |nic: &&ResolvedNic| {
        let mut routes = sender.iter().flat_map(|place| &place.routes);
        let is_on_link = sender.is_some_and(|place| place.nic_on(&nic.network).is_some());
        is_on_link || routes.any(|route| nic.addresses.iter().any(|a| route.to.contains(&a.addr())))
    };
    let others = || nics.iter().skip(1).filter(matches_network);
    let nic =
        others().find(is_reachable).or_else(|| others().next()).or_else(|| nics.iter().find(matches_network));
    let address = nic.and_then(|nic| nic.addresses.first()).map(IpNet::addr);
    address
        .ok_or_else(|| RequestError::NoAddress { node: name.to_owned(), network: network.map(str::to_owned) })
}

/// Lists the Services through the first control plane that answers.
async fn services(host: &Host, record: &Record) -> Result<Vec<Service>, ClusterError> {
    #[derive(Deserialize)]
    struct List {
        items: Vec<Service>,
    }
    let command = [&remote::KUBECTL[..], &["get", "--raw", "/api/v1/services"]].concat();
    let list = async |node: NodeName| {
        let text =
            remote::run(&remote::connect(host, &record.spec.name, node.as_str())?, &command, "").await?;
        let list: List = serde_json::from_str(&text).map_err(|error| ClusterError::Program {
            node,
            reason: format!("cannot read the Services: {error}"),
        })?;
        Ok(list.items)
    };
    let mut listed = Ok(Vec::new());
    for node in record.api_nodes() {
        listed = list(node).await;
        if listed.is_ok() {
            break;
        }
    }
    listed
}

#[derive(Debug, Deserialize)]
struct Service {
    metadata: Metadata,
    spec: ServiceSpec,
    #[serde(default)]
    status: serde_json::Value,
}

#[derive(Debug, Deserialize)]
struct Metadata {
    namespace: String,
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
    #[serde(rename = "externalIPs")]
    external_ips: Vec<String>,
    ports: Vec<Port>,
}

#[derive(Debug, Deserialize)]
struct Port {
    port: u16,
    protocol: String,
}

impl Service {
    /// Returns the addresses in order of preference. Only a Kubernetes node can use the cluster IPs.
    fn addresses(&self, from_member: bool) -> impl Iterator<Item = IpAddr> {
        let inner = self.spec.cluster_ips.iter().filter(move |_| from_member).map(String::as_str);
        let ingress = self.status["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        let outer = ingress
            .filter_map(|entry| entry["ip"].as_str())
            .chain(self.spec.external_ips.iter().map(String::as_str));
        inner.chain(outer).filter_map(|address| address.parse().ok())
    }

    fn endpoint(&self, address: IpAddr, port: Option<u16>, udp: bool) -> Option<Endpoint> {
        let of = |protocol: &str| {
            let found = self
                .spec
                .ports
                .iter()
                .find(|own| own.protocol == protocol && port.is_none_or(|port| port == own.port));
            found.map(|own| Endpoint { address, port: Some(own.port), udp: protocol == "UDP" })
        };
        of("TCP").filter(|_| !udp).or_else(|| of("UDP"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_form_of_a_destination_is_read() {
        let node =
            |network: Option<&str>| Place::Node { name: "n1".into(), network: network.map(str::to_owned) };
        let service = |namespace: &str| Place::Service { namespace: namespace.into(), name: "web".into() };
        let address = |text: &str| Place::Address(text.parse().unwrap());
        for (text, place, port) in [
            ("n1", node(None), None),
            ("n1:80", node(None), Some(80)),
            ("n1:inside", node(Some("inside")), None),
            ("n1:inside:80", node(Some("inside")), Some(80)),
            ("fd00::80", address("fd00::80"), None),
            ("[fd00::1]:80", address("fd00::1"), Some(80)),
            ("10.0.0.1:80", address("10.0.0.1"), Some(80)),
            ("service/web", service("default"), None),
            ("service/shop/web:80", service("shop"), Some(80)),
        ] {
            assert_eq!(text.parse::<Destination>().unwrap(), Destination { place, port }, "{text}");
        }
        for text in ["", "n1:", "n1:0", "n1:65536", "http://n1/"] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_service_offers_the_address_and_protocol_that_can_work() {
        let ports =
            [(53, "UDP"), (80, "TCP")].map(|(port, protocol)| json!({ "port": port, "protocol": protocol }));
        let service: Service = serde_json::from_value(json!({
            "metadata": { "namespace": "default", "name": "web" }, "spec": { "clusterIPs": ["10.96.0.5"], "ports": ports },
            "status": { "loadBalancer": { "ingress": [{ "ip": "10.20.1.193" }] } },
        }))
        .unwrap();
        let [inner, outer] = [true, false].map(|is_member| service.addresses(is_member).next().unwrap());
        assert_eq!([inner.to_string(), outer.to_string()], ["10.96.0.5", "10.20.1.193"]);
        let chosen =
            |port, udp| service.endpoint(outer, port, udp).map(|found| (found.port.unwrap(), found.udp));
        assert_eq!(
            [chosen(None, false), chosen(None, true), chosen(Some(53), false), chosen(Some(80), true)],
            [Some((80, false)), Some((53, true)), Some((53, true)), None]
        );
    }

    #[test]
    fn a_node_is_addressed_outside_the_management_network() {
        let topology = crate::lab::tests::lab().topology;
        let address = |network| node_address(&topology, &"node1".parse().unwrap(), "tester1", network);
        assert_eq!(address(None).unwrap().to_string(), "10.1.2.221");
        assert!(address(Some("inside")).is_err());
    }
}
