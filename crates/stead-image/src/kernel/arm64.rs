//! Extracts the uncompressed `Image` that QEMU boots from an arm64 kernel file. Does no I/O.
//!
//! The file is an `Image` (`Documentation/arch/arm64/booting.rst`), a compressed one, or an EFI zboot executable
//! (`drivers/firmware/efi/libstub/zboot-header.S`).

use crate::{archive::compression::decompressed, error::BzImageError, kernel::bzimage::MAX_VMLINUX_BYTES};
use std::io::{Cursor, Read};

/// Returns whether `bytes` starts with the header of an uncompressed arm64 kernel.
pub fn is_image(bytes: &[u8]) -> bool {
    bytes.get(0x38..0x3c) == Some(b"ARM\x64")
}

/// Returns the uncompressed kernel.
pub fn image(file: &[u8]) -> Result<Vec<u8>, BzImageError> {
    if is_image(file) {
        return Ok(file.to_vec());
    }
    let packed = match file.get(4..8) == Some(b"zimg") {
        true => zboot_payload(file).ok_or(BzImageError::NotArm64)?,
        false => file,
    };
    let mut image = Vec::new();
    let reader = decompressed(Cursor::new(packed.to_vec())).map_err(BzImageError::Decompress)?;
    reader.take(MAX_VMLINUX_BYTES + 1).read_to_end(&mut image).map_err(BzImageError::Decompress)?;
    if image.len() as u64 > MAX_VMLINUX_BYTES {
        return Err(BzImageError::TooLarge { limit: MAX_VMLINUX_BYTES });
    }
    if is_image(&image) { Ok(image) } else { Err(BzImageError::NotArm64) }
}

fn zboot_payload(file: &[u8]) -> Option<&[u8]> {
    let field = |at: usize| Some(u32::from_le_bytes(file.get(at..at + 4)?.try_into().ok()?) as usize);
    file.get(field(8)?..)?.get(..field(12)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_compressed_and_zboot_kernels_give_the_same_image() {
        let plain = [&[0; 0x38][..], b"ARM\x64code"].concat();
        let packed = zstd::encode_all(&plain[..], 1).unwrap();
        let zboot = |size: usize| {
            [&b"MZ\0\0zimg"[..], &16u32.to_le_bytes(), &(size as u32).to_le_bytes(), &packed, b"size"]
                .concat()
        };
        for file in [&plain, &packed, &zboot(packed.len())] {
            assert_eq!(image(file).unwrap(), plain);
        }
        for file in [&b"\x7fELF\x02\x01"[..], b"", &zboot(1 << 20)] {
            assert!(matches!(image(file), Err(BzImageError::NotArm64)), "{file:?}");
        }
    }
}
