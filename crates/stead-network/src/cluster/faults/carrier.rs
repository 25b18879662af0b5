//! Removes and restores the carrier of machines' interfaces. The link's impairment is what stops its frames.
//!
//! A veth loses its carrier when the host's end is down. A VM does not see the state of its tap, so its VMM must set
//! the state of the virtual NIC.

use super::schedule::{Schedule, VmNic};
use crate::{netlink, netns};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::BorrowedFd,
    time::Duration,
};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::qmp::{Qmp, QmpError, SetLink};

/// A VMM that does not respond delays the other faults by this long.
const QMP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(super) enum CarrierError {
    #[error(transparent)]
    Link(#[from] NetlinkError),
    #[error("cannot set the carrier of the VM's interface")]
    Qmp(#[from] QmpError),
    #[error("cannot start a thread")]
    Thread(#[from] io::Error),
}

/// The interfaces that may have no carrier, by device name.
#[derive(Debug)]
pub(super) struct Carriers(BTreeMap<String, Removed>);

#[derive(Debug)]
struct Removed {
    vm_nic: Option<VmNic>,
    /// The device's index when the carrier was removed. A machine that boots again has a new device with a carrier.
    index: Option<u32>,
}

impl Carriers {
    /// Starts with the interfaces that an earlier supervisor may have left without a carrier.
    pub(super) fn new(Schedule { vm_nics, cables, .. }: Schedule) -> Self {
        let ends = cables.into_iter().flat_map(|cable| cable.ends).map(|device| (device, None));
        let all = ends.chain(vm_nics.into_iter().map(|(device, nic)| (device, Some(nic))));
        Self(all.map(|(device, vm_nic)| (device, Removed { vm_nic, index: None })).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes a device's carrier, if its machine is running. Blocks.
    pub(super) fn remove(
        &mut self,
        ns: BorrowedFd<'_>,
        device: &str,
        vm_nic: Option<&VmNic>,
    ) -> Result<(), CarrierError> {
        let entry = self.0.entry(device.to_owned());
        let removed = entry.or_insert_with(|| Removed { vm_nic: vm_nic.cloned(), index: None });
        let index = index_of(ns, device)?;
        // A veth is set down every time, because reattaching it to a bridge brings it up.
        if index.is_some() && (vm_nic.is_none() || removed.index != index) {
            set(ns, device, vm_nic, false)?;
        }
        removed.index = index;
        Ok(())
    }

    /// Restores the carrier of all devices except those in `keep`, and returns the failures. Blocks.
    pub(super) fn restore_except(
        &mut self,
        ns: BorrowedFd<'_>,
        keep: &BTreeSet<String>,
    ) -> Vec<(String, CarrierError)> {
        let mut failures = Vec::new();
        self.0.retain(|device, removed| {
            if keep.contains(device) {
                return true;
            }
            removed.index = None;
            let restore = || match index_of(ns, device)? {
                Some(_) => set(ns, device, removed.vm_nic.as_ref(), true),
                None => Ok(()),
            };
            restore().map_err(|e| failures.push((device.clone(), e))).is_err()
        });
        failures
    }
}

fn index_of(ns: BorrowedFd<'_>, device: &str) -> Result<Option<u32>, NetlinkError> {
    netlink::with(Some(ns), async |links: Netlink| Ok(links.find(device).await?.map(|link| link.index)))
}

fn set(ns: BorrowedFd<'_>, device: &str, vm_nic: Option<&VmNic>, up: bool) -> Result<(), CarrierError> {
    let Some(VmNic { qmp_socket, id }) = vm_nic else {
        let set = async |links: Netlink| if up { links.up(device).await } else { links.down(device).await };
        return Ok(netlink::with(Some(ns), set)?);
    };
    let request = async || {
        let qmp = Qmp::connect(qmp_socket, QMP_TIMEOUT).await?;
        qmp.execute(&SetLink { name: id.clone(), up }, QMP_TIMEOUT).await.map(drop)
    };
    let run = || Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(request()));
    Ok(netns::on_thread(run)??)
}
