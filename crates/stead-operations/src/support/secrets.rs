//! Finds the secrets in a cluster file, and in the files of this host that it refers to.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_cluster::create;
use stead_model::{ClusterSpec, node::SECRET_FILES, redaction::Redactor};

/// A larger file is data or a program.
const MAX_FILE_BYTES: u64 = 256 << 10;
/// The most entries that are read of one overlay or directory of manifests.
const MAX_ENTRIES: usize = 10_000;

/// Relative paths of `spec` start at `base_dir`. Blocks.
pub fn learn_secrets(redactor: &mut Redactor, spec: &ClusterSpec, base_dir: &Path) {
    redactor.publish(spec.name.as_str());
    for node in spec.resolve() {
        redactor.publish(node.name.as_str());
        spec.system_of(&node.role).services.iter().for_each(|service| redactor.publish(&service.name));
    }
    redactor.settings(&mut create::to_value(spec));

    let containers = spec.roles.values().filter_map(|role| role.container.as_ref());
    let granted = containers.flat_map(|it| &it.volumes).filter(|it| it.target.starts_with("/run/secrets/"));
    let granted = Vec::from_iter(granted.filter_map(|volume| volume.source.as_ref()));
    // A mounted directory is left out, because it has the workload's data.
    for mount in &spec.mounts {
        let is_secret = mount.target.starts_with(SECRET_FILES) || granted.contains(&&mount.target);
        let source = base_dir.join(&mount.source);
        if is_secret || source.is_file() {
            learn_tree(redactor, source, is_secret);
        }
    }
    for (_, path) in spec.files().into_iter().filter(|(key, _)| key != "kubernetes.from") {
        learn_tree(redactor, base_dir.join(path), false);
    }
}

/// A file that only its owner can read counts as secret. Of any other, only the parts that look like secrets do.
fn learn_tree(redactor: &mut Redactor, top: PathBuf, is_secret: bool) {
    let mut pending = vec![stead_os::resolved(&top)];
    for _ in 0..MAX_ENTRIES {
        let Some(path) = pending.pop() else { return };
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        } else if metadata.is_file()
            && metadata.len() <= MAX_FILE_BYTES
            && let Ok(text) = fs::read_to_string(&path)
        {
            redactor.learn_embedded(&text);
            if is_secret {
                redactor.learn_file(&text, Redactor::learn);
            } else if metadata.mode() & 0o104 == 0 {
                redactor.learn_file(&text, Redactor::learn_setting);
            }
        }
    }
}
