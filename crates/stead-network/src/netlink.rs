//! Lets blocking code use netlink in any network namespace.

use crate::netns;
use rustix::thread::UnshareFlags;
use std::os::fd::BorrowedFd;
use stead_netlink::{Drivers, Netlink, NetlinkError};
use stead_supervisor::sys;

/// Runs `work` on a dedicated thread with a netlink connection to `ns`, or to the caller's namespace if `ns` is `None`.
pub fn with<T: Send>(
    ns: Option<BorrowedFd<'_>>,
    work: impl AsyncFnOnce(Netlink) -> Result<T, NetlinkError> + Send,
) -> Result<T, NetlinkError> {
    let result = netns::on_thread(|| {
        if let Some(ns) = ns {
            netns::enter(ns)?;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
        Ok(runtime.block_on(async { work(Netlink::open()?).await }))
    });
    result.map_err(NetlinkError::no_socket)?
}

/// Tests which interface types the host's kernel supports, using a temporary namespace. Blocks.
pub fn drivers() -> Result<Drivers, NetlinkError> {
    let tried = netns::on_thread(|| {
        sys::unshare_thread(UnshareFlags::NEWNET)?;
        Ok(with(None, async |links: Netlink| links.drivers().await))
    });
    tried.map_err(NetlinkError::no_socket)?
}
