//! Decides how a cluster's nodes download: through which HTTP proxy, registry mirrors and cache, and with which
//! credentials.
//!
//! `read` collects what the cluster file refers to, and `resolve` computes the nodes' settings from it. Whatever came
//! from the environment is remembered in `pki/downloads.json`, so that an `up` from another shell or from systemd
//! changes nothing.

mod read;
mod resolve;
#[cfg(test)]
mod tests;

use crate::{ClusterError, Events, Host, Layout, Record, access::remote, blocking::blocking, error::chain};
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_cluster_file::ClusterSpec;
use stead_core::{
    format::{Format, Stored},
    http_proxy::HttpProxy,
};
use stead_files::state;
use stead_image::oci::cache::{self, CacheSettings};
use stead_network::HostService;
use stead_spec::{
    Manifest, NodeSpec,
    agent::ExecRequest,
    container_runtime::{CREDENTIALS_UPDATE, Credentials, RuntimeSpec},
};
use tokio::{net::TcpStream, time::timeout};

/// The timeout for sending credentials to one node.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings that outlive a command. They contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Remembered {
    /// The proxy that was taken from the environment.
    environment_proxy: Option<HttpProxy>,
    /// The credentials that were last found, keyed by `HOST[:PORT]`.
    credentials: BTreeMap<String, Credentials>,
    cache: Option<CacheSettings>,
}

impl Stored for Remembered {
    const FORMAT: Format = Format::new("download settings");
}

/// Where a cluster's nodes run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeLocation {
    /// On this host, where the network supervisor can offer them services.
    ThisHost,
    /// On a remote or on bare metal.
    Elsewhere,
}

/// The resolved settings of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Downloads {
    remembered: Remembered,
    /// The proxy as the nodes see it.
    proxy: Option<HttpProxy>,
    runtime: RuntimeSpec,
    /// The relays and the cache, for the network supervisor.
    pub(crate) services: Vec<HostService>,
}

/// Returns the directory of this user's pull-through cache.
pub fn cache_dir(host: &Host) -> PathBuf {
    host.user_dir.join("image-cache")
}

/// Returns the file of [`Remembered`]. It is in `pki`, which is private.
pub fn file(layout: &Layout) -> PathBuf {
    layout.pki().join("downloads.json")
}

impl Downloads {
    /// Resolves the settings of `record`, and changes nothing. `images` are the cluster's images, the main one first.
    pub(crate) async fn prepare(
        host: &Host,
        layout: &Layout,
        record: &Record,
        images: Vec<Manifest>,
        location: NodeLocation,
        events: &Events,
    ) -> Result<Self, ClusterError> {
        let (host, layout, record, events) = (host.clone(), layout.clone(), record.clone(), events.clone());
        let work = move || {
            let warn = |text: String| events.warning(text);
            let inputs = read::inputs(&host, &layout, &record, &images, location, &warn)?;
            Ok(resolve::resolve(&record.spec, inputs, &warn)?)
        };
        blocking("read the proxy and registry settings", work).await?
    }

    /// Adds the settings to a node's spec.
    pub(crate) fn configure(&self, spec: &mut NodeSpec) {
        spec.http_proxy.clone_from(&self.proxy);
        // Add only the node's own short name. A list of all nodes would restart them whenever the cluster is scaled.
        spec.http_proxy.iter_mut().for_each(|proxy| proxy.no_proxy.push(spec.name.to_string()));
        if let Some(kubernetes) = spec.engine.as_mut().and_then(|engine| engine.kubernetes.as_mut()) {
            kubernetes.runtime.clone_from(&self.runtime);
        }
    }

    /// Stores the settings. The cluster's `pki` directory must exist.
    pub(crate) fn save(&self, layout: &Layout) -> Result<(), ClusterError> {
        let path = file(layout);
        if self.remembered == Remembered::default() {
            return stead_os::ignore_missing(fs::remove_file(&path))
                .map_err(ClusterError::file("remove", path));
        }
        state::write_json(&path, &self.remembered)?;
        Ok(())
    }

    /// Sends the current credentials to the running nodes, because a new password does not restart them. A node that
    /// misses the update gets it at its next boot.
    pub(crate) async fn send_credentials(&self, host: &Host, spec: &ClusterSpec, events: &Events) {
        if self.runtime.credentials.is_empty() {
            return;
        }
        let document = serde_json::to_vec(&self.runtime.credentials).unwrap_or_default();
        let script = r#"umask 077 && cat >"$0.new" && mv "$0.new" "$0""#;
        let request = ExecRequest::new(["sh", "-c", script, CREDENTIALS_UPDATE]);
        let send = async |node: &str| {
            let agent = remote::connect(host, &spec.name, node).map_err(|e| chain(&e))?;
            let session = agent.exec(&request).await.map_err(|e| chain(&e))?;
            match session.output_to(&document, &mut io::sink()).await.map_err(|e| chain(&e))? {
                output if output.code == 0 => Ok(()),
                output => Err(output.stderr),
            }
        };
        let members: Vec<_> = spec.resolve().into_iter().filter(|node| node.is_member).collect();
        let sent =
            join_all(members.iter().map(|node| timeout(UPDATE_TIMEOUT, send(node.name.as_str())))).await;
        for (node, result) in members.iter().zip(sent) {
            if let Err(reason) = result.unwrap_or_else(|_| Err("timed out".to_owned())) {
                events.warning(format!(
                    "cannot update the registry credentials of {}: {}",
                    node.name,
                    reason.trim()
                ));
            }
        }
    }
}

/// Serves one connection to a cluster's cache, in the network supervisor. The settings are read for each connection,
/// so that new credentials take effect.
pub fn serve_cache(settings: PathBuf, stream: TcpStream) -> BoxFuture<'static, ()> {
    let read = |path: &Path| state::read_json::<Remembered>(path).map(|stored| stored?.cache);
    Box::pin(async move {
        match read(&settings) {
            Ok(Some(settings)) => cache::serve(settings, stream).await,
            Ok(None) => stead_os::note(format!("image cache: {} has no settings", settings.display())),
            Err(e) => stead_os::note(format!("image cache: {}", chain(&e))),
        }
    })
}

#[test]
fn stored_documents_open() {
    stead_testkit::released::assert_opens::<Remembered>("downloads.");
}
