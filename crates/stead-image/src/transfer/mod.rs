//! Moves images between a store and registries or archive files.
//!
//! An image travels as an OCI artifact (`artifact`) whose blobs are the store's blobs, so it keeps its digest. The
//! receiving side treats everything as untrusted (`resolve`), and sets the image's name last (`receive`).
//!
//! All functions block. They call `progress` on the calling thread.

mod archive;
mod artifact;
mod error;
mod index;
mod policy;
mod progress;
mod pull;
mod push;
mod receive;
mod resolve;

pub use self::{
    archive::{Saved, import, save, save_to_file},
    error::{Cause, TransferError},
    progress::{Event, Outcome},
    pull::pull,
    push::{Destination, Pushed, push, push_layout},
    receive::Received,
};
pub(crate) use self::{policy::restricting_policy, pull::pull_layout};
pub use crate::oci::registry::Access;
