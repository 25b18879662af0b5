//! Implements `prereconfigure` and `reconfigure`, which detach the context disk before OpenNebula regenerates it and
//! attach it again afterwards.

use super::{Job, ParseResult, ScriptArgs, ScriptError, hotplug_action, no_output};
use crate::{
    disks::Mapper,
    document::{Disk, DiskKind, DiskLimits, Grow, Role, Vm},
    engine::{PROJECT, stored_document},
    ids::DiskId,
    instance,
    instance::DOCUMENT_KEY,
};
use serde_json::json;
use stead_incus::Request;

/// The command that makes OpenNebula's context package in the guest apply the new context.
const RECONFIGURE: [&str; 3] = ["service", "one-context-reconfigure", "restart"];

/// Parses the arguments of `prereconfigure`.
pub(super) fn prereconfigure(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, (), async |job, ()| job.detach_context().await.map(no_output))
}

/// Parses the arguments of `reconfigure`. An empty path means that the VM has no context, and the script does nothing.
pub(super) fn reconfigure(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, !args.text(2).is_empty(), async |job, present| {
        if present {
            let (vm, document) = job.document()?;
            job.attach_context(&vm, &document).await?;
        }
        Ok(String::new())
    })
}

impl Job<'_, '_> {
    /// Mounts the context disk read-only on the host.
    pub(super) fn map_context(
        &self,
        vm: &Vm,
        id: DiskId,
        mapper: &mut Mapper<'_>,
    ) -> Result<(), ScriptError> {
        let disk = Disk {
            id,
            kind: DiskKind::File,
            role: Role::Image,
            format: Some(crate::document::ImageFormat::Raw),
            target: None,
            readonly: true,
            cache: None,
            filesystem: None,
            grow: Grow::No,
            size_mib: None,
            datastore: None,
            image: None,
            limits: DiskLimits::default(),
            attach: false,
        };
        mapper.map(vm, &disk, &self.paths.mountpoint(&self.name, id))?;
        Ok(())
    }

    pub(super) async fn detach_context(&mut self) -> Result<(), ScriptError> {
        let instance = self.instance().await?;
        if !instance.devices.contains_key("context") {
            return Ok(());
        }
        self.engine
            .change(&self.name, |_, devices| {
                devices.remove("context");
            })
            .await?;
        // Use the stored document to find the mounted disk. The document passed to this call may already describe a new
        // context.
        if let Some(id) =
            stored_document(&instance, &self.name)?.and_then(|(vm, _)| vm.context).map(|c| c.disk)
        {
            self.mapper()?.unmap(id)?;
        }
        Ok(())
    }

    pub(super) async fn attach_context(&mut self, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let Some(context) = &vm.context else { return Ok(()) };
        let mut mapper = self.mapper()?;
        self.map_context(vm, context.disk, &mut mapper)?;
        let device = instance::context_device(&self.paths.mountpoint(&self.name, context.disk));
        // Update the stored document too, because the previous document may have had no context.
        let kept = instance::encode(document);
        let changed = self
            .engine
            .change(&self.name, |config, devices| {
                devices.insert("context".to_owned(), device.clone());
                config.insert(DOCUMENT_KEY.to_owned(), kept.clone());
            })
            .await;
        if let Err(error) = changed {
            mapper.unmap(context.disk)?;
            return Err(error.into());
        }
        // Do not wait for the command. It fails in guests that do not have the context package.
        let exec = Request::post(
            format!("/1.0/instances/{}/exec", self.name),
            &json!({
                "command": RECONFIGURE, "wait-for-websocket": false, "record-output": false,
                "interactive": false,
            }),
        );
        if let Err(error) = self.engine.client.begin(&exec.query("project", PROJECT)).await {
            self.log.info(format_args!("cannot trigger reconfiguration in the guest: {error}"));
        }
        Ok(())
    }
}
