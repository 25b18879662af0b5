use super::{Node, ca, client, name, node, serve_as};
use std::{sync::Arc, time::Duration};
use stead_agent::{
    Client, ClientError, DirectDialer, Identity,
    pki::{ClusterCa, OffsetDateTime},
    tls,
};
use stead_core::ClusterName;
use stead_spec::agent::RenewalRequest;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

fn now() -> OffsetDateTime {
    OffsetDateTime::now_utc()
}

async fn assert_rejected(node: &Node, identity: Identity, what: &str) {
    let error = client(&identity, node.address).status().await.expect_err(what);
    assert!(matches!(error, ClientError::Tls { .. }), "{what}: {error:?}");
    node.client.status().await.unwrap();
}

#[tokio::test]
async fn untrusted_clients_are_rejected() {
    let node = node().await;
    let good = node.ca.issue_client("good", now()).unwrap();
    client(&good, node.address).status().await.unwrap();

    let other_ca = ca();
    // This client trusts the cluster's CA, but its certificate comes from another CA with the same name.
    let peer = Identity { ca_pem: good.ca_pem.clone(), ..other_ca.issue_client("good", now()).unwrap() };
    assert_rejected(&node, peer, "a client of another cluster's CA").await;

    let past = now() - leaf_validity() - Duration::from_secs(3600);
    assert_rejected(&node, node.ca.issue_client("old", past).unwrap(), "an expired certificate").await;
    let future = now() + Duration::from_secs(30 * 3600);
    assert_rejected(&node, node.ca.issue_client("new", future).unwrap(), "a certificate not yet valid").await;
    assert_rejected(
        &node,
        node.ca.issue_node(&name("n2"), &[], now()).unwrap(),
        "a node's certificate as a client",
    )
    .await;
    let authority = Identity {
        ca_pem: good.ca_pem.clone(),
        certificate_pem: node.ca.certificate_pem().to_owned(),
        key_pem: node.ca.key_pem(),
    };
    assert_rejected(&node, authority, "the CA's own certificate as a client").await;
}

#[tokio::test]
async fn new_connections_get_a_renewed_certificate() {
    let ca = ca();
    let issued = |at| ca.issue_node(&name("n1"), &[], at).unwrap();
    let (address, ..) = &serve_as(issued(now() - leaf_validity() / 2)).await;
    let operator = ca.issue_client("operator", now()).unwrap();
    let Identity { certificate_pem, key_pem, .. } = issued(now());
    let expiry = tls::valid_until(&certificate_pem);
    let before = client(&operator, *address);
    before.renew_certificate(&RenewalRequest { certificate_pem, key_pem }).await.unwrap();
    assert!(before.certificate_expiry().unwrap() < expiry.unwrap());
    let after = client(&operator, *address);
    assert_eq!(after.status().await.unwrap().certificate.map(|status| status.expires_s), expiry);
    assert_eq!(after.certificate_expiry(), expiry);
}

fn leaf_validity() -> Duration {
    Duration::try_from(stead_agent::pki::LEAF_VALIDITY).unwrap()
}

#[tokio::test]
async fn client_without_certificate_is_rejected() {
    let node = node().await;
    let identity = node.ca.issue_client("x", now()).unwrap();
    // Use the normal client configuration, minus the certificate.
    let mut config = (*tls::client_config(&identity).unwrap()).clone();
    config.client_auth_cert_resolver = Arc::new(NoCertificate);
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let tcp = TcpStream::connect(node.address).await.unwrap();
    let response = async {
        let mut stream = connector.connect(tls::server_name(&name("n1")).unwrap(), tcp).await?;
        stream.write_all(b"GET /v1/status HTTP/1.1\r\nhost: n1\r\n\r\n").await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        std::io::Result::Ok(response)
    };
    let error = response.await.unwrap_err();
    assert!(format!("{error:?}").contains("CertificateRequired"), "{error:?}");
    node.client.status().await.unwrap();
}

#[derive(Debug)]
struct NoCertificate;
impl rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }
    fn has_certs(&self) -> bool {
        false
    }
}

#[tokio::test]
async fn plain_http_is_rejected() {
    let node = node().await;
    let mut tcp = TcpStream::connect(node.address).await.unwrap();
    tcp.write_all(b"GET /v1/status HTTP/1.1\r\nhost: n1\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    // Expect EOF or a reset, possibly after a TLS alert (record type 21).
    let _ = timeout(Duration::from_secs(60), tcp.read_to_end(&mut response)).await.unwrap();
    assert!(response.is_empty() || response[0] == 21, "{response:?}");
    node.client.status().await.unwrap();
}

#[tokio::test]
async fn idle_handshakes_time_out_and_do_not_lock_out_clients() {
    let node = node().await;
    let mut silent = Vec::new();
    for _ in 0..super::super::MAX_HANDSHAKES {
        silent.push(TcpStream::connect(node.address).await.unwrap());
    }
    node.client.status().await.unwrap();
    for peer in &mut silent {
        let end = timeout(Duration::from_secs(60), peer.read(&mut [0; 1]))
            .await
            .expect("the connection is closed in time");
        assert_eq!(end.unwrap_or(0), 0);
    }
}

#[tokio::test]
async fn client_verifies_the_node_name() {
    let node = node().await;
    let good = node.ca.issue_client("good", now()).unwrap();
    let status = |identity: Identity, node_name: &str, address| {
        let client = Client::new(&identity, &name(node_name), address, Arc::new(DirectDialer)).unwrap();
        async move { client.status().await }
    };
    let tls = |result: Result<_, ClientError>, what: &str| match result {
        Err(ClientError::Tls { source, .. }) => source,
        other => panic!("{what}: {other:?}"),
    };
    let wrong = tls(status(good.clone(), "n2", node.address).await, "another node's name");
    assert!(format!("{wrong:?}").contains("NotValidForName"), "{wrong:?}");

    let other_ca = ca();
    let impostor = serve_as(other_ca.issue_node(&name("n1"), &[], now()).unwrap()).await;
    tls(status(good.clone(), "n1", impostor.0).await, "a server of another CA");
    let old = now() - leaf_validity() - Duration::from_secs(3600);
    let expired = serve_as(node.ca.issue_node(&name("n1"), &[], old).unwrap()).await;
    tls(status(good.clone(), "n1", expired.0).await, "an expired server");
    let posing = serve_as(node.ca.issue_client("n1", now()).unwrap()).await;
    tls(status(good, "n1", posing.0).await, "a client's certificate as a server");
}

#[tokio::test]
async fn ca_loaded_from_pem_issues_valid_certificates() {
    let node = node().await;
    let cluster = ClusterName::new("demo").unwrap();
    let kept = ClusterCa::from_pem(&cluster, node.ca.certificate_pem(), &node.ca.key_pem()).unwrap();
    client(&kept.issue_client("later", now()).unwrap(), node.address).status().await.unwrap();
    let again = serve_as(kept.issue_node(&name("n1"), &["127.0.0.1".parse().unwrap()], now()).unwrap()).await;
    client(&node.ca.issue_client("x", now()).unwrap(), again.0).status().await.unwrap();
    let other_ca = ca();
    assert!(ClusterCa::from_pem(&cluster, "garbage", &other_ca.key_pem()).is_err());
    assert!(ClusterCa::from_pem(&cluster, node.ca.certificate_pem(), "garbage").is_err());
    assert!(
        ClusterCa::from_pem(&cluster, node.ca.certificate_pem(), &other_ca.key_pem()).is_err(),
        "the key does not match the certificate"
    );
}

#[tokio::test]
async fn unresponsive_address_is_unreachable_not_untrusted() {
    let identity = ca().issue_client("x", now()).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let error = client(&identity, address).status().await.unwrap_err();
    assert!(error.is_unreachable(), "{error:?}");
    assert_eq!(error.to_string(), format!("cannot read status on n1: the agent at {address} is unreachable"));
    // This listener accepts connections but never responds.
    let mute = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let timeouts =
        stead_agent::Timeouts { connect: Duration::from_millis(200), ..stead_agent::Timeouts::default() };
    let client = client(&identity, mute.local_addr().unwrap()).with_timeouts(timeouts);
    assert!(client.status().await.unwrap_err().is_unreachable());
}
