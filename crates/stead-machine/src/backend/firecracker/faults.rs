//! Injects faults into a running Firecracker machine through its API.

use super::{Firecracker, api::Request, live::send};
use crate::{
    backend::{
        driver::{ChangedDevices, LiveControl},
        fault_control::{Applied, FaultControl},
    },
    machine::{Drive, Machine},
};

impl FaultControl for Firecracker {
    fn pause<'a>(&self, vm: &'a Machine, is_paused: bool) -> Applied<'a> {
        let request = if is_paused { Request::pause() } else { Request::resume() };
        Box::pin(async move { send(&vm.dir, &[request]).await })
    }

    fn limit_disk<'a>(&self, vm: &'a Machine, disk: &'a Drive, iops: Option<u32>) -> Applied<'a> {
        Box::pin(async move {
            let (mut limited, mut changed) = (vm.clone(), ChangedDevices::default());
            for (at, drive) in
                limited.drives.iter_mut().enumerate().filter(|(_, drive)| drive.serial == disk.serial)
            {
                *drive = disk.with_iops(iops);
                changed.drives.push(at);
            }
            Firecracker.adjust(&limited, &changed).await
        })
    }
}
