//! Checks that a VM's qcow2 image refers only to files that belong to that VM.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};
use stead_os::qcow2::header;

/// Maximum length of a backing chain. Real chains are much shorter; the limit stops cycles.
const MAX_CHAIN: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum Qcow2Error {
    #[error("cannot read the qcow2 header of {}", .path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} does not have a valid qcow2 header", .0.display())]
    Header(PathBuf),
    #[error("{} uses an external data file, which is not supported", .0.display())]
    ExternalData(PathBuf),
    #[error("the backing file of {} is {backing:?}, which does not belong to the VM or its image", .path.display())]
    Backing {
        path: PathBuf,
        /// The backing file name as written in the header.
        backing: String,
    },
    #[error("the backing chain of {} is circular or too long", .0.display())]
    ChainTooLong(PathBuf),
}

/// Checks that every file in the backing chain of `image` is under one of the `allowed` paths.
pub fn check(image: &Path, allowed: &[PathBuf]) -> Result<(), Qcow2Error> {
    let mut path = image.to_owned();
    for _ in 0..MAX_CHAIN {
        let read = |source| Qcow2Error::Read { path: path.clone(), source };
        let mut file = File::open(&path).map_err(read)?;
        let header = match header(&mut file) {
            Ok(Some(header)) => header,
            // The last image in a backing chain may be raw.
            Ok(None) if path != image => return Ok(()),
            Ok(None) => return Err(Qcow2Error::Header(path)),
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Err(Qcow2Error::Header(path)),
            Err(e) => return Err(read(e)),
        };
        if header.external_data {
            return Err(Qcow2Error::ExternalData(path));
        }
        let Some(name) = header.backing else { return Ok(()) };
        let error = || Qcow2Error::Backing { path: path.clone(), backing: name.clone() };
        // Detect QEMU protocol prefixes such as `json:` and `nbd:`.
        let protocol = name.split_once(':').is_some_and(|(before, _)| !before.contains('/'));
        let next = path.parent().unwrap_or(Path::new("/")).join(&name);
        let next = std::fs::canonicalize(next).map_err(|_| error())?;
        if protocol || !next.is_file() || !allowed.iter().any(|directory| next.starts_with(directory)) {
            return Err(error());
        }
        path = next;
    }
    Err(Qcow2Error::ChainTooLong(image.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::{fs, io::Cursor};
    use stead_os::qcow2::{EXTERNAL_DATA, MAGIC};

    /// Builds a version 3 header with the given backing file and feature bits.
    fn image(backing: Option<&str>, features: u64) -> Vec<u8> {
        let mut bytes = vec![0; 104];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[7] = 3;
        bytes[24..32].copy_from_slice(&(1_u64 << 20).to_be_bytes());
        bytes[72..80].copy_from_slice(&features.to_be_bytes());
        if let Some(name) = backing {
            bytes[8..16].copy_from_slice(&104_u64.to_be_bytes());
            bytes[16..20].copy_from_slice(&(name.len() as u32).to_be_bytes());
            bytes.extend(name.as_bytes());
        }
        bytes
    }

    #[test]
    fn headers() {
        let read = |bytes: Vec<u8>| header(Cursor::new(bytes)).unwrap();
        assert_eq!(read(image(Some("base"), 0)).unwrap().backing.as_deref(), Some("base"));
        assert_eq!(read(image(None, 0)).unwrap().size_bytes, 1 << 20);
        assert!(read(image(None, EXTERNAL_DATA)).unwrap().external_data);
        assert_eq!(read(b"not an image".to_vec()), None);
        assert_eq!(read(vec![]), None);
    }

    #[test]
    fn a_guest_cannot_refer_to_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().canonicalize().unwrap().join("own");
        fs::create_dir(&own).unwrap();
        fs::write(dir.path().join("other"), "x").unwrap();
        fs::write(own.join("base"), "raw").unwrap();
        let allowed = [own.clone()];
        let disk = own.join("disk.0");
        let verdict = |bytes: Vec<u8>| {
            fs::write(&disk, bytes).unwrap();
            check(&disk, &allowed)
        };
        assert!(verdict(image(None, 0)).is_ok());
        assert!(verdict(image(Some("base"), 0)).is_ok());
        for bad in ["/etc/shadow", "../other", "json:{}", "nbd:unix:/x", "nbd://h/x", "missing"] {
            assert!(matches!(verdict(image(Some(bad), 0)), Err(Qcow2Error::Backing { .. })), "{bad}");
        }
        assert!(matches!(verdict(image(Some("disk.0"), 0)), Err(Qcow2Error::ChainTooLong(_))));
        assert!(matches!(verdict(image(None, EXTERNAL_DATA)), Err(Qcow2Error::ExternalData(_))));
        assert!(matches!(verdict(b"raw".to_vec()), Err(Qcow2Error::Header(_))));
    }

    proptest! {
        #[test]
        fn parser_never_panics(bytes: Vec<u8>) {
            let mut image = MAGIC.to_vec();
            image.extend([0, 0, 0, 2]);
            image.extend(bytes);
            let _ = header(Cursor::new(image));
        }
    }
}
