//! Copies a profile's settings and devices into an instance.
//!
//! The instance is not attached to the profile. The engine would give it every NIC that the profile has or gets later, and
//! OpenNebula's security groups do not apply to such a NIC.

use stead_incus::types::{Config, Devices, Profile};

/// Returns true if the device connects an instance to a network.
pub fn is_nic(device: &Config) -> bool {
    device.get("type").is_some_and(|kind| kind == "nic" || kind == "infiniband")
}

fn is_root_disk(device: &Config) -> bool {
    device.get("type").is_some_and(|kind| kind == "disk")
        && device.get("path").is_some_and(|path| path == "/")
}

/// Adds the settings and devices that the instance does not have yet, except for NICs and the root disk.
pub(super) fn inherit(profile: &Profile, config: &mut Config, devices: &mut Devices) {
    for (key, value) in &profile.config {
        config.entry(key.clone()).or_insert_with(|| value.clone());
    }
    for (name, device) in
        profile.devices.iter().filter(|(_, device)| !is_nic(device) && !is_root_disk(device))
    {
        devices.entry(name.clone()).or_insert_with(|| device.clone());
    }
}
