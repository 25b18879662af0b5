//! Reads the settings of an offline member's instances from the database. The API lists only their names.

use crate::{
    daemon::sql_string,
    instance::project_of,
    query::{Connection, QueryError},
};
use std::collections::BTreeMap;
use stead_incus::types::{Backup, Config, Devices, Instance};

/// Indexed by `instances.architecture` (`shared/osarch` in both engines).
const ARCHITECTURES: [&str; 16] = [
    "unknown",
    "i686",
    "x86_64",
    "armv7l",
    "aarch64",
    "ppc",
    "ppc64",
    "ppc64le",
    "s390x",
    "mips",
    "mips64",
    "riscv32",
    "riscv64",
    "armv6l",
    "armv8l",
    "loongarch64",
];
/// Indexed by the `type` of a device (`db/cluster/devices.go` in both engines).
const DEVICE_TYPES: [&str; 12] = [
    "none",
    "nic",
    "disk",
    "unix-char",
    "unix-block",
    "usb",
    "gpu",
    "infiniband",
    "proxy",
    "unix-hotplug",
    "tpm",
    "pci",
];
/// Skips settings that can be large or secret, and that do not affect placement.
const KEY_FILTER: &str = "key NOT LIKE 'cloud-init.%' AND key NOT LIKE 'environment.%' AND key NOT LIKE 'raw.%' \
    AND key NOT LIKE 'systemd.%' AND (key NOT LIKE 'user.%' OR key LIKE 'user.stead.%' OR key = 'user.access_interface')";

/// The configuration and devices of instances or profiles, by row ID.
type Settings = BTreeMap<String, (Config, Devices)>;

/// Fills in those of `instances` that are on `member`. Settings that [`KEY_FILTER`] skips stay absent, so the result must
/// never be written back to the engine.
pub(crate) async fn complete(
    database: Connection<'_>,
    member: &str,
    instances: &mut [Instance],
) -> Result<(), QueryError> {
    let on_member = format!("node_id = (SELECT id FROM nodes WHERE name = {})", sql_string(member));
    let of_instances = format!("instance_id IN (SELECT id FROM instances WHERE {on_member})");
    let of_profiles =
        format!("profile_id IN (SELECT profile_id FROM instances_profiles WHERE {of_instances})");
    let mut own =
        settings(database, "instance", ["instances_config", "instances_devices"], &of_instances).await?;
    let profiles =
        settings(database, "profile", ["profiles_config", "profiles_devices"], &of_profiles).await?;
    let filter = format!("WHERE {of_instances}");
    let backups = database.select(&["instance_id", "name"], "instances_backups", &filter).await?;
    let columns = ["instance_id", "profile_id", "apply_order"];
    let mut applied = database.select(&columns, "instances_profiles", &filter).await?;
    applied.sort_by_key(|row| row[2].parse::<i64>().ok());

    let columns = ["instances.id", "projects.name", "instances.name", "architecture", "type", "ephemeral"];
    let clauses = format!("JOIN projects ON projects.id = project_id WHERE {on_member}");
    for row in database.select(&columns, "instances", &clauses).await? {
        let [id, project, name, architecture, kind, ephemeral] = &row[..] else { continue };
        let is_listed =
            |i: &&mut Instance| i.location == member && project_of(i) == project && i.name == *name;
        let Some(instance) = instances.iter_mut().find(is_listed) else { continue };
        instance.architecture = name_of(architecture, &ARCHITECTURES);
        instance.kind = name_of(kind, &["container", "virtual-machine"]);
        instance.ephemeral = ephemeral != "0";
        let backup = |row: &Vec<String>| Backup { name: row[1].clone() };
        instance.backups = Some(backups.iter().filter(|row| row[0] == *id).map(backup).collect());
        let local = own.remove(id).unwrap_or_default();
        let inherited = applied.iter().filter(|row| row[0] == *id).filter_map(|row| profiles.get(&row[1]));
        for (config, devices) in inherited.chain([&local]) {
            instance.expanded_config.extend(config.clone());
            instance.expanded_devices.extend(devices.clone());
        }
        (instance.config, instance.devices) = local;
    }
    Ok(())
}

/// `owner` is `instance` or `profile`. The tables of both have the same layout.
async fn settings(
    database: Connection<'_>,
    owner: &str,
    [config, devices]: [&'static str; 2],
    condition: &str,
) -> Result<Settings, QueryError> {
    let (mut all, id) = (Settings::new(), format!("{owner}_id"));
    let clauses = format!("WHERE {condition} AND {KEY_FILTER}");
    for row in database.select(&[&id, "key", "value"], config, &clauses).await? {
        let Ok([id, key, value]) = <[String; 3]>::try_from(row) else { continue };
        all.entry(id).or_default().0.insert(key, value);
    }
    let clauses = format!("LEFT JOIN {devices}_config ON {owner}_device_id = {devices}.id WHERE {condition}");
    for row in database.select(&[&id, "name", "type", "key", "value"], devices, &clauses).await? {
        let Ok([id, name, kind, key, value]) = <[String; 5]>::try_from(row) else { continue };
        let device = all.entry(id).or_default().1.entry(name).or_default();
        device.insert("type".to_owned(), name_of(&kind, &DEVICE_TYPES));
        device.extend((!key.is_empty()).then_some((key, value)));
    }
    Ok(all)
}

/// An unknown code is returned as it is. It then matches no member and no known device, so the instance stays.
fn name_of(code: &str, names: &[&str]) -> String {
    code.parse().ok().and_then(|index: usize| names.get(index).copied()).unwrap_or(code).to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_sign_of_terraform_is_read() {
        assert!(super::KEY_FILTER.contains(&format!("OR key = '{}'", stead_core::instance::TERRAFORM)));
    }
}
