//! Builds the drive from which a VM reads its node spec. The drive is a plain tar archive.

use std::{fs, fs::File, io, io::Write, path::Path};
use stead_spec::node::{LAYER_KEYS, VmBoot};

/// The sector size in bytes. A block device's size must be a multiple of it.
const SECTOR: usize = 512;

/// Returns a reproducible tar archive of `boot`, `layer_keys` and the regular files in `spec_dir`. Only root can read
/// the entries.
pub(crate) fn tar(spec_dir: &Path, boot: &VmBoot, layer_keys: &[String]) -> io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    let mut files: Vec<_> = fs::read_dir(spec_dir)?
        .filter_map(Result::ok)
        .filter(|e| e.file_type().is_ok_and(|t| t.is_file()))
        .map(|e| (e.file_name(), e.path()))
        .filter(|(name, _)| !name.to_string_lossy().starts_with('.'))
        .collect();
    files.sort();
    for (name, path) in files {
        let mut content = Vec::new();
        io::copy(&mut File::open(&path)?, &mut content)?;
        add(&mut tar, Path::new(&name), &content)?;
    }
    add(&mut tar, Path::new(VmBoot::FILE), &serde_json::to_vec(boot)?)?;
    add(&mut tar, Path::new(LAYER_KEYS), layer_keys.join("\n").as_bytes())?;
    let mut out = tar.into_inner()?;
    let padding = out.len().next_multiple_of(SECTOR) - out.len();
    out.write_all(&vec![0; padding])?;
    Ok(out)
}

fn add(tar: &mut tar::Builder<Vec<u8>>, name: &Path, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_size(content.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(0);
    tar.append_data(&mut header, name, content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_holds_the_spec_and_boot_config() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("node.json"), "{}").unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        let boot = VmBoot { layers: 3, fork: None };
        let keys = ["a", "b", "c"].map(str::to_owned);
        let bytes = tar(dir.path(), &boot, &keys).unwrap();
        assert_eq!(bytes.len() % SECTOR, 0);
        assert_eq!(bytes, tar(dir.path(), &boot, &keys).unwrap());
        let mut seen = Vec::new();
        for entry in tar::Archive::new(bytes.as_slice()).entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            io::Read::read_to_string(&mut entry, &mut text).unwrap();
            seen.push((entry.path().unwrap().display().to_string(), entry.header().mode().unwrap(), text));
        }
        assert_eq!(
            seen,
            [
                ("node.json".to_owned(), 0o600, "{}".to_owned()),
                ("boot.json".to_owned(), 0o600, serde_json::to_string(&boot).unwrap()),
                ("layer-keys".to_owned(), 0o600, "a\nb\nc".to_owned()),
            ]
        );
    }
}
