//! `stead fleet inventory`.

use super::{
    Target,
    provision::{InstanceConnection, ansible_host},
};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use serde_json::json;
use stead_core::instance::GROUP;
use stead_instance::{id_of, temporary::is_temporary, unit::names::is_auxiliary};
use stead_provision::inventory::{Hosts, host_name};

/// Print an Ansible dynamic inventory of a cluster's instances.
///
/// Ansible needs an executable: put `exec stead fleet inventory --remote lab "$@"` in a script and pass that script with
/// `-i`. Ansible connects through the engine's API, so an instance needs Python but no SSH server. Hosts are named INSTANCE,
/// or PROJECT.INSTANCE outside the default project. The groups are instances, running, member_NAME, project_NAME, and the
/// values of user.stead.group. Replicas and temporary copies are left out.
#[derive(Debug, Args)]
pub struct Inventory {
    #[command(flatten)]
    target: Target,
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
        let all = app.block_on(async {
            self.target.with_quorum(app, self.target.client(app).await?.instances()).await
        })?;
        let mut hosts = Hosts::default();
        for instance in all.iter().filter(|i| !is_auxiliary(&i.name) && !is_temporary(i)) {
            let id = id_of(instance);
            let mut variables =
                ansible_host(app, &InstanceConnection { target: self.target.clone(), id: id.clone() })?
                    .exec_variables();
            let facts = [
                ("stead_instance", json!(id.name)),
                ("stead_project", json!(id.project)),
                ("stead_member", json!(instance.location)),
                ("stead_state", json!(instance.status.to_lowercase())),
                ("stead_addresses", json!(instance.global_addresses())),
            ];
            variables.extend(facts.map(|(name, value)| (name.to_owned(), value)));
            let mut groups = vec![
                "instances".to_owned(),
                format!("member_{}", instance.location),
                format!("project_{}", id.project),
            ];
            groups.extend(
                ["Running", "Ready"].contains(&instance.status.as_str()).then(|| "running".to_owned()),
            );
            groups.extend(instance.setting(GROUP).filter(|group| !group.is_empty()).map(str::to_owned));
            hosts.put(
                host_name(&id.to_string().replace('/', ".")),
                variables.into(),
                groups.iter().map(String::as_str),
            );
        }
        app.output.json(&hosts.document(self.host.as_deref()))?;
        Ok(Exit::SUCCESS)
    }
}
