//! Boots bare-metal machines over the network. It serves HTTP for iPXE, and TFTP and proxyDHCP for plain PXE firmware.
//! It also delivers each machine's node spec, exactly once.
//!
//! ```text
//! firmware ──DHCP──▶ an address (from the network's DHCP server) and the iPXE file name ([`dhcp`])
//!          ──TFTP──▶ iPXE ([`tftp`])
//! iPXE     ──HTTP──▶ script, kernel, and an initrd with the image and a ticket
//! node     ──TLS───▶ its spec, in exchange for the ticket
//!          ──TLS───▶ its overlays, in exchange for proof of the key in the spec
//! ```
//! The server does not assign addresses or generate specs. The caller supplies the spec for each machine.

pub mod dhcp;
mod error;
mod event;
mod image;
mod inventory;
pub mod server;
pub mod tftp;

pub use error::ServeError;
pub use event::{Event, EventSink};
pub use image::ImageFiles;
pub use inventory::{Inventory, Machine, Refusal, read_spec_dir};
pub use server::{Server, Settings};

/// Where Debian's `ipxe` package installs the binaries.
const IPXE_DIR: &str = "/usr/lib/ipxe";
