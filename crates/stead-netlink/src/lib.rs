//! Reads and changes the links, addresses, routes and neighbours of a network namespace, on a host or on a node.
//!
//! Callers decide what should exist. No type of `rtnetlink` leaves this crate.

mod address;
mod bridge;
mod link;
mod neighbour;
mod route;
mod virtual_link;

pub use address::Address;
pub use link::Link;
pub use route::KernelRoute;
pub use virtual_link::{Drivers, Tunnel, VethPeer};

use futures_util::{Stream, TryStreamExt};
use rustix::io::Errno;
use std::{error::Error, io};

/// A failed netlink request.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {subject}")]
pub struct NetlinkError {
    operation: &'static str,
    subject: String,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

/// How often a list is requested before the changes that interrupt it count as an error.
const DUMP_ATTEMPTS: usize = 100;

type Result<T> = std::result::Result<T, NetlinkError>;

impl NetlinkError {
    pub fn no_socket(source: io::Error) -> Self {
        failed("open", "a netlink socket")(source)
    }

    pub fn no_link(name: &str) -> Self {
        failed("find interface", name)("it does not exist")
    }
}

impl From<NetlinkError> for io::Error {
    fn from(error: NetlinkError) -> Self {
        Self::other(error)
    }
}

/// A connection to one network namespace. A background task drives it.
#[derive(Debug, Clone)]
pub struct Netlink(rtnetlink::Handle);

impl Netlink {
    /// Connects to the namespace of this thread, on the current tokio runtime.
    pub fn open() -> Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetlinkError::no_socket)?;
        tokio::spawn(connection);
        Ok(Self(handle))
    }
}

fn failed<E: Into<Box<dyn Error + Send + Sync>>>(
    operation: &'static str,
    subject: impl ToString,
) -> impl FnOnce(E) -> NetlinkError {
    move |source| NetlinkError { operation, subject: subject.to_string(), source: source.into() }
}

/// Reads a whole list. The kernel interrupts a list that changes while it is read, as on a host that is starting nodes.
async fn dump<T, S>(request: impl Fn() -> S) -> std::result::Result<Vec<T>, rtnetlink::Error>
where
    S: Stream<Item = std::result::Result<T, rtnetlink::Error>>,
{
    for _ in 1..DUMP_ATTEMPTS {
        match request().try_collect().await {
            Err(rtnetlink::Error::IncompleteDump) => {}
            result => return result,
        }
    }
    request().try_collect().await
}

fn is(error: &rtnetlink::Error, errno: Errno) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.code == -errno.raw_os_error())
}

/// Turns the error that means that nothing was left to do into a success.
fn unless(errno: Errno) -> impl FnOnce(rtnetlink::Error) -> std::result::Result<(), rtnetlink::Error> {
    move |error| if is(&error, errno) { Ok(()) } else { Err(error) }
}
