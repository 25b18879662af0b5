//! Finds the secrets in a cluster file, and in the files of this host that it refers to.

use std::{
    fs, iter,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_cluster::{ClusterError, Layout, Record, create};
use stead_cluster_file::ClusterSpec;
use stead_core::redaction::Redactor;
use stead_files::state;
use stead_image::digest;
use stead_spec::node::SECRET_FILES;

/// A larger file is data or a program.
const MAX_FILE_BYTES: u64 = 256 << 10;
/// The most entries that are read of one overlay or directory of manifests.
const MAX_ENTRIES: usize = 10_000;

/// How much of a file counts as secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Secrecy {
    /// The parts that look like secrets.
    Public,
    /// Only its owner can read it, so each line may be one.
    Private,
    Secret,
}

/// Relative paths of `spec` start at `base_dir`. Blocks.
pub fn learn_secrets(redactor: &mut Redactor, spec: &ClusterSpec, base_dir: &Path) {
    redactor.publish(spec.name.as_str());
    for node in spec.resolve() {
        redactor.publish(node.name.as_str());
        spec.system_of(&node.role).services.iter().for_each(|service| redactor.publish(&service.name));
    }
    redactor.settings(&mut create::to_value(spec));
    texts(spec, base_dir).for_each(|(text, secrecy)| learn_text(redactor, &text, secrecy));
}

/// Keeps a copy of the cluster's secret files, because the nodes and their logs still have a value after its file has changed.
/// Call this after each `up`. Blocks.
pub fn remember_secrets(layout: &Layout) -> Result<(), ClusterError> {
    let Some(record) = Record::load(layout)? else { return Ok(()) };
    for (text, secrecy) in texts(&record.spec, &record.base_dir).filter(|(_, it)| *it != Secrecy::Public) {
        let directory = copies(layout, secrecy == Secrecy::Secret);
        state::private_dir(&directory)?;
        state::write(&directory.join(digest::of_bytes(text.as_bytes()).hex()), text.as_bytes())?;
    }
    Ok(())
}

/// Learns the copies that [`remember_secrets`] has made.
pub(super) fn learn_earlier_secrets(redactor: &mut Redactor, layout: &Layout) {
    let copies =
        [true, false].into_iter().flat_map(|is_secret| read_tree(&copies(layout, is_secret), is_secret));
    copies.for_each(|(text, secrecy)| learn_text(redactor, &text, secrecy));
}

fn copies(layout: &Layout, is_secret: bool) -> PathBuf {
    layout.dir().join("redacted").join(if is_secret { "secret" } else { "private" })
}

fn learn_text(redactor: &mut Redactor, text: &str, secrecy: Secrecy) {
    redactor.learn_embedded(text);
    match secrecy {
        Secrecy::Public => {}
        Secrecy::Private => redactor.learn_file(text, Redactor::learn_setting),
        Secrecy::Secret => redactor.learn_file(text, Redactor::learn),
    }
}

/// Returns the text of each file that the nodes get.
fn texts(spec: &ClusterSpec, base_dir: &Path) -> impl Iterator<Item = (String, Secrecy)> {
    let containers = spec.roles.values().filter_map(|role| role.container.as_ref());
    let granted = containers.flat_map(|it| &it.volumes).filter(|it| it.target.starts_with("/run/secrets/"));
    let granted = Vec::from_iter(granted.filter_map(|volume| volume.source.as_ref()));
    let mut tops = Vec::new();
    // A mounted directory is left out, because it has the workload's data.
    for mount in &spec.mounts {
        let is_secret = mount.target.starts_with(SECRET_FILES) || granted.contains(&&mount.target);
        let source = base_dir.join(&mount.source);
        if is_secret || source.is_file() {
            tops.push((source, is_secret));
        }
    }
    let files = spec.files().into_iter().filter(|(key, _)| key != "kubernetes.from");
    tops.extend(files.map(|(_, path)| (base_dir.join(path), false)));
    tops.into_iter().flat_map(|(top, is_secret)| read_tree(&top, is_secret))
}

fn read_tree(top: &Path, is_secret: bool) -> impl Iterator<Item = (String, Secrecy)> + use<> {
    let mut pending = vec![stead_os::resolved(top)];
    let entries = iter::from_fn(move || {
        let path = pending.pop()?;
        let metadata = path.symlink_metadata().ok();
        if metadata.as_ref().is_some_and(fs::Metadata::is_dir) {
            pending.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        }
        Some((path, metadata))
    });
    entries.take(MAX_ENTRIES).filter_map(move |(path, metadata)| {
        let metadata = metadata.filter(|it| it.is_file() && it.len() <= MAX_FILE_BYTES)?;
        let bytes = fs::read(path).ok()?;
        if is_secret {
            // Logs are decoded in the same way.
            return Some((String::from_utf8_lossy(&bytes).into_owned(), Secrecy::Secret));
        }
        let secrecy = if metadata.mode() & 0o104 == 0 { Secrecy::Private } else { Secrecy::Public };
        Some((String::from_utf8(bytes).ok()?, secrecy))
    })
}
