//! Fetches the node spec of a netbooted bare-metal machine from `stead cluster serve` and stores it on the data disk.
//!
//! The kernel and initrd arrive over plain HTTP, which anyone on the network can read. The spec contains keys, so it is
//! fetched over TLS with a one-time token. docs/guides/bare-metal.md describes the threat model.

use crate::{
    handle::Handle,
    init::{
        data_disk,
        data_disk::{Detection, STORED_SPEC, Scanner},
        hardware,
        network::netlink::{Netlink, NetworkError},
        state::{BootState, SpecText},
    },
    sys::{blocking::blocking, files, mounts, reaper::Reaper},
};
use http_body_util::Full;
use hyper::{Request, StatusCode, body::Bytes, header};
use rustls_pki_types::ServerName;
use sha2::{Digest as _, Sha256};
use std::{error::Error, fs, io, path::Path, time::Duration};
use stead_agent::tls;
use stead_http::client::Connection;
use stead_model::{
    Digest,
    metal::{Claim, Lease, Ticket, cmdline::CmdlineError},
    node::{Interface, NetworkSpec, NodeSpec, RootUpper, Route},
    text::MAX_TEXT_BYTES,
};
use stead_os::mountinfo::Mount;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

/// Name of the interface used for the request.
const INTERFACE: &str = "eth0";
/// How long to keep retrying. A switch port can take half a minute to start forwarding after the link comes up.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(90);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The node spec could not be fetched.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Arguments(#[from] CmdlineError),
    #[error(transparent)]
    Netlink(#[from] NetworkError),
    #[error("cannot get random bytes")]
    Random(#[source] io::Error),
    /// The server did not respond. Holds the errors from setting up the network, which may be the cause.
    #[error("{}", .0.join(", "))]
    NetworkSetup(Vec<String>),
    #[error("no response within {} s", TOTAL_TIMEOUT.as_secs())]
    Timeout,
    #[error("{status}: {message}")]
    Rejected { status: StatusCode, message: String },
}

/// Fetches the spec of a bare-metal machine that has none, selects its data disk and waits for its NICs. Failures are
/// recorded in `state`.
pub async fn acquire_spec_and_disk(state: &mut BootState, reaper: &Reaper) {
    let Some(metal) = state.metal.clone() else { return };
    let mut scanner = Scanner::new();
    data_disk::rescan(&mut scanner, reaper).await;
    if let Some((ticket, lease)) = metal.ticket.filter(|_| state.spec.is_none()) {
        hardware::await_nics(&[lease.mac], state, reaper).await;
        match obtain(state, &ticket, lease, &mut scanner, reaper).await {
            Ok(text) => adopt(state, text),
            Err(e) => {
                let reason = crate::chain(&e);
                state
                    .rescue
                    .get_or_insert(format!("cannot get the node spec from {}: {reason}", ticket.server));
            }
        }
    }
    data_disk::select(state, scanner, reaper).await;
    let interfaces = state.spec.iter().flat_map(|spec| &spec.network.interfaces);
    let macs: Vec<_> = interfaces.filter_map(|interface| interface.mac).collect();
    hardware::await_nics(&macs, state, reaper).await;
}

/// Returns the spec from the data disk or, failing that, from the server. Disks are checked first because the token for
/// the server can be used only once.
async fn obtain(
    state: &mut BootState,
    ticket: &Ticket,
    lease: Lease,
    scanner: &mut Scanner,
    reaper: &Reaper,
) -> Result<String, FetchError> {
    let wait = data_disk::arguments()?.wait;
    let rules = data_disk::rules(None);
    let rule = data_disk::data_rule(&rules);
    if let Some(rule) = rule {
        scanner.set_label(&rule.label);
        state.event(&format!("waiting up to {} s for a disk with the node spec", wait.as_secs()));
    }
    let mut fetch_error = None;
    loop {
        if let Some(text) = scanner.specs().find(|text| digest(text) == ticket.spec) {
            state.event("node spec found on the disk");
            return Ok(text.clone());
        }
        let detection = scanner.detection(wait);
        // A data disk that holds a different spec usually means that the spec has changed.
        let is_outdated = detection == Detection::Settled && scanner.has_state();
        let should_fetch = rule.is_none() || is_outdated || detection == Detection::TimedOut;
        match fetch_error {
            Some(e) if detection == Detection::TimedOut => return Err(e),
            None if should_fetch => match fetch(ticket, lease).await {
                Ok(text) => {
                    state.event("node spec received");
                    return Ok(text);
                }
                Err(e) => fetch_error = Some(e),
            },
            _ => {}
        }
        data_disk::rescan(scanner, reaper).await;
    }
}

fn adopt(state: &mut BootState, text: String) {
    match NodeSpec::from_json("node.json", &text) {
        Ok(spec) => {
            if let RootUpper::Disk(_) = spec.root {
                state.warn(
                    "changes to the root filesystem will not persist: the root was mounted before the node spec arrived"
                        .to_owned(),
                );
            }
            state.spec = Some(spec);
            state.fetched_spec = Some(SpecText(text));
        }
        Err(e) => {
            state.rescue.get_or_insert(e.to_string());
        }
    }
}

fn digest(text: &str) -> Digest {
    Digest::from_bytes(&Sha256::digest(text).into())
}

/// Stores a fetched spec on the mounted data disk, so that later boots do not need to fetch it.
pub async fn store(state: &BootState, handle: &Handle) {
    let Some(SpecText(text)) = state.fetched_spec.clone() else { return };
    let disk = state.metal.as_ref().and_then(|metal| metal.data.clone());
    match blocking(move || disk.map_or(Ok(false), |disk| write_spec(&disk, &text))).await {
        Ok(true) => {}
        Ok(false) => handle.warn(
            "no data disk to store the node spec on: the next boot must fetch it again, but the server \
             hands it out only once",
        ),
        Err(e) => handle.warn(format!("cannot store the node spec: {e}")),
    }
}

/// Writes the spec to the disk's filesystem. Returns `false` if the disk is not mounted.
fn write_spec(disk: &Path, text: &str) -> io::Result<bool> {
    let disk = fs::canonicalize(disk)?;
    // Skip bind mounts of its subdirectories.
    let is_disk_root = |mount: &Mount| {
        mount.root == Path::new("/") && fs::canonicalize(&mount.source).is_ok_and(|source| source == disk)
    };
    let mounted = mounts::current().into_iter().find(is_disk_root).map(|mount| mount.at);
    let Some(at) = mounted else { return Ok(false) };
    files::replace(&at.join(STORED_SPEC), text.as_bytes())?;
    Ok(true)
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

async fn fetch(ticket: &Ticket, lease: Lease) -> Result<String, FetchError> {
    let netlink = Netlink::open()?;
    let secret = Digest::from_bytes(&stead_os::random().map_err(FetchError::Random)?);
    let errors = netlink.set_up(&network(lease)).await;
    let response = timeout(TOTAL_TIMEOUT, async {
        loop {
            match timeout(ATTEMPT_TIMEOUT, request(ticket, secret.hex())).await {
                Ok(Ok(response)) => return response,
                // The network or the server is not ready yet.
                Ok(Err(_)) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    });
    let response = match response.await {
        Ok((status, body)) if status.is_success() => Ok(String::from_utf8_lossy(&body).into_owned()),
        Ok((status, body)) => {
            Err(FetchError::Rejected { status, message: String::from_utf8_lossy(&body).trim().to_owned() })
        }
        Err(_) if errors.is_empty() => Err(FetchError::Timeout),
        Err(_) => Err(FetchError::NetworkSetup(errors)),
    };
    // Remove the address again, because the spec may assign a different one.
    for link in netlink.links().await.unwrap_or_default() {
        if link.mac == Some(lease.mac) {
            netlink.remove_address(link.index, lease.address).await;
        }
    }
    response
}

/// Sends one request and returns the status and body. Errors are network failures, which can be retried.
async fn request(ticket: &Ticket, secret: &str) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
    let stream = TcpStream::connect(ticket.server).await?;
    let name = ServerName::try_from(Ticket::SERVER)?;
    let config = tls::anonymous_client_config(&ticket.ca_pem, ticket.time_s)?;
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    let mut connection: Connection = Connection::open(ticket.server, stream).await?;
    let claim = serde_json::to_vec(&Claim { mac: ticket.mac, token: ticket.token.clone() })?;
    let request = Request::post(Ticket::PATH)
        .header(header::HOST, Ticket::SERVER)
        .header(Ticket::RETRY_HEADER, secret)
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::<Bytes>::from(claim))?;
    Ok(connection.fetch(request, MAX_TEXT_BYTES).await?)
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
