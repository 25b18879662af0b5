//! Imports the container images bundled in the node image and its overlays, and pins them, so that the kubelet's
//! garbage collection never removes an image that cannot be pulled again.
//!
//! A normal import reads, hashes and copies every layer, which would take a third of a new cluster's CPU time. Layers
//! are therefore written straight into containerd's content store, and containerd is only asked to register them. They
//! need no verification, because they come from the same image as the node's binaries.

use crate::{FAST_POLL_INTERVAL, IMPORT_TIMEOUT, Member, error::KubernetesError, paths};
use rustix::fs::{MemfdFlags, memfd_create};
use std::{
    fs,
    fs::File,
    io,
    io::{Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};
use stead_init::sys::{
    blocking::blocking,
    command::{output, run, run_with_input},
    files,
};
use stead_os::chain;
use stead_os::{CommandError, Program, poll::backoff};
use stead_spec::{
    container_runtime::{PINNED_LABEL, Runtime},
    oci::archive_names,
};
use tokio::time::{Instant, sleep};

/// containerd's content store, with one file per blob named by its SHA-256 (`plugins/content/local`).
const CONTENT: &str = "/var/lib/containerd/io.containerd.content.v1.content/blobs/sha256";
/// The blob directory in an OCI image layout.
const BLOBS: &str = "blobs/sha256";
/// Blobs of at least this many bytes are treated as layers. containerd can import an image without its layers.
const LAYER_BYTES: u64 = 1 << 20;

/// The containerd label of the images that were imported at boot.
const BUNDLED_LABEL: &str = "stead.bundled";
/// The size limit of an archive's `index.json`.
const MAX_INDEX_BYTES: u64 = 4 << 20;

/// Import attempts per image. An overloaded containerd can time out.
const ATTEMPTS: u32 = 3;

/// A layer that is in the content store but not yet registered with containerd.
#[derive(Debug)]
struct Layer {
    hash: String,
    size: u64,
    content: File,
}

fn files_in(dir: &str) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the names of all bundled images. Blocks on I/O.
pub fn bundled_names() -> Vec<String> {
    let names = |archive: PathBuf| -> io::Result<Vec<String>> {
        for entry in tar::Archive::new(File::open(archive)?).entries_with_seek()? {
            let entry = entry?;
            if entry.path()?.ends_with("index.json") {
                return Ok(archive_names(&serde_json::from_reader(io::BufReader::new(
                    entry.take(MAX_INDEX_BYTES),
                ))?));
            }
        }
        Ok(Vec::new())
    };
    // The import reports a damaged archive.
    files_in(paths::CONTAINERS).flat_map(|archive| names(archive).unwrap_or_default()).collect()
}

impl Member {
    /// Imports all bundled images. Their layers are only unpacked when a pod uses them.
    pub async fn import_images(self: Arc<Self>) {
        let runtime = self.spec.runtime.kind;
        let began = Instant::now();
        while !Path::new(runtime.socket()).exists() {
            sleep(backoff(FAST_POLL_INTERVAL / 5, began.elapsed())).await;
        }
        // Remove partial files left by a power loss. containerd's garbage collection stops when it finds a file whose
        // name is not a hash.
        for left in files_in(CONTENT).filter(|path| path.extension().is_some()) {
            let _ = fs::remove_file(left);
        }
        let mut archives: Vec<PathBuf> = files_in(paths::CONTAINERS).collect();
        archives.sort();
        for archive in archives {
            for _ in 0..ATTEMPTS {
                let imported = match runtime {
                    Runtime::Containerd => self.import_one(archive.clone()).await,
                    Runtime::Crio => self.import_with_podman(archive.clone()).await,
                };
                let Err(e) = imported else { break };
                self.handle.warn(format!("kubernetes: {}", chain(&e)));
                // Retry only if containerd failed, because that could leave an image without its layers. Retrying does
                // not help with a damaged archive or a full disk.
                if !matches!(e, KubernetesError::Program { .. }) {
                    break;
                }
            }
        }
        self.imported.send_replace(true);
        if runtime == Runtime::Containerd
            && let Err(source) = self.pin_bundled_images().await
        {
            let error = KubernetesError::Program { action: "pin the bundled images", source };
            self.handle.warn(format!("kubernetes: {}", chain(&error)));
        }
    }

    /// Pins the bundled images, and unpins those that are no longer bundled, so that upgrades do not fill the data disk.
    /// The `ctr` of containerd 1.7 cannot set labels during the import.
    async fn pin_bundled_images(&self) -> Result<(), CommandError> {
        let images = || Program::new("ctr").args(["--namespace=k8s.io", "images"]);
        let list = images().args(["list", "--quiet", &format!("labels.\"{BUNDLED_LABEL}\"==true")]);
        let (labelled, bundled) =
            (output(&list, IMPORT_TIMEOUT, self.handle.reaper()).await?, blocking(bundled_names).await);
        for name in labelled.lines().filter(|name| !bundled.iter().any(|bundled| bundled == name)) {
            let clear =
                images().args(["label", name, &format!("{PINNED_LABEL}="), &format!("{BUNDLED_LABEL}=")]);
            run(&clear, IMPORT_TIMEOUT, self.handle.reaper()).await?;
        }
        for name in &bundled {
            let pin = images().args([
                "label",
                name,
                &format!("{PINNED_LABEL}=pinned"),
                &format!("{BUNDLED_LABEL}=true"),
            ]);
            run(&pin, IMPORT_TIMEOUT, self.handle.reaper()).await?;
        }
        Ok(())
    }

    /// Imports an archive for CRI-O, whose configuration pins the images by name.
    async fn import_with_podman(&self, archive: PathBuf) -> Result<(), KubernetesError> {
        let load = Program::new("podman").args(["load", "--quiet", "--input"]).arg(archive);
        // podman does not sync layers. A power cut would leave their files empty, and no later import repairs that.
        // The storage is on the same filesystem as the kubelet's directory.
        let sync = Program::new("sync").args(["--file-system", paths::KUBELET]);
        for program in [load, sync] {
            let result = run(&program, IMPORT_TIMEOUT, self.handle.reaper()).await;
            result
                .map_err(|source| KubernetesError::Program { action: "import a container image", source })?;
        }
        Ok(())
    }

    async fn import_one(&self, archive: PathBuf) -> Result<(), KubernetesError> {
        let path = archive.clone();
        let extracted = blocking(move || extract_layers(&archive, Path::new(CONTENT))).await;
        let (image, layers) = extracted.map_err(|source| match source.kind() {
            io::ErrorKind::StorageFull => KubernetesError::File { path: CONTENT.into(), source },
            _ => KubernetesError::File { path, source },
        })?;
        // Import the image first, because containerd garbage-collects unreferenced content.
        self.run_ctr(&["images", "import", "--local", "--no-unpack", "-"], image).await?;
        for Layer { hash, size, content } in layers {
            let size = format!("--expected-size={size}");
            let digest = format!("--expected-digest=sha256:{hash}");
            self.run_ctr(&["content", "ingest", &size, &digest, &format!("layer-{hash}")], content).await?;
        }
        Ok(())
    }

    async fn run_ctr(&self, arguments: &[&str], input: File) -> Result<(), KubernetesError> {
        let ctr = Program::new("ctr").arg("--namespace=k8s.io").args(arguments);
        let result: Result<(), CommandError> =
            run_with_input(&ctr, input, IMPORT_TIMEOUT, self.handle.reaper()).await;
        result.map_err(|source| KubernetesError::Program { action: "import a container image", source })
    }
}

/// Copies an archive's layers into `content`. Returns the archive without its layers, and the layers. Blocks on I/O.
fn extract_layers(archive: &Path, content: &Path) -> io::Result<(File, Vec<Layer>)> {
    let (mut source, mut layers) = (File::open(archive)?, Vec::new());
    let mut rest = tar::Builder::new(File::from(memfd_create("image", MemfdFlags::CLOEXEC)?));
    for entry in tar::Archive::new(File::open(archive)?).entries_with_seek()? {
        let mut entry = entry?;
        let (size, path) = (entry.size(), entry.path()?.into_owned());
        let hash = path.strip_prefix(BLOBS).ok().and_then(Path::to_str).filter(|_| size >= LAYER_BYTES);
        let Some(hash) = hash else {
            let mut header = entry.header().clone();
            rest.append_data(&mut header, &path, &mut entry)?;
            continue;
        };
        let blob = content.join(hash);
        // containerd can delete unregistered blobs at any time, so keep the file open.
        let content = loop {
            if let Ok(existing) = File::open(&blob)
                && existing.metadata()?.len() == size
            {
                break existing;
            }
            source.seek(SeekFrom::Start(entry.raw_file_position()))?;
            files::replace_with(&blob, |file| match io::copy(&mut (&source).take(size), file)? {
                copied if copied == size => Ok(()),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            })?;
        };
        layers.push(Layer { hash: hash.to_owned(), size, content });
    }
    let mut rest = rest.into_inner()?;
    rest.rewind()?;
    Ok((rest, layers))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes an archive with a manifest and one layer.
    fn archive(path: &Path, layer: &[u8]) {
        let mut builder = tar::Builder::new(File::create(path).unwrap());
        for (name, content) in
            [("index.json", &b"{}"[..]), ("blobs/sha256/aa", b"manifest"), ("blobs/sha256/bb", layer)]
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            builder.append_data(&mut header, name, content).unwrap();
        }
        builder.finish().unwrap();
    }

    #[test]
    fn layers_are_written_to_the_content_store() {
        let dir = tempfile::tempdir().unwrap();
        let (file, content) = (dir.path().join("a.tar"), dir.path().join("content"));
        let layer: Vec<u8> = (0..LAYER_BYTES + 7).map(|n| (n % 251) as u8).collect();
        archive(&file, &layer);
        // A partial blob left by a power loss is rewritten.
        fs::create_dir(&content).unwrap();
        fs::write(content.join("bb"), "half").unwrap();
        for _ in 0..2 {
            let (rest, mut layers) = extract_layers(&file, &content).unwrap();
            let mut rest = tar::Archive::new(rest);
            let names = rest.entries().unwrap().map(|e| e.unwrap().path().unwrap().into_owned());
            assert_eq!(names.collect::<Vec<_>>(), ["index.json", "blobs/sha256/aa"].map(PathBuf::from));
            let Layer { hash, size, mut content } = layers.pop().unwrap();
            let mut read = Vec::new();
            content.read_to_end(&mut read).unwrap();
            assert!(layers.is_empty() && hash == "bb" && size == layer.len() as u64 && read == layer);
        }
    }

    #[test]
    fn damaged_archive_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let (file, content) = (dir.path().join("a.tar"), dir.path().join("content"));
        archive(&file, &vec![1; 2 << 20]);
        File::options().write(true).open(&file).unwrap().set_len(1 << 20).unwrap();
        assert!(extract_layers(&file, &content).is_err());
        assert_eq!(fs::read_dir(content).unwrap().count(), 0);
    }
}
