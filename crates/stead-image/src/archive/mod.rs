//! Reads, merges and writes file trees as streams of validated entries: tar, cpio, squashfs and directories.

pub mod compression;
pub mod cpio;
pub mod directory;
pub mod merge;
pub mod squashfs;
pub mod tarball;
