//! Frames the tar file of one backup: `manifest.json`, `instance.tar`, and `volume-N.tar` for each volume.

use bytes::{Bytes, BytesMut};
use std::io;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::mpsc,
};

pub const MANIFEST: &str = "manifest.json";
const BLOCK: usize = 512;
/// A tar file ends with two empty blocks.
pub const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];
const CHUNK_BYTES: usize = 1 << 20;
const MAX_MANIFEST_BYTES: u64 = 64 << 20;

/// Returns the name of the export of a unit's disk. The root disk has the index 0.
pub fn export_name(index: usize) -> String {
    if index == 0 { "instance.tar".to_owned() } else { format!("volume-{index}.tar") }
}

pub fn header(name: &str, size: u64) -> io::Result<[u8; BLOCK]> {
    let mut header = tar::Header::new_gnu();
    header.set_path(name)?;
    header.set_size(size);
    header.set_mode(0o600);
    header.set_cksum();
    Ok(*header.as_bytes())
}

pub fn padding(size: u64) -> &'static [u8] {
    &END[..(size.next_multiple_of(BLOCK as u64) - size) as usize]
}

/// Follows an export, to check that it ends as a tar file does.
#[derive(Debug, Default)]
pub struct Ending {
    length: u64,
    zeros: usize,
}

impl Ending {
    pub fn add(&mut self, chunk: &[u8]) {
        let zeros = chunk.iter().rev().take(END.len()).take_while(|byte| **byte == 0).count();
        self.zeros = if zeros == chunk.len() { self.zeros.saturating_add(zeros) } else { zeros };
        self.length += chunk.len() as u64;
    }

    pub fn is_complete(&self, announced: u64) -> bool {
        self.length == announced && padding(announced).is_empty() && self.zeros >= END.len()
    }
}

/// Reads the header of the entry `name`, and returns its size.
pub async fn begin(input: &mut (impl AsyncRead + Unpin), name: &str) -> io::Result<u64> {
    let mut block = [0; BLOCK];
    input.read_exact(&mut block).await?;
    let header = tar::Header::from_byte_slice(&block);
    if *header.path_bytes() != *name.as_bytes() {
        return Err(io::Error::other(format!("it lacks {name}")));
    }
    header.size()
}

pub async fn read_manifest(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let size = begin(input, MANIFEST).await?;
    if size > MAX_MANIFEST_BYTES {
        return Err(io::Error::other(format!("its {MANIFEST} has {size} bytes")));
    }
    let mut text = vec![0; size as usize + padding(size).len()];
    input.read_exact(&mut text).await?;
    text.truncate(size as usize);
    Ok(text)
}

/// Passes an export of `size` bytes on, unless its receiver leaves.
pub async fn forward(
    input: &mut (impl AsyncRead + Unpin),
    size: u64,
    to: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let mut rest = input.take(size);
    while rest.limit() > 0 {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        if rest.read_buf(&mut chunk).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if to.send(chunk.freeze()).await.is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_that_was_cut_short_is_not_complete() {
        let mut builder = tar::Builder::new(Vec::new());
        builder.append(tar::Header::from_byte_slice(&header("a", 600).unwrap()), &[7; 600][..]).unwrap();
        let whole = builder.into_inner().unwrap();
        let is_complete = |length: usize, announced: usize| {
            let mut ending = Ending::default();
            whole[..length].chunks(100).for_each(|chunk| ending.add(chunk));
            ending.is_complete(announced as u64)
        };
        assert!(is_complete(whole.len(), whole.len()));
        assert!(
            (0..whole.len()).all(|length| !is_complete(length, length) && !is_complete(length, whole.len()))
        );
    }

    #[test]
    fn a_truncated_archive_is_an_error() {
        let whole = [&header(MANIFEST, 2).unwrap()[..], b"{}", padding(2)].concat();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        assert_eq!(runtime.block_on(read_manifest(&mut &whole[..])).unwrap(), b"{}");
        assert!(runtime.block_on(read_manifest(&mut &whole[..600])).is_err());
        let (to, _from) = mpsc::channel(4);
        assert!(runtime.block_on(forward(&mut &whole[..], 2000, to)).is_err());
    }
}
