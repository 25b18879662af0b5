//! Services that the host offers to nodes: they listen inside the cluster's network namespace and connect from the
//! host's. This is the reverse of a published port, and it needs no NAT.

use super::{HostNetworkSpec, HostService, NetworkError, ServiceTarget};
use crate::netns;
use futures_util::future::BoxFuture;
use std::{convert::Infallible, io, os::fd::AsFd, path::PathBuf};
use stead_http::{
    proxy::{OnFailure, forward},
    server::accept_loop,
};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// The connection limit of each service. Further clients wait.
const MAX_CONNECTIONS: usize = 256;

/// Serves one connection to a [`ServiceTarget::ImageCache`], given its settings file. The cache is implemented in a
/// crate above this one.
pub type CacheHandler = fn(PathBuf, TcpStream) -> BoxFuture<'static, ()>;

pub(super) struct HostServices {
    cache: Option<CacheHandler>,
    running: Vec<(HostService, JoinHandle<Infallible>)>,
}

impl HostServices {
    pub(super) fn new(cache: Option<CacheHandler>) -> Self {
        Self { cache, running: Vec::new() }
    }

    /// Starts and stops services to match the spec. Unchanged services keep their connections.
    pub(super) async fn apply(&mut self, spec: &HostNetworkSpec) -> Result<(), NetworkError> {
        let stale: Vec<_> =
            self.running.extract_if(.., |(service, _)| !spec.services.contains(service)).collect();
        for (_, task) in stale {
            task.abort();
            // Wait until the port is free.
            let _ = task.await;
        }
        for service in &spec.services {
            if !self.running.iter().any(|(running, _)| running == service) {
                let task = self.start(spec, service).map_err(|source| NetworkError::Namespace {
                    operation: "listen for a host service in",
                    netns: spec.netns(),
                    source: io::Error::new(source.kind(), format!("{}: {source}", service.listen)),
                })?;
                self.running.push((service.clone(), task));
            }
        }
        Ok(())
    }

    fn start(&self, spec: &HostNetworkSpec, service: &HostService) -> io::Result<JoinHandle<Infallible>> {
        let bind = || std::net::TcpListener::bind(service.listen);
        let listener = netns::inside(netns::open(&spec.netns())?.as_fd(), bind)?;
        listener.set_nonblocking(true)?;
        let (listener, target, cache) =
            (TcpListener::from_std(listener)?, service.target.clone(), self.cache);
        let handle = move |client, _| serve(client, target.clone(), cache);
        Ok(tokio::spawn(async move { accept_loop(&listener, MAX_CONNECTIONS, handle).await }))
    }
}

async fn serve(client: TcpStream, target: ServiceTarget, cache: Option<CacheHandler>) {
    match (target, cache) {
        (ServiceTarget::Loopback { host, port }, _) => {
            forward(client, TcpStream::connect((host, port)).await, OnFailure::Reset).await;
        }
        (ServiceTarget::ImageCache { settings }, Some(cache)) => cache(settings, client).await,
        (ServiceTarget::ImageCache { .. }, None) => {}
    }
}
