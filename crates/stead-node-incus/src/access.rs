//! Grants the stock `incus` or `lxc` client access to the engine.

use super::{IncusError, engine};
use stead_incus::{Client, tls};
use stead_spec::agent::{Access, AccessRequest};
use tokio::sync::Mutex;

/// Adds the client's certificate to the engine's trust store if needed, and returns a client configuration with one
/// remote.
pub async fn grant(client: &Client, request: &AccessRequest) -> Result<Access, IncusError> {
    // The engine stores a certificate before it notifies the other members. A concurrent request would find it stored,
    // and return while the members still reject it.
    static GRANTING: Mutex<()> = Mutex::const_new(());
    let _granting = GRANTING.lock().await;
    let der = tls::certificate_from_pem(&request.certificate_pem)
        .map_err(engine("read the client's certificate"))?;
    client.trust_certificate(&request.client, &der).await.map_err(engine("trust the client"))?;
    let server = client.server().await.map_err(engine("read the engine's certificate"))?.value;
    Ok(Access::with_remote(client.dialect().facts(), request, &server.environment.certificate))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::Dialect;

    #[test]
    fn client_config_has_one_remote() {
        let request = AccessRequest {
            cluster: "demo".parse().unwrap(),
            address: "127.0.0.1:4711".parse().unwrap(),
            directory: "/s/clusters/demo/client".into(),
            client: "stead-operator-demo".into(),
            certificate_pem: "c".into(),
        };
        let access = Access::with_remote(Dialect::Lxd.facts(), &request, "server's");
        assert_eq!(access.environment["LXD_CONF"], "/s/clusters/demo/client");
        let [certificate, config] = access.files.as_slice() else { panic!("{access:?}") };
        assert_eq!((certificate.name.as_str(), certificate.mode), ("servercerts/demo.crt", 0o600));
        assert_eq!((certificate.bytes.as_slice(), config.name.as_str()), (&b"server's"[..], "config.yml"));
        let config: serde_json::Value = serde_json::from_slice(&config.bytes).unwrap();
        assert_eq!(config["default-remote"], "demo");
        assert_eq!(config["remotes"]["demo"]["addr"], "https://127.0.0.1:4711");
        assert_eq!(config["remotes"]["demo"]["protocol"], "lxd");
        assert_eq!(
            Access::with_remote(Dialect::Incus.facts(), &request, "").environment["INCUS_CONF"],
            "/s/clusters/demo/client"
        );
    }
}
