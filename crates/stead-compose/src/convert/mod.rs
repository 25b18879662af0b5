//! Converts a project and its images to a cluster file.

mod networks;
mod probes;
mod programs;
mod volumes;

pub use probes::Probe;

use crate::{Condition, Networking, Project, Service};
use networks::Networks;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};
use stead_cluster_file::ClusterSpec;
use stead_core::{Bytes, KeyError, NodeName};
use stead_spec::{
    Backend,
    node::{Container, NetworkUse, Process, Volume},
    program::{ImageSettings, NodeImage},
};
use volumes::Volumes;

/// The disk is a sparse file, which takes only the space that the node uses.
const DISK_SIZE: Bytes = Bytes::gib(8);
/// What a VM's kernel and agent need, in addition to the limit of its service.
const VM_OVERHEAD: Bytes = Bytes::mib(256);
/// Docker sets these, so that a service needs no capability to listen on any port, or to ping.
const SYSCTLS: [(&str, &str); 2] =
    [("net.ipv4.ip_unprivileged_port_start", "0"), ("net.ipv4.ping_group_range", "0 2147483647")];
const DNS_PORT: u16 = 53;

/// The node images by the names of the services.
type Images = BTreeMap<String, NodeImage>;

/// What a project's cluster is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Named volumes and bind mounts are files of this host.
    Up,
    /// Nodes write only to the cluster's own storage, so that faults reach the files and runs do not affect each other.
    Test,
}

/// Where a project's files are. Both paths are absolute.
#[derive(Debug, Clone, Copy)]
pub struct Storage<'a> {
    pub purpose: Purpose,
    /// The directory that has a directory for each named volume.
    pub volumes: &'a Path,
    /// The directory of the compose file.
    pub directory: &'a Path,
}

impl Service {
    pub(crate) fn node_names(&self) -> Vec<NodeName> {
        match self.replicas {
            1 => vec![self.role.clone()],
            count => {
                (1..=count).filter_map(|number| format!("{}-{number}", self.role).parse().ok()).collect()
            }
        }
    }

    fn error(&self, key: &str, reason: impl ToString) -> KeyError {
        KeyError::new(format!("services.{}.{key}", self.name), reason)
    }

    /// Returns the secrets that a node's settings contain.
    fn used_secrets(&self, volumes: &[Volume], secrets: &BTreeSet<String>) -> Vec<String> {
        let commands = self.entrypoint.iter().chain(&self.command).chain([&self.health.test]);
        let hooks =
            self.post_start.iter().flat_map(|hook| hook.command.iter().chain(hook.environment.values()));
        let files = volumes.iter().filter_map(|volume| Some(&volume.file.as_ref()?.content));
        let words =
            Vec::from_iter(commands.flatten().chain(hooks).chain(self.environment.values()).chain(files));
        secrets.iter().filter(|secret| words.iter().any(|word| word.contains(*secret))).cloned().collect()
    }

    /// Such a service could not listen on all addresses beside the node's DNS server.
    fn serves_dns(&self, image: &ImageSettings) -> bool {
        let mut ports = self.ports.iter().map(|port| &port.target).chain(&self.expose).chain(&image.ports);
        ports.any(|port| *port == DNS_PORT)
    }

    /// Returns the entries of `publish` for one replica.
    fn published(&self, replica: usize, node: &NodeName) -> impl Iterator<Item = String> {
        self.ports.iter().map(move |port| {
            let host_ip = port.host_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
            let listen = SocketAddr::new(host_ip, if replica == 0 { port.published } else { 0 });
            format!("{listen}:{node}:{}{}", port.target, if port.udp { "/udp" } else { "" })
        })
    }
}

impl Project {
    /// Returns what keeps the services from running, each with the name of its service.
    pub fn refusals(&self) -> Vec<(&str, KeyError)> {
        let mut refusals = Vec::new();
        for service in self.services.iter().filter(|service| service.replicas > 0) {
            let is_in_vm = self.lender_of(service).is_some() && self.backend.is_some_and(Backend::has_kernel);
            let in_vm = is_in_vm
                .then(|| service.error("network_mode", "Stead cannot reproduce a shared network in VMs"));
            refusals.extend(
                service.refusals.iter().cloned().chain(in_vm).map(|error| (service.name.as_str(), error)),
            );
        }
        refusals
    }

    /// `images` must have an entry for each service. An error has a key of the compose file.
    pub fn cluster(&self, images: &Images, storage: Storage<'_>) -> Result<ClusterSpec, KeyError> {
        let only_in_tests = self.only_in_tests.first().filter(|_| storage.purpose == Purpose::Up).cloned();
        if let Some(error) = self.refusals().into_iter().map(|(_, error)| error).chain(only_in_tests).next() {
            return Err(error);
        }
        let (networks, volumes, waits) =
            (Networks::plan(self)?, Volumes::plan(self, images, storage), self.waits(images)?);
        let mut roles = serde_json::Map::new();
        let (mut nodes, mut mounts, mut publish) = (Vec::new(), Vec::new(), Vec::new());
        for (service, image) in self.running(images) {
            let container =
                self.container(service, &image.settings, volumes.of(service, &mut mounts), &networks);
            roles.insert(service.role.to_string(), self.role(service, image, &container)?);
            for (replica, name) in service.node_names().into_iter().enumerate() {
                publish.extend(service.published(replica, &name));
                nodes.push(json!({
                    "name": name,
                    "role": service.role,
                    "hostname": self.hostname(service),
                    "aliases": self.aliases(service, replica, &name),
                    "network_aliases": networks.aliases(service),
                    "addresses": networks.addresses(&name),
                    "routes": networks.routes(service, &name),
                    "after": waits.get(service.name.as_str()),
                }));
            }
        }
        publish.dedup();

        let disk = json!({ "name": "data", "size": DISK_SIZE, "role": "data" });
        let file = json!({
            "name": self.name,
            "image": self.running(images).next().map(|(_, image)| &image.name),
            "engine": "none",
            "machine": { "backend": self.backend, "persistent_root": true, "disks": [disk] },
            "networks": networks.to_json(),
            "nodes": nodes,
            "roles": roles,
            "mounts": mounts,
            "publish": publish,
        });
        ClusterSpec::from_yaml("", &file.to_string()).map_err(|error| {
            let key = error.key.unwrap_or_default();
            KeyError::new("services", format!("the services form no valid cluster: {key}: {}", error.message))
        })
    }

    fn role(&self, service: &Service, image: &NodeImage, container: &Container) -> Result<Value, KeyError> {
        let is_job = self.is_job(service);
        let mut sysctls = BTreeMap::from(SYSCTLS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        sysctls.extend(service.sysctls.clone());
        let mut machine = json!({});
        if self.backend.is_none_or(Backend::has_kernel) {
            let memory = service
                .memory
                .map(|limit| Bytes(limit.0.saturating_add(VM_OVERHEAD.0).next_multiple_of(1 << 20)));
            machine =
                json!({ "memory": memory, "cpus": service.millicpus.map(|count| count.div_ceil(1000)) });
        }
        Ok(json!({
            "image": image.name,
            "container": container,
            "services": service.node_services(&image.settings, self.hostname(service).as_deref(), is_job)?,
            "sysctl": sysctls,
            "machine": machine,
            // Random faults leave a job alone. A role that is named `router` must not become one.
            "engine": !is_job,
            "forwards": false,
        }))
    }

    fn container(
        &self,
        service: &Service,
        image: &ImageSettings,
        volumes: Vec<Volume>,
        networks: &Networks<'_>,
    ) -> Container {
        let is_lender =
            self.services.iter().any(|other| self.lender_of(other).is_some_and(|it| it.name == service.name));
        let network = match self.lender_of(service) {
            Some(lender) => Some(NetworkUse::Borrows(lender.role.to_string())),
            None if service.networking == Networking::None => Some(NetworkUse::None),
            None => is_lender.then(|| NetworkUse::Lends(service.role.to_string())),
        };
        let Service { init, read_only, stdin_open, memory, millicpus, pids, .. } = *service;
        let is_awaited = self
            .services
            .iter()
            .any(|other| other.depends_on.get(&service.name) == Some(&Condition::Healthy));
        Container {
            secrets: service.used_secrets(&volumes, &self.secrets),
            volumes,
            process: Some(Process { init, read_only, stdin_open, memory, millicpus, pids, network }),
            hosts: networks.hosts(service),
            dns: (!service.serves_dns(image)).then(|| service.dns.clone()),
            health: service.health_timing(image, is_awaited),
            max_restarts: service.restart.max_restarts.filter(|_| !self.is_job(service)),
            depends_on: service
                .depends_on
                .keys()
                .filter_map(|name| Some(self.service(name)?.role.to_string()))
                .collect(),
        }
    }

    fn hostname(&self, service: &Service) -> Option<String> {
        service.hostname.clone().filter(|_| self.lender_of(service).is_none())
    }

    /// Returns the names that a replica has on all its networks.
    fn aliases(&self, service: &Service, replica: usize, node: &NodeName) -> BTreeSet<String> {
        let of_docker = || format!("{}-{}-{}", self.full_name, service.name, replica + 1);
        let names = [
            service.name.clone(),
            node.to_string(),
            service.container_name.clone().unwrap_or_else(of_docker),
        ];
        names
            .into_iter()
            .filter(|name| service.attachments().is_some() && stead_core::text::is_host_name(name))
            .collect()
    }

    /// Returns why the project lacks a node of its earlier cluster although the file still has that container.
    pub fn reason_for_missing(&self, node: &NodeName, role: &NodeName) -> Option<&'static str> {
        let Some(service) = self.services.iter().find(|service| service.role == *role) else {
            return self
                .inactive
                .contains(role.as_str())
                .then_some("its service is skipped, or its profile is not selected");
        };
        let is_renamed = match service.replicas {
            0 => false,
            1 => node.as_str() == format!("{role}-1"),
            _ => node == role,
        };
        is_renamed.then_some("the new number of replicas changes its name")
    }

    fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name == name)
    }

    /// Returns the service whose network this one uses.
    fn lender_of(&self, service: &Service) -> Option<&Service> {
        if let Networking::Service(name) = &service.networking { self.service(name) } else { None }
    }

    fn running<'a>(&'a self, images: &'a Images) -> impl Iterator<Item = (&'a Service, &'a NodeImage)> {
        let running = self.services.iter().filter(|service| service.replicas > 0);
        running.filter_map(|service| Some((service, images.get(&service.name)?)))
    }

    /// Returns whether another service waits for this one to exit.
    fn is_job(&self, service: &Service) -> bool {
        self.services.iter().any(|other| other.depends_on.get(&service.name) == Some(&Condition::Completed))
    }

    /// Returns for each service the nodes that must be ready before it starts.
    fn waits(&self, images: &Images) -> Result<BTreeMap<&str, BTreeSet<NodeName>>, KeyError> {
        let running: BTreeMap<&String, _> = self.running(images).map(|pair| (&pair.0.name, pair)).collect();
        let mut waits: BTreeMap<&str, BTreeSet<NodeName>> = BTreeMap::new();
        for service in &self.services {
            let mut nodes = BTreeSet::new();
            for (name, condition) in &service.depends_on {
                let Some((other, image)) = running.get(name) else { continue };
                let has_check = other.health_command(&image.settings).is_some();
                match condition {
                    Condition::Healthy if !has_check => {
                        return Err(service.error("depends_on", format!("{name} has no health check")));
                    }
                    // It may become ready only with this service's help, so start both at the same time.
                    Condition::Started if has_check || self.is_job(other) || !other.post_start.is_empty() => {
                        nodes.extend(waits.get(name.as_str()).into_iter().flatten().cloned());
                    }
                    _ => nodes.extend(other.node_names()),
                }
            }
            waits.insert(&service.name, nodes);
        }
        Ok(waits)
    }
}
