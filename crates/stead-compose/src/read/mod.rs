//! Reads the merged files as a whole: the active services and their order, and what the services share.

mod build;
mod entry;
mod host_access;
mod mounts;
mod networks;
mod ports;
mod privileges;
mod resources;
mod service;
pub(crate) mod values;
mod volumes;

pub(crate) use service::label;

use crate::{
    BACKEND_VARIABLE, Project, SKIP_VARIABLE, Service, Surroundings,
    load::{self, Document, Loaded, interpolation::Variables},
};
use entry::{Entry, Reader, Result};
use service::MAX_ROLE_BYTES;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use stead_cluster_file::MAX_NODES;
use stead_core::{ClusterName, KeyError, SpecError, text};
use stead_spec::Backend;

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
    /// Parses a compose file, and the files that it brings in. `file` is its name in errors.
    pub fn read(file: &str, yaml: &str, host: &dyn Surroundings) -> std::result::Result<Self, SpecError> {
        let Loaded { document, environment, name, is_named, warnings } = load::load(file, yaml, host)?;
        let document = Arc::new(document);
        let reader = Reader::new(&document, &environment);
        reader.warnings.replace(warnings);
        read_project(&reader.top(), name, is_named, &document).map_err(|error| document.locate(error))
    }
}

fn read_project(top: &Entry<'_>, name: String, is_named: bool, document: &Arc<Document>) -> Result<Project> {
    let reader = top.reader;
    let section = top.require("services")?;
    let skipped = reader.environment.list(SKIP_VARIABLE, ",");
    if let Some(unknown) = skipped.iter().find(|name| section.get(name).is_none()) {
        return Err(KeyError::new(
            SKIP_VARIABLE,
            format!("{SKIP_VARIABLE} names {unknown}, which is not a service"),
        ));
    }
    let mut services = Vec::new();
    let mut inactive = BTreeSet::new();
    for (service, entry) in section.fields()? {
        if service::is_active(&entry)? && !skipped.iter().any(|name| name == service) {
            services.push(service::read(service, &entry, top, &name)?);
        } else {
            inactive.insert(label(service, MAX_ROLE_BYTES));
        }
    }
    for service in &mut services {
        service.depends_on.retain(|name, _| !skipped.contains(name));
        service.volumes_from.retain(|(name, _)| !skipped.contains(name));
    }
    check_nodes(&section, &services)?;
    check_published_ports(&services)?;
    let volumes = volumes::read(top, &services)?;
    let networks = networks::read(top, &services)?;
    top.ignore(&["version", "name", "configs", "secrets"]);
    top.warn_of_other_keys();

    let mut warnings = reader.warnings.take();
    let unset = reader.environment.unset.take().into_iter();
    warnings.extend(
        unset.map(|name| KeyError::new("", format!("the variable {name} is not set, and counts as empty"))),
    );
    let cluster =
        ClusterName::new(label(&name, MAX_CLUSTER_NAME_BYTES)).or_else(|_| ClusterName::new("compose"));
    Ok(Project {
        name: cluster.map_err(|error| KeyError::new("name", error.to_string()))?,
        full_name: name,
        is_named,
        services: in_start_order(services)?,
        inactive,
        networks,
        volumes,
        backend: backend(reader)?,
        secrets: reader.environment.secrets.take(),
        warnings,
        test_warnings: reader.test_warnings.take(),
        only_in_tests: reader.only_in_tests.take(),
        document: Arc::clone(document),
    })
}

fn backend(reader: &Reader<'_>) -> Result<Option<Backend>> {
    let Some(name) = reader.environment.get(BACKEND_VARIABLE).filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    match text::variant::<Backend, serde::de::value::Error>(&name) {
        Ok(backend) if backend.supports_mounts() => Ok(Some(backend)),
        _ => Err(KeyError::new(BACKEND_VARIABLE, format!("{BACKEND_VARIABLE} must be namespace or qemu"))),
    }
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
