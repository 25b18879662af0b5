//! The certificate authority shared by all pods of a cluster. Each pod uses it to issue its own certificates for mutual
//! TLS.

use crate::error::PodError;
use std::{fs, path::Path};
use stead_agent::pki::{ClusterCa, OffsetDateTime};
use stead_core::ClusterName;
use stead_files::{Durability, Lock};
use stead_os::PathContext;

/// File names in the CA directory. They match the keys of a `kubernetes.io/tls` Secret.
const FILES: [&str; 2] = ["tls.crt", "tls.key"];

const LOCK_FILE: &str = ".lock";

fn read(dir: &Path, cluster: &ClusterName) -> Result<ClusterCa, PodError> {
    let read = |name: &str| {
        let path = dir.join(name);
        fs::read_to_string(&path).at("read", &path)
    };
    Ok(ClusterCa::from_pem(cluster, &read(FILES[0])?, &read(FILES[1])?)?)
}

/// Loads the CA from `dir`, or creates it there. Also returns whether it was created.
///
/// Pods that share the directory may call this concurrently.
pub fn ensure(dir: &Path, cluster: &ClusterName) -> Result<(ClusterCa, bool), PodError> {
    // The certificate is written last, so its presence means that the CA is complete.
    let exists = || dir.join(FILES[0]).exists();
    if exists() {
        return Ok((read(dir, cluster)?, false));
    }
    fs::create_dir_all(dir).at("create", dir)?;
    let lock = dir.join(LOCK_FILE);
    let _lock = Lock::wait(&lock).at("write", &lock)?;
    if exists() {
        return Ok((read(dir, cluster)?, false));
    }
    // If a key exists without a certificate, keep the key. It was either left by a crash or put there by the user.
    let key = dir.join(FILES[1]);
    if key.exists() {
        fs::rename(&key, key.with_extension("key.old")).at("rename", &key)?;
    }
    let ca = generate(cluster)?;
    for (name, text) in [(FILES[1], ca.key_pem()), (FILES[0], ca.certificate_pem().to_owned())] {
        let path = dir.join(name);
        stead_files::write(&path, text.as_bytes(), Durability::Durable).at("write", &path)?;
    }
    Ok((ca, true))
}

/// Creates a CA in memory.
pub fn generate(cluster: &ClusterName) -> Result<ClusterCa, PodError> {
    Ok(ClusterCa::create(cluster, OffsetDateTime::now_utc())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn concurrent_pods_share_one_ca() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = ClusterName::new("stead").unwrap();
        let ensure = || ensure(&dir.path().join("authority"), &cluster).unwrap();
        let all: Vec<_> = std::thread::scope(|scope| {
            let pods: Vec<_> = (0..8).map(|_| scope.spawn(ensure)).collect();
            pods.into_iter().map(|pod| pod.join().unwrap()).collect()
        });
        assert_eq!(all.iter().filter(|(_, is_new)| *is_new).count(), 1);
        assert!(all.iter().all(|(ca, _)| ca.certificate_pem() == all[0].0.certificate_pem()));
        let key = fs::metadata(dir.path().join("authority/tls.key")).unwrap();
        assert_eq!(key.permissions().mode() & 0o077, 0);
        // Simulate a crash between writing the key and the certificate.
        fs::remove_file(dir.path().join("authority/tls.crt")).unwrap();
        assert!(ensure().1);
        assert_eq!(fs::read_to_string(dir.path().join("authority/tls.key.old")).unwrap(), all[0].0.key_pem());
    }
}
