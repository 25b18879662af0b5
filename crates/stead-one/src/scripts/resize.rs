//! `resize` (CPU and memory) and `resize_disk` of a running instance.

use super::{Job, Parsed, ScriptError, Words, nothing, on};
use crate::{
    document::Vm,
    engine::{kept_document, root_pool},
    ids::{DiskId, IdError},
    instance, raw,
};
use stead_incus::types::Config;

/// `resize`: CPU, VCPU and MEMORY are in the document.
pub(super) fn resize(words: &Words<'_>) -> Parsed {
    on(words.instance(0)?, (), async |job, ()| {
        let (vm, _) = job.document()?;
        job.resize(&vm).await.map(nothing)
    })
}

/// `resize_disk`, to a size in MiB.
pub(super) fn resize_disk(words: &Words<'_>) -> Parsed {
    on(words.instance(0)?, (words.read(1)?, size(words.text(2))?), async |job, (disk, size_mib)| {
        job.resize_disk(disk, size_mib).await.map(nothing)
    })
}

fn size(text: &str) -> Result<u64, IdError> {
    // The size in bytes must fit a file offset.
    let size = text.parse().ok().filter(|size_mib| *size_mib < 1 << 43);
    size.ok_or_else(|| IdError::new("the disk's size", text, "a number of megabytes"))
}

impl Job<'_, '_> {
    pub(super) async fn resize(&mut self, vm: &Vm) -> Result<(), ScriptError> {
        let mut config = Config::new();
        instance::limits(vm, &mut config);
        // RAW still overrides the template.
        if let Some(raw) = &vm.raw {
            for (key, value) in raw::parse(raw).map_err(instance::InstanceError::from)? {
                if let Some(limit) = config.get_mut(&key) {
                    *limit = value;
                }
            }
        }
        self.engine.patch(&self.name, &config).await?;
        Ok(())
    }

    pub(super) async fn resize_disk(&mut self, disk: DiskId, size_mib: u64) -> Result<(), ScriptError> {
        let instance = self.instance().await?;
        let Some((vm, _)) = kept_document(&instance, &self.name)?.filter(|(vm, _)| !vm.is_imported()) else {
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
