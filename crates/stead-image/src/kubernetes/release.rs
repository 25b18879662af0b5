//! Downloads the binaries of an upstream release.
//!
//! The layout is that of `CopyBinaries` and `WriteChecksums` in kubernetes/release: every binary has a `.sha256` file
//! next to it that holds only the hexadecimal digest. A release is downloaded once, and then needs no network.

use super::{Binary, BinaryLayer, pack};
use crate::{
    digest,
    digest::Key,
    download::{self, Download},
    error::{DownloadProblem, ImageError, IoContext, Result},
    store::{
        Scratch, Store, space, steps,
        steps::{Progress, Steps},
    },
    tools::Canceller,
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, Digest};
use stead_spec::programs::kubernetes::{ALL, KubernetesVersion, Mirror};

const STEP: &str = "kubernetes";
/// Size limit for a checksum file.
const MAX_CHECKSUM_BYTES: u64 = 4096;
/// Disk space for the binaries and their layer, in bytes. The binaries of 1.34 take about 0.5 GB.
const SPACE_NEEDED: u64 = 1 << 30;

fn key(version: &KubernetesVersion) -> Digest {
    let mut key = Key::new("kubernetes-release-1");
    key.text(Architecture::HOST.name()).text(&version.to_string());
    key.digest()
}

/// Returns the release's layer if it has been downloaded.
pub fn cached(store: &Store, version: &KubernetesVersion) -> Option<BinaryLayer> {
    store.cached(&key(version))
}

/// Returns the release's layer, after downloading it if necessary. An interrupted download is resumed.
pub fn fetch(
    store: &Store,
    version: &KubernetesVersion,
    mirror: &Mirror,
    progress: &mut dyn FnMut(Progress),
) -> Result<BinaryLayer> {
    let _shared = store.lock_shared()?;
    let (key, what) = (key(version), format!("download {version} from {mirror}"));
    let fetched = steps::run(store, false, progress, |steps| {
        steps.step(STEP, &what, &key, false, BinaryLayer::blobs, |scratch| {
            space::check(store.dir(), SPACE_NEEDED)?;
            let dir = store.work_dir(&key)?;
            let mut files = BTreeMap::new();
            for name in ALL {
                files.insert(name.to_owned(), fetch_binary(&steps, scratch, (mirror, version, name), &dir)?);
            }
            steps.note(STEP, "packing the binaries");
            let layer = pack(store, scratch, files, Vec::new())?;
            fs::remove_dir_all(&dir).at("remove", &dir)?;
            Ok(layer)
        })
    });
    fetched.map_err(|error| match error {
        ImageError::Download { url, detail, problem } => {
            ImageError::KubernetesRelease { url, detail, problem }
        }
        other => other,
    })
}

/// Downloads and verifies one binary, unless `dir` has it already.
fn fetch_binary(
    steps: &Steps<'_>,
    scratch: &Scratch,
    (mirror, version, name): (&Mirror, &KubernetesVersion, &str),
    dir: &Path,
) -> Result<(PathBuf, Binary)> {
    let url = mirror.url(version, Architecture::HOST, name);
    let position = ALL.iter().position(|other| *other == name).unwrap_or_default() + 1;
    let label = format!("downloading {name} ({position} of {})", ALL.len());
    steps.note(STEP, &label);
    let sha256 =
        checksum(steps.canceller, scratch, &format!("{url}.sha256"), name, &|text| steps.note(STEP, text))?;
    let file = dir.join(name);
    if !digest::of_file(&file).is_ok_and(|(found, _)| found == sha256) {
        let note = |text: &str| {
            steps.note(STEP, &format!("{label}: {}", text.trim_end_matches(&format!(" of {url}"))))
        };
        let curl = download::from_mirror(&url);
        let binary = Download {
            canceller: steps.canceller,
            curl: &curl,
            url: &url,
            limit: download::MAX_BYTES,
            note: &note,
        };
        binary.verified(steps.store, &sha256, &file).map_err(|error| match error {
            // The digest is the mirror's, and not the user's input.
            ImageError::Input { reason, .. } => {
                ImageError::Download { url: url.clone(), detail: reason, problem: DownloadProblem::Rejected }
            }
            other => other,
        })?;
    }
    let binary = Binary::read(&file, &url)?;
    if binary.version != *version {
        let detail = format!("the binary has version {}", binary.version);
        return Err(ImageError::Download { url, detail, problem: DownloadProblem::Rejected });
    }
    Ok((file, binary))
}

/// Downloads a checksum file, and returns the digest of the file `name`. It has one digest, or the output of
/// `sha256sum`.
pub(super) fn checksum(
    canceller: &Canceller,
    scratch: &Scratch,
    url: &str,
    name: &str,
    note: &dyn Fn(&str),
) -> Result<Digest> {
    let file = scratch.path("checksum");
    fs::write(&file, "").at("create", &file)?;
    Download { canceller, curl: &download::from_mirror(url), url, limit: MAX_CHECKSUM_BYTES, note }
        .save(&file)?;
    let text = stead_files::input::read_text(&file, MAX_CHECKSUM_BYTES).at("read", &file)?;
    // A checksum file that is named after one file need not repeat that name.
    let listed = (!url.contains(&format!("/{name}."))).then_some(name);
    find_digest(&text, listed).ok_or_else(|| ImageError::Download {
        url: url.to_owned(),
        detail: format!("the file does not contain a SHA-256 checksum for {name}"),
        problem: DownloadProblem::Rejected,
    })
}

/// Returns the digest of the file `listed`, or without a name the first digest.
fn find_digest(checksums: &str, listed: Option<&str>) -> Option<Digest> {
    let mut lines = checksums.trim().lines();
    let line = lines.find(|line| {
        listed.is_none_or(|name| line.trim_end().rsplit([' ', '*', '/']).next() == Some(name))
    })?;
    format!("sha256:{}", line.split_whitespace().next()?.to_ascii_lowercase()).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_stands_alone_or_before_its_file() {
        let [a, b] = ["a", "b"].map(|digit| digit.repeat(64));
        let list = format!("{a}  old-x.tgz\r\n{b}  ./x.tgz\r\n");
        assert_eq!(find_digest(&list, Some("x.tgz")).unwrap().hex(), b);
        assert_eq!(find_digest(&list, Some("y.tgz")), None);
        assert_eq!(find_digest(&format!("{a}  -\n"), None).unwrap().hex(), a);
        assert_eq!(find_digest("<html>", None), None);
    }
}
