//! Reads the keys that are valid both in a service and below its `deploy`.

use super::{
    entry::{Entry, Result},
    values,
};
use crate::RestartPolicy;
use stead_cluster_file::MAX_NODES;
use stead_core::Bytes;

/// Docker refuses smaller limits.
const MIN_MEMORY: Bytes = Bytes::mib(6);
const MIN_MILLICPUS: f64 = 10.0;

pub(super) struct Resources {
    pub replicas: u32,
    pub memory: Option<Bytes>,
    pub millicpus: Option<u32>,
    pub pids: Option<u32>,
    pub restart: RestartPolicy,
}

pub(super) fn read(entry: &Entry<'_>) -> Result<Resources> {
    let deploy = entry.get("deploy");
    let resources = deploy.as_ref().and_then(|deploy| deploy.get("resources"));
    let limits = resources.as_ref().and_then(|resources| resources.get("limits"));
    let either = |parent: &Option<_>, inner: &str, outer: &str| {
        parent.as_ref().and_then(|parent| Entry::get(parent, inner)).or(entry.get(outer))
    };
    let replicas = either(&deploy, "replicas", "scale").map(|count| {
        count.convert("a count of at most 1000", |text| text.parse().ok().filter(|count| *count <= MAX_NODES))
    });
    // For Docker, a limit of 0 means none.
    let memory = either(&limits, "memory", "mem_limit").map(|size| {
        let is_valid = |size: &Bytes| size.0 == 0 || *size >= MIN_MEMORY;
        size.convert("a size of at least 6m, such as 512m", |text| values::size(text).filter(is_valid))
    });
    let millicpus = either(&limits, "cpus", "cpus").map(|count| {
        let is_valid = |millicpus: &f64| *millicpus == 0.0 || (MIN_MILLICPUS..1e7).contains(millicpus);
        count.convert("a number of CPUs from 0.01", |text| {
            Some(text.parse::<f64>().ok()? * 1000.0).filter(is_valid)
        })
    });
    let pids = either(&limits, "pids", "pids_limit").map(|count| count.number::<i32>());
    let policy = deploy.as_ref().and_then(|deploy| deploy.get("restart_policy"));
    let restart = entry.read("restart", restart)?;
    let restart = policy.as_ref().map(deploy_restart).transpose()?.or(restart);
    // Outside a swarm, these keys have no effect with Docker either.
    deploy.iter().for_each(|deploy| {
        deploy.ignore(&["mode", "labels", "placement", "update_config", "rollback_config"])
    });
    [deploy, resources, limits].iter().flatten().for_each(Entry::warn_of_other_keys);
    Ok(Resources {
        replicas: replicas.transpose()?.unwrap_or(1),
        memory: memory.transpose()?.filter(|size| size.0 > 0),
        millicpus: millicpus.transpose()?.map(|count| count.round() as u32).filter(|count| *count > 0),
        pids: pids.transpose()?.and_then(|count| count.try_into().ok()).filter(|count| *count > 0),
        restart: restart.unwrap_or(NEVER),
    })
}

const NEVER: RestartPolicy = RestartPolicy { after_success: false, max_restarts: Some(0) };
const ALWAYS: RestartPolicy = RestartPolicy { after_success: true, max_restarts: None };

fn on_failure(attempts: u32) -> RestartPolicy {
    RestartPolicy { after_success: false, max_restarts: Some(attempts).filter(|count| *count > 0) }
}

fn restart(entry: &Entry<'_>) -> Result<RestartPolicy> {
    entry.convert("no, always, on-failure or unless-stopped", |text| {
        match text.split_once(':').unwrap_or((text, "0")) {
            ("always" | "unless-stopped", _) => Some(ALWAYS),
            ("no" | "false" | "", _) => Some(NEVER),
            ("on-failure", attempts) => attempts.parse().ok().map(on_failure),
            _ => None,
        }
    })
}

fn deploy_restart(entry: &Entry<'_>) -> Result<RestartPolicy> {
    let attempts = entry.read("max_attempts", Entry::number)?.unwrap_or(0);
    let policy = entry.read("condition", |condition| {
        condition.convert("none, on-failure or any", |text| match text {
            "none" | "no" => Some(NEVER),
            "on-failure" => Some(on_failure(attempts)),
            "any" | "always" | "unless-stopped" => Some(ALWAYS),
            _ => None,
        })
    })?;
    Ok(policy.unwrap_or(NEVER))
}
