//! Checks that a node image contains the engine that its recipe names. Without it, a cluster would wait for an API that
//! never starts.

use crate::{
    error::{ImageError, Result},
    kubernetes::versions,
    programs,
    store::Store,
    tools,
    tools::UNSQUASHFS,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_core::EngineFacts;
use stead_spec::{
    Recipe,
    kubernetes::MODULE,
    programs::{
        image_path,
        kubernetes::{API_SERVER, KUBELET},
    },
    recipe::{Base, Readiness, RecipeKind, Service},
};

/// The programs in /usr/bin that stead-node starts on every Kubernetes node.
const KUBERNETES_NODE: [&str; 2] = ["containerd", "kubelet"];
/// The programs in /usr/bin that only some Kubernetes nodes run.
const KUBERNETES_OTHERS: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler"];
/// Size limit for the list of a layer's files, in bytes.
const MAX_LISTING_BYTES: usize = 256 << 20;

fn engine(recipe: &Recipe) -> Option<&'static EngineFacts> {
    recipe.system.engine.facts().filter(|_| recipe.kind == RecipeKind::Node)
}

fn advice(engine: &EngineFacts) -> String {
    format!("`extends: {}-node` provides a complete {} node", engine.kind, engine.title)
}

/// Returns the paths that the recipe's `programs` and `files` are known to install.
fn declared_paths(recipe: &Recipe) -> BTreeSet<String> {
    let mut paths: BTreeSet<_> =
        recipe.files.iter().filter(|file| !file.optional).map(|file| image_path("", &file.path)).collect();
    for source in &recipe.programs {
        for program in source.program_names() {
            let names = program.links.iter().map(String::as_str).chain([program.name]);
            paths.extend(names.map(|name| image_path(source.install_dir(), name)));
        }
    }
    paths
}

fn has_file_named(paths: &BTreeSet<String>, name: &str) -> bool {
    paths.iter().any(|path| path.rsplit('/').next() == Some(name))
}

/// Returns whether a service may start the engine's daemon, directly or through a wrapper.
fn starts(service: &Service, engine: &EngineFacts) -> bool {
    service.name.contains(&engine.kind.to_string())
        || service.command.iter().any(|word| word.contains(engine.daemon))
        || matches!(&service.ready, Some(Readiness::UnixSocket(path)) if engine.sockets.contains(&path.as_str()))
}

/// Rejects a recipe whose engine is certain to be missing, before anything is built.
pub(super) fn check_recipe(recipe: &Recipe) -> Result<(), String> {
    let Some(engine) = engine(recipe) else { return Ok(()) };
    let (kind, daemon) = (engine.kind, engine.daemon);
    // stead-node defines the services of Kubernetes itself.
    if !engine.control_planes && !recipe.system.services.iter().any(|s| starts(s, engine)) {
        return Err(format!("`engine: {kind}` requires a service that runs {daemon}; {}", advice(engine)));
    }
    // The contents of archives, overlays, directories and other mirrors are known only after the build.
    let Base::Debian(debian) = &recipe.base else { return Ok(()) };
    let may_have_daemon = debian.mirror.is_some()
        || !recipe.overlays.is_empty()
        || recipe.programs.iter().any(|source| source.program_names().is_empty())
        || recipe.files.iter().any(|file| file.optional)
        || debian.packages.iter().any(|package| package.contains(&kind.to_string()))
        || has_file_named(&declared_paths(recipe), daemon)
        || engine.control_planes && debian.packages.iter().any(|package| package.starts_with("etcd"));
    if may_have_daemon {
        return Ok(());
    }
    Err(format!(
        "`engine: {kind}` requires {daemon}, but no package or program provides it; {}",
        advice(engine)
    ))
}

/// Sets the Kubernetes version in `packages` to that of the binaries. A go.mod may name another version, or require the
/// module only for other programs. Removes the package of Incus or LXD if the daemon that runs is not from that package.
pub(super) fn record_version(
    store: &Store,
    recipe: &Recipe,
    layers: &[PathBuf],
    packages: &mut BTreeMap<String, String>,
) -> Result<()> {
    let Some(engine) = engine(recipe) else { return Ok(()) };
    if engine.control_planes {
        let mut found = versions::of_layers(store, layers)?;
        let version = found.remove(API_SERVER).or_else(|| found.remove(KUBELET)).flatten();
        packages.remove(MODULE);
        packages.extend(version.map(|version| (MODULE.to_owned(), version.to_string())));
        return Ok(());
    }
    let mut words = recipe.system.services.iter().flat_map(|service| &service.command);
    let daemon = words.find(|word| word.rsplit_once('/').is_some_and(|(_, name)| name == engine.daemon));
    if let (Some(daemon), [_base, above @ ..]) = (daemon, layers)
        && programs::in_layers(above, daemon)?
    {
        packages.retain(|name, _| !engine.packages.contains(&name.as_str()));
    }
    Ok(())
}

/// Rejects built layers that lack the engine's programs. Returns warnings about programs that only some nodes need.
pub(super) fn check_layers(
    recipe: &Recipe,
    packages: &BTreeMap<String, String>,
    layers: &[PathBuf],
) -> Result<Vec<String>> {
    let Some(engine) = engine(recipe) else { return Ok(Vec::new()) };
    let missing = |paths: &BTreeSet<String>, is_complete: bool| -> (Vec<String>, Vec<String>) {
        if engine.control_planes {
            let absent = |names: &[&str]| -> Vec<String> {
                names.iter().map(|name| format!("/usr/bin/{name}")).filter(|p| !paths.contains(p)).collect()
            };
            let has = |name: &str| absent(&[name]).is_empty();
            let is_base = has("containerd") && has("etcd") && !has(KUBELET) && !has(API_SERVER);
            if is_base && is_complete {
                // The cluster file supplies Kubernetes itself.
                return Default::default();
            }
            return (absent(&KUBERNETES_NODE), absent(&KUBERNETES_OTHERS));
        }
        let found =
            engine.packages.iter().any(|p| packages.contains_key(*p)) || has_file_named(paths, engine.daemon);
        (if found { Vec::new() } else { vec![engine.daemon.to_owned()] }, Vec::new())
    };
    let mut paths = declared_paths(recipe);
    for layer in layers {
        if missing(&paths, false) == (Vec::new(), Vec::new()) {
            break;
        }
        let list = UNSQUASHFS.program().args(["-no-progress", "-d", "root", "-lc"]).arg(layer);
        let listed = tools::output(&list.output_limit(MAX_LISTING_BYTES))?.text();
        paths.extend(listed.lines().filter_map(|line| Some(image_path("", line.strip_prefix("root/")?))));
    }
    let (required, others) = missing(&paths, true);
    if !required.is_empty() {
        let reason = format!("the image lacks {}; {}", required.join(" and "), advice(engine));
        return Err(ImageError::input(format!("engine: {}", engine.kind), reason));
    }
    Ok(others
        .iter()
        .map(|path| format!("the image lacks {path}, so no node can run that component"))
        .collect())
}
