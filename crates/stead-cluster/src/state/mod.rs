//! A cluster's files on this host: their paths, the record, certificates, locks and the name claim.

pub(crate) mod claim;
pub(crate) mod faults;
pub(crate) mod formats;
pub(crate) mod identities;
pub(crate) mod layout;
pub(crate) mod lock;
pub mod previous_logs;
pub(crate) mod record;
