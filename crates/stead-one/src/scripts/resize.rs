//! Implements `resize` (CPU and memory) and `resize_disk` for a running instance.

use super::{Job, ParseResult, ScriptArgs, ScriptError, hotplug_action, local_action, no_output};
use crate::{
    document::Vm,
    engine::{root_pool, stored_document},
    ids::{DiskId, IdError},
    instance, policy,
};
use stead_incus::types::Config;

/// Parses the arguments of `resize`. The new CPU, VCPU and MEMORY values are in the document.
pub(super) fn resize(args: &ScriptArgs<'_>) -> ParseResult {
    hotplug_action(args.instance(0)?, (), async |job, ()| {
        let (vm, _) = job.document()?;
        job.resize(&vm).await.map(no_output)
    })
}

/// Parses the arguments of `resize_disk`. The new size is in MiB.
pub(super) fn resize_disk(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, (args.parse(1)?, size(args.text(2))?), async |job, (disk, size_mib)| {
        job.resize_disk(disk, size_mib).await.map(no_output)
    })
}

fn size(text: &str) -> Result<u64, IdError> {
    // The size in bytes must fit in a signed 64-bit file offset.
    let size = text.parse().ok().filter(|size_mib| *size_mib < 1 << 43);
    size.ok_or_else(|| IdError::new("disk size", text, "a number of megabytes"))
}

impl Job<'_, '_> {
    pub(super) async fn resize(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        let mut config = Config::new();
        instance::apply_limits(vm, &mut config);
        // RAW overrides the template here too, as it does at deploy time.
        let mut overrides = instance::template_settings(vm)?;
        overrides.retain(|key, _| config.contains_key(key));
        self.rc.allow.require(policy::needed_by_settings(&overrides))?;
        config.extend(overrides);
        self.engine.patch(&self.name, &config).await?;
        Ok(())
    }

    pub(super) async fn resize_disk(&mut self, disk: DiskId, size_mib: u64) -> Result<(), ScriptError> {
        let instance = self.instance().await?;
        let Some((vm, _)) = stored_document(&instance, &self.name)?.filter(|(vm, _)| !vm.is_imported())
        else {
            return Err(ScriptError::Imported { action: "growing a disk", name: self.name.clone() });
        };
        let pool = root_pool(&instance).unwrap_or("default");
        let Some(disk) = vm.disk(disk) else {
            return Err(ScriptError::NoDevice(format!("disk {disk}")));
        };
        let at = self.mountpoint(&vm, disk.id, pool);
        self.mapper()?.grow(disk, &at, size_mib).await?;
        Ok(())
    }
}
