//! The open files of an image that machines boot.

use crate::ServeError;
use bytes::Bytes;
use std::{fs::File, sync::Arc};
use stead_image::boot_media::{BootImage, pxe, pxe::Chunk};

/// A piece of a response body that is shared by all machines.
#[derive(Debug, Clone)]
pub(crate) enum Part {
    Bytes(Bytes),
    File(Arc<File>, u64),
}

impl Part {
    fn from_piece(piece: Chunk) -> Self {
        match piece {
            Chunk::Bytes(bytes) => Self::Bytes(bytes.into()),
            Chunk::File(file, size) => Self::File(Arc::new(file), size),
        }
    }
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::File(_, size) => *size,
        }
    }
}

/// An image's kernel, initrd and overlays. The files stay open, so the image may be removed from the store while it is served.
/// Clones share the files, and only clones are equal.
#[derive(Debug, Clone, Default)]
pub struct ImageFiles {
    pub(crate) kernel: Arc<Vec<Part>>,
    pub(crate) initrd: Arc<Vec<Part>>,
    /// These may contain secrets, so they are not in the initrd.
    pub(crate) overlays: Arc<Vec<Part>>,
}

impl PartialEq for ImageFiles {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.initrd, &other.initrd)
    }
}

impl Eq for ImageFiles {}

impl ImageFiles {
    pub fn open(image: &BootImage) -> Result<Self, ServeError> {
        let kernel = image.file("kernel")?;
        let open = |source| ServeError::File { what: "open", path: kernel.to_owned(), source };
        let file = File::open(kernel).map_err(open)?;
        let size = file.metadata().map_err(open)?.len();
        let pxe::Split { initrd, overlays } = pxe::split(image)?;
        Ok(Self {
            kernel: Arc::new(vec![Part::File(Arc::new(file), size)]),
            initrd: Arc::new(initrd.into_iter().map(Part::from_piece).collect()),
            overlays: Arc::new(overlays.into_iter().map(Part::from_piece).collect()),
        })
    }

    /// Returns how many bytes a machine downloads.
    pub fn size(&self) -> u64 {
        self.kernel.iter().chain(&*self.initrd).chain(&*self.overlays).map(Part::size).sum()
    }
}
