//! Sends requests to the netboot server over TLS, from the address that the firmware has leased.

use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header,
    http::request::Builder,
};
use rustls_pki_types::ServerName;
use sha2::{Digest as _, Sha256};
use std::{
    error::Error, fs::File, io, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path, time::Duration,
};
use stead_agent::tls;
use stead_core::{Digest, text::MAX_TEXT_BYTES};
use stead_http::client::{Connection, read_body};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::{PathContext as _, PathError, poll::Poller};
use stead_spec::{
    metal::{Claim, Lease, Ticket, cmdline::CmdlineError},
    node::{Interface, NetworkSpec, Route},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

/// Name of the interface used for the requests.
const INTERFACE: &str = "eth0";
/// How long to keep retrying. A switch port can take half a minute to start forwarding after the link comes up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the server may be silent. A large download may take longer in total.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The node spec or an overlay could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Arguments(#[from] CmdlineError),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error("cannot get random bytes")]
    Random(#[source] io::Error),
    /// The server did not respond. Holds the errors from setting up the network, which may be the cause.
    #[error("{}", .0.join(", "))]
    NetworkSetup(Vec<String>),
    #[error("no response within {} s", RETRY_TIMEOUT.as_secs())]
    Timeout,
    #[error("{status}: {message}")]
    Rejected { status: StatusCode, message: String },
    #[error(transparent)]
    File(#[from] PathError),
}

/// The outer error is a network failure, which is retried.
type Attempt<T> = Result<Result<T, FetchError>, Box<dyn Error + Send + Sync>>;

pub(super) fn digest(contents: impl AsRef<[u8]>) -> Digest {
    Digest::from_bytes(&Sha256::digest(contents).into())
}

pub(super) struct Client<'a> {
    ticket: &'a Ticket,
    lease: Lease,
    /// Set by the first request, together with the errors from setting up the network.
    network: Option<(Netlink, Vec<String>)>,
}

impl<'a> Client<'a> {
    pub(super) fn new(ticket: &'a Ticket, lease: Lease) -> Self {
        Self { ticket, lease, network: None }
    }

    /// Exchanges the ticket for the node spec. `stored` are the outdated specs on the machine's disks.
    pub(super) async fn claim(
        &mut self,
        stored: impl Iterator<Item = &String>,
    ) -> Result<String, FetchError> {
        let (ticket, stored) = (self.ticket, Vec::from_iter(stored.map(String::as_str)));
        let secret = Digest::from_bytes(&stead_os::random().map_err(FetchError::Random)?);
        self.retry(async || {
            let claim = serde_json::to_vec(&Claim { mac: ticket.mac, token: ticket.token.clone() })?;
            let request = request(Method::POST, Ticket::PATH, &stored)
                .header(Ticket::RETRY_HEADER, secret.hex())
                .header(header::CONTENT_TYPE, "application/json");
            let response = send(ticket, request.body(claim.into())?).await?;
            read_text(response).await
        })
        .await
    }

    /// Writes an overlay to `path`, with mode 0600.
    pub(super) async fn overlay(&mut self, index: usize, spec: &str, path: &Path) -> Result<(), FetchError> {
        let ticket = self.ticket;
        let url = format!("{}/{}/{index}", Ticket::OVERLAY_PATH, ticket.mac);
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        self.retry(async || {
            let response = send(ticket, request(Method::GET, &url, &[spec]).body(Full::default())?).await?;
            if !response.status().is_success() {
                return Ok(read_text(response).await?.map(drop));
            }
            let (mut body, mut file) = (response.into_body(), options.open(path));
            while let (Ok(open), Some(frame)) = (&mut file, timeout(STALL_TIMEOUT, body.frame()).await?) {
                if let Err(e) = open.write_all(&frame?.into_data().unwrap_or_default()) {
                    file = Err(e);
                }
            }
            Ok(file.map(drop).at("write", path).map_err(Into::into))
        })
        .await
    }

    async fn retry<T>(&mut self, attempt: impl AsyncFn() -> Attempt<T>) -> Result<T, FetchError> {
        if self.network.is_none() {
            let netlink = Netlink::open()?;
            let errors = crate::network::apply::set_up(&netlink, &network(self.lease)).await;
            self.network = Some((netlink, errors));
        }
        let poller = Poller::new(RETRY_TIMEOUT, RETRY_INTERVAL);
        loop {
            match attempt().await {
                Ok(result) => return result,
                // The network or the server is not ready yet.
                Err(_) if poller.wait().await => {}
                Err(_) => break,
            }
        }
        Err(match &self.network {
            Some((_, errors)) if !errors.is_empty() => FetchError::NetworkSetup(errors.clone()),
            _ => FetchError::Timeout,
        })
    }

    /// Removes the address again, because the spec may assign a different one.
    pub(super) async fn disconnect(self) {
        let Some((netlink, _)) = self.network else { return };
        for link in netlink.links().await.unwrap_or_default() {
            if link.mac == Some(self.lease.mac) {
                netlink.remove_address(link.index, self.lease.address).await;
            }
        }
    }
}

/// Starts a request that proves the keys of `specs`.
fn request(method: Method, path: &str, specs: &[&str]) -> Builder {
    let request = Request::builder().method(method).uri(path).header(header::HOST, Ticket::SERVER);
    let inputs = specs.iter().filter_map(|spec| Ticket::proof_input(spec));
    inputs.fold(request, |request, input| request.header(Ticket::PROOF_HEADER, digest(&input).hex()))
}

async fn send(
    ticket: &Ticket,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Box<dyn Error + Send + Sync>> {
    let exchange = async {
        let stream = TcpStream::connect(ticket.server).await?;
        let name = ServerName::try_from(Ticket::SERVER)?;
        let config = tls::anonymous_client_config(&ticket.ca_pem, ticket.time_s)?;
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        let mut connection: Connection = Connection::open(ticket.server, stream).await?;
        Ok(connection.send(request).await?)
    };
    timeout(STALL_TIMEOUT, exchange).await?
}

/// Returns the body of a successful response, or the server's reason for a refusal.
async fn read_text(response: Response<Incoming>) -> Attempt<String> {
    let status = response.status();
    let body = timeout(STALL_TIMEOUT, read_body(response.into_body(), MAX_TEXT_BYTES)).await??;
    let text = String::from_utf8_lossy(&body).into_owned();
    Ok(if status.is_success() {
        Ok(text)
    } else {
        Err(FetchError::Rejected { status, message: text.trim().to_owned() })
    })
}

/// Returns a network configuration that reuses the firmware's DHCP lease.
fn network(lease: Lease) -> NetworkSpec {
    let route = |gateway| Some(Route { to: "0.0.0.0/0".parse().ok()?, via: Some(gateway) });
    NetworkSpec {
        interfaces: vec![Interface {
            mac: Some(lease.mac),
            addresses: vec![lease.address],
            routes: lease.gateway.and_then(route).into_iter().collect(),
            ..Interface::named(INTERFACE.to_owned())
        }],
        ..NetworkSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_reuses_the_firmware_lease() {
        let lease =
            Lease::from_cmdline("stead.lease=52:54:00:12:34:56,10.0.2.15,255.255.255.0,10.0.2.2").unwrap();
        let network = network(lease);
        let interface = &network.interfaces[0];
        assert_eq!(interface.mac, Some(lease.mac));
        assert_eq!(interface.addresses[0].to_string(), "10.0.2.15/24");
        assert_eq!(interface.routes[0].via, Some([10, 0, 2, 2].into()));
        assert!(network.interfaces[0].bridge_ports.is_none());
    }
}
