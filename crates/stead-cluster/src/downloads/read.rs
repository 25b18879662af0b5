//! Reads what the download settings depend on: the environment, CA files, logins, images and remembered values.

use super::{NodeLocation, Remembered, cache_dir, file, resolve::Inputs};
use crate::{
    ClusterError, Host, Layout, Record,
    error::{RequestError, chain},
};
use std::{collections::BTreeMap, path::Path};
use stead_cluster_file::{
    Kubernetes,
    registries::{HOST_LOGIN, registry_url},
};
use stead_core::http_proxy::HttpProxy;
use stead_files::state;
use stead_image::oci::registry::{Access, find_login, read_ca};
use stead_spec::{
    Manifest,
    container_runtime::{Credentials, Runtime},
};

/// The Debian package that imports images for CRI-O. An image's manifest does not list CRI-O itself.
const CRIO_IMPORTER: &str = "podman";

/// Collects the inputs. Blocks on files and credential helpers.
pub(super) fn inputs(
    host: &Host,
    layout: &Layout,
    record: &Record,
    images: &[Manifest],
    location: NodeLocation,
    warn: &dyn Fn(String),
) -> Result<Inputs, ClusterError> {
    let remembered: Remembered = state::read_json(&file(layout))?.unwrap_or_default();
    let variables = &host.registry.proxies;
    let environment = HttpProxy::from_variables(&variables.http, &variables.https, &variables.exceptions);
    let options = record.spec.kubernetes.clone().unwrap_or_default();
    if let Some(image) = images.first().filter(|image| !image.packages.contains_key(CRIO_IMPORTER))
        && options.runtime == Runtime::Crio
    {
        let reason = format!(
            "image {} does not contain CRI-O and the package {CRIO_IMPORTER}; build an image from the recipe \
             examples/crio/kubernetes-crio-node.yaml",
            image.name
        );
        return Err(RequestError::Key { key: "kubernetes.runtime".to_owned(), reason }.into());
    }
    let mut ca_files = BTreeMap::new();
    for (name, path) in options.registries.iter().filter_map(|(name, entry)| Some((name, entry.ca.as_ref()?)))
    {
        let pem = read_ca(&record.base_dir.join(path)).map_err(|e| invalid(name, "ca", chain(&e)))?;
        ca_files.insert(path.clone(), pem);
    }
    let token = stead_os::random::<16>().map_err(ClusterError::file("read", "/dev/urandom"))?;
    Ok(Inputs {
        credentials: credentials(&options, &record.base_dir, &host.registry, &remembered.credentials, warn)?,
        followed_default: Record::load(layout)?.is_some_and(|old| old.spec.http_proxy.is_none()),
        environment,
        ca_files,
        remembered,
        location: if record.spec.machine.remote.is_some() { NodeLocation::Elsewhere } else { location },
        is_kubernetes: record.engine.has_control_planes(),
        cache_dir: cache_dir(host),
        settings_file: file(layout),
        new_token: stead_os::hex(&token),
    })
}

fn invalid(registry: &str, key: &str, reason: String) -> RequestError {
    RequestError::Key { key: format!("kubernetes.registries.{registry}.{key}"), reason }
}

/// Looks up the credentials of each registry and mirror under its own name, so that a mirror never gets the registry's
/// password. If a login is unavailable, as it is at boot, the `previous` credentials stay.
pub(super) fn credentials(
    options: &Kubernetes,
    base_dir: &Path,
    access: &Access,
    previous: &BTreeMap<String, Credentials>,
    warn: &dyn Fn(String),
) -> Result<BTreeMap<String, Credentials>, RequestError> {
    let mut all = BTreeMap::new();
    for (name, registry) in &options.registries {
        let Some(source) = &registry.credentials else { continue };
        let file = (source != HOST_LOGIN).then(|| base_dir.join(source));
        let urls =
            registry_url(name, registry.plain_http).into_iter().chain(registry.mirrors.iter().cloned());
        let mut problem = None;
        let mut has_any = false;
        for server in urls.map(|url| url.authority()) {
            let reason = match (find_login(access, file.as_deref(), &server), &file) {
                (Ok(Some(login)), _) => {
                    has_any = true;
                    all.insert(server, login);
                    continue;
                }
                (Err(e), _) => chain(&e),
                (Ok(None), Some(file)) => format!("{} has no entry for {server}", file.display()),
                (Ok(None), None) => format!(
                    "this user is not logged in to {server}; run `docker login` or `podman login`, or give the \
                     path of an auth file, which also works with sudo"
                ),
            };
            if let Some(login) = previous.get(&server) {
                warn(format!("keeping the previous credentials for {server}: {reason}"));
                has_any = true;
                all.insert(server, login.clone());
            }
            problem.get_or_insert(reason);
        }
        if let Some(reason) = problem.filter(|_| !has_any) {
            return Err(invalid(name, "credentials", reason));
        }
    }
    Ok(all)
}
