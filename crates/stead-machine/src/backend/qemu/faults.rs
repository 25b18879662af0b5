//! Injects faults into a running QEMU machine over QMP.

use super::{
    Qemu,
    devices::{self, node_ids},
    live::{connect, execute, update_drive},
    slots,
    template::TIMEOUT,
};
use crate::{
    MachineError,
    backend::fault_control::{Applied, FaultControl},
    machine::{Drive, Machine},
};
use serde_json::json;
use stead_os::qmp::{BlockdevAdd, BlockdevReopen, Cont, QmpError, Stop};

impl FaultControl for Qemu {
    fn pause<'a>(&self, vm: &'a Machine, is_paused: bool) -> Applied<'a> {
        Box::pin(async move {
            let qmp = connect(vm, TIMEOUT).await?;
            if is_paused { execute(&qmp, &Stop {}).await } else { execute(&qmp, &Cont {}).await }
        })
    }

    fn limit_disk<'a>(&self, vm: &'a Machine, disk: &'a Drive, iops: Option<u32>) -> Applied<'a> {
        Box::pin(async move { update_drive(&connect(vm, TIMEOUT).await?, &disk.with_iops(iops)).await })
    }

    /// Puts a `blkdebug` node between the disk's format and its file, or takes it out again.
    fn fail_disk<'a>(&self, vm: &'a Machine, disk: &'a Drive, fails: bool) -> Applied<'a> {
        Box::pin(async move {
            let qmp = connect(vm, TIMEOUT).await?;
            let ([file, ..], failing) = (node_ids(disk), format!("fail-{}", disk.serial));
            let mut format = devices::drive(disk, slots::machine_type(vm)).nodes.swap_remove(1);
            if fails {
                let errors = ["read_aio", "write_aio"].map(|event| json!({ "event": event, "errno": 5 }));
                let node = json!({ "driver": "blkdebug", "node-name": failing, "image": file, "inject-error": errors });
                match qmp.execute(&BlockdevAdd(node), TIMEOUT).await {
                    // An earlier fault has added the node. Otherwise the next command fails.
                    Ok(_) | Err(QmpError::Rejected { .. }) => format["file"] = failing.into(),
                    Err(e) => return Err(MachineError::backend(e)),
                }
            }
            execute(&qmp, &BlockdevReopen { options: vec![format] }).await
        })
    }
}
