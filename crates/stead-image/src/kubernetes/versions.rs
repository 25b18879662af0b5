//! Reads the versions of Kubernetes binaries without running them.
//!
//! Go's build information does not help: it reports the main module as `(devel)`, and `-trimpath` removes the linker
//! flags from it. The version that the linker stores for `-X …/version.gitVersion=V` is read instead.

use super::{BIN, MAX_PROGRAM_BYTES};
use crate::{
    digest::Key,
    error::{IoContext, Result},
    store::Store,
    tools,
    tools::{Canceller, UNSQUASHFS},
};
use std::{
    collections::BTreeMap,
    io,
    io::{BufRead, Read, Write},
    path::{Path, PathBuf},
};
use stead_core::Digest;
use stead_spec::programs::{
    image_path,
    kubernetes::{ALL, KubernetesVersion, MAX_VERSION_BYTES},
};

/// Listed together with the Kubernetes programs, because `bootstrap: kubeadm` needs it. Its version is not read.
pub const CRICTL: &str = "crictl";
/// Limit on the length of a chain of symlinks.
const MAX_LINKS: usize = 8;

/// The Kubernetes programs in /usr/bin. The version is `None` if the file has none, such as a wrapper script.
pub type Versions = BTreeMap<String, Option<KubernetesVersion>>;

/// Returns the version that a binary was linked with.
///
/// Unlike Go's string literals, the value of a `-X` flag ends with a NUL byte. Upstream sets the version in two
/// packages, so the most frequent candidate wins. The result is `None` if there is no single such candidate.
pub fn of_binary(binary: &[u8]) -> Option<KubernetesVersion> {
    let mut counts: BTreeMap<KubernetesVersion, u32> = BTreeMap::new();
    let mut rest = binary;
    // `skip_until` uses memchr, which is fast enough for hundreds of MiB.
    while rest.skip_until(b'v').ok()? > 0 {
        if let [b'1', b'.', ..] = rest
            && let Some(end) = rest.iter().take(MAX_VERSION_BYTES).position(|byte| *byte == 0)
            && let Some(version) = str::from_utf8(&rest[..end]).ok().and_then(|text| text.parse().ok())
        {
            *counts.entry(version).or_default() += 1;
        }
    }
    let most = *counts.values().max()?;
    counts.retain(|_, count| *count == most);
    counts.pop_first().filter(|_| counts.is_empty()).map(|(version, _)| version)
}

/// Returns the programs that a node sees when it boots `layers`, lowest first.
pub fn of_layers(store: &Store, layers: &[PathBuf]) -> Result<Versions> {
    let mut all = Versions::new();
    for layer in layers {
        all.extend(of_layer(store, layer)?);
    }
    Ok(all)
}

/// Returns the programs in one layer, which may belong to another store. `store` caches the result.
pub fn of_layer(store: &Store, layer: &Path) -> Result<Versions> {
    let digest = Digest::from_blob_path(layer);
    if let Some(known) = digest.as_ref().and_then(|digest| store.cached(&key(digest))) {
        return Ok(known);
    }
    let paths: Vec<_> = ALL.iter().chain([&CRICTL]).map(|name| format!("/{BIN}/{name}")).collect();
    // The programs of a multi-call binary share one file.
    let mut by_file: BTreeMap<String, Option<KubernetesVersion>> = BTreeMap::new();
    let mut found = Versions::new();
    for (path, target) in list(layer, &paths)? {
        let name = path.rsplit('/').next().unwrap_or_default().to_owned();
        let file = if name == CRICTL { None } else { resolve(layer, path, target)? };
        if let Some(file) = file.as_ref().filter(|file| !by_file.contains_key(*file)) {
            let mut binary = Vec::new();
            copy(layer, file, &mut binary)?;
            by_file.insert(file.clone(), of_binary(&binary));
        }
        found.insert(name, file.and_then(|file| by_file.get(&file)?.clone()));
    }
    if let Some(digest) = &digest {
        remember(store, digest, &found);
    }
    Ok(found)
}

/// Caches the programs of a layer. Errors are ignored, since a lost cache entry only costs time.
pub(super) fn remember(store: &Store, layer: &Digest, versions: &Versions) {
    let _ = store.put_cached(&key(layer), vec![layer.clone()], versions);
}

fn key(layer: &Digest) -> Digest {
    let mut key = Key::new("kubernetes-versions-1");
    key.text(layer.as_str());
    key.digest()
}

/// Returns the files and symlinks among `paths` that the layer has, each symlink with its target.
fn list(layer: &Path, paths: &[String]) -> Result<BTreeMap<String, Option<String>>> {
    let run = UNSQUASHFS.program().args(["-no-progress", "-no-wildcards", "-d", "root", "-lln"]).arg(layer);
    let listing = tools::output(&run.args(paths.iter().map(|path| path.trim_start_matches('/'))))?.text();
    let entries = listing.lines().filter(|line| line.starts_with(['-', 'l'])).filter_map(|line| {
        let (_, rest) = line.split_once(" root/")?;
        let (path, target) =
            rest.split_once(" -> ").map_or((rest, None), |(path, to)| (path, Some(to.to_owned())));
        Some((format!("/{path}"), target))
    });
    Ok(entries.filter(|(path, _)| paths.contains(path)).collect())
}

/// Follows symlinks to a regular file. Returns `None` if they lead out of the layer.
fn resolve(layer: &Path, mut path: String, mut target: Option<String>) -> Result<Option<String>> {
    for _ in 0..MAX_LINKS {
        let Some(to) = target else { return Ok(Some(path)) };
        let mut parts: Vec<&str> =
            if to.starts_with('/') { Vec::new() } else { path.split('/').skip(1).collect() };
        parts.pop();
        for part in to.split('/') {
            match part {
                "" | "." => {}
                ".." => drop(parts.pop()),
                name => parts.push(name),
            }
        }
        let Some(next) = list(layer, &[image_path("", &parts.join("/"))])?.pop_first() else { break };
        (path, target) = next;
    }
    Ok(None)
}

/// Writes a program of a [`super::BinaryLayer`] to `out`.
pub fn copy_program(layer: &Path, name: &str, out: &mut dyn Write) -> Result<()> {
    match name.strip_prefix(super::plugins::PREFIX) {
        Some(plugin) => copy(layer, &format!("/{}/{plugin}", super::plugins::DIRECTORY), out),
        None => copy(layer, &format!("/{BIN}/{name}"), out),
    }
}

fn copy(layer: &Path, path: &str, out: &mut dyn Write) -> Result<()> {
    let run = UNSQUASHFS.program().args(["-no-wildcards", "-cat"]).arg(layer).arg(path);
    let read = |stdout: std::process::ChildStdout| {
        io::copy(&mut stdout.take(MAX_PROGRAM_BYTES), out).map(drop).at("copy", path)
    };
    let (status, stderr) = Canceller::default().run(&run, read, |_| ())?;
    tools::check(&run, status, &stderr)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_linker_string_counts_as_the_version() {
        let found = |binary: &[u8]| of_binary(binary).map(|version| version.to_string());
        assert_eq!(found(b"v1.30.0v1.31.0text\x01v/v1.20.0.go\0ev1.34.3\0go1").as_deref(), Some("v1.34.3"));
        let twice = b"v1.10.0\0v1.38.0-alpha.0.7+ab\0v1.38.0-alpha.0.7+ab\0";
        assert_eq!(found(twice).as_deref(), Some("v1.38.0-alpha.0.7+ab"));
        for unknown in [&b"v0.0.0-master+$Format:%H$\0"[..], b"v1.34.3\0v1.35.0\0", b"v1.34.3", b"v", b""] {
            assert_eq!(found(unknown), None);
        }
    }
}
