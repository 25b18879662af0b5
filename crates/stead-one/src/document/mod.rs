//! Parses the XML documents that OpenNebula passes to the driver: `<VM>` for `deploy`, and `<VMM_DRIVER_ACTION_DATA>`
//! for the other scripts.
//!
//! All paths and names are validated here, so [`crate::instance`] and [`crate::disks`] can use them without further
//! checks.

mod device;
mod vm;
mod xml;

pub use device::{Context, Disk, DiskKind, DiskLimits, Graphics, Grow, ImageFormat, Nic, Pci, Role};
pub use vm::{Vm, read};

/// Validates a MAC address and converts it to the lower-case form that the engines accept.
pub fn parse_mac_address(text: &str) -> Result<String, IdError> {
    device::mac(text.to_owned())
}

/// Returns the engine's names for the snapshots that a `<VM>` document lists.
pub(crate) fn snapshot_names(vm: &str) -> Result<Vec<String>, DocumentError> {
    let document = xml::parse(vm)?;
    let template = xml::Element(Some(document.root_element())).child("TEMPLATE");
    Ok(template.children("SNAPSHOT").filter_map(|snapshot| snapshot.text("HYPERVISOR_ID")).collect())
}

/// Returns the seconds between complete status reports, from the configuration that a probe receives.
pub(crate) fn sync_period_s(configuration: &str) -> Option<u64> {
    let document = xml::parse(configuration).ok()?;
    xml::Element(Some(document.root_element())).child("PROBES_PERIOD").number("SYNC_STATE_VM").ok()?
}

use crate::ids::IdError;

#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The XML is malformed, has a DTD, or exceeds the node limit. OpenNebula never produces such a document.
    #[error("cannot parse the VM document as XML")]
    Xml(#[source] roxmltree::Error),
    #[error("the VM document has more than {limit} {what}")]
    TooMany { what: &'static str, limit: usize },
    #[error("the VM document's root element is <{0}>, expected <VM> or <VMM_DRIVER_ACTION_DATA>")]
    Root(String),
    #[error("the VM document is missing {0}")]
    Missing(&'static str),
    #[error(transparent)]
    Value(#[from] IdError),
    /// Two elements refer to different VMs.
    #[error("the VM document refers to two different VMs: {0}")]
    TwoVms(String),
    /// Two devices have the same ID.
    #[error("the VM document defines {0} twice")]
    Duplicate(String),
}
