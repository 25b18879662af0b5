//! The interface through which a supervisor controls a running machine.

use crate::Absence;
use futures_util::future::LocalBoxFuture;
use tokio::sync::watch;

/// How a boot ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The guest powered off.
    PowerOff,
    /// The guest requested a reboot.
    Reboot,
    /// Any other exit, with its cause.
    Crashed(String),
}

/// The process that runs one boot of a machine.
pub(crate) trait Guest {
    /// Returns the process's PID on the host.
    fn pid(&self) -> i32;
    /// Waits for the guest to exit. This method is cancel-safe: if its future is dropped before it completes, it can be
    /// called again.
    fn exit(&mut self) -> LocalBoxFuture<'_, Exit>;
    /// Requests a graceful shutdown. This is called only once, so implementations must repeat the request if the guest
    /// could miss it.
    fn request_shutdown(&self);
    /// Stops the guest immediately.
    fn kill(&self);
    /// Returns a channel that reports why the guest is temporarily unavailable. Local guests run until they exit, so
    /// their channel never changes.
    fn absence(&self) -> watch::Receiver<Option<Absence>> {
        watch::channel(None).1
    }
}
