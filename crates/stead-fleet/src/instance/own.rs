//! Recognises the instance that this process runs in. Stopping it would kill the command halfway, with the instance
//! down and the cluster lock held.
//!
//! The evidence needs neither root nor the guest API. An instance's name alone proves nothing, because another cluster
//! may have an instance of the same name.

use super::{id_from_host_name, id_of, power, project_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};
use stead_incus::{Client, client::FileKind, types::Instance};
use stead_os::mountinfo;
use stead_placement::snapshot::InstanceId;

/// The reason to give for not stopping such an instance.
pub(crate) const REASON: &str = "this command is running inside it";

/// The engines mount a directory that is named after the container at one of these paths (`lxc.mount.auto` in
/// driver_lxc.go).
const SHARED_MOUNTS: [&str; 2] = ["/dev/.incus-mounts", "/dev/.lxd-mounts"];
/// LXC gives each container its own boot ID.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const MAX_BOOT_ID_BYTES: u64 = 64;

/// Returns the instances among `all` that this process runs in.
pub(crate) async fn find<'i>(
    client: &Client,
    all: impl IntoIterator<Item = &'i Instance>,
) -> BTreeSet<InstanceId> {
    let here = Surroundings::observe();
    let mut found = BTreeSet::new();
    for instance in all.into_iter().filter(|i| power::may_run(i)) {
        if here.has_hardware_of(instance)
            || here.has_name_of(instance) && !has_other_boot_id(client, instance).await
        {
            found.insert(id_of(instance));
        }
    }
    found
}

/// Returns whether this process runs in `instance`.
pub(crate) async fn is_own(client: &Client, instance: &Instance) -> bool {
    !find(client, [instance]).await.is_empty()
}

/// Returns the name of the container that this process runs in, for commands that cannot ask the engine.
pub(crate) fn container() -> Option<InstanceId> {
    Surroundings::observe().container
}

/// Returns true only if both boot IDs can be read and differ.
async fn has_other_boot_id(client: &Client, instance: &Instance) -> bool {
    let Some(own) = read_line(Path::new(BOOT_ID)) else { return false };
    let file = client.read_file(project_of(instance), &instance.name, BOOT_ID, MAX_BOOT_ID_BYTES).await;
    let Ok(FileKind::File(bytes)) = file.map(|file| file.kind) else { return false };
    !bytes.is_empty() && bytes.trim_ascii() != own.as_bytes()
}

/// What this process can see of the machine that it runs on.
#[derive(Debug, Default)]
struct Surroundings {
    /// The MAC address of each network interface, by name.
    interfaces: BTreeMap<String, String>,
    /// The SMBIOS UUID, which is a VM's `volatile.uuid`. Only root can read it.
    product_uuid: Option<String>,
    container: Option<InstanceId>,
}

impl Surroundings {
    fn observe() -> Self {
        let interface = |entry: fs::DirEntry| {
            Some((entry.file_name().into_string().ok()?, read_line(&entry.path().join("address"))?))
        };
        let mounts = mountinfo::read().unwrap_or_default();
        let shared = mounts.iter().find(|mount| SHARED_MOUNTS.iter().any(|at| mount.at == Path::new(at)));
        Self {
            interfaces: fs::read_dir("/sys/class/net")
                .into_iter()
                .flatten()
                .flatten()
                .filter_map(interface)
                .collect(),
            product_uuid: read_line(Path::new("/sys/class/dmi/id/product_uuid")),
            container: shared.and_then(|mount| mount.root.file_name()?.to_str()).map(id_from_host_name),
        }
    }

    fn has_hardware_of(&self, instance: &Instance) -> bool {
        let has_uuid = instance.kind == "virtual-machine"
            && (self.product_uuid.as_ref().zip(super::uuid_of(instance)))
                .is_some_and(|(own, its)| own.eq_ignore_ascii_case(&its));
        has_uuid || instance.expanded_devices.keys().any(|device| self.has_nic(instance, device))
    }

    fn has_nic(&self, instance: &Instance, device: &str) -> bool {
        let volatile = |key: &str| instance.config.get(&format!("volatile.{device}.{key}"));
        let Some(address) = instance.expanded_devices[device].get("hwaddr").or_else(|| volatile("hwaddr"))
        else {
            return false;
        };
        // On its host, a VM's macvtap interface has the VM's address too.
        let host_side = volatile("host_name");
        self.interfaces.iter().any(|(name, own)| own.eq_ignore_ascii_case(address) && Some(name) != host_side)
    }

    fn has_name_of(&self, instance: &Instance) -> bool {
        instance.kind != "virtual-machine"
            && self.container.as_ref().is_some_and(|own| *own == id_of(instance))
    }
}

fn read_line(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(kind: &str, config: &[(&str, &str)]) -> Instance {
        Instance {
            name: "admin".into(),
            kind: kind.into(),
            config: config.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            expanded_devices: [("eth0".into(), [("type".into(), "nic".into())].into())].into(),
            ..Instance::default()
        }
    }

    #[test]
    fn a_guest_has_the_address_of_its_nic_but_its_host_does_not_count() {
        let with = |name: &str| Surroundings {
            interfaces: [(name.to_owned(), "00:16:3e:00:00:0a".to_owned())].into(),
            ..Surroundings::default()
        };
        let nic = [("volatile.eth0.hwaddr", "00:16:3E:00:00:0A"), ("volatile.eth0.host_name", "mac1234")];
        let mut vm = instance("virtual-machine", &nic);
        assert!(with("enp5s0").has_hardware_of(&vm));
        assert!(!with("mac1234").has_hardware_of(&vm));
        vm.expanded_devices.get_mut("eth0").unwrap().insert("hwaddr".into(), "02:00:00:00:00:01".into());
        assert!(!with("enp5s0").has_hardware_of(&vm));
    }

    #[test]
    fn only_a_vm_has_its_uuid_in_smbios() {
        let here = Surroundings { product_uuid: Some("5eed".into()), ..Surroundings::default() };
        assert!(here.has_hardware_of(&instance("virtual-machine", &[("volatile.uuid", "5EED")])));
        assert!(!here.has_hardware_of(&instance("virtual-machine", &[("volatile.uuid", "07")])));
        assert!(!here.has_hardware_of(&instance("container", &[("volatile.uuid", "5eed")])));
        assert!(!Surroundings::default().has_hardware_of(&instance("virtual-machine", &[])));
    }

    #[test]
    fn a_container_name_includes_its_project() {
        let named =
            |name: &str| Surroundings { container: Some(id_from_host_name(name)), ..Surroundings::default() };
        let default = instance("container", &[]);
        let other = Instance { project: "ops_eu".into(), ..default.clone() };
        assert!(named("admin").has_name_of(&default) && !named("admin").has_name_of(&other));
        assert!(named("ops_eu_admin").has_name_of(&other) && !named("ops_eu_admin").has_name_of(&default));
    }
}
