//! Replaces the cluster certificate and the members' certificates of Incus or LXD, and removes all trusted clients
//! except the cluster's own operator.
//!
//! A daemon reads its certificates only when it starts, so the members trust both the old and the new ones until they
//! have all restarted.

use stead_agent::{Identity, pki::engine_identity};
use stead_cluster::{
    ClusterError, Host, Record,
    access::{
        client_env::{engine_client, engine_error},
        remote,
    },
    state::identities,
};
use stead_core::ClusterName;
use stead_incus::{
    requests::{certificates, server},
    tls,
    types::Certificate,
};

/// The LXD setting with which any client can add its own certificate.
const TRUST_PASSWORD: &str = "core.trust_password";

fn generate(cluster: &ClusterName, name: &str) -> Result<Identity, ClusterError> {
    engine_identity(name).map_err(|e| ClusterError::Pki { cluster: cluster.clone(), source: Box::new(e) })
}

/// Installs the certificates for the next start. Returns those to [`revoke`] after it.
pub(super) async fn install_keys(host: &Host, record: &Record) -> Result<Vec<Certificate>, ClusterError> {
    let cluster = &record.spec.name;
    let failed = || engine_error(cluster, "replace the members' certificates");
    let der = |identity: &Identity| tls::certificate_from_pem(&identity.certificate_pem).map_err(failed());

    let client = engine_client(host, cluster).await?;
    let trusted = client.certificates().await.map_err(failed())?;
    let (facts, shared) = (client.dialect().facts(), generate(cluster, cluster.as_str())?);
    for node in &record.members {
        let (agent, own) =
            (remote::connect(host, cluster, node.as_str())?, generate(cluster, node.as_str())?);
        // The engine finds a member's certificate by the member's name, which a user may have changed.
        let old = remote::run(&agent, &["cat", &format!("{}/server.crt", facts.directory)], "").await?;
        let old = tls::fingerprint(&tls::certificate_from_pem(&old).map_err(failed())?);
        let name =
            trusted.iter().find(|entry| entry.fingerprint == old).map_or(node.as_str(), |entry| &entry.name);
        client.send(&certificates::add_member(name, &der(&own)?)).await.map_err(failed())?;
        for (name, identity) in [("server", &own), ("cluster", &shared)] {
            for (extension, pem) in [("key", &identity.key_pem), ("crt", &identity.certificate_pem)] {
                let output = format!("of={}/{name}.{extension}", facts.directory);
                // Overwriting keeps the file's mode.
                remote::run(&agent, &["dd", "conv=nocreat,fsync", &output], pem).await?;
            }
        }
    }

    let operator = tls::fingerprint(&der(&identities::operator(&host.layout(cluster))?)?);
    // A password in the cluster file is a setting of the copy too.
    if client.server().await.map_err(failed())?.value.config.contains_key(TRUST_PASSWORD)
        && record.spec.preseed()["config"][TRUST_PASSWORD].is_null()
    {
        let unset = [(TRUST_PASSWORD.to_owned(), String::new())].into();
        client.send(&server::patch_config(&unset)).await.map_err(failed())?;
    }
    Ok(trusted.into_iter().filter(|entry| entry.fingerprint != operator).collect())
}

/// Removes certificates from the trust store, and all of LXD's other identities.
pub(super) async fn revoke(
    host: &Host,
    cluster: &ClusterName,
    inherited: &[Certificate],
) -> Result<(), ClusterError> {
    let failed = || engine_error(cluster, "remove the inherited credentials");
    let client = engine_client(host, cluster).await?;
    client.delete_fine_grained_identities().await.map_err(failed())?;
    for Certificate { fingerprint, kind, .. } in inherited {
        let removed = match client.send(&certificates::delete(fingerprint)).await {
            // Recent releases of LXD delete a member's certificate only with the member, so the entry gets one whose
            // key is discarded. It also gets another name, because LXD 6 cannot remove a member that has two entries.
            Err(e) if kind == "server" && e.code() == Some(400) => {
                let name = format!("revoked-{fingerprint:.12}");
                let unusable = generate(cluster, &name)?;
                client.send(&certificates::replace(fingerprint, &name, &unusable.certificate_pem)).await
            }
            removed => removed,
        };
        removed.map_err(failed())?;
    }
    Ok(())
}
