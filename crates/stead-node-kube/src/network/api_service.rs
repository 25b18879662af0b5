//! Keeps pods from starting until they can reach the API server through the Service `kubernetes`.
//!
//! After a boot, the kubelet would otherwise be faster than kube-proxy, and than the API server that must add itself to
//! the Service again. Operators exit if their first request fails, and then wait out the kubelet's backoff.

use crate::{FAST_POLL_INTERVAL, Member, health::warnings::Warnings};
use serde_json::Value;
use std::{net::SocketAddr, time::Duration};
use stead_os::poll::{Poller, backoff};
use stead_spec::kubernetes::ProxyMode;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

const SERVICE: &str = "/api/v1/namespaces/default/services?fieldSelector=metadata.name%3Dkubernetes";
const PORT: u16 = 443;
/// Longer than the API servers take to remove one that has lost its power from the Service.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection that precedes kube-proxy's rules never succeeds, so give up on it early.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// Each connection goes to a random API server, and the Service may still list some that are off.
const CONNECTIONS_PER_OTHER_SERVER: usize = 4;

impl Member {
    /// Sets `admits_pods` once the Service works. If it stays broken although the API server answers, pods start anyway,
    /// because one of them may be the network plugin that repairs it.
    pub async fn watch_api_service(&self) {
        // A machine that the user has set up with kubeadm does not know the Service range, and may have no route to it.
        if self.spec.proxy == ProxyMode::None || self.spec.service_cidrs.is_empty() {
            self.admits_pods.send_replace(true);
            return;
        }
        let address = self.await_api_server().await;
        let began = Instant::now();
        let poller = Poller::with_backoff(SERVICE_TIMEOUT, FAST_POLL_INTERVAL);
        let mut warnings = Warnings::new(&self.handle);
        while !self.can_connect(address).await {
            if !poller.wait().await {
                warnings.set([format!(
                    "kubernetes: pods start although the API server's Service {address} does not answer"
                )]);
                self.admits_pods.send_replace(true);
                sleep(backoff(FAST_POLL_INTERVAL, began.elapsed())).await;
            }
        }
        self.admits_pods.send_replace(true);
    }

    /// Waits until an API server answers this node, and returns the address of its Service.
    pub async fn await_api_server(&self) -> SocketAddr {
        let began = Instant::now();
        loop {
            match self.api_service_address().await {
                Some(address) => return address,
                None => sleep(backoff(FAST_POLL_INTERVAL, began.elapsed())).await,
            }
        }
    }

    /// The node's credentials may list Services, but not get one.
    async fn api_service_address(&self) -> Option<SocketAddr> {
        let list: Value = self.viewer.get(SERVICE).await.ok()?;
        let address = list["items"][0]["spec"]["clusterIP"].as_str()?.parse().ok()?;
        Some(SocketAddr::new(address, PORT))
    }

    async fn can_connect(&self, address: SocketAddr) -> bool {
        let remote = self.control_planes.borrow().iter().filter(|server| !server.ip().is_loopback()).count();
        for _ in 0..=remote.saturating_sub(1) * CONNECTIONS_PER_OTHER_SERVER {
            if !matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))) {
                return false;
            }
        }
        true
    }
}
