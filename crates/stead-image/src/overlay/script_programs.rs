//! Provides programs to an overlay script, at the paths where xcluster scripts expect them.
//!
//! [`crate::programs`] builds the programs, and [`crate::overlay`] runs the script.

use crate::{
    error::{ImageError, IoContext, Result},
    programs,
    programs::{Observed, ProgramParts},
    store::{Store, inputs::Inputs},
    tools,
    tools::{Canceller, TAR, Tool},
};
use std::{
    collections::BTreeMap,
    fs,
    fs::Permissions,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};
use stead_core::Architecture;
use stead_spec::programs::{Programs, check_all};

/// File name suffixes of tar archives. `SINGLES` lists the suffixes of single compressed programs, with the compressor
/// for each.
const TARS: [&str; 2] = [".tgz", ".tar.gz"];
const SINGLES: [(&str, Tool); 2] =
    [(".gz", Tool { name: "gzip", package: "gzip" }), (".xz", Tool { name: "xz", package: "xz-utils" })];

/// For a single compressed program, returns the name without its suffix, and the compressor. Returns `None` for a tar
/// archive.
fn single(archive: &str) -> Option<(&str, Tool)> {
    let found = SINGLES.into_iter().find_map(|(end, tool)| Some((archive.strip_suffix(end)?, tool)));
    found.filter(|(name, _)| !name.is_empty() && !name.ends_with(".tar"))
}

/// Splits `to` into an archive name and a directory inside that archive.
fn archive_of(programs: &Programs) -> Option<(&str, &str)> {
    let to = programs.to.as_deref()?.trim_matches('/');
    Some(to.split_once('/').unwrap_or((to, ".")))
}

/// Validates the program sources and hashes their inputs. `overlay` is used in error messages.
pub(crate) fn observe(
    all: &[Programs],
    architecture: Architecture,
    overlay: &str,
    base_dir: &Path,
    inputs: &mut Inputs,
) -> Result<Vec<Observed>> {
    let invalid = |n: usize, key: &str, reason: String| {
        ImageError::input(overlay, format!("programs[{n}].{key}: {reason}"))
    };
    check_all(all, &BTreeMap::new()).map_err(|(n, error)| invalid(n, &error.key, error.reason))?;
    for (n, (archive, _)) in all.iter().enumerate().filter_map(|(n, one)| Some((n, archive_of(one)?))) {
        if single(archive).is_none() && !TARS.iter().any(|end| archive.ends_with(end)) {
            let reason = "must name an archive in $ARCHIVE: /NAME.tgz, /NAME.tar.gz/DIR, /NAME.gz or /NAME.xz; omit it \
             to install into $GOPATH/bin";
            return Err(invalid(n, "to", reason.to_owned()));
        }
    }
    all.iter().map(|one| programs::observe(one, None, architecture, base_dir, inputs)).collect()
}

/// Builds the programs unless they are cached, and copies them into `bin` or into archives in `archives`. The programs
/// are copied rather than linked, because scripts run `strip` on them in place.
pub(crate) fn provide(
    store: &Store,
    all: &[Programs],
    observed: &[Observed],
    bin: &Path,
    archives: &Path,
) -> Result<()> {
    let scratch = store.scratch()?;
    let mut packed: BTreeMap<&str, Vec<PathBuf>> = BTreeMap::new();
    for (source, observed) in all.iter().zip(observed) {
        let parts = [build_cached(store, observed)?];
        for (path, program, links) in programs::layout(std::slice::from_ref(source), &parts) {
            let name_of = |path: &str| PathBuf::from(Path::new(path).file_name().unwrap_or_default());
            let (name, links): (_, Vec<_>) =
                (name_of(&path), links.iter().map(|link| name_of(link)).collect());
            let dir = match archive_of(source) {
                None => bin.to_owned(),
                Some((archive, dir)) => {
                    let members = links.iter().chain([&name]).map(|name| Path::new(dir).join(name));
                    packed.entry(archive).or_default().extend(members);
                    scratch.path(archive).join(dir).components().collect()
                }
            };
            let file = dir.join(&name);
            let copied =
                fs::create_dir_all(&dir).and_then(|()| fs::copy(store.blob(&program.artifact.digest), &file));
            copied
                .and_then(|_| fs::set_permissions(&file, Permissions::from_mode(0o755)))
                .at("write", &file)?;
            // Use copies instead of symlinks in an archive, because scripts extract individual files.
            for link in links.iter().map(|link| dir.join(link)) {
                let linked = if source.to.is_some() {
                    fs::copy(&file, &link).map(drop)
                } else {
                    symlink(&name, &link)
                };
                linked.at("write", &link)?;
            }
        }
    }
    for (archive, members) in packed {
        if let Some((name, tool)) = single(archive) {
            let [only] = &members[..] else {
                return Err(ImageError::input(
                    archive,
                    "a .gz or .xz file can hold only one program and no links",
                ));
            };
            let file = archives.join(name);
            fs::copy(scratch.path(archive).join(only), &file).at("write", &file)?;
            tools::output(&tool.program().arg("-1").arg(file))?;
            continue;
        }
        let tar = TAR.program().args(["--use-compress-program=gzip -1", "--create", "--file"]);
        tools::output(
            &tar.arg(archives.join(archive)).arg("--").args(members).directory(scratch.path(archive)),
        )?;
    }
    Ok(())
}

fn build_cached(store: &Store, observed: &Observed) -> Result<ProgramParts> {
    let _once = store.lock(observed.inputs.hex())?;
    if let Some(parts) = store.cached(&observed.inputs) {
        return Ok(parts);
    }
    let parts = observed.build(store, &store.scratch()?, &Canceller::default(), &|_| ())?;
    store.put_cached(&observed.inputs, parts.blobs(), &parts)?;
    Ok(parts)
}
