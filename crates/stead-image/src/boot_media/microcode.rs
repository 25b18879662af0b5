//! Puts an image's CPU microcode at the start of its initrd, where the kernel looks for it before anything else runs.
//! The format is described in the kernel's `Documentation/arch/x86/microcode.rst`.

use super::initrd_part;
use crate::{
    archive::cpio,
    digest::Key,
    error::{ImageError, IoContext, Result},
    kernel::initrd::extract,
    store::Store,
};
use std::{collections::BTreeMap, fs, path::PathBuf};
use stead_spec::{Manifest, manifest::Artifact};

/// The Debian package of each CPU vendor, its directory, and the file that the kernel reads.
const VENDORS: [(&str, &str, &str); 2] = [
    ("amd64-microcode", "usr/lib/firmware/amd-ucode", "kernel/x86/microcode/AuthenticAMD.bin"),
    ("intel-microcode", "usr/lib/firmware/intel-ucode", "kernel/x86/microcode/GenuineIntel.bin"),
];
/// Intel requires this alignment, and the kernel applies an update from its place in the initrd.
const ALIGNMENT: usize = 16;

/// Returns `initrd` preceded by the microcode of the image's packages, or unchanged if the image has none.
pub(super) fn prepend(store: &Store, manifest: &Manifest, initrd: Artifact) -> Result<Artifact> {
    let vendors: Vec<_> =
        VENDORS.iter().filter(|(package, ..)| manifest.packages.contains_key(*package)).collect();
    if vendors.is_empty() {
        return Ok(initrd);
    }
    let mut key = Key::new("microcode 1");
    key.text(initrd.digest.as_str());
    for layer in &manifest.layers {
        key.text(layer.artifact.digest.as_str());
    }
    let key = key.digest();
    if let Some(artifact) = store.cached(&key) {
        return Ok(artifact);
    }
    let scratch = store.scratch()?;
    let mut trees = Vec::new();
    for (n, layer) in manifest.layers.iter().enumerate() {
        let dirs = vendors.iter().map(|(_, dir, _)| (*dir).to_owned());
        trees.push(extract(&scratch, &store.blob(&layer.artifact.digest), &n.to_string(), dirs)?);
    }
    let mut files = Vec::new();
    for (package, dir, name) in vendors {
        let updates = concatenate(trees.iter().map(|tree| tree.join(dir)))?;
        if updates.is_empty() {
            let reason = format!("it has the package {package}, but no files in /{dir}");
            return Err(ImageError::input(format!("image {}", manifest.name), reason));
        }
        files.push((*name, updates));
    }
    let mut bytes = archive(&files)?;
    let path = store.blob(&initrd.digest);
    bytes.extend(fs::read(&path).at("read", &path)?);
    let artifact = store.put(&bytes)?;
    store.put_cached(&key, vec![artifact.digest.clone()], &artifact)?;
    Ok(artifact)
}

/// Joins the updates in `dirs` in the order of their names. A file in a later directory replaces an earlier one.
fn concatenate(dirs: impl Iterator<Item = PathBuf>) -> Result<Vec<u8>> {
    let entries = dirs.filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    let by_name: BTreeMap<_, _> = files.map(|entry| (entry.file_name(), entry.path())).collect();
    let mut bytes = Vec::new();
    // Skip the signatures that AMD publishes next to its updates.
    for path in by_name.values().filter(|path| path.extension().is_none_or(|end| end != "asc")) {
        bytes.extend(fs::read(path).at("read", path)?);
    }
    Ok(bytes)
}

/// Returns an uncompressed archive. It has no directories, so the files take no memory once the initrd is unpacked.
fn archive(files: &[(&str, Vec<u8>)]) -> Result<Vec<u8>> {
    // Tools that list an initrd recognise a leading archive by this file.
    let mut bytes = initrd_part(vec![("early_cpio".to_owned(), b"1\n".to_vec())]);
    for (name, contents) in files {
        let size =
            u32::try_from(contents.len()).map_err(|_| ImageError::input(*name, "larger than 4 GiB"))?;
        let header = cpio::file_header(name, 0o444, size);
        // The kernel skips zeros between entries.
        bytes.resize((bytes.len() + header.len()).next_multiple_of(ALIGNMENT) - header.len(), 0);
        bytes.extend(header);
        bytes.extend(contents);
    }
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes.extend(cpio::trailer());
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_are_aligned() {
        let bytes = archive(&[(VENDORS[0].2, b"<amd>".to_vec()), (VENDORS[1].2, b"<int>".to_vec())]).unwrap();
        for update in [b"<amd>", b"<int>"] {
            assert_eq!(bytes.windows(5).position(|five| five == update).unwrap() % ALIGNMENT, 0);
        }
        assert_eq!(bytes.len() % 4, 0);
    }
}
