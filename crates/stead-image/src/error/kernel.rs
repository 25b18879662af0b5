//! Errors from kernel images and kernel configuration.

use std::io;

/// An error in a kernel image.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BzImageError {
    #[error("not a bzImage: {0}")]
    NotBzImage(&'static str),
    #[error("unknown kernel compression format (first bytes: {0:02x?})")]
    Compression(Vec<u8>),
    #[error("cannot decompress the kernel")]
    Decompress(#[source] io::Error),
    #[error("the decompressed kernel is larger than {limit} bytes")]
    TooLarge { limit: u64 },
    #[error("the decompressed kernel has {found} bytes, but its trailer specifies {expected}")]
    Length { found: u64, expected: u64 },
    #[error("not a 64-bit little-endian ELF kernel: {0}")]
    NotElf(&'static str),
    #[error("no Xen PVH note (the kernel was built without CONFIG_PVH)")]
    NoPvh,
    #[error("not an arm64 kernel: expected an Image, a compressed Image or an EFI zboot file")]
    NotArm64,
    #[error("the kernel is for arm64, but the image is for amd64")]
    NotAmd64,
}

/// A requested option that Kconfig dropped or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("CONFIG_{option}={requested}: {reason}")]
pub struct RejectedOption {
    /// The option name, without `CONFIG_`.
    pub option: String,
    /// The requested value: `y`, `m`, `n` or a literal.
    pub requested: String,
    pub reason: String,
}
