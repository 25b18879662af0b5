//! A typed client for the Incus and LXD REST API. It talks to a single server, or to a cluster through one of its
//! members.
//!
//! Requests are plain values ([`Request`], built by the functions in [`requests`]) that are sent over a Unix socket or
//! over HTTPS with a pinned certificate. The crate also handles background operations, events, commands in instances,
//! copies between servers, tokens and [`quorum`] checks. [`Dialect`] and [`Feature`] describe the differences between
//! the engines. Deciding which requests to send is left to callers such as `stead-node` and `stead-fleet`.
//!
//! ```no_run
//! use std::time::Duration;
//! use stead_incus::{
//!     Client, Endpoint,
//!     requests::instances::{Move, NewInstance, StateAction},
//! };
//! # async fn example() -> Result<(), stead_incus::Error> {
//! let client = Client::discover(Endpoint::Unix("/var/lib/incus/unix.socket".into())).await?;
//! client.create_instance("default", Some("node1"), &NewInstance::from_image("web", "debian-12")).await?;
//! client.move_instance("default", "web", &Move::to("node2")).await?;
//! client.set_instance_state("default", "web", StateAction::Start, Duration::from_secs(30)).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The client provides these guarantees:
//! - A `PUT` requires the [`ETag`] of the version that it replaces. If the object has been modified since, the request
//!   fails with [`Error::Changed`].
//! - A request lists its required features ([`Request::needed`]) and is not sent to a server that lacks one. The error
//!   names the missing API extension.
//! - A request that changes state is never sent twice. Waiting for an operation continues across lost connections and
//!   server restarts. If the server has no record of the operation, the wait fails with [`Error::OutcomeUnknown`].
//! - Every response has a size limit and a timeout, and every error names its request.

pub mod blocking;
pub mod client;
pub mod dialect;
pub mod envelope;
pub mod error;
pub mod events;
pub mod exec;
pub mod feature;
pub mod metrics;
pub mod migration_dirs;
pub mod mobility;
pub mod quorum;
pub mod remote;
pub mod request;
pub mod requests;
pub mod should_run;
pub mod tls;
pub mod token;
pub mod transport;
pub mod types;

pub use client::{Client, Operation, PingResponse};
pub use dialect::Dialect;
pub use envelope::Envelope;
pub use error::Error;
pub use events::{Delivery, EventFilter, Events};
pub use exec::{Exec, ExecChunk, ExecResult};
pub use feature::Feature;
pub use request::{Body, ETag, Part, Request, Source, Tagged};
pub use requests::Scope;
pub use token::{JoinToken, TrustToken};
pub use transport::{Endpoint, Identity};
