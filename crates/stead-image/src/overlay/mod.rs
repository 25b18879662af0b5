//! Packs an overlay into a squashfs layer, cached by the contents of its inputs.
//!
//! An overlay is a directory, a tar archive, or an xcluster-style directory with an executable `tar` script.

mod script;
mod script_programs;

use crate::{
    archive::{
        directory,
        merge::{Merged, Source},
        tarball::TarPolicy,
    },
    digest::Key,
    error::{ImageError, IoContext, Result},
    layer,
    layer::LayerParts,
    programs,
    store::{Scratch, Store, inputs::Inputs},
    tools,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs,
    fs::File,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Stdio,
};
use stead_core::{Architecture, Digest};
use stead_os::Program;
use stead_spec::{
    manifest::{FlatArtifact, Layer},
    recipe::OverlayOptions,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OverlayKind {
    Directory,
    Tar,
    /// A directory with an executable `tar` script.
    Script,
}

/// An overlay whose inputs have been resolved and hashed.
#[derive(Debug, Clone)]
pub(crate) struct Observed {
    /// The last path component, used in messages and in the layer's name.
    pub name: String,
    /// The absolute path.
    pub path: PathBuf,
    pub kind: OverlayKind,
    /// The cache key.
    pub inputs: Digest,
    /// Digest of the inputs that the overlay declares. The store uses it as the key for the list of other overlays that
    /// the script read.
    pub declared: Digest,
    /// Directories in which xcluster scripts look up other overlays.
    pub search: Vec<PathBuf>,
    /// The programs to provide to the script.
    pub programs: Vec<programs::Observed>,
}

impl Observed {
    /// Returns whether the script needs the xcluster environment.
    fn uses_xcluster(&self) -> bool {
        !self.search.is_empty() || !self.programs.is_empty()
    }
}

/// Resolves an overlay and hashes its inputs.
pub(crate) fn observe(
    store: &Store,
    options: &OverlayOptions,
    architecture: Architecture,
    base_dir: &Path,
) -> Result<Observed> {
    let path = base_dir.join(&options.path);
    let shown = || path.display().to_string();
    let meta = match fs::metadata(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return Err(ImageError::input(shown(), "overlay not found"));
        }
        other => other.at("stat", &path)?,
    };
    let path = fs::canonicalize(&path).at("resolve", &path)?;
    let script = path.join("tar");
    let kind = if meta.is_file() {
        OverlayKind::Tar
    } else if !meta.is_dir() {
        return Err(ImageError::input(shown(), "an overlay must be a directory or a tar file"));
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
        let reason = "\"environment\", \"inputs\", \"search\" and \"programs\" require an executable \"tar\" script, \
         but this overlay has none";
        return Err(ImageError::input(shown(), reason));
    }
    let mut inputs = Inputs::open(store, &path.to_string_lossy());
    let mut key = Key::new("overlay-2");
    key.text(match kind {
        OverlayKind::Directory => "directory",
        OverlayKind::Tar => "tar",
        OverlayKind::Script => "script",
    });
    key.number(u64::from(options.keep_owners));
    let contents = match (options.portable_modes, kind) {
        (false, _) => inputs.any(&path, options.keep_owners && kind == OverlayKind::Directory)?,
        (true, OverlayKind::Directory) if !options.keep_owners => {
            directory::portable_digest(&path, &mut inputs)?
        }
        (true, _) => {
            let reason =
                "\"portable_modes\" requires a plain directory, and cannot be used with \"keep_owners\"";
            return Err(ImageError::input(shown(), reason));
        }
    };
    key.text(contents.as_str());
    for (name, value) in &options.environment {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(ImageError::input(shown(), format!("invalid environment variable {name:?}")));
        }
        key.text(name).text(value);
    }
    key.number(options.inputs.len() as u64);
    for input in &options.inputs {
        let at = base_dir.join(input);
        if !at.exists() {
            return Err(ImageError::input(
                at.display().to_string(),
                format!("file is missing (it is an input of {})", shown()),
            ));
        }
        key.text(inputs.any(&at, false)?.as_str());
    }
    let mut search = Vec::new();
    for dir in &options.search {
        let at = base_dir.join(dir);
        let dir = fs::canonicalize(&at)
            .map_err(|e| ImageError::input(format!("search {}", at.display()), e.to_string()))?;
        key.text(&dir.to_string_lossy());
        search.push(dir);
    }
    let programs =
        script_programs::observe(&options.programs, architecture, &shown(), base_dir, &mut inputs)?;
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
            let ovl_dir = search.iter().map(|dir| dir.join(&name)).find(|ovl| ovl.is_dir());
            key.text(&name);
            if let Some(ovl) = ovl_dir {
                key.text(inputs.any(&ovl, false)?.as_str());
            }
        }
        all = key.digest();
    }
    inputs.save();
    let name = path.file_name().map_or("overlay".into(), |n| n.to_string_lossy().into_owned());
    Ok(Observed { name, path, kind, inputs: all, declared, search, programs })
}

/// Builds the layer for an overlay, or returns it from the cache. Also returns any warnings.
///
/// `options.path` and the inputs are relative to `base_dir`. Concurrent calls are safe, even for the same overlay.
pub fn build_layer(store: &Store, options: &OverlayOptions, base_dir: &Path) -> Result<(Layer, Vec<String>)> {
    let _shared = store.lock_shared()?;
    let mut options = options.clone();
    options.select(Architecture::HOST);
    build_layer_locked(store, &options, Architecture::HOST, base_dir)
        .map(|built| (built.layer, built.warnings))
}

/// An overlay's layer, and whether it came from the cache.
pub(crate) struct BuiltLayer {
    pub layer: Layer,
    pub warnings: Vec<String>,
    pub cached: bool,
}

/// Like [`build_layer`], for callers that already hold the store's shared lock.
pub(crate) fn build_layer_locked(
    store: &Store,
    options: &OverlayOptions,
    architecture: Architecture,
    base_dir: &Path,
) -> Result<BuiltLayer> {
    let observed = observe(store, options, architecture, base_dir)?;
    let built = |parts: LayerParts, cached| BuiltLayer {
        layer: Layer {
            name: format!("overlay:{}", observed.name),
            artifact: FlatArtifact { digest: parts.artifact.digest, size: parts.artifact.size },
            inputs: observed.inputs.clone(),
        },
        warnings: parts.warnings.into_iter().chain(script::not_executable(&observed)).collect(),
        cached,
    };
    if let Some(parts) = store.cached(&observed.inputs) {
        return Ok(built(parts, true));
    }
    let _once = store.lock(observed.inputs.hex())?;
    if let Some(parts) = store.cached(&observed.inputs) {
        return Ok(built(parts, true));
    }
    let scratch = store.scratch()?;
    let (source, warning) = source(store, &observed, options, &scratch)?;
    let sources = [source];
    let merged = Merged::new(&sources)?;
    crate::store::space::check(store.dir(), merged.summary().bytes)?;
    let mut parts = layer::pack(store, &scratch, &observed.name, &merged, &sources)?;
    parts.warnings.extend(warning);
    // Hash the inputs again. If a file changed during the build, the layer would be cached under the wrong key.
    let again = observe(store, options, architecture, base_dir)?;
    if again.declared != observed.declared {
        return Err(ImageError::Io {
            operation: "pack",
            path: observed.path,
            source: std::io::Error::other("the overlay changed during the build; run the build again"),
        });
    }
    // Use the key from `again`, because it also covers the other overlays that the script read.
    store.put_cached(&again.inputs, parts.blobs(), &parts)?;
    Ok(built(parts, false))
}

/// Returns the overlay as a source to merge. For a script overlay, this runs the script, and also returns a warning with
/// what it printed on stderr.
pub(crate) fn source(
    store: &Store,
    observed: &Observed,
    options: &OverlayOptions,
    scratch: &Scratch,
) -> Result<(Source, Option<String>)> {
    let name = observed.path.display().to_string();
    let tar = |path, name| Source::Tar { path, range: None, name, policy: TarPolicy::OVERLAY };
    Ok(match observed.kind {
        OverlayKind::Directory => {
            let OverlayOptions { keep_owners, portable_modes, .. } = *options;
            (Source::Directory { path: observed.path.clone(), keep_owners, portable_modes }, None)
        }
        OverlayKind::Tar => (tar(observed.path.clone(), name), None),
        OverlayKind::Script => {
            let (path, stderr) = run_script(store, observed, options, scratch)?;
            (tar(path, format!("output of {name}/tar")), script::stderr_warning(&observed.name, &stderr))
        }
    })
}

/// Runs `./tar -` in the overlay's directory with a clean environment. Returns the archive's path and the end of the
/// script's stderr.
fn run_script(
    store: &Store,
    observed: &Observed,
    options: &OverlayOptions,
    scratch: &Scratch,
) -> Result<(PathBuf, Vec<u8>)> {
    let out = scratch.path(&format!("{}.tar", observed.inputs.short()));
    let home = scratch.path(&format!("{}.home", observed.inputs.short()));
    fs::create_dir_all(&home).at("create", &home)?;
    let script = observed.path.join("tar");
    let stdout = File::create(&out).at("create", &out)?;
    // Use an empty HOME, because the script could otherwise read files in the user's home directory that are not
    // declared as inputs.
    let program =
        Program::new(&script).arg("-").directory(&observed.path).env("HOME", &home).env("LANG", "C");
    let mut command = program.command()?;
    command.env_remove("LC_ALL");
    let read = scratch.path(&format!("{}.ovls", observed.inputs.short()));
    if observed.uses_xcluster() {
        command.envs(xcluster_environment(observed, &home, &read)?);
        script_programs::provide(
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
        let help = match !observed.uses_xcluster() {
            true if !uses_xcluster() => return Err(e),
            true => {
                "scripts that use $XCLUSTER require `search`, the directories that contain other overlays"
            }
            false => {
                "provide a missing program with `programs`, and a missing archive with `programs[].to`; \
                 for other files, pass a directory in `environment` and list it in `inputs`"
            }
        };
        return Err(ImageError::input(script.display().to_string(), format!("{e}; {help}")));
    }
    if fs::metadata(&out).at("stat", &out)?.len() == 0 {
        return Err(ImageError::input(
            script.display().to_string(),
            "the script wrote no tar archive to stdout",
        ));
    }
    if !observed.search.is_empty() {
        let names = fs::read_to_string(&read).unwrap_or_default();
        let names: BTreeSet<&str> = names.lines().collect();
        store.put_cached(&observed.declared, Vec::new(), &names)?;
    }
    Ok((out, stderr))
}

/// Directories under the script's HOME for programs and for program archives.
const BIN: &str = "go/bin";
const ARCHIVE: &str = "Downloads";

/// Sets up the environment that xcluster scripts expect: an `xcluster` command and empty working directories.
fn xcluster_environment(
    observed: &Observed,
    home: &Path,
    read: &Path,
) -> Result<BTreeMap<&'static str, OsString>> {
    let workspace = home.join("workspace");
    let (program, temporary) = (home.join("xcluster"), home.join("tmp"));
    let (bin, archive) = (home.join(BIN), home.join(ARCHIVE));
    for dir in [&workspace, &temporary, &bin, &archive] {
        fs::create_dir_all(dir).at("create", dir)?;
    }
    symlink(&bin, workspace.join("bin")).at("link", &workspace)?;
    let path = [bin.as_os_str(), OsStr::new(stead_os::command::PATH)].join(OsStr::new(":"));
    fs::write(&program, include_str!("xcluster.sh")).at("write", &program)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).at("write", &program)?;
    let dirs: Vec<&OsStr> = observed.search.iter().map(|dir| dir.as_os_str()).collect();
    Ok(BTreeMap::from([
        ("XCLUSTER", program.into()),
        ("XCLUSTER_OVLPATH", dirs.join(OsStr::new(":"))),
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
