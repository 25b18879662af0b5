//! Converts a project and its images to a cluster file, and derives the probes of a test.

use super::{Condition, Project, Purpose, Service, Storage, service::label};
use ipnet::Ipv4Net;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};
use stead_cluster_file::ClusterSpec;
use stead_core::{Bytes, KeyError, NodeName};
use stead_spec::{
    node::{Container, Volume},
    privileges::{Capabilities, Privileges},
    program::{ImageSettings, NodeImage, Program},
    recipe::{self, Readiness, Restart},
};

/// The disk is a sparse file, which takes only the space that the node uses.
const DISK_SIZE: Bytes = Bytes::gib(8);
const DEFAULT_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 88, 0, 0), 20);
/// Docker sets this, so that a service needs no capability to listen on any port.
const LOWEST_PORT: &str = "net.ipv4.ip_unprivileged_port_start";
const MAX_PROGRAM_NAME_BYTES: usize = 48;

/// What a test can observe of a node without a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    pub node: NodeName,
    pub ports: Vec<u16>,
    pub timeout_us: Option<u64>,
}

/// The node images by the names of the services.
type Images = BTreeMap<String, NodeImage>;

impl Service {
    pub(super) fn node_names(&self) -> Vec<NodeName> {
        match self.replicas {
            1 => vec![self.role.clone()],
            count => {
                (1..=count).filter_map(|number| format!("{}-{number}", self.role).parse().ok()).collect()
            }
        }
    }

    /// Returns the last part of the image's name. Nodes with one image share it, so that one fault can hit all of them.
    fn program_name(&self) -> String {
        let last = self.image.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let name = label(last.split([':', '@', '.']).next().unwrap_or_default(), MAX_PROGRAM_NAME_BYTES);
        // The node's own log is named `node`.
        if name.is_empty() || name == "node" { "main".to_owned() } else { name }
    }

    fn program(&self, image: &ImageSettings) -> Program {
        let mut program =
            Program::of_image(&image.config, self.entrypoint.as_deref(), self.command.as_deref());
        let hostname = self.hostname.clone().unwrap_or_else(|| "$(STEAD_NODE)".to_owned());
        program.environment.insert("HOSTNAME".to_owned(), hostname);
        program.environment.extend(self.environment.clone());
        Program {
            user: self.user.clone().unwrap_or(program.user),
            directory: self.working_dir.clone().unwrap_or(program.directory),
            stop_signal: self.stop_signal.clone().or(program.stop_signal),
            groups: self.group_add.clone(),
            limits: self.ulimits.clone(),
            privileges: Some(self.privileges),
            ..program
        }
    }

    fn health_command(&self, image: &ImageSettings) -> Option<Vec<String>> {
        let test = if self.health.test.is_empty() { &image.health_test } else { &self.health.test };
        let (kind, words) = test.split_first()?;
        match kind.as_str() {
            "CMD" => Some(words.to_vec()),
            "CMD-SHELL" => Some([&["/bin/sh".to_owned(), "-c".to_owned()], words].concat()),
            _ => None,
        }
    }

    /// Returns the node's services: the container's program, and then its hooks.
    fn node_services(&self, image: &ImageSettings, is_job: bool) -> Result<Vec<recipe::Service>, KeyError> {
        let program = self.program(image);
        if program.command.is_empty() {
            return Err(
                self.error("image", "the image has no entrypoint or command, so the service needs `command`")
            );
        }
        let launch = |command| Program { command, ..program.clone() }.launch_command("as");
        let health = self.health_command(image).map(|command| Readiness::Command(launch(command)));
        let mut services = vec![recipe::Service {
            command: program.launch_command("as"),
            environment: program.environment.clone(),
            // Without a restart, a test could not show whether a service survives being killed.
            restart: if self.always_restarts && !is_job { Restart::Always } else { Restart::OnFailure },
            ready: if is_job { Some(Readiness::Exit) } else { health },
            stop_signal: program.stop_signal.clone().filter(|signal| recipe::is_signal(signal)),
            stop_timeout_s: Some(self.stop_seconds.max(1)),
            ..recipe::Service::new(&self.program_name(), [])
        }];
        for (index, hook) in self.post_start.iter().enumerate() {
            let capabilities =
                if hook.is_privileged { Capabilities::ALL } else { self.privileges.capabilities };
            let hook_program = Program {
                privileges: Some(Privileges { capabilities, ..self.privileges }),
                command: hook.command.clone(),
                user: hook.user.clone().unwrap_or_else(|| program.user.clone()),
                directory: hook.working_dir.clone().unwrap_or_else(|| program.directory.clone()),
                ..program.clone()
            };
            services.push(recipe::Service {
                command: hook_program.launch_command("as"),
                environment: program
                    .environment
                    .clone()
                    .into_iter()
                    .chain(hook.environment.clone())
                    .collect(),
                // The first hook cannot wait for the health check, which may need it.
                after: services[1..].last().map(|previous| previous.name.clone()).into_iter().collect(),
                restart: Restart::OnFailure,
                ready: Some(Readiness::Exit),
                ..recipe::Service::new(&format!("post-start.{}", index + 1), [])
            });
        }
        Ok(services)
    }

    /// Adds the image's volumes to those of the file.
    fn container(
        &self,
        image: &ImageSettings,
        mut volumes: Vec<Volume>,
        secrets: &BTreeSet<String>,
    ) -> Container {
        for target in image.volumes.iter().filter(|target| Volume::check_target(target).is_ok()) {
            if volumes.iter().all(|volume| Path::new(&volume.target) != Path::new(target)) {
                volumes.push(Volume { target: target.clone(), ..Volume::default() });
            }
        }
        let commands = self.entrypoint.iter().chain(&self.command).chain([&self.health.test]);
        let hooks =
            self.post_start.iter().flat_map(|hook| hook.command.iter().chain(hook.environment.values()));
        let words = Vec::from_iter(commands.flatten().chain(hooks).chain(self.environment.values()));
        let is_used = |secret: &&String| words.iter().any(|word| word.contains(*secret));
        Container { volumes, secrets: secrets.iter().filter(is_used).cloned().collect() }
    }

    fn error(&self, key: &str, reason: impl ToString) -> KeyError {
        KeyError::new(format!("services.{}.{key}", self.name), reason)
    }
}

impl Project {
    /// `images` must have an entry for each service. An error has a key of the compose file.
    pub fn cluster(&self, images: &Images, storage: Storage<'_>) -> Result<ClusterSpec, KeyError> {
        if let Some(error) = self.only_in_tests.first().filter(|_| storage.purpose == Purpose::Up) {
            return Err(error.clone());
        }
        let subnet = self.subnet.unwrap_or(DEFAULT_SUBNET);
        let fixed: BTreeSet<Ipv4Addr> = self.services.iter().filter_map(|service| service.address).collect();
        // The first address is the host's.
        let mut free = subnet.hosts().skip(1).filter(|address| !fixed.contains(address));
        let waits = self.waits(images)?;
        let mut roles = serde_json::Map::new();
        let (mut nodes, mut mounts, mut publish) = (Vec::new(), Vec::new(), Vec::new());

        for (service, image) in self.running(images) {
            let is_job = self.is_job(service);
            let volumes = self.node_volumes(service, storage, &mut mounts);
            let mut sysctls = service.sysctls.clone();
            sysctls.entry(LOWEST_PORT.to_owned()).or_insert_with(|| "0".to_owned());
            let role = json!({
                "image": image.name,
                "container": service.container(&image.settings, volumes, &self.secrets),
                "services": service.node_services(&image.settings, is_job)?,
                "sysctl": sysctls,
                "machine": { "memory": service.memory, "cpus": service.cpus },
                // Random faults leave a job alone. A role that is named `router` must not become one.
                "engine": !is_job,
                "forwards": false,
            });
            roles.insert(service.role.to_string(), role);
            for (replica, name) in service.node_names().into_iter().enumerate() {
                let address = service.address.or_else(|| free.next());
                let address = address
                    .ok_or_else(|| service.error("networks", format!("{subnet} has no free address")))?;
                for port in &service.ports {
                    let host_ip = port.host_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
                    let listen = SocketAddr::new(host_ip, if replica == 0 { port.published } else { 0 });
                    publish.push(format!(
                        "{listen}:{name}:{}{}",
                        port.target,
                        if port.udp { "/udp" } else { "" }
                    ));
                }
                nodes.push(json!({
                    "name": name,
                    "role": service.role,
                    "hostname": service.hostname,
                    "aliases": service.aliases,
                    "addresses": [address],
                    "after": waits.get(service.name.as_str()),
                }));
            }
        }
        publish.dedup();

        let file = json!({
            "name": self.name,
            "image": self.running(images).next().map(|(_, image)| &image.name),
            "engine": "none",
            "machine": { "persistent_root": true, "disks": [{ "name": "data", "size": DISK_SIZE, "role": "data" }] },
            "networks": [{ "name": "lan", "ipv4": subnet, "dhcp": false }],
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

    /// Returns a probe for each node that has a health check or a port, except jobs.
    pub fn probes(&self, images: &Images) -> Vec<Probe> {
        // An image's ports are the last resort, because a client or a set-up script often shares the server's image.
        let of_file = self.probes_with(images, false);
        if of_file.is_empty() { self.probes_with(images, true) } else { of_file }
    }

    fn probes_with(&self, images: &Images, has_ports_of_images: bool) -> Vec<Probe> {
        let mut probes = Vec::new();
        for (service, image) in self.running(images).filter(|(service, _)| !self.is_job(service)) {
            let mut ports: BTreeSet<u16> =
                service.ports.iter().filter(|port| !port.udp).map(|port| port.target).collect();
            ports.extend(&service.expose);
            ports.extend(image.settings.ports.iter().filter(|port| has_ports_of_images && **port > 0));
            let ports = Vec::from_iter(ports);
            if !ports.is_empty() || service.health_command(&image.settings).is_some() {
                let probe =
                    |node| Probe { node, ports: ports.clone(), timeout_us: service.health.timeout_us };
                probes.extend(service.node_names().into_iter().map(probe));
            }
        }
        probes
    }

    /// Returns why the project lacks a node of its earlier cluster although the file still has that container.
    pub fn reason_for_missing(&self, node: &NodeName, role: &NodeName) -> Option<&'static str> {
        let Some(service) = self.services.iter().find(|service| service.role == *role) else {
            return self.inactive.contains(role.as_str()).then_some("its service's profile is not selected");
        };
        let is_renamed = match service.replicas {
            0 => false,
            1 => node.as_str() == format!("{role}-1"),
            _ => node == role,
        };
        is_renamed.then_some("the new number of replicas changes its name")
    }

    /// Returns the longest time that a health check allows for a start.
    pub fn start_period_us(&self) -> u64 {
        self.services.iter().map(|service| service.health.start_period_us).max().unwrap_or(0)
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
