//! Stops a member's instances while the cluster still has quorum.
//!
//! The daemon also stops its instances when it shuts down, but needs the cluster database to do so. When all members
//! shut down together, the last members to stop have no quorum, so they time out and kill their instances.

use super::{IncusError, engine};
use futures_util::{StreamExt, stream};
use std::{cmp::Reverse, collections::BTreeMap, time::Duration};
use stead_incus::{
    Client, Error,
    requests::instances::StateAction,
    types::{Config, Devices, Instance},
};

/// Number of instances that are stopped concurrently.
const CONCURRENCY: usize = 8;
/// Default shutdown timeout, which `boot.host_shutdown_timeout` overrides.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Stops a member's instances in descending `boot.stop.priority` order and marks them to start with the engine.
/// Instances that fail to stop are left to the daemon.
pub async fn stop_instances(client: &Client, member: &str) -> Result<(), IncusError> {
    let all = client.instances().await.map_err(engine("list instances"))?;
    for (_, batch) in stop_order(all, member) {
        let stops = batch.into_iter().map(|instance| stop(client, instance));
        let _: Vec<Result<(), Error>> = stream::iter(stops).buffer_unordered(CONCURRENCY).collect().await;
    }
    Ok(())
}

/// Groups the instances to stop by priority. Skips ephemeral instances, because stopping would delete them. Also skips
/// instances whose `boot.host_shutdown_action` is not to stop, because the daemon handles those.
fn stop_order(all: Vec<Instance>, member: &str) -> BTreeMap<Reverse<i64>, Vec<Instance>> {
    let setting = |i: &Instance, key: &str| i.expanded_config.get(key).cloned().unwrap_or_default();
    let mut batches = BTreeMap::<_, Vec<_>>::new();
    for instance in all {
        let shuts_down = matches!(setting(&instance, "boot.host_shutdown_action").as_str(), "" | "stop");
        if instance.location == member && instance.status == "Running" && !instance.ephemeral && shuts_down {
            let priority = setting(&instance, "boot.stop.priority").parse().unwrap_or(0);
            batches.entry(Reverse(priority)).or_default().push(instance);
        }
    }
    batches
}

async fn stop(client: &Client, instance: Instance) -> Result<(), Error> {
    let Instance { project, name, .. } = &instance;
    let configured = instance.expanded_config.get("boot.host_shutdown_timeout").and_then(|s| s.parse().ok());
    let timeout = configured.map_or(STOP_TIMEOUT, Duration::from_secs);
    client.set_instance_state(project, name, StateAction::Stop, timeout).await?;
    let runs_again = Config::from([(Instance::LAST_POWER.to_owned(), "RUNNING".to_owned())]);
    client.patch_instance(project, name, &runs_again, &Devices::new()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::{Dialect, requests::instances::NewInstance};
    use stead_testkit::fake::{Fake, Usage};

    #[test]
    fn instances_stop_in_priority_order() {
        let instance = |name: &str, location: &str, config: &[(&str, &str)]| Instance {
            name: name.into(),
            location: location.into(),
            status: "Running".into(),
            expanded_config: config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            ..Instance::default()
        };
        let all = vec![
            instance("web", "a", &[]),
            instance("elsewhere", "b", &[]),
            instance("front", "a", &[("boot.stop.priority", "10")]),
            instance("saved", "a", &[("boot.host_shutdown_action", "stateful-stop")]),
            Instance { ephemeral: true, ..instance("passing", "a", &[]) },
            Instance { status: "Stopped".into(), ..instance("idle", "a", &[]) },
        ];
        let order: Vec<String> = stop_order(all, "a").into_values().flatten().map(|i| i.name).collect();
        assert_eq!(order, ["front", "web"]);
    }

    #[tokio::test]
    async fn stopped_instances_are_marked_to_restart() {
        let fake = Fake::cluster(Dialect::Incus, 2).start();
        for (name, member) in [("here", "node1"), ("there", "node2")] {
            let new = NewInstance { name: name.into(), ..NewInstance::default() };
            fake.put_instance("default", member, &new, true, Usage::default());
        }
        let client = fake.client();
        stop_instances(&client, "node1").await.unwrap();
        let found = client.instance("default", "here").await.unwrap().value;
        assert_eq!(
            (found.status.as_str(), found.config[Instance::LAST_POWER].as_str()),
            ("Stopped", "RUNNING")
        );
        assert_eq!(fake.location_and_status("default", "there").unwrap().1, "Running");
    }
}
