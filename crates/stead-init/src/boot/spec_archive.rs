//! Reads the tar archive that carries a node's spec, from a VM's spec drive or a bare-metal boot medium.

use super::BootError;
use std::io::Read;
use stead_core::text;
use stead_spec::node::{LAYER_KEYS, VmBoot};

/// Maximum size of a file in the archive, in bytes. Protects against a corrupt drive.
const MAX_SPEC_BYTES: u64 = text::MAX_TEXT_BYTES as u64;

/// The texts of the files in the archive. Only a VM's spec drive has more than `node.json`.
#[derive(Debug)]
pub(super) struct SpecFiles {
    pub node: String,
    pub boot: Option<String>,
    pub layer_keys: Option<String>,
}

pub(super) fn read_spec_tar(tar: impl Read) -> Result<SpecFiles, BootError> {
    let bad = BootError::SpecDrive;
    let (mut node, mut boot, mut layer_keys) = (None, None, None);
    for entry in tar::Archive::new(tar).entries().map_err(bad)? {
        let entry = entry.map_err(bad)?;
        let path = entry.path().map_err(bad)?.into_owned();
        let slot = match path.strip_prefix("./").unwrap_or(&path).to_str() {
            Some("node.json") => &mut node,
            Some(VmBoot::FILE) => &mut boot,
            Some(LAYER_KEYS) => &mut layer_keys,
            _ => continue,
        };
        let mut text = String::new();
        entry.take(MAX_SPEC_BYTES).read_to_string(&mut text).map_err(bad)?;
        *slot = Some(text);
    }
    Ok(SpecFiles { node: node.ok_or(BootError::SpecFileMissing("node.json"))?, boot, layer_keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tar_of(files: &[(&str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, text) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            builder.append_data(&mut header, name, text.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn the_spec_drive_is_read_with_trailing_data() {
        let mut drive = tar_of(&[
            ("boot.json", r#"{"layers":2}"#),
            ("./node.json", "{}"),
            ("x", "y"),
            (LAYER_KEYS, "a\nb"),
        ]);
        // A drive is longer than the tar on it.
        drive.resize(drive.len() + 1_000_000, 0);
        let SpecFiles { node, boot, layer_keys } = read_spec_tar(std::io::Cursor::new(drive)).unwrap();
        assert_eq!(node, "{}");
        assert_eq!(layer_keys.unwrap(), "a\nb");
        assert_eq!(
            text::from_json::<VmBoot>(VmBoot::FILE, &boot.unwrap()).unwrap(),
            VmBoot { layers: 2, fork: None }
        );
    }

    #[test]
    fn drive_without_spec_is_rejected() {
        assert!(
            read_spec_tar(std::io::Cursor::new(tar_of(&[("a", "b")])))
                .unwrap_err()
                .to_string()
                .contains("no node.json")
        );
        assert!(read_spec_tar(std::io::Cursor::new(vec![0xff; 4096])).is_err());
    }
}
