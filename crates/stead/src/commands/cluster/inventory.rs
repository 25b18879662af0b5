//! `stead cluster inventory`: prints clusters as an Ansible dynamic inventory.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use serde_json::{Value, json};
use std::path::Path;
use stead_core::ClusterName;
use stead_incus::Dialect;
use stead_operations::{
    status,
    status::{ClusterStatus, KubernetesRole},
};
use stead_provision::{
    inventory::{Hosts, host_name},
    link,
};

/// The group that contains all Incus and LXD instances.
const INSTANCES: &str = "instances";

/// Print an Ansible dynamic inventory of nodes and Incus or LXD instances.
///
/// Ansible needs an executable: put `exec stead cluster inventory "$@"` in a script and pass that script with `-i`. Hosts are
/// named NODE.CLUSTER and INSTANCE.CLUSTER. The inventory has one group per cluster and one per engine, as well as the
/// groups control_plane, worker, nodes and instances.
#[derive(Debug, Args)]
pub struct Inventory {
    /// Include only this cluster. A bare-metal cluster is included only if it is named.
    cluster: Option<ClusterName>,
    /// Print all hosts and groups (the default).
    #[arg(long, conflicts_with = "host")]
    list: bool,
    /// Print the variables of one host.
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
}

impl Run for Inventory {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let clusters = match self.cluster {
            Some(cluster) => vec![cluster],
            None => app.host.clusters()?,
        };
        let ssh = link::ensure(&app.host.user_dir, &app.host.exe)?;
        let mut all = Hosts::default();
        for cluster in &clusters {
            add(&mut all, &app.block_on(async { Ok(status::status(&app.host, cluster).await?) })?, &ssh);
        }
        app.output.json(&all.document(self.host.as_deref()))?;
        Ok(Exit::SUCCESS)
    }
}

fn add(hosts: &mut Hosts, status: &ClusterStatus, ssh: &Path) {
    let cluster = &status.cluster;
    let with_connection = |mut variables: Value| {
        variables["ansible_connection"] = json!("ssh");
        variables["ansible_ssh_executable"] = json!(ssh);
        // Pipe files through Stead's ssh emulator, because there is no SFTP server.
        variables["ansible_ssh_transfer_method"] = json!("piped");
        variables["stead_cluster"] = json!(cluster);
        variables
    };
    let engine = status.nodes.first().map(|node| node.engine.kind).unwrap_or_default();
    for node in &status.nodes {
        let part = node.engine.part.map(|part| match part {
            KubernetesRole::ControlPlane => "control_plane",
            KubernetesRole::Worker => "worker",
        });
        let variables =
            with_connection(json!({ "stead_node": node.name, "stead_addresses": node.addresses }));
        let engine = engine.to_string();
        let groups = ["nodes", cluster.as_str(), &engine];
        hosts.put(format!("{}.{cluster}", node.name), variables, groups.into_iter().chain(part));
    }
    // Kubernetes pods are not listed, because changes made in them do not persist.
    for instance in status.instances.iter().filter(|_| Dialect::of(engine).is_some()) {
        let name = format!("{}.{cluster}", host_name(&instance.name.replace('/', ".")));
        let variables = with_connection(json!({
            "stead_node": instance.node, "stead_instance": instance.name, "stead_state": instance.state,
            "stead_addresses": instance.addresses,
        }));
        if !hosts.has(&name) {
            hosts.put(name, variables, [INSTANCES, cluster.as_str()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::PermissionsExt, process::Command};
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    #[stead_test(files)]
    fn ansible_does_not_evaluate_names() {
        let Some(ansible) = stead_os::command::find_preferring_user_path("ansible") else {
            skip(Skip::MissingProgram("ansible".into()));
        };
        let mut hosts = Hosts::default();
        let more = json!({ "stead_instance": "{{7*7}}/e1", "ansible_ssh_executable": "/{{8*8}}" });
        hosts.put(host_name("{{7*7}}.e1"), more, [INSTANCES]);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("inventory.json"), hosts.document(None).to_string()).unwrap();
        let script = dir.path().join("inventory");
        fs::write(&script, "#!/bin/sh\nexec cat \"$0.json\"\n").unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        let message = "msg={{stead_instance}},{{ansible_ssh_executable}},{{inventory_hostname}}";
        let mut run = Command::new(ansible);
        run.arg("-i").arg(script).args([INSTANCES, "-m", "debug", "-a", message]);
        let output = run.env("HOME", dir.path()).env("LC_ALL", "C.UTF-8").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("{{7*7}}/e1,/{{8*8}},_7b_7b7_2a7_7d_7d.e1"), "{output:?}");
    }
}
