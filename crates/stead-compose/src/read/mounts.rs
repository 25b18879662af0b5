//! Reads a service's `volumes`, `volumes_from`, `tmpfs`, `shm_size`, `configs` and `secrets`.

use super::{
    entry::{Entry, Result},
    host_access::OWN_DEVICES,
    values, volumes,
};
use crate::{Mount, MountSource, PathKind, load::interpolation::Variables};
use std::path::{Path, PathBuf};
use stead_core::Bytes;
use stead_spec::node::{InlineFile, Volume};

/// Mounting these of the host would give a node the host's own state.
const HOST_DIRECTORIES: [&str; 6] = ["/dev", "/proc", "/run", "/sys", "/var/run", "/var/lib/docker"];
const SHARED_MEMORY: &str = "/dev/shm";
const DEFAULT_SHM_SIZE: Bytes = Bytes::mib(64);
/// Docker gives these options to each tmpfs.
const TMPFS_DEFAULTS: [&str; 3] = ["noexec", "nosuid", "nodev"];
const TMPFS_OPTIONS: [&str; 12] = [
    "size",
    "mode",
    "uid",
    "gid",
    "nr_inodes",
    "nr_blocks",
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
];
/// These options of a mount are about Docker Desktop or SELinux.
const OPTIONS_WITHOUT_EFFECT: [&str; 9] =
    ["", "rw", "z", "Z", "cached", "delegated", "consistent", "private", "rprivate"];
const IGNORED_OPTIONS: [&str; 5] = ["shared", "rshared", "slave", "rslave", "U"];
const KEYS: [&str; 9] =
    ["type", "source", "target", "read_only", "bind", "volume", "tmpfs", "image", "consistency"];
const DEFAULT_FILE_MODE: u32 = 0o444;

/// `top` is the whole file.
pub(super) fn read(service: &Entry<'_>, top: &Entry<'_>) -> Result<Vec<Mount>> {
    let shm_size = service.read("shm_size", size)?.filter(|size| size.0 > 0).unwrap_or(DEFAULT_SHM_SIZE);
    let mut found =
        vec![(service.clone(), Mount::new(SHARED_MEMORY, tmpfs([format!("size={}", shm_size.0)])))];
    // In an override file, anything else would replace the earlier mounts.
    if let Some(other) = service.get("volumes").filter(|volumes| !volumes.is_list()) {
        return Err(other.error("expected a list"));
    }
    let declared = top.read("volumes", Entry::fields)?.unwrap_or_default();
    for entry in service.items("volumes")? {
        let mut mount = if entry.is_mapping() { long_form(&entry)? } else { short_form(&entry)? };
        if let MountSource::Volume(Some(key)) = &mount.source {
            volumes::check_name(&entry, key)?;
            if declared.iter().all(|(name, _)| name != key) {
                entry.warn(format!("the top-level `volumes` lacks {key}, which Docker refuses"));
            }
            if let Some(directory) = volumes::bound_directory(top, key)? {
                let part = mount.subpath.take().map(|part| format!("/{part}"));
                mount.source = MountSource::Host(directory + &part.unwrap_or_default());
            }
        }
        found.push((entry, mount));
    }
    for entry in service.items("tmpfs")? {
        let mount = short_tmpfs(&entry)?;
        found.push((entry, mount));
    }
    let configs = ("configs", "/", MountSource::Config as fn(String) -> MountSource);
    for (key, directory, kind) in [configs, ("secrets", "/run/secrets", MountSource::Secret)] {
        for entry in service.items(key)? {
            let mount = granted_file(&entry, top.get(key), directory, kind)?;
            found.push((entry, mount));
        }
    }

    let mut unique: Vec<(Entry<'_>, Mount)> = Vec::new();
    for (entry, mut mount) in found {
        // Docker resolves a relative target against the root.
        let target: PathBuf = Path::new("/").join(&mount.target).components().collect();
        mount.target = target.display().to_string();
        // As with Docker, the last entry for a path wins.
        unique.retain(|(_, earlier)| earlier.target != mount.target);
        unique.push((entry, mount));
    }
    unique.into_iter().filter_map(|(entry, mount)| resolve(&entry, mount).transpose()).collect()
}

pub(super) fn volumes_from(service: &Entry<'_>) -> Result<Vec<(String, bool)>> {
    let mut lenders = Vec::new();
    for entry in service.items("volumes_from")? {
        let text = entry.text()?;
        match text.split_once(':').unwrap_or((&text, "rw")) {
            ("container", name) => entry.refuse(&format!("the volumes of the container {name}")),
            (name, mode @ ("ro" | "rw")) => lenders.push((name.to_owned(), mode == "ro")),
            _ => return Err(entry.error(format!("{text:?} is not SERVICE, SERVICE:ro or SERVICE:rw"))),
        }
    }
    Ok(lenders)
}

fn size(entry: &Entry<'_>) -> Result<Bytes> {
    entry.convert("a size such as 512m", values::size)
}

fn tmpfs(options: impl IntoIterator<Item = String>) -> MountSource {
    MountSource::Tmpfs(TMPFS_DEFAULTS.map(str::to_owned).into_iter().chain(options).collect())
}

/// Parses `TARGET[:OPTIONS]`.
fn short_tmpfs(entry: &Entry<'_>) -> Result<Mount> {
    let text = entry.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    let mut kept = Vec::new();
    for option in options.split(',').filter(|option| !["", "rw", "ro", "defaults"].contains(option)) {
        if option.strip_prefix("size=").is_some_and(|size| values::size(size.trim_end_matches('%')).is_none())
        {
            return Err(entry.error(format!("{option:?} is not a size such as size=64m")));
        }
        match TMPFS_OPTIONS.contains(&option.split('=').next().unwrap_or_default()) {
            true => kept.push(option.to_owned()),
            false => entry.warn(format!("the option {option:?} has no effect")),
        }
    }
    Ok(Mount {
        read_only: options.split(',').any(|option| option == "ro"),
        ..Mount::new(target, tmpfs(kept))
    })
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`.
fn short_form(entry: &Entry<'_>) -> Result<Mount> {
    let text = entry.text()?;
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => (None, target, ""),
        [_, "ro" | "rw"] => {
            return Err(entry.error(format!("{text:?} has options, so it needs a source and a target")));
        }
        [source, target] if !source.is_empty() => (Some(source), target, ""),
        [source, target, options] if !source.is_empty() => (Some(source), target, options),
        _ => return Err(entry.error(format!("{text:?} is not [SOURCE:]TARGET[:OPTIONS]"))),
    };
    let source = match source {
        Some(path) if path.starts_with(['.', '/', '~']) => MountSource::Host(entry.resolve(path)),
        name => MountSource::Volume(name.map(str::to_owned)),
    };
    let mut mount = Mount::new(target, source);
    for option in options.split(',').filter(|option| !OPTIONS_WITHOUT_EFFECT.contains(option)) {
        match option {
            "ro" => mount.read_only = true,
            "nocopy" => mount.no_copy = true,
            _ if IGNORED_OPTIONS.contains(&option) => {
                entry.warn(format!("the option {option:?} has no effect"))
            }
            // A misspelt `ro` would leave the host's files writable.
            _ => {
                return Err(
                    entry.error(format!("{option:?} is not an option; for a read-only mount, use `ro`"))
                );
            }
        }
    }
    Ok(mount)
}

fn long_form(entry: &Entry<'_>) -> Result<Mount> {
    let is_known = |key: &str| KEYS.contains(&key) || key.starts_with("x-");
    if let Some((key, unknown)) = entry.fields()?.into_iter().find(|(key, _)| !is_known(key)) {
        return Err(
            unknown.error(format!("`{key}` is not a key of a mount; for a read-only one, use `read_only`"))
        );
    }
    let kind = entry.require("type")?;
    let source = match kind.text()?.as_str() {
        "bind" => MountSource::Host(entry.require("source")?.path()?),
        "volume" => MountSource::Volume(entry.read("source", Entry::text)?.filter(|name| !name.is_empty())),
        "tmpfs" => tmpfs(entry.read("tmpfs", tmpfs_options)?.unwrap_or_default()),
        other => return Err(kind.error(format!("{other:?} is not supported; use bind, volume or tmpfs"))),
    };
    let mut mount = Mount {
        read_only: entry.is_set("read_only")?,
        ..Mount::new(&entry.require("target")?.text()?, source)
    };
    if let Some(options) = entry.get("bind") {
        if let Some(creates) = options.get("create_host_path")
            && !creates.flag()?
            && let MountSource::Host(path) = &mount.source
            && entry.reader.environment.host.kind(Path::new(&with_home(entry, path))) == PathKind::Missing
        {
            creates.only_in_tests(&format!("{path} does not exist"));
        }
        options.ignore(&["selinux"]);
        options.warn_of_other_keys();
    }
    if let Some(options) = entry.get("volume") {
        mount.no_copy = options.is_set("nocopy")?;
        mount.subpath = options.read("subpath", |path| {
            path.convert("a relative path without `..`", |text| {
                Volume::is_subpath(text).then(|| text.to_owned())
            })
        })?;
        options.warn_of_other_keys();
    }
    entry.ignore(&["consistency"]);
    entry.warn_of_other_keys();
    Ok(mount)
}

fn tmpfs_options(entry: &Entry<'_>) -> Result<Vec<String>> {
    let size = entry.read("size", size)?.map(|size| format!("size={}", size.0));
    Ok(size.into_iter().chain(entry.read("mode", mode)?.map(|mode| format!("mode={mode:o}"))).collect())
}

/// YAML has made `0440` a number. Only a quoted mode still has its zero.
fn mode(entry: &Entry<'_>) -> Result<u32> {
    entry.convert("a mode such as 0440", |text| {
        let mode = if text.starts_with('0') { u32::from_str_radix(text, 8) } else { text.parse() };
        mode.ok().filter(|mode| *mode <= 0o7777)
    })
}

/// Reads an entry of `configs` or `secrets`. A relative target starts at `directory`.
fn granted_file(
    entry: &Entry<'_>,
    definitions: Option<Entry<'_>>,
    directory: &str,
    kind: fn(String) -> MountSource,
) -> Result<Mount> {
    let name = if entry.is_mapping() { entry.require("source")?.text()? } else { entry.text()? };
    let target =
        Path::new(directory).join(entry.read("target", Entry::text)?.unwrap_or_else(|| name.clone()));
    let definition = definitions.and_then(|definitions| definitions.get(&name));
    let key = |name: &str| definition.as_ref().and_then(|definition| definition.get(name));
    let environment = entry.reader.environment;
    let source = if let Some(file) = key("file") {
        let path = with_home(entry, &file.path()?);
        if environment.host.kind(Path::new(&path)) == PathKind::Missing {
            return Err(file.error(format!("{path} does not exist")));
        }
        kind(path)
    } else {
        let content = match (key("content"), key("environment")) {
            (Some(content), _) => content.text()?,
            (None, Some(variable)) => {
                let name = variable.text()?;
                environment
                    .get(&name)
                    .ok_or_else(|| variable.error(format!("the variable {name} is not set")))?
            }
            (None, None) => {
                return Err(
                    entry.error(format!("{name} must be defined with `file`, `content` or `environment`"))
                );
            }
        };
        entry.account(&content)?;
        if matches!(kind(String::new()), MountSource::Secret(_)) && !content.is_empty() {
            environment.secrets.borrow_mut().insert(content.clone());
        }
        let id = |key| entry.read(key, Entry::number).map(Option::unwrap_or_default);
        let mode = entry.read("mode", mode)?.unwrap_or(DEFAULT_FILE_MODE);
        MountSource::Inline(InlineFile { content, mode, uid: id("uid")?, gid: id("gid")? })
    };
    entry.warn_of_other_keys();
    // Docker writes a file without a source into the container, which can change it.
    let read_only = !matches!(source, MountSource::Inline(_));
    Ok(Mount { read_only, ..Mount::new(&target.display().to_string(), source) })
}

/// Replaces a leading `~`.
fn with_home(entry: &Entry<'_>, path: &str) -> String {
    match path
        .strip_prefix('~')
        .and_then(|rest| Some((rest, entry.reader.environment.host.variable("HOME")?)))
    {
        Some((rest, home)) => format!("{home}{rest}"),
        None => path.to_owned(),
    }
}

/// Checks a mount against the host. Returns `None` if it is refused, or if the node needs none.
fn resolve(entry: &Entry<'_>, mut mount: Mount) -> Result<Option<Mount>> {
    if let MountSource::Host(source) | MountSource::Config(source) | MountSource::Secret(source) =
        &mut mount.source
    {
        *source = with_home(entry, source);
        let (path, target) = (Path::new(source), Path::new(&mount.target));
        let is_of_host = path == Path::new("/")
            || path.ends_with("docker.sock")
            || HOST_DIRECTORIES.iter().any(|top| path.starts_with(top));
        match if is_of_host { PathKind::Special } else { entry.reader.environment.host.kind(path) } {
            PathKind::FileOrDirectory => {}
            PathKind::Special if path == target && OWN_DEVICES.iter().any(|own| path == Path::new(own)) => {
                return Ok(None);
            }
            // Projects use the first to hide a file, and the second to lift the limit on shared memory.
            PathKind::Special if path == Path::new("/dev/null") => {
                mount.source =
                    MountSource::Inline(InlineFile { content: String::new(), mode: 0o666, uid: 0, gid: 0 });
            }
            PathKind::Special if path == target && path == Path::new(SHARED_MEMORY) => {
                entry.warn("the service gets its own /dev/shm, without a limit");
                return Ok(None);
            }
            PathKind::Special => {
                let what = if source.ends_with("docker.sock") { "Docker's socket" } else { "the host's" };
                entry.refuse(&format!("{what} {source}"));
                return Ok(None);
            }
            PathKind::Missing => {
                let source = source.clone();
                let warning =
                    entry.error(format!("{source} does not exist, so a new volume takes its place"));
                entry.reader.test_warnings.borrow_mut().push(warning);
                mount.source = MountSource::Missing(source);
            }
        }
    }
    Volume::check_target(&mount.target).map_err(|reason| entry.error(reason))?;
    Ok(Some(mount))
}
