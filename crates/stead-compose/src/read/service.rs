//! Reads the keys of one service.

use super::{
    Condition, HealthCheck, Hook, PullPolicy, Service, dotenv,
    entry::{Entry, Result},
    mounts, ports, privileges, values,
};
use std::{collections::BTreeMap, io, net::Ipv4Addr, path::Path};
use stead_cluster_file::MAX_NODES;
use stead_core::{Bytes, NodeName, sysctl::is_sysctl, text::is_host_name};
use stead_spec::{
    program::{Limit, RESOURCES},
    recipe::is_signal,
};

/// How long Docker waits between the stop signal and SIGKILL.
const DEFAULT_STOP_SECONDS: u32 = 10;
/// Leaves room for the number of a replica.
pub(super) const MAX_ROLE_BYTES: usize = 43;
pub(super) const FLATTEN: &str =
    "is not supported; write the merged file with `docker compose config`, and use that";

/// `top` is the whole file. `project` is its name, from which Docker derives the names of images that it builds.
pub(super) fn read(name: &str, entry: &Entry<'_>, top: &Entry<'_>, project: &str) -> Result<Service> {
    entry.fields()?;
    refuse_unsupported(entry)?;
    let role = NodeName::new(label(name, MAX_ROLE_BYTES)).ok().filter(|_| is_host_name(name));
    let (image, pull_policy) = image(entry, &format!("{project}-{name}"))?;
    let resources = resources(entry)?;
    let stop_us = entry.read("stop_grace_period", Entry::duration_us)?;
    let service = Service {
        name: name.to_owned(),
        role: role.ok_or_else(|| entry.error(format!("{name:?} is not a valid service name")))?,
        image,
        pull_policy,
        entrypoint: entry.command("entrypoint")?,
        command: entry.command("command")?,
        environment: environment(entry)?,
        user: entry.read("user", Entry::text)?,
        working_dir: entry.read("working_dir", absolute_path)?,
        group_add: entry.texts("group_add")?,
        ulimits: entry.read("ulimits", ulimits)?.unwrap_or_default(),
        privileges: privileges::read(entry)?,
        sysctls: sysctls(entry)?,
        stop_signal: entry.read("stop_signal", signal)?,
        stop_seconds: stop_us.map_or(DEFAULT_STOP_SECONDS, |time| time.div_ceil(1_000_000) as u32),
        always_restarts: entry.read("restart", always_restarts)?.unwrap_or(false),
        post_start: entry.items("post_start")?.iter().map(hook).collect::<Result<_>>()?,
        health: entry.read("healthcheck", health_check)?.unwrap_or_default(),
        depends_on: dependencies(entry, top)?,
        hostname: entry.read("hostname", host_name)?,
        aliases: aliases(name, entry)?,
        address: address(entry)?,
        ports: ports::published(entry)?,
        expose: ports::exposed(entry)?,
        mounts: mounts::read(entry, top)?,
        replicas: resources.replicas,
        memory: resources.memory,
        cpus: resources.cpus,
    };
    if service.address.is_some() && service.replicas > 1 {
        return Err(entry.error("several replicas cannot have one `ipv4_address`"));
    }
    // A node always has an init process, which reaps orphans and forwards signals.
    entry.get("init");
    entry.warn_of_other_keys();
    Ok(service)
}

/// Turns a name into a DNS label of at most `limit` bytes.
pub(super) fn label(name: &str, limit: usize) -> String {
    let lower = |char: char| if char.is_ascii_alphanumeric() { char.to_ascii_lowercase() } else { '-' };
    let label: String = name.chars().map(lower).take(limit).collect();
    label.trim_matches('-').to_owned()
}

/// Without these keys, the services would not be the user's system.
fn refuse_unsupported(entry: &Entry<'_>) -> Result<()> {
    if let Some(extends) = entry.get("extends") {
        return Err(extends.error(format!("`extends` {FLATTEN}")));
    }
    if let Some(shared) = entry.get("volumes_from") {
        return Err(shared
            .error("`volumes_from` is not supported, because each service is a machine with its own disk"));
    }
    match entry.get("network_mode") {
        Some(mode) if mode.text()? != "bridge" => Err(mode.error(
            "`network_mode` is not supported, because each service is a machine with its own address",
        )),
        _ => Ok(()),
    }
}

fn image(entry: &Entry<'_>, built_name: &str) -> Result<(String, PullPolicy)> {
    let policy = entry.read("pull_policy", |policy| {
        policy.convert("always, never, missing or build", |text| match text {
            "always" => Some(PullPolicy::Always),
            "never" | "build" => Some(PullPolicy::Never),
            "missing" | "if_not_present" => Some(PullPolicy::Missing),
            _ => None,
        })
    })?;
    let build = entry.get("build");
    if let Some(build) = &build {
        build.warn(
            "`build` has no effect; the image must have been built, for example by `docker compose build`",
        );
    }
    match (entry.read("image", Entry::text)?, build) {
        (Some(image), _) => Ok((image, policy.unwrap_or(PullPolicy::Missing))),
        (None, Some(_)) => Ok((built_name.to_lowercase(), PullPolicy::Never)),
        (None, None) => Err(entry.error("the key `image` is missing")),
    }
}

fn environment(entry: &Entry<'_>) -> Result<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    for file in entry.items("env_file")? {
        let path = if file.is_mapping() { file.require("path")?.text()? } else { file.text()? };
        let is_required = file.read("required", Entry::flag)?.unwrap_or(true);
        file.warn_of_other_keys();
        let text = match entry.reader.host.read(Path::new(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_required => continue,
            result => result.map_err(|error| file.error(format!("cannot read {path}: {error}")))?,
        };
        let parsed =
            dotenv::parse(&text, entry.reader).map_err(|reason| file.error(format!("{path}, {reason}")))?;
        parsed.values().try_for_each(|value| file.account(value))?;
        variables.extend(parsed);
    }
    for (name, value) in entry.assignments("environment")? {
        match value {
            Some(value) => variables.insert(name, value),
            None => variables.remove(&name),
        };
    }
    Ok(variables)
}

fn sysctls(entry: &Entry<'_>) -> Result<BTreeMap<String, String>> {
    let check = |(name, value): (String, Option<String>)| match value.filter(|_| is_sysctl(&name)) {
        Some(value) => Ok((name, value)),
        None => {
            Err(entry.error(format!("`sysctls` has {name:?}, which is not a kernel parameter with a value")))
        }
    };
    entry.assignments("sysctls")?.into_iter().map(check).collect()
}

fn ulimits(entry: &Entry<'_>) -> Result<BTreeMap<String, Limit>> {
    let mut limits = BTreeMap::new();
    for (name, value) in entry.fields()? {
        if !RESOURCES.contains(&name) {
            return Err(value.error(format!("{name} is not one of {}", RESOURCES.join(", "))));
        }
        let limit = match value.is_mapping() {
            true => Limit { soft: value.require("soft")?.number()?, hard: value.require("hard")?.number()? },
            false => Limit { soft: value.number()?, hard: value.number()? },
        };
        if limit.hard >= 0 && !(0..=limit.hard).contains(&limit.soft) {
            return Err(value.error("the soft limit exceeds the hard one"));
        }
        limits.insert(name.to_owned(), limit);
    }
    Ok(limits)
}

fn signal(entry: &Entry<'_>) -> Result<String> {
    entry.convert("a supported signal, such as SIGTERM", |text| is_signal(text).then(|| text.to_owned()))
}

fn absolute_path(entry: &Entry<'_>) -> Result<String> {
    entry.convert("an absolute path", |text| text.starts_with('/').then(|| text.to_owned()))
}

fn host_name(entry: &Entry<'_>) -> Result<String> {
    entry.convert("a valid hostname", |text| is_host_name(text).then(|| text.to_owned()))
}

fn always_restarts(entry: &Entry<'_>) -> Result<bool> {
    entry.convert("no, always, on-failure or unless-stopped", |text| match text.split(':').next()? {
        "always" | "unless-stopped" => Some(true),
        "no" | "false" | "on-failure" => Some(false),
        _ => None,
    })
}

fn hook(entry: &Entry<'_>) -> Result<Hook> {
    let command = entry.command("command")?.filter(|command| !command.is_empty());
    let environment = entry.assignments("environment")?.into_iter();
    let hook = Hook {
        command: command.ok_or_else(|| entry.error("the key `command` is missing"))?,
        is_privileged: entry.read("privileged", Entry::flag)?.unwrap_or(false),
        user: entry.read("user", Entry::text)?,
        working_dir: entry.read("working_dir", absolute_path)?,
        environment: environment.filter_map(|(name, value)| Some((name, value?))).collect(),
    };
    entry.warn_of_other_keys();
    Ok(hook)
}

fn health_check(entry: &Entry<'_>) -> Result<HealthCheck> {
    entry.fields()?;
    let mut test = entry.texts("test")?;
    if let Some(given) = entry.get("test") {
        if !given.is_list() {
            test.insert(0, "CMD-SHELL".to_owned());
        }
        let is_valid = match test.first().map(String::as_str) {
            Some("CMD" | "CMD-SHELL") => test.len() > 1,
            first => first.is_none_or(|first| first == "NONE"),
        };
        if !is_valid {
            return Err(
                given.error("the list must be NONE, or start with CMD or CMD-SHELL and have a command")
            );
        }
    }
    if entry.read("disable", Entry::flag)? == Some(true) {
        test = vec!["NONE".to_owned()];
    }
    // These say when Docker looks and gives up. A test looks continuously, and its checks decide when to give up.
    for name in ["interval", "start_interval", "retries"] {
        entry.get(name);
    }
    let check = HealthCheck {
        test,
        timeout_us: entry.read("timeout", Entry::duration_us)?.filter(|time| *time > 0),
        start_period_us: entry.read("start_period", Entry::duration_us)?.unwrap_or(0),
    };
    entry.warn_of_other_keys();
    Ok(check)
}

/// A dependency with `required: false` on a service of an inactive profile is left out.
fn dependencies(entry: &Entry<'_>, top: &Entry<'_>) -> Result<BTreeMap<String, Condition>> {
    let mut result = BTreeMap::new();
    for link in entry.items("links")? {
        let text = link.text()?;
        let (service, alias) = text.split_once(':').unwrap_or((&text, &text));
        if alias != service {
            link.warn("the alias of a link has no effect; use `aliases` of the service's network");
        }
        result.insert(service.to_owned(), Condition::Started);
    }
    let Some(mapping) = entry.get("depends_on").filter(Entry::is_mapping) else {
        result.extend(entry.texts("depends_on")?.into_iter().map(|name| (name, Condition::Started)));
        return Ok(result);
    };
    for (name, dependency) in mapping.fields()? {
        let expected = "service_started, service_healthy or service_completed_successfully";
        let condition = dependency.require("condition")?.convert(expected, |text| match text {
            "service_started" => Some(Condition::Started),
            "service_healthy" => Some(Condition::Healthy),
            "service_completed_successfully" => Some(Condition::Completed),
            _ => None,
        })?;
        let is_required = dependency.read("required", Entry::flag)?.unwrap_or(true);
        let other = top.get("services").and_then(|services| services.get(name));
        if is_required || other.as_ref().map(is_active).transpose()? == Some(true) {
            result.insert(name.to_owned(), condition);
        }
        dependency.warn_of_other_keys();
    }
    Ok(result)
}

/// Returns whether a service has no profiles, or one of those in `COMPOSE_PROFILES`.
pub(super) fn is_active(service: &Entry<'_>) -> Result<bool> {
    let profiles = service.texts("profiles")?;
    let active = super::interpolation::Variables::get(service.reader, "COMPOSE_PROFILES").unwrap_or_default();
    let is_selected = |name: &str| name == "*" || profiles.iter().any(|profile| profile == name);
    Ok(profiles.is_empty() || active.split(',').map(str::trim).any(is_selected))
}

/// Returns the settings of each network that a service joins.
fn attachments<'a>(entry: &Entry<'a>) -> Result<Vec<Entry<'a>>> {
    let Some(networks) = entry.get("networks").filter(Entry::is_mapping) else { return Ok(Vec::new()) };
    Ok(networks.fields()?.into_iter().map(|(_, attachment)| attachment).collect())
}

fn aliases(name: &str, entry: &Entry<'_>) -> Result<Vec<String>> {
    let mut names = vec![name.to_owned()];
    names.extend(entry.read("container_name", host_name)?);
    for attachment in attachments(entry)? {
        for alias in attachment.items("aliases")? {
            names.push(host_name(&alias)?);
        }
    }
    names.sort();
    names.dedup();
    Ok(names)
}

fn address(entry: &Entry<'_>) -> Result<Option<Ipv4Addr>> {
    let mut address = None;
    for attachment in attachments(entry)? {
        if let Some(given) = attachment.get("ipv4_address") {
            if address.is_some() {
                return Err(given.error("a service can have a fixed address on only one network"));
            }
            address = Some(given.convert("an IPv4 address", |text| text.parse().ok())?);
        }
        attachment.get("aliases");
        attachment.warn_of_other_keys();
    }
    Ok(address)
}

struct Resources {
    replicas: u32,
    memory: Option<Bytes>,
    cpus: Option<u32>,
}

/// Reads the keys that are valid both in a service and below its `deploy`.
fn resources(entry: &Entry<'_>) -> Result<Resources> {
    let deploy = entry.get("deploy");
    let resources = deploy.as_ref().and_then(|deploy| deploy.get("resources"));
    let limits = resources.as_ref().and_then(|resources| resources.get("limits"));
    let either = |parent: &Option<_>, inner: &str, outer: &str| {
        parent.as_ref().and_then(|parent| Entry::get(parent, inner)).or(entry.get(outer))
    };
    let replicas = either(&deploy, "replicas", "scale").map(|count| {
        count.convert("a count of at most 1000", |text| text.parse().ok().filter(|count| *count <= MAX_NODES))
    });
    let memory =
        either(&limits, "memory", "mem_limit").map(|size| size.convert("a size such as 512m", values::size));
    let cpus = either(&limits, "cpus", "cpus").map(|count| whole_cpus(&count));
    [deploy, resources, limits].iter().flatten().for_each(Entry::warn_of_other_keys);
    // For Docker, a limit of 0 means none.
    Ok(Resources {
        replicas: replicas.transpose()?.unwrap_or(1),
        memory: memory.transpose()?.filter(|size| size.0 > 0),
        cpus: cpus.transpose()?.filter(|count| *count > 0),
    })
}

fn whole_cpus(entry: &Entry<'_>) -> Result<u32> {
    let count: f64 =
        entry.convert("a number of CPUs", |text| text.parse().ok().filter(|count| *count >= 0.0))?;
    if count.fract() != 0.0 {
        entry.warn("the limit is rounded up to whole CPUs");
    }
    Ok(count.ceil() as u32)
}
