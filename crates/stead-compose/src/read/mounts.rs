//! Reads a service's `volumes`, `tmpfs`, `configs` and `secrets`.

use super::{
    Mount, MountSource, PathKind,
    entry::{Entry, Result},
    volumes,
};
use std::path::{Path, PathBuf};
use stead_spec::node::Volume;

/// Mounting these of the host would give a node the host's own state, or copy all of its files.
const HOST_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// `top` is the whole file.
pub(super) fn read(service: &Entry<'_>, top: &Entry<'_>) -> Result<Vec<Mount>> {
    let mut found = Vec::new();
    for entry in service.items("volumes")? {
        let mount = if entry.is_mapping() { long_form(&entry)? } else { short_form(&entry)? };
        found.push((entry, mount));
    }
    for entry in service.items("tmpfs")? {
        let text = entry.text()?;
        let (target, options) = text.split_once(':').unwrap_or((&text, ""));
        if !options.is_empty() {
            entry.warn("the options of a tmpfs have no effect");
        }
        found
            .push((entry, Mount { target: target.to_owned(), source: MountSource::Tmpfs, read_only: false }));
    }
    let configs = ("configs", "/", MountSource::Config as fn(String) -> MountSource);
    for (key, directory, kind) in [configs, ("secrets", "/run/secrets", MountSource::Secret)] {
        for entry in service.items(key)? {
            let mount = granted_file(&entry, top.get(key), directory, kind)?;
            found.push((entry, mount));
        }
    }

    let mut mounts: Vec<Mount> = Vec::new();
    for (entry, mount) in found {
        let Some(mount) = resolve(&entry, mount)? else { continue };
        // As with Docker, the last entry for a path wins.
        mounts.retain(|earlier| earlier.target != mount.target);
        mounts.push(mount);
    }
    Ok(mounts)
}

const IGNORED_OPTIONS: [&str; 11] = [
    "nocopy",
    "cached",
    "delegated",
    "consistent",
    "private",
    "rprivate",
    "shared",
    "rshared",
    "slave",
    "rslave",
    "U",
];
const KEYS: [&str; 9] =
    ["type", "source", "target", "read_only", "bind", "volume", "tmpfs", "image", "consistency"];

/// Parses `[SOURCE:]TARGET[:OPTIONS]`.
fn short_form(entry: &Entry<'_>) -> Result<Mount> {
    let text = entry.text()?;
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => (None, target, ""),
        [source, target] if !source.is_empty() => (Some(source), target, ""),
        [source, target, options] if !source.is_empty() => (Some(source), target, options),
        _ => return Err(entry.error(format!("{text:?} is not [SOURCE:]TARGET[:OPTIONS]"))),
    };
    for option in options.split(',').filter(|option| !["", "ro", "rw", "z", "Z"].contains(option)) {
        // A misspelt `ro` would leave the host's files writable.
        if !IGNORED_OPTIONS.contains(&option) {
            return Err(entry.error(format!("{option:?} is not an option; for a read-only mount, use `ro`")));
        }
        entry.warn(format!("the option {option:?} has no effect"));
    }
    let source = match source {
        Some(path) if path.starts_with(['.', '/', '~']) => MountSource::Host(path.to_owned()),
        name => MountSource::Volume(name.map(str::to_owned)),
    };
    Ok(Mount {
        target: target.to_owned(),
        source,
        read_only: options.split(',').any(|option| option == "ro"),
    })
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
        "bind" => MountSource::Host(entry.require("source")?.text()?),
        "volume" => MountSource::Volume(entry.read("source", Entry::text)?.filter(|name| !name.is_empty())),
        "tmpfs" => MountSource::Tmpfs,
        other => return Err(kind.error(format!("{other:?} is not supported; use bind, volume or tmpfs"))),
    };
    let target = entry.require("target")?.text()?;
    let read_only = entry.read("read_only", Entry::flag)?.unwrap_or(false);
    for options in ["bind", "volume"].into_iter().filter_map(|name| entry.get(name)) {
        if let Some(creates) = options.get("create_host_path")
            && !creates.flag()?
            && let MountSource::Host(path) = &source
            && entry.reader.host.kind(Path::new(&with_home(entry, path))) == PathKind::Missing
        {
            creates.only_in_tests(&format!("{path} does not exist"));
        }
        if let Some(subpath) = options.get("subpath") {
            subpath.only_in_tests("`subpath` is not supported; use a separate volume");
        }
        options.warn_of_other_keys();
    }
    entry.warn_of_other_keys();
    Ok(Mount { target, source, read_only })
}

/// Reads an entry of `configs` or `secrets`. A relative target starts at `directory`.
fn granted_file(
    entry: &Entry<'_>,
    definitions: Option<Entry<'_>>,
    directory: &str,
    kind: fn(String) -> MountSource,
) -> Result<Mount> {
    let name = if entry.is_mapping() { entry.require("source")?.text()? } else { entry.text()? };
    let target = entry.read("target", Entry::text)?.unwrap_or_else(|| name.clone());
    entry.warn_of_other_keys();
    let file = definitions.and_then(|definitions| definitions.get(&name)?.get("file"));
    let file = file.ok_or_else(|| entry.error(format!("{name} must be defined with `file`")))?;
    let target = Path::new(directory).join(target).display().to_string();
    let source = file.text()?;
    if !source.starts_with('~') && entry.reader.host.kind(Path::new(&source)) == PathKind::Missing {
        return Err(file.error(format!("{source} does not exist")));
    }
    Ok(Mount { target, source: kind(source), read_only: true })
}

/// Replaces a leading `~`.
fn with_home(entry: &Entry<'_>, path: &str) -> String {
    match path.strip_prefix('~').zip(entry.reader.host.variable("HOME")) {
        Some((rest, home)) => format!("{home}{rest}"),
        None => path.to_owned(),
    }
}

/// Checks a mount against the host. Returns `None`, with a warning, if it is left out.
fn resolve(entry: &Entry<'_>, mut mount: Mount) -> Result<Option<Mount>> {
    // Docker resolves a relative target against the root.
    let target: PathBuf = Path::new("/").join(&mount.target).components().collect();
    mount.target = target.display().to_string();
    let is_in_memory = ["/run", "/var/run"].contains(&mount.target.as_str());
    if is_in_memory && mount.source == MountSource::Tmpfs {
        return Ok(None);
    }
    if let MountSource::Volume(Some(name)) = &mount.source {
        volumes::check_name(entry, name)?;
    }
    if let MountSource::Host(source) | MountSource::Config(source) | MountSource::Secret(source) =
        &mut mount.source
    {
        *source = with_home(entry, source);
        let path = Path::new(source);
        let is_of_host = path == Path::new("/") || HOST_DIRECTORIES.iter().any(|top| path.starts_with(top));
        let kind = if is_of_host { PathKind::Special } else { entry.reader.host.kind(path) };
        match kind {
            PathKind::FileOrDirectory => {}
            PathKind::Special => {
                entry.warn(format!(
                    "{source} is not mounted, because nodes get none of the host's sockets and devices"
                ));
                return Ok(None);
            }
            PathKind::Missing => {
                let source = source.clone();
                if !matches!(mount.source, MountSource::Host(_)) {
                    return Err(entry.error(format!("{source} does not exist")));
                }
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
