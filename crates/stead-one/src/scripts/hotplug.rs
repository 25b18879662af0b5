//! Implements hotplug of disks and NICs.

use super::{Job, ParseResult, ScriptArgs, ScriptError, hotplug_action, no_output, vlans};
use crate::{
    disks::{is_mounted, require_idle},
    document::{Disk, Nic, Vm},
    engine::{EngineError, Status, stored_document},
    ids::DiskId,
    instance,
    instance::{DOCUMENT_KEY, Facts, PRIVILEGED_KEY, is_nic},
    policy,
};
use stead_core::instance::is_true;
use stead_incus::{Dialect, types::Config};

/// Parses the arguments of `attach_disk`, which attaches the disk marked ATTACH=YES in the document.
pub(super) fn attach_disk(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, (), async |job, ()| {
        let (vm, document) = job.document()?;
        job.attach_disk(&vm, &document).await.map(no_output)
    })
}

/// Parses the arguments of `detach_disk`, which detaches the disk marked ATTACH=YES in the document.
pub(super) fn detach_disk(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, (), async |job, ()| {
        let (vm, _) = job.document()?;
        job.detach_disk(&vm).await.map(no_output)
    })
}

/// Parses the arguments of `attach_nic`, which attaches the NIC with the given MAC address. If the NIC is
/// already attached, the script updates its rate limits.
pub(super) fn attach_nic(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, args.text(1).to_owned(), async |job, mac| {
        let (vm, document) = job.document()?;
        job.attach_nic(&vm, &document, &mac).await.map(no_output)
    })
}

/// Parses the arguments of `detach_nic`, which detaches the NIC with the given MAC address.
pub(super) fn detach_nic(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, args.text(1).to_owned(), async |job, mac| {
        let (vm, _) = job.document()?;
        job.detach_nic(&vm, &mac).await.map(no_output)
    })
}

impl Job<'_, '_> {
    fn hotplug_disk<'v>(&self, vm: &'v Vm, action: &'static str) -> Result<&'v Disk, ScriptError> {
        if vm.is_imported() {
            return Err(ScriptError::Imported { action, name: self.name.clone() });
        }
        vm.disks.iter().find(|d| d.attach).ok_or_else(|| ScriptError::NoDevice("disk with ATTACH=YES".into()))
    }

    pub(super) async fn attach_disk(&mut self, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let disk = self.hotplug_disk(vm, "attaching a disk")?;
        if disk.is_swap() {
            self.log.info(format_args!("skipping swap disk {}: containers cannot use swap disks", disk.id));
            return Ok(());
        }
        let instance = self.instance().await?;
        let at = self.paths.mountpoint(&self.name, disk.id);
        if instance.devices.contains_key(&instance::disk_name(disk.id)) && is_mounted(&at) {
            // Do not remount the disk. The instance would lose it, because the engine propagates a mount only when a
            // device is added.
            self.log.info(format_args!("disk {} is already attached", disk.id));
            return Ok(());
        }
        self.rc.allow.require(policy::needed_by_disk(vm, disk))?;
        let privileged = is_true(instance.setting(PRIVILEGED_KEY));
        let mut mapper = self.mapper()?;
        let mapped = mapper.map(vm, disk, &at)?;
        // The guest would write the files of the other partitions to the root partition, where the next start hides them.
        if !mapped.submounts.is_empty() && !disk.readonly {
            mapper.unmap(disk.id)?;
            return Err(ScriptError::PartitionedHotplug(disk.id));
        }
        let mut facts = Facts::default();
        facts.mountpoints.insert(disk.id, at);
        facts.record_mapped(disk.id, &mapped, self.engine.supports_shift);
        // LXD 5.0 cannot hotplug nested idmapped mounts, and after a failed attempt it cannot attach the disk at all.
        let top_mount_only =
            self.engine.client.dialect() == Dialect::Lxd && Status::of(&instance) == Status::Running;
        if top_mount_only {
            facts.nested.remove(&disk.id);
        }
        let mut device = instance::disk_device(disk, &facts, privileged).unwrap_or_default();
        // Update the stored document, which the next start reads to find the disks.
        let encoded = instance::encode(document);
        if !self.engine.supports_shift {
            self.chown_disk(disk.id).await?;
        }
        let mut attached = self.add_disk_device(disk.id, &device, &encoded).await;
        self.log_warnings(&mut mapper);
        if let Err(error) = &attached
            && error.is_shift_refused()
        {
            self.log.debug(error);
            self.chown_disk(disk.id).await?;
            device.remove("shift");
            attached = self.add_disk_device(disk.id, &device, &encoded).await;
        }
        if let Err(error) = attached {
            mapper.unmap(disk.id)?;
            return Err(error.into());
        }
        // The engines hotplug only the top-level filesystem and not its submounts, even with `recursive`.
        if !mapped.submounts.is_empty() {
            self.log.info(format_args!(
                "disk {}: its other partitions will appear in the instance after the next {}",
                disk.id,
                if top_mount_only { "deploy" } else { "start" },
            ));
        }
        Ok(())
    }

    async fn add_disk_device(&self, disk: DiskId, device: &Config, encoded: &str) -> Result<(), EngineError> {
        let name = instance::disk_name(disk);
        self.engine
            .change(&self.name, |config, devices| {
                devices.insert(name.clone(), device.clone());
                config.insert(DOCUMENT_KEY.to_owned(), encoded.to_owned());
            })
            .await
    }

    pub(super) async fn detach_disk(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        let disk = self.hotplug_disk(vm, "detaching a disk")?;
        let name = instance::disk_name(disk.id);
        let at = self.paths.mountpoint(&self.name, disk.id);
        require_idle(&at)?;
        let instance = self.instance().await?;
        let without = stored_document(&instance, &self.name)?
            .and_then(|(_, text)| remove_device(&text, "DISK", "DISK_ID", &disk.id.to_string()));
        self.engine
            .change(&self.name, |config, devices| {
                devices.remove(&name);
                if let Some(text) = &without {
                    config.insert(DOCUMENT_KEY.to_owned(), instance::encode(text));
                }
            })
            .await?;
        // Check again, because a process may have opened a file in the meantime. Rerunning the script later finishes
        // the detach.
        require_idle(&at)?;
        self.mapper()?.unmap(disk.id)?;
        Ok(())
    }

    pub(super) async fn attach_nic(&mut self, vm: &Vm, document: &str, mac: &str) -> Result<(), ScriptError> {
        let nic = find_nic(vm, mac)?;
        let mut device = instance::nic_device(nic)?;
        let instance = self.instance().await?;
        let attached = instance.devices.get(&nic.name()).filter(|attached| is_nic(attached));
        if attached.is_some_and(|attached| attached.get("hwaddr") == device.get("hwaddr")) {
            self.update_rate_limits(nic, &device).await?;
            return self.add_ovs_port(nic);
        }
        self.rc.allow.require(policy::needed_by_nic(vm.id, nic))?;
        if attached.is_none() {
            self.remove_stale_interfaces(vm, [nic]);
        }
        // The driver does not restore the VLANs of an imported instance.
        if !vm.is_imported() {
            vlans::exclude_default_vlan(&self.context.sys, &mut device);
        }
        // Update the stored document, which determines the ports to remove when the instance stops.
        let encoded = (!vm.is_imported()).then(|| instance::encode(document));
        self.engine
            .change(&self.name, |config, devices| {
                devices.insert(nic.name(), device.clone());
                config.extend(encoded.iter().map(|encoded| (DOCUMENT_KEY.to_owned(), encoded.clone())));
            })
            .await?;
        if Status::of(&instance) != Status::Stopped {
            self.join_default_vlan(nic)?;
        }
        self.add_ovs_port(nic)
    }

    /// Copies the rate limits of `wanted` to an attached NIC. For any other change, the engine would recreate the interface
    /// without OpenNebula's VLANs.
    async fn update_rate_limits(&self, nic: &Nic, wanted: &Config) -> Result<(), EngineError> {
        let is_limit = |key: &String| key.starts_with("limits.");
        self.engine
            .change(&self.name, |_, devices| {
                if let Some(device) = devices.get_mut(&nic.name()) {
                    device.retain(|key, _| !is_limit(key));
                    device.extend(wanted.clone().into_iter().filter(|(key, _)| is_limit(key)));
                }
            })
            .await
    }

    pub(super) async fn detach_nic(&mut self, vm: &Vm, mac: &str) -> Result<(), ScriptError> {
        let mac = crate::document::parse_mac_address(mac)?;
        let instance = self.instance().await?;
        // The TARGET of a NIC that was never attached may name a port of the host or of another VM.
        let is_own = |nic: &&Nic| {
            policy::needed_by_nic(vm.id, nic).is_none()
                || instance.devices.values().any(|device| device.get("host_name") == nic.target.as_ref())
        };
        let nic = find_nic(vm, &mac).ok().filter(is_own);
        let without = stored_document(&instance, &self.name)?
            .zip(nic)
            .and_then(|((_, text), nic)| remove_device(&text, "NIC", "NIC_ID", &nic.id.to_string()));
        let is_detached = |device: &Config| {
            is_nic(device) && device.get("hwaddr").is_some_and(|m| m.eq_ignore_ascii_case(&mac))
        };
        // If the instance is attached to a profile, the profile's NIC of that name would take over.
        let must_mask = !vm.is_imported() && !instance.profiles.is_empty();
        self.engine
            .change(&self.name, |config, devices| {
                for device in devices.values_mut().filter(|device| must_mask && is_detached(device)) {
                    *device = Config::from([("type".to_owned(), "none".to_owned())]);
                }
                devices.retain(|_, device| !is_detached(device));
                if let Some(text) = &without {
                    config.insert(DOCUMENT_KEY.to_owned(), instance::encode(text));
                }
            })
            .await?;
        if let Some(nic) = nic {
            self.remove_ovs_port(nic);
            if let Some(port) = &nic.target {
                let _ = std::fs::remove_file(self.vlan_records().join(port));
            }
        }
        Ok(())
    }
}

fn find_nic<'v>(vm: &'v Vm, mac: &str) -> Result<&'v Nic, ScriptError> {
    let found = vm.nics.iter().find(|n| n.mac.as_ref().is_some_and(|m| m.eq_ignore_ascii_case(mac)));
    found.ok_or_else(|| ScriptError::NoDevice(format!("NIC with MAC address {mac:.40}")))
}

/// Returns the document's XML with one device removed, or `None` if the document does not contain that device.
fn remove_device(document: &str, device: &str, number: &str, id: &str) -> Option<String> {
    let tree = roxmltree::Document::parse(document).ok()?;
    let has_id = |c: roxmltree::Node<'_, '_>| c.has_tag_name(number) && c.text().map(str::trim) == Some(id);
    let node = tree.descendants().find(|n| n.has_tag_name(device) && n.children().any(has_id))?;
    let range = node.range();
    Some(format!("{}{}", &document[..range.start], &document[range.end..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_removed_from_documents() {
        let text = "<VM><ID>7</ID><TEMPLATE><NIC><NIC_ID>1</NIC_ID></NIC><DISK><DISK_ID><![CDATA[0]]></DISK_ID></DISK><DISK><A>é</A><DISK_ID>1</DISK_ID></DISK></TEMPLATE></VM>";
        let without = remove_device(text, "DISK", "DISK_ID", "1").unwrap();
        assert_eq!(
            without,
            "<VM><ID>7</ID><TEMPLATE><NIC><NIC_ID>1</NIC_ID></NIC><DISK><DISK_ID><![CDATA[0]]></DISK_ID></DISK></TEMPLATE></VM>"
        );
        assert_eq!(remove_device(&without, "DISK", "DISK_ID", "1"), None);
        let without = remove_device(&without, "NIC", "NIC_ID", "1").unwrap();
        assert!(!without.contains("NIC") && crate::document::read(&without).is_ok());
    }
}
