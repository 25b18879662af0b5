//! Finds what a running VM has that a deploy would not give it, for `stead one check`.
//!
//! An earlier release or OpenNebula's own driver may have deployed the VM, or lxdrc may have changed since. Such a VM keeps
//! running. The stored document is not enough to judge it, because a hotplug replaces that with the current template.

use crate::{
    document::Vm,
    engine::stored_document,
    instance::{DEFAULT_PROFILE, NESTING_KEY, PRIVILEGED_KEY, is_driver_setting, is_nic, template_settings},
    policy,
    policy::{Allowed, Permission, STEAD_PREFIX},
};
use stead_incus::types::{Config, Instance, Profile};

/// Describes each difference between a VM's instance and what the host allows and OpenNebula has assigned.
pub(crate) fn findings(instance: &Instance, profiles: &[Profile], allowed: &Allowed) -> Vec<String> {
    let stored = instance.name.parse().ok().and_then(|name| stored_document(instance, &name).ok().flatten());
    let Some((vm, _)) = stored else { return vec!["its stored VM document is invalid".to_owned()] };
    let mut found = Vec::new();
    if let Err(missing) = allowed.require(permissions(instance, &vm, profiles)) {
        found.push(format!("lxdrc does not allow {}", missing.list()));
    }
    for (name, device) in instance.expanded_devices.iter().filter(|(_, device)| is_nic(device)) {
        match vm.nics.iter().find(|nic| nic.name() == *name && instance.devices.contains_key(name)) {
            None => found.push(format!("OpenNebula did not give it the NIC {name}")),
            Some(nic) if nic.open_vswitch && nic.target.is_some() && device.contains_key("parent") => {
                found.push(format!("{name} loses its Open vSwitch VLAN and filters at a reboot"));
            }
            Some(_) => {}
        }
    }
    if !has_assigned_cpus(instance, &vm) {
        found.push("its number of CPUs is not limited to VCPU".to_owned());
    }
    found
}

/// The number is not compared with VCPU, because a resize does not update the stored document.
fn has_assigned_cpus(instance: &Instance, vm: &Vm) -> bool {
    let may_list =
        !vm.pinned_cpus.is_empty() || template_settings(vm).is_ok_and(|raw| raw.contains_key("limits.cpu"));
    instance.config.get("limits.cpu").is_some_and(|cpus| may_list || cpus.parse::<u64>().is_ok())
}

/// Returns the permissions that the instance uses, and those that its document requests.
fn permissions(instance: &Instance, vm: &Vm, profiles: &[Profile]) -> Vec<Permission> {
    let name = vm.profile.as_deref().unwrap_or(DEFAULT_PROFILE);
    let profile = profiles.iter().find(|profile| profile.name == name);
    let is_from_template = |key: &str, value: &String| {
        let is_from_profile = profile.is_some_and(|profile| profile.config.get(key) == Some(value));
        let is_from_stead = is_driver_setting(key, value) || key.starts_with(STEAD_PREFIX);
        [PRIVILEGED_KEY, NESTING_KEY].contains(&key) || !(is_from_profile || is_from_stead)
    };
    let mut settings: Config = instance.config.clone();
    settings.retain(|key, value| is_from_template(key, value));

    let mut used = policy::needed_by(vm).unwrap_or_default();
    used.extend(policy::needed_by_settings(&settings));
    used.extend(instance.profiles.iter().cloned().map(Permission::Profile));
    used
}
