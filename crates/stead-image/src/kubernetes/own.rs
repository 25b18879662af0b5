//! Packs the user's own binaries (`kubernetes.from`) and CNI plugins, with the script that replaces them on a running node.

use super::{Binary, BinaryLayer, checkout::Checkout, file_entry, pack, plugins, plugins::Plugins};
use crate::{
    archive::{
        merge::Source,
        tarball::{Kind, TarPolicy},
    },
    digest,
    digest::Key,
    error::{ImageError, IoContext, Result},
    store::{
        Scratch, Store,
        inputs::Inputs,
        steps,
        steps::{Progress, Steps},
    },
};
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io,
    path::{Path, PathBuf},
};
use stead_core::Digest;
use stead_spec::programs::kubernetes::ALL;

/// The path on a node of the script that replaces binaries. Its header describes its commands.
pub const SCRIPT_PATH: &str = "/usr/lib/stead/own-binaries/replace";
const SCRIPT: &str = include_str!("replace.sh");
const STEP: &str = "kubernetes";
/// The subdirectories that are searched for binaries, in order. They cover an unpacked server tarball and a prefix.
const DIRECTORIES: [&str; 4] = ["", "kubernetes/server/bin", "server/bin", "bin"];

type Files = BTreeMap<String, PathBuf>;

/// Returns the layer for a source checkout, a tar archive, a directory of binaries or a single binary. A checkout is
/// compiled first.
pub fn layer(
    store: &Store,
    from: Option<&Path>,
    plugins: &Plugins,
    progress: &mut dyn FnMut(Progress),
) -> Result<BinaryLayer> {
    let _shared = store.lock_shared()?;
    let Some(path) = from else {
        return steps::run(store, false, progress, |steps| {
            let key = new_key("plugins", plugins).digest();
            let pack = |scratch: &Scratch| pack_own(store, scratch, &Files::new(), plugins, str::to_owned);
            steps.step(STEP, "pack the CNI plugins", &key, false, BinaryLayer::blobs, pack)
        });
    };
    let shown = path.display().to_string();
    if !path.try_exists().at("stat", path)? {
        return Err(ImageError::input(shown, "the path in `kubernetes.from` does not exist"));
    }
    steps::run(store, false, progress, |steps| {
        let mut inputs = Inputs::open(store, &format!("kubernetes {shown}"));
        let packed = if let Some(checkout) = Checkout::open(path)? {
            // The lock protects the output directory until the binaries are packed.
            let (_lock, files) = checkout.build(&steps, STEP)?;
            of_files(&steps, &files, plugins, &mut inputs, &shown)
        } else if let Some(files) = binaries_at(path) {
            of_files(&steps, &files, plugins, &mut inputs, &shown)
        } else {
            of_archive(&steps, path, plugins, &mut inputs, &shown)
        };
        inputs.save();
        packed
    })
}

/// Returns the binaries of a directory, or the binary that `path` names. Returns `None` for any other file.
fn binaries_at(path: &Path) -> Option<Files> {
    if !path.is_dir() {
        let name = path.file_name()?.to_str().filter(|name| ALL.contains(name))?;
        return Some(Files::from([(name.to_owned(), path.to_owned())]));
    }
    let list = |dir: &str| -> Files {
        let files = ALL.iter().map(|name| ((*name).to_owned(), path.join(dir).join(name)));
        // A dangling symlink is kept, so that it is reported.
        files.filter(|(_, file)| file.symlink_metadata().is_ok() && !file.is_dir()).collect()
    };
    Some(DIRECTORIES.into_iter().map(list).find(|files| !files.is_empty()).unwrap_or_default())
}

fn new_key(kind: &str, plugins: &Plugins) -> Key {
    let mut key = Key::new("kubernetes-own-1");
    key.text(SCRIPT).text(kind);
    for (name, plugin) in &plugins.0 {
        key.text(plugins::PREFIX).text(name).text(plugin.digest.as_str());
    }
    key
}

fn of_files(
    steps: &Steps<'_>,
    files: &Files,
    plugins: &Plugins,
    inputs: &mut Inputs,
    shown: &str,
) -> Result<BinaryLayer> {
    require_binaries(files, shown)?;
    let mut key = new_key("files", plugins);
    let mut digests: Vec<(&PathBuf, Digest)> = Vec::new();
    for (name, file) in files {
        let digest = inputs.file(file)?;
        key.text(name).text(digest.as_str());
        digests.push((file, digest));
    }
    let what = format!("pack the binaries of {shown}");
    steps.step(STEP, &what, &key.digest(), false, BinaryLayer::blobs, |scratch| {
        let layer = pack_own(steps.store, scratch, files, plugins, |name| files[name].display().to_string())?;
        for (file, expected) in &digests {
            if digest::of_file(file)?.0 != *expected {
                let reason = "the file changed while it was being read; wait for its build to finish";
                return Err(ImageError::input(file.display().to_string(), reason));
            }
        }
        Ok(layer)
    })
}

fn of_archive(
    steps: &Steps<'_>,
    path: &Path,
    plugins: &Plugins,
    inputs: &mut Inputs,
    shown: &str,
) -> Result<BinaryLayer> {
    let mut key = new_key("archive", plugins);
    key.text(inputs.file(path)?.as_str());
    steps.step(STEP, &format!("unpack {shown}"), &key.digest(), false, BinaryLayer::blobs, |scratch| {
        let policy = TarPolicy { merge_usr: false, ..TarPolicy::OVERLAY };
        let archive = Source::Tar { path: path.to_owned(), range: None, name: shown.to_owned(), policy };
        let mut files = Files::new();
        archive.for_each(&mut |entry, data| {
            let member = entry.name();
            let name = member.rsplit('/').next().unwrap_or_default();
            if !ALL.contains(&name) || !matches!(entry.kind, Kind::File(_)) {
                return Ok(());
            }
            let file = scratch.path(name);
            if files.insert(name.to_owned(), file.clone()).is_some() {
                return Err(ImageError::input(shown, format!("the archive contains more than one {name}")));
            }
            io::copy(data, &mut File::create(&file).at("create", &file)?).map(drop).at("unpack", path)
        })?;
        require_binaries(&files, shown)?;
        pack_own(steps.store, scratch, &files, plugins, |name| format!("{name} in {shown}"))
    })
}

fn require_binaries(files: &Files, shown: &str) -> Result<()> {
    if files.is_empty() {
        let reason = format!("not a Kubernetes checkout, and contains none of {}", ALL.join(", "));
        return Err(ImageError::input(shown, reason));
    }
    Ok(())
}

/// Packs the binaries together with the script and the digests that it reads. `describe` names a binary in errors.
fn pack_own(
    store: &Store,
    scratch: &Scratch,
    files: &Files,
    plugins: &Plugins,
    describe: impl Fn(&str) -> String,
) -> Result<BinaryLayer> {
    let script = SCRIPT_PATH.trim_start_matches('/');
    let entry = |path: &str, bytes: &[u8], mode| (file_entry(path, bytes.len() as u64, mode), bytes.to_vec());
    let checksum = |name: &str, digest: &Digest| {
        let path = Path::new(script).with_file_name(format!("{name}.sha256"));
        entry(&path.to_string_lossy(), format!("{}\n", digest.hex()).as_bytes(), 0o644)
    };
    let mut more = vec![entry(script, SCRIPT.as_bytes(), 0o755)];
    let mut binaries = BTreeMap::new();
    for (name, file) in files {
        let binary = Binary::read(file, &describe(name))?;
        more.push(checksum(name, &binary.digest));
        binaries.insert(name.clone(), (fs::canonicalize(file).at("resolve", file)?, binary));
    }
    let mut digests = BTreeMap::new();
    for (file, plugin) in &plugins.0 {
        let name = format!("{}{file}", plugins::PREFIX);
        more.push(entry(&format!("{}/{file}", plugins::DIRECTORY), &plugin.bytes, 0o755));
        more.push(checksum(&name, &plugin.digest));
        digests.insert(name, plugin.digest.clone());
    }
    Ok(BinaryLayer { plugins: digests, ..pack(store, scratch, binaries, more)? })
}
