//! Reports the containers' volumes that are reaching their size. Writes to such a volume fail although its pool has room.
//!
//! A VM's disks and other block volumes are left out, because the engine knows only how much of them was ever written.

use crate::{
    health::{
        Kind,
        Level::{Critical, Warning},
        Problem,
    },
    instance::{id_of, units},
    observe::resources::ClusterResources,
};
use std::collections::BTreeSet;
use stead_incus::types::Instance;
use stead_placement::Resource;

/// The use, in percent, from which a volume is reported with each level.
const LIMITS: [(u64, crate::health::Level); 2] = [(98, Critical), (90, Warning)];

pub(super) fn problems(instances: &[Instance], resources: &ClusterResources) -> Vec<Problem> {
    let containers = instances.iter().filter(|instance| instance.kind != "virtual-machine");
    let disks = containers
        .flat_map(|instance| instance.expanded_devices.keys().map(move |device| (instance, device)));
    let mut found =
        Vec::from_iter(disks.filter_map(|(instance, device)| of_disk(instance, device, resources)));
    // Several instances can mount one volume.
    let mut seen = BTreeSet::new();
    found.retain(|problem| seen.insert((problem.member.clone(), problem.subject.clone())));
    found
}

fn of_disk(instance: &Instance, device: &str, resources: &ClusterResources) -> Option<Problem> {
    let (config, state) = (&instance.expanded_devices[device], instance.state.as_ref()?.disk.get(device)?);
    let (id, pool) = (id_of(instance), config.get("pool").filter(|_| config.contains_key("path"))?);
    let (subject, name, configured) = match config.get("source").filter(|source| !source.is_empty()) {
        Some(volume) => (
            format!("{pool}/{volume}"),
            format!("volume {volume} of {id}"),
            resources.volume_size(instance, pool, volume),
        ),
        None => (
            id.to_string(),
            format!("the root disk of {id}"),
            config.get("size").and_then(|size| units::bytes(size)),
        ),
    };
    // LXD 5.0 reports no total.
    let size = u64::try_from(state.total).ok().filter(|total| *total > 0).or(configured)?;
    let percent = u64::try_from(state.usage).ok()?.saturating_mul(100).checked_div(size)?.min(100);
    let (_, level) = LIMITS.into_iter().find(|(limit, _)| percent >= *limit)?;
    let text = format!("has {percent} % of the {} of {name} in use", Resource::Memory.show(size >> 20));
    let next = "raise its `size`, or delete files that are not needed";
    Some(Problem::new(level, Kind::VolumeFull, text, next).on(&instance.location).about(&subject))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::resources::Volumes;
    use serde_json::json;

    #[test]
    fn volumes_are_reported_before_they_reach_their_size() {
        let volume = json!({"name": "data", "type": "custom", "location": "a", "config": {"size": "100MiB"}});
        let mut resources = ClusterResources::default();
        resources.volumes.insert("tank".into(), Volumes::new(vec![serde_json::from_value(volume).unwrap()]));
        let lines = |kind: &str, root_mib: i64, data_mib: i64| {
            let instance = json!({
                "name": "db", "type": kind, "location": "a", "status": "Running",
                "expanded_devices": {
                    "root": {"type": "disk", "pool": "tank", "path": "/", "size": "200MiB"},
                    "data": {"type": "disk", "pool": "tank", "path": "/srv", "source": "data"},
                },
                "state": {"disk": {"root": {"usage": root_mib << 20}, "data": {"usage": data_mib << 20}}},
            });
            let instance: Instance = serde_json::from_value(instance).unwrap();
            Vec::from_iter(problems(&[instance.clone(), instance], &resources).iter().map(Problem::to_string))
        };
        assert_eq!(
            lines("container", 180, 101),
            [
                "critical: a has 100 % of the 100 MiB of volume data of db in use",
                "warning: a has 90 % of the 200 MiB of the root disk of db in use"
            ]
        );
        assert!(lines("container", 179, -1).is_empty() && lines("virtual-machine", 200, 100).is_empty());
    }
}
