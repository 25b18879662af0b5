//! OCI container images: reads and writes layouts, pulls with skopeo, and exports or pushes the results.

pub mod export;
mod layout;
pub(crate) mod pull;
pub mod registry;
mod select;
pub(crate) mod writer;

pub use layout::{Blob, RawImage, config, key_file, layers, raw_image};
pub(crate) use layout::{Image, Layout, image, with_path};
pub use select::{BlobRef, Descriptor, Platform, Selected, Selector, choose, choose_docker};
