//! A cluster's files on this host: their paths, the record, certificates, locks and the name claim.

pub mod claim;
pub mod faults;
pub mod formats;
pub mod identities;
pub(crate) mod layout;
pub mod lock;
pub mod origin;
pub mod previous_logs;
pub(crate) mod record;
pub mod retired;
pub mod shared_volumes;
pub mod volumes;
