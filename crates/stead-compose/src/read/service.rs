//! Reads the keys of one service.

use super::{
    build,
    entry::{Entry, Result},
    host_access, mounts, networks, ports, privileges, resources,
};
use crate::{Attachment, Condition, Hook, Networking, Service, load::dotenv};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, NodeName, sysctl::is_sysctl, text::is_host_name};
use stead_spec::{
    program::{HealthCheck, Limit, RESOURCES},
    recipe::is_signal,
};

/// How long Docker waits between the stop signal and SIGKILL.
const DEFAULT_STOP_SECONDS: u32 = 10;
/// Leaves room for the number of a replica.
pub(super) const MAX_ROLE_BYTES: usize = 43;
/// The keys that are only about Docker's own commands and logs, or that matter only when the host is short of resources.
const WITHOUT_EFFECT: [&str; 9] = [
    "labels",
    "label_file",
    "annotations",
    "logging",
    "attach",
    "develop",
    "mem_reservation",
    "cpu_shares",
    "oom_score_adj",
];

/// `top` is the whole file. `project` is its name, from which Docker derives the names of images that it builds.
pub(super) fn read(name: &str, entry: &Entry<'_>, top: &Entry<'_>, project: &str) -> Result<Service> {
    entry.fields()?;
    host_access::refuse(entry)?;
    refuse_other_platform(entry)?;
    let role = NodeName::new(label(name, MAX_ROLE_BYTES)).ok().filter(|_| is_host_name(name));
    let (image, pull_policy, build) = build::image(entry, &format!("{project}-{name}"))?;
    let resources = resources::read(entry)?;
    let has_terminal = entry.is_set("tty")?;
    if has_terminal {
        entry.require("tty")?.warn("the service's input stays open, but it gets no terminal");
    }
    let stop_us = entry.read("stop_grace_period", Entry::duration_us)?;
    let mut service = Service {
        name: name.to_owned(),
        role: role.ok_or_else(|| entry.error(format!("{name:?} is not a valid service name")))?,
        image,
        pull_policy,
        build,
        entrypoint: entry.command("entrypoint")?,
        command: entry.command("command")?,
        environment: environment(entry)?,
        user: entry.read("user", Entry::text)?.filter(|user| !user.is_empty()),
        working_dir: entry.read("working_dir", absolute_path)?,
        group_add: entry.texts("group_add")?,
        ulimits: entry.read("ulimits", ulimits)?.unwrap_or_default(),
        privileges: privileges::read(entry)?,
        sysctls: sysctls(entry)?,
        stop_signal: entry.read("stop_signal", signal)?,
        stop_seconds: stop_us.map_or(DEFAULT_STOP_SECONDS, |time| time.div_ceil(1_000_000) as u32),
        restart: resources.restart,
        init: entry.is_set("init")?,
        read_only: entry.is_set("read_only")?,
        stdin_open: entry.is_set("stdin_open")? || has_terminal,
        post_start: entry.items("post_start")?.iter().map(hook).collect::<Result<_>>()?,
        health: entry.read("healthcheck", health_check)?.unwrap_or_default(),
        depends_on: dependencies(entry, top)?,
        hostname: optional_host_name(entry, "hostname")?,
        container_name: optional_host_name(entry, "container_name")?,
        networking: networks::networking(entry)?,
        links: networks::links(entry)?,
        extra_hosts: networks::extra_hosts(entry)?,
        dns: networks::dns(entry)?,
        ports: ports::published(entry)?,
        expose: ports::exposed(entry)?,
        mounts: mounts::read(entry, top)?,
        volumes_from: mounts::volumes_from(entry)?,
        replicas: resources.replicas,
        memory: resources.memory,
        millicpus: resources.millicpus,
        pids: resources.pids,
        refusals: entry.reader.refusals.take(),
    };
    let has_address = service.attachments().is_some_and(|all| all.values().any(|it| it.address.is_some()));
    if has_address && service.replicas > 1 {
        return Err(entry.error("several replicas cannot have one `ipv4_address`"));
    }
    let lender = if let Networking::Service(name) = &service.networking { Some(name) } else { None };
    let implied =
        service.links.values().chain(service.volumes_from.iter().map(|(name, _)| name)).chain(lender);
    for name in implied {
        service.depends_on.entry(name.clone()).or_insert(Condition::Started);
    }
    entry.ignore(&WITHOUT_EFFECT);
    entry.warn_of_other_keys();
    Ok(service)
}

impl Service {
    /// Returns `None` if the service has no interfaces of its own.
    pub(crate) fn attachments(&self) -> Option<&BTreeMap<String, Attachment>> {
        if let Networking::Networks(attachments) = &self.networking { Some(attachments) } else { None }
    }
}

/// Turns a name into a DNS label of at most `limit` bytes.
pub(crate) fn label(name: &str, limit: usize) -> String {
    let lower = |char: char| if char.is_ascii_alphanumeric() { char.to_ascii_lowercase() } else { '-' };
    let label: String = name.chars().map(lower).take(limit).collect();
    label.trim_matches('-').to_owned()
}

fn refuse_other_platform(entry: &Entry<'_>) -> Result<()> {
    let Some(platform) = entry.get("platform") else { return Ok(()) };
    let text = platform.text()?;
    let is_native = |part: &str| part == Architecture::HOST.name() || part == std::env::consts::ARCH;
    if !["", "linux"].contains(&text.as_str()) && !text.split('/').any(is_native) {
        platform.refuse(&format!("the platform {text} on this host"));
    }
    Ok(())
}

fn environment(entry: &Entry<'_>) -> Result<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    // A file that is listed again keeps its first place, and gets the later options.
    let mut files: Vec<(String, Entry<'_>)> = Vec::new();
    for file in entry.items("env_file")? {
        let path = if file.is_mapping() { file.require("path")?.path()? } else { file.path()? };
        let plain = |path: &str| PathBuf::from_iter(Path::new(".").join(path).components());
        match files.iter().position(|(known, _)| plain(known) == plain(&path)) {
            Some(first) => files[first].1 = file,
            None => files.push((path, file)),
        }
    }
    for (path, file) in files {
        let is_raw = file
            .read("format", |format| format.convert("raw", |text| (text == "raw").then_some(())))?
            .is_some();
        let is_required = file.read("required", Entry::flag)?.unwrap_or(true);
        file.warn_of_other_keys();
        let text = match entry.reader.environment.host.read(Path::new(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_required => continue,
            result => result.map_err(|error| file.error(format!("cannot read {path}: {error}")))?,
        };
        let parsed = match is_raw {
            true => dotenv::parse_raw(&text, entry.reader.environment),
            false => dotenv::parse_after(&text, entry.reader.environment, &variables),
        };
        let parsed = parsed.map_err(|reason| file.error(format!("{path}, {reason}")))?;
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

/// An unset variable often leaves such a key empty.
fn optional_host_name(service: &Entry<'_>, key: &str) -> Result<Option<String>> {
    let name = service.read(key, |entry| {
        if entry.text()?.is_empty() { Ok(None) } else { networks::host_name(entry).map(Some) }
    })?;
    Ok(name.flatten())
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
    // A value of 0 means the default.
    let time =
        |key| Ok::<_, stead_core::KeyError>(entry.read(key, Entry::duration_us)?.filter(|time| *time > 0));
    let check = HealthCheck {
        test,
        interval_us: time("interval")?,
        timeout_us: time("timeout")?,
        start_period_us: time("start_period")?,
        start_interval_us: time("start_interval")?,
        retries: entry.read("retries", Entry::number)?.filter(|count| *count > 0),
    };
    entry.warn_of_other_keys();
    Ok(check)
}

/// A dependency with `required: false` on a service of an inactive profile is left out.
fn dependencies(entry: &Entry<'_>, top: &Entry<'_>) -> Result<BTreeMap<String, Condition>> {
    let mut result = BTreeMap::new();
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
        // This one is about `docker compose restart`.
        dependency.ignore(&["restart"]);
        dependency.warn_of_other_keys();
    }
    Ok(result)
}

/// Returns whether a service has no profiles, or one of those in `COMPOSE_PROFILES`.
pub(super) fn is_active(service: &Entry<'_>) -> Result<bool> {
    let profiles = service.texts("profiles")?;
    let active = service.reader.environment.list("COMPOSE_PROFILES", ",");
    Ok(profiles.is_empty() || active.iter().any(|name| name == "*" || profiles.contains(name)))
}
