//! A cluster's files on this host: their paths, the record, certificates, locks and the name claim.

pub(crate) mod claim;
pub mod files;
pub(crate) mod formats;
pub(crate) mod identities;
pub(crate) mod layout;
mod lock;
pub(crate) mod record;
