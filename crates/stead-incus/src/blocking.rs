//! A blocking wrapper around the async client. It runs its own runtime on the calling thread.
//!
//! ```no_run
//! use stead_incus::{Dialect, Endpoint, blocking::Client};
//! # fn main() -> Result<(), stead_incus::Error> {
//! let client = Client::new(Dialect::Incus, Endpoint::Unix("/var/lib/incus/unix.socket".into()))?;
//! for member in client.block(async |c| c.members().await)? {
//!     println!("{} {}", member.server_name, member.status);
//! }
//! # Ok(())
//! # }
//! ```

use crate::{Dialect, Endpoint, Error, Request, types::OperationStatus};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// A blocking client. Connections are reused across calls.
#[derive(Debug)]
pub struct Client {
    // Declared before the runtime so that it is dropped first. Its connections need the runtime to close.
    client: crate::Client,
    runtime: Runtime,
}

impl Client {
    /// Blocking version of [`crate::Client::new`].
    ///
    /// # Errors
    /// Fails if the identity is invalid or the runtime cannot be started.
    pub fn new(dialect: Dialect, endpoint: Endpoint) -> Result<Self, Error> {
        Ok(Self { runtime: runtime()?, client: crate::Client::new(dialect, endpoint)? })
    }
    /// Blocking version of [`crate::Client::discover`].
    pub fn discover(endpoint: Endpoint) -> Result<Self, Error> {
        let runtime = runtime()?;
        let client = runtime.block_on(crate::Client::discover(endpoint))?;
        Ok(Self { runtime, client })
    }
    /// Runs an async closure with the underlying client, and blocks until it completes.
    pub fn block<T>(&self, work: impl AsyncFnOnce(&crate::Client) -> T) -> T {
        self.runtime.block_on(work(&self.client))
    }
    /// Blocking version of [`crate::Client::fetch`].
    pub fn fetch<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Error> {
        self.block(async |c| c.fetch(request).await)
    }
    /// Blocking version of [`crate::Client::run`].
    pub fn run(&self, request: &Request, timeout: Duration) -> Result<Option<OperationStatus>, Error> {
        self.block(async |c| c.run(request, timeout).await)
    }
}

fn runtime() -> Result<Runtime, Error> {
    Builder::new_current_thread().enable_all().build().map_err(|source| Error::Runtime { source })
}
