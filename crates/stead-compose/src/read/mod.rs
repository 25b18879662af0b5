//! Reads the file as a whole: its variables, its active services and their order, and what the services share.

use super::{
    Project, Service, Surroundings, dotenv,
    entry::{Entry, Reader, Result},
    interpolation::Variables,
    service::{self, FLATTEN, MAX_ROLE_BYTES},
    volumes,
};
use ipnet::Ipv4Net;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};
use stead_cluster_file::MAX_NODES;
use stead_core::{ClusterName, KeyError, SpecError, text};

const MAX_CLUSTER_NAME_BYTES: usize = 32;

/// Returns whether a text is a compose file. In a cluster file, `services` is a list, and a scenario has none.
pub fn is_compose_file(yaml: &str) -> bool {
    match text::from_yaml_untyped("", yaml) {
        Ok(top) => (top["services"].is_object() || top["include"].is_array()) && top.get("nodes").is_none(),
        // Only the reader of compose files reports the syntax error itself.
        Err(_) => {
            let has_key = |key: &&str| yaml.lines().any(|line| line.starts_with(key));
            has_key(&"services:") && !["nodes:", "image:", "cluster:"].iter().any(has_key)
        }
    }
}

impl Project {
    /// Parses a compose file. `file` is its name in errors.
    pub fn read(file: &str, yaml: &str, host: &dyn Surroundings) -> std::result::Result<Self, SpecError> {
        let document: Value = text::from_yaml_untyped(file, yaml)?;
        let reader = Reader::new(host);
        read_project(&reader.top(&document))
            .map_err(|error| SpecError::for_key(file, yaml, &error.key, error.reason))
    }
}

fn read_project(top: &Entry<'_>) -> Result<Project> {
    let reader = top.reader;
    if let Some(include) = top.get("include") {
        return Err(include.error(format!("`include` {FLATTEN}")));
    }
    load_dotenv(reader)?;
    let given_name = given_name(top)?;
    let is_named = given_name.is_some();
    let name = project_name(given_name.unwrap_or_else(|| reader.host.directory_name()));
    reader.defaults.borrow_mut().insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());

    let section = top.require("services")?;
    let mut services = Vec::new();
    let mut networks = Vec::new();
    let mut inactive = BTreeSet::new();
    for (service, entry) in section.fields()? {
        if service::is_active(&entry)? {
            services.push(service::read(service, &entry, top, &name)?);
            networks.push(network_names(&entry)?);
        } else {
            inactive.insert(service::label(service, MAX_ROLE_BYTES));
        }
    }
    check_nodes(&section, &services)?;
    check_published_ports(&services)?;
    warn_of_separate_networks(top, &networks);
    let volumes = volumes::read(top, &services)?;
    let subnet = subnet(top, &services)?;
    for key in ["version", "configs", "secrets"] {
        top.get(key);
    }
    top.warn_of_other_keys();

    let mut warnings = reader.warnings.take();
    let unset = reader.unset.take().into_iter();
    warnings.extend(
        unset.map(|name| KeyError::new("", format!("the variable {name} is not set, and counts as empty"))),
    );
    let label = service::label(&name, MAX_CLUSTER_NAME_BYTES);
    let full_name = name;
    let name = ClusterName::new(label).or_else(|_| ClusterName::new("compose"));
    let name = name.map_err(|error| KeyError::new("name", error.to_string()))?;
    Ok(Project {
        name,
        full_name,
        is_named,
        services: in_start_order(services)?,
        inactive,
        subnet,
        volumes,
        secrets: reader.secrets.take(),
        warnings,
        test_warnings: reader.test_warnings.take(),
        only_in_tests: reader.only_in_tests.take(),
    })
}

fn load_dotenv(reader: &Reader<'_>) -> Result<()> {
    let text = match reader.host.read(Path::new(".env")) {
        Ok(text) => text,
        // Python's virtual environments often have this name.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {
            return Ok(());
        }
        Err(error) => return Err(KeyError::new(".env", format!("cannot read .env: {error}"))),
    };
    let variables = dotenv::parse(&text, reader).map_err(|reason| KeyError::new(".env", reason))?;
    reader.defaults.replace(variables);
    Ok(())
}

fn given_name(top: &Entry<'_>) -> Result<Option<String>> {
    let in_file = top.read("name", Entry::text)?;
    Ok(top.reader.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()).or(in_file))
}

fn project_name(name: String) -> String {
    name.to_lowercase().replace(|char: char| !char.is_ascii_alphanumeric() && !"_-".contains(char), "")
}

fn check_nodes(section: &Entry<'_>, services: &[Service]) -> Result<()> {
    let count: u32 = services.iter().map(|service| service.replicas).sum();
    if count == 0 {
        return Err(section.error("no service is active; select profiles with `--set COMPOSE_PROFILES=NAME`"));
    }
    if count > MAX_NODES {
        return Err(section.error(format!("{count} containers exceed the limit of {MAX_NODES}")));
    }
    let mut owners = BTreeMap::new();
    for service in services {
        let names = BTreeSet::from_iter(service.node_names().into_iter().chain([service.role.clone()]));
        for node in names {
            if let Some(other) = owners.insert(node.clone(), &service.name) {
                return Err(
                    section.error(format!("{other} and {} would both become node {node}", service.name))
                );
            }
        }
    }
    Ok(())
}

fn check_published_ports(services: &[Service]) -> Result<()> {
    let mut owners = BTreeMap::new();
    for service in services.iter().filter(|service| service.replicas > 0) {
        for port in service.ports.iter().filter(|port| port.published != 0) {
            let owner = owners.insert((port.host_ip, port.published, port.udp), &service.name);
            if let Some(other) = owner.filter(|other| **other != service.name) {
                let reason = format!("{other} also publishes port {}", port.published);
                return Err(KeyError::new(format!("services.{}.ports", service.name), reason));
            }
        }
    }
    Ok(())
}

/// Sorts the services so that each follows its dependencies, and otherwise keeps the order of the file.
fn in_start_order(mut waiting: Vec<Service>) -> Result<Vec<Service>> {
    let key = |service: &Service| format!("services.{}.depends_on", service.name);
    let names: BTreeSet<&String> = waiting.iter().map(|service| &service.name).collect();
    for service in &waiting {
        if let Some(missing) = service.depends_on.keys().find(|name| !names.contains(name)) {
            return Err(KeyError::new(
                key(service),
                format!("{missing} is not a service, or its profile is not active"),
            ));
        }
    }
    let mut started = BTreeSet::new();
    let mut order = Vec::new();
    while let Some(first) = waiting.first() {
        let can_start = |service: &Service| service.depends_on.keys().all(|name| started.contains(name));
        let next = waiting.iter().position(can_start);
        let next = next.ok_or_else(|| KeyError::new(key(first), "the dependencies form a cycle"))?;
        started.insert(waiting[next].name.clone());
        order.push(waiting.remove(next));
    }
    Ok(order)
}

fn network_names(service: &Entry<'_>) -> Result<BTreeSet<String>> {
    let mut names: BTreeSet<String> = match service.get("networks").filter(Entry::is_mapping) {
        Some(networks) => networks.fields()?.into_iter().map(|(name, _)| name.to_owned()).collect(),
        None => service.texts("networks")?.into_iter().collect(),
    };
    if names.is_empty() {
        names.insert("default".to_owned());
    }
    Ok(names)
}

/// `networks` has those of each service.
fn warn_of_separate_networks(top: &Entry<'_>, networks: &[BTreeSet<String>]) {
    let are_separate = networks.iter().any(|first| networks.iter().any(|second| first.is_disjoint(second)));
    if let Some(section) = top.get("networks").filter(|_| are_separate) {
        section.warn("all nodes share one network, so services on different networks can reach each other");
    }
}

/// Returns the subnet that has all fixed addresses, if there are any.
fn subnet(top: &Entry<'_>, services: &[Service]) -> Result<Option<Ipv4Net>> {
    let mut subnets: Vec<Ipv4Net> = Vec::new();
    for (_, network) in top.read("networks", Entry::fields)?.unwrap_or_default() {
        for pool in network.read("ipam", |ipam| ipam.items("config"))?.unwrap_or_default() {
            let subnet = pool.read("subnet", Entry::text)?;
            subnets.extend(subnet.and_then(|text| text.parse().ok()).as_ref().map(Ipv4Net::trunc));
        }
        // A node's network has no name outside the cluster, and is always a bridge.
        network.get("name");
        network.get("driver");
        network.warn_of_other_keys();
    }
    let mut fixed = services.iter().filter_map(|service| Some((service, service.address?))).peekable();
    let Some((_, first)) = fixed.peek().copied() else { return Ok(subnets.first().copied()) };
    let subnet = subnets.into_iter().find(|subnet| subnet.contains(&first));
    match fixed.find(|(_, address)| !subnet.is_some_and(|subnet| subnet.contains(address))) {
        None => Ok(subnet),
        Some((service, address)) => Err(KeyError::new(
            format!("services.{}.networks", service.name),
            format!("{address} and the other fixed addresses must be in one `subnet` of the file's networks"),
        )),
    }
}
