//! Reads, merges and writes file trees as streams of validated entries: tar, cpio, squashfs and directories.

pub mod compression;
pub mod cpio;
pub(crate) mod directory;
pub mod merge;
pub(crate) mod squashfs;
pub mod tarball;
