//! Overlays: a directory, a tar, or a directory with an executable `tar` script as in xcluster. Each becomes one
//! squashfs layer, cached by the content of its inputs.

use crate::{
    digest::Key,
    error::{ImageError, IoContext, Result},
    inputs::Inputs,
    merge::{Merged, Source},
    overlay_programs, programs, script, secrets, squashfs,
    store::{Scratch, Store},
    tarball::TarPolicy,
    tools,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs::{self, File},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Stdio,
};
use stead_model::{
    Artifact, Digest,
    manifest::{FlatArtifact, Layer},
    recipe::OverlayOptions,
};
use stead_os::Program;

/// Kind of an overlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OverlayKind {
    /// A plain directory.
    Directory,
    /// A tar file.
    Tar,
    /// A directory with an executable `tar`.
    Script,
}

/// An observed overlay: its kind and the hash of everything its layer depends on.
#[derive(Debug, Clone, Serialize)]
pub struct Observed {
    /// The path's last part, for messages and the layer's name.
    pub name: String,
    /// Absolute path.
    pub path: PathBuf,
    /// What it is.
    pub kind: OverlayKind,
    /// The cache key.
    pub inputs: Digest,
    /// Digest of the declared inputs. The store remembers by it which other overlays the script has read.
    #[serde(skip)]
    pub declared: Digest,
    /// Folders of other overlays, for xcluster's scripts.
    #[serde(skip)]
    pub search: Vec<PathBuf>,
    /// The sources of its script's programs.
    #[serde(skip)]
    pub(crate) programs: Vec<programs::Observed>,
}

impl Observed {
    /// Whether its script gets what xcluster gives to scripts.
    fn is_of_xcluster(&self) -> bool {
        !self.search.is_empty() || !self.programs.is_empty()
    }
}

/// A packed layer as it is cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerParts {
    /// The squashfs.
    pub artifact: Artifact,
    /// What the user should know of what is in it.
    pub warnings: Vec<String>,
}

/// Observes an overlay and hashes its inputs.
///
/// # Errors
/// It or one of its declared inputs is missing or cannot be read.
pub fn observe(store: &Store, options: &OverlayOptions, base_dir: &Path) -> Result<Observed> {
    let path = base_dir.join(&options.path);
    let shown = || path.display().to_string();
    let meta = match fs::metadata(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return Err(ImageError::input(shown(), "no such overlay"));
        }
        other => other.at("look at", &path)?,
    };
    let path = fs::canonicalize(&path).at("resolve", &path)?;
    let script = path.join("tar");
    let kind = if meta.is_file() {
        OverlayKind::Tar
    } else if !meta.is_dir() {
        return Err(ImageError::input(shown(), "is neither a directory nor a tar file"));
    } else if fs::metadata(&script).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0) {
        OverlayKind::Script
    } else {
        OverlayKind::Directory
    };
    if kind == OverlayKind::Script {
        script::check(&script)?;
    }
    let is_plain = options.environment.is_empty()
        && options.inputs.is_empty()
        && options.search.is_empty()
        && options.programs.is_empty();
    if kind != OverlayKind::Script && !is_plain {
        let why = "has \"environment\", \"inputs\", \"search\" or \"programs\", but no executable \"tar\" script that could use them";
        return Err(ImageError::input(shown(), why));
    }
    let mut inputs = Inputs::open(store, &path.to_string_lossy());
    let mut key = Key::new("overlay-2");
    key.text(match kind {
        OverlayKind::Directory => "directory",
        OverlayKind::Tar => "tar",
        OverlayKind::Script => "script",
    });
    key.number(u64::from(options.keep_owners));
    key.text(inputs.any(&path, options.keep_owners && kind == OverlayKind::Directory)?.as_str());
    for (name, value) in &options.environment {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(ImageError::input(
                shown(),
                format!("environment {name:?} is not a valid variable name"),
            ));
        }
        key.text(name).text(value);
    }
    key.number(options.inputs.len() as u64);
    for input in &options.inputs {
        let at = base_dir.join(input);
        if !at.exists() {
            return Err(ImageError::input(
                at.display().to_string(),
                format!("is missing: an input of {}", shown()),
            ));
        }
        key.text(inputs.any(&at, false)?.as_str());
    }
    let mut search = Vec::new();
    for folder in &options.search {
        let at = base_dir.join(folder);
        let folder = fs::canonicalize(&at)
            .map_err(|e| ImageError::input(format!("search {}", at.display()), e.to_string()))?;
        key.text(&folder.to_string_lossy());
        search.push(folder);
    }
    let programs = overlay_programs::observe(&options.programs, &shown(), base_dir, &mut inputs)?;
    if !programs.is_empty() {
        key.text(programs::tree_key(&options.programs, &programs).as_str());
    }
    let declared = key.digest();
    let mut all = declared.clone();
    if !search.is_empty() {
        let found: Vec<String> = store.cached(&declared).unwrap_or_default();
        let mut key = Key::new("overlay-ovls-1");
        key.text(declared.as_str());
        for name in found {
            let there = search.iter().map(|folder| folder.join(&name)).find(|ovl| ovl.is_dir());
            key.text(&name);
            if let Some(ovl) = there {
                key.text(inputs.any(&ovl, false)?.as_str());
            }
        }
        all = key.digest();
    }
    inputs.save();
    let name = path.file_name().map_or("overlay".into(), |n| n.to_string_lossy().into_owned());
    Ok(Observed { name, path, kind, inputs: all, declared, search, programs })
}

/// The layer of one overlay: from the cache when nothing it depends on has changed, else made now.
///
/// `options.path` and its inputs are relative to `base_dir`. Several may be made at once, also the same one. Returns
/// the layer and warnings for the user.
///
/// # Errors
/// The overlay is missing or refused, its script failed, or a tool did.
pub fn build_layer(store: &Store, options: &OverlayOptions, base_dir: &Path) -> Result<(Layer, Vec<String>)> {
    let _shared = store.share()?;
    build_layer_unshared(store, options, base_dir).map(|made| (made.layer, made.warnings))
}

/// A layer that was made or came from the cache.
pub(crate) struct Made {
    pub layer: Layer,
    pub warnings: Vec<String>,
    pub cached: bool,
}

/// As [`build_layer`], for callers that hold the store's shared lock. Also returns whether the layer was cached.
pub(crate) fn build_layer_unshared(store: &Store, options: &OverlayOptions, base_dir: &Path) -> Result<Made> {
    let observed = observe(store, options, base_dir)?;
    let made = |parts: LayerParts, cached| Made {
        layer: Layer {
            name: format!("overlay:{}", observed.name),
            artifact: FlatArtifact { digest: parts.artifact.digest, size: parts.artifact.size },
            inputs: observed.inputs.clone(),
        },
        warnings: parts.warnings.into_iter().chain(script::not_executable(&observed)).collect(),
        cached,
    };
    if let Some(parts) = store.cached(&observed.inputs) {
        return Ok(made(parts, true));
    }
    let _once = store.lock(observed.inputs.hex())?;
    if let Some(parts) = store.cached(&observed.inputs) {
        return Ok(made(parts, true));
    }
    let scratch = store.scratch()?;
    let source = source(store, &observed, options, &scratch)?;
    let sources = [source];
    let merged = Merged::of(&sources)?;
    crate::space::check(store.dir(), merged.summary().bytes)?;
    let parts = pack(store, &scratch, &observed.name, &merged, &sources)?;
    // The hashed and the packed content must be the same: a file edited meanwhile would be cached under the wrong key.
    let again = observe(store, options, base_dir)?;
    if again.declared != observed.declared {
        return Err(ImageError::Io {
            operation: "pack",
            path: observed.path,
            source: std::io::Error::other("it changed during the build; build again"),
        });
    }
    // `again` includes the overlays that the script has read.
    store.remember(&again.inputs, vec![parts.artifact.digest.clone()], &parts)?;
    Ok(made(parts, false))
}

/// Packs a merge and searches it for private keys.
pub(crate) fn pack(
    store: &Store,
    scratch: &Scratch,
    name: &str,
    merged: &Merged,
    sources: &[Source],
) -> Result<LayerParts> {
    let mut warnings = merged.warnings().to_vec();
    let artifact = squashfs::pack(store, scratch, name, |sink| {
        merged.write(sources, &mut |entry, data| {
            secrets::inspect(entry, data, &mut warnings, &mut |entry, data| sink.put(entry, data))
        })
    })?;
    Ok(LayerParts { artifact, warnings })
}

/// The overlay as a tree; a script is run and its output read.
pub(crate) fn source(
    store: &Store,
    observed: &Observed,
    options: &OverlayOptions,
    scratch: &Scratch,
) -> Result<Source> {
    let name = observed.path.display().to_string();
    Ok(match observed.kind {
        OverlayKind::Directory => {
            Source::Directory { path: observed.path.clone(), keep_owners: options.keep_owners }
        }
        OverlayKind::Tar => {
            Source::Tar { path: observed.path.clone(), part: None, name, policy: TarPolicy::OVERLAY }
        }
        OverlayKind::Script => {
            let path = run_script(store, observed, options, scratch)?;
            Source::Tar {
                path,
                part: None,
                name: format!("output of {name}/tar"),
                policy: TarPolicy::OVERLAY,
            }
        }
    })
}

/// Runs `./tar -` in the overlay's directory with a clean environment.
fn run_script(
    store: &Store,
    observed: &Observed,
    options: &OverlayOptions,
    scratch: &Scratch,
) -> Result<PathBuf> {
    let out = scratch.path(&format!("{}.tar", observed.inputs.short()));
    let home = scratch.path(&format!("{}.home", observed.inputs.short()));
    fs::create_dir_all(&home).at("make", &home)?;
    let script = observed.path.join("tar");
    let stdout = File::create(&out).at("make", &out)?;
    // A private, empty home: files of a real one would be undeclared inputs.
    let program =
        Program::new(&script).arg("-").directory(&observed.path).env("HOME", &home).env("LANG", "C");
    let mut command = program.command()?;
    command.env_remove("LC_ALL");
    let read = scratch.path(&format!("{}.ovls", observed.inputs.short()));
    if observed.is_of_xcluster() {
        command.envs(xcluster(observed, &home, &read)?);
        overlay_programs::provide(
            store,
            &options.programs,
            &observed.programs,
            &home.join(BIN),
            &home.join(ARCHIVE),
        )?;
    }
    command.envs(&options.environment);
    let mut child =
        command.stdout(stdout).stderr(Stdio::piped()).spawn().map_err(|e| script::start_error(&script, e))?;
    let stderr = tools::drain_lines(child.stderr.take().expect("piped"), |_| ());
    let status = child.wait().at("wait for", &script)?;
    if let Err(e) = tools::check(&program, status, &stderr) {
        let uses_xcluster = || fs::read_to_string(&script).is_ok_and(|text| text.contains("$XCLUSTER"));
        let help = match !observed.is_of_xcluster() {
            true if !uses_xcluster() => return Err(e),
            true => "scripts that use $XCLUSTER need `search`, the folders of other overlays",
            false => {
                "a missing program is given by `programs`, a missing archive of programs by their `to`; other files by a folder in `environment` and `inputs`"
            }
        };
        return Err(ImageError::input(script.display().to_string(), format!("{e}; {help}")));
    }
    if fs::metadata(&out).at("look at", &out)?.len() == 0 {
        return Err(ImageError::input(script.display().to_string(), "wrote no tar on its standard output"));
    }
    if !observed.search.is_empty() {
        let names = fs::read_to_string(&read).unwrap_or_default();
        let names: BTreeSet<&str> = names.lines().collect();
        store.remember(&observed.declared, Vec::new(), &names)?;
    }
    Ok(out)
}

/// Folders in a script's home, for programs and for archives of them.
const BIN: &str = "go/bin";
const ARCHIVE: &str = "Downloads";

/// Environment of xcluster's scripts: a program with xcluster's verbs, and empty folders.
fn xcluster(observed: &Observed, home: &Path, read: &Path) -> Result<BTreeMap<&'static str, OsString>> {
    let workspace = home.join("workspace");
    let (program, temporary) = (home.join("xcluster"), home.join("tmp"));
    let (bin, archive) = (home.join(BIN), home.join(ARCHIVE));
    for folder in [&workspace, &temporary, &bin, &archive] {
        fs::create_dir_all(folder).at("make", folder)?;
    }
    symlink(&bin, workspace.join("bin")).at("link", &workspace)?;
    let path = [bin.as_os_str(), OsStr::new(stead_os::command::PATH)].join(OsStr::new(":"));
    fs::write(&program, include_str!("xcluster.sh")).at("write", &program)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).at("write", &program)?;
    let folders: Vec<&OsStr> = observed.search.iter().map(|folder| folder.as_os_str()).collect();
    Ok(BTreeMap::from([
        ("XCLUSTER", program.into()),
        ("XCLUSTER_OVLPATH", folders.join(OsStr::new(":"))),
        ("XCLUSTER_HOME", workspace.clone().into()),
        ("XCLUSTER_WORKSPACE", workspace.into()),
        ("XCLUSTER_TMP", temporary.into()),
        ("ARCHIVE", archive.into()),
        ("KUBERNETESD", bin.into()),
        ("PATH", path),
        ("GOPATH", home.join("go").into()),
        ("USER", "root".into()),
        ("STEAD_OVLS", read.into()),
    ]))
}
