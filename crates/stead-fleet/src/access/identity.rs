//! Reads from a host's files which engines it has, and which cluster and member each of them is.

use super::{Redirect, Transport, connection_failed};
use crate::{
    database::{certificate_fingerprint, sqlite::Database},
    shell::{ShellError, to_argv},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest, Sha256};
use stead_incus::Dialect;

/// Takes pairs of a client's name and a state directory. Prints one line for each engine, and then an end marker. The
/// files are public certificates and the local database, which has addresses and more certificates.
const IDENTIFY_SCRIPT: &str = r#"set -- "$@" incus "${INCUS_DIR-}" lxc "${LXD_DIR-}"
while [ $# -gt 0 ]; do
  if [ -n "$2" ] && [ -r "$2/server.crt" ]; then
    printf 'stead-engine %s' "$1"
    for file in cluster.crt server.crt database/local.db; do printf ' '; base64 "$2/$file" 2>/dev/null | tr -d '\n'; done
    printf ' %s\n' "$2"
  fi
  shift 2
done
echo stead-end"#;

const DIALECTS: [Dialect; 2] = [Dialect::Incus, Dialect::Lxd];

/// An installation of Incus or LXD on a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Engine {
    pub dialect: Dialect,
    /// The state directory.
    pub directory: String,
    pub is_clustered: bool,
    /// The fingerprint of the certificate that the API presents. For a standalone server, it equals [`Self::server`].
    pub cluster: String,
    /// The fingerprint of the server certificate.
    pub server: String,
    /// The member name, if the local database is readable and has one.
    pub member: Option<String>,
    /// The SHA-256 digest of both certificate files.
    pub(super) digest: String,
}

/// Lists the engines on the host that `name` leads to. It only reads files.
pub async fn engines(transport: &dyn Transport, name: &str) -> Result<Vec<Engine>, ShellError> {
    let mut argv = to_argv(&["sh", "-c", IDENTIFY_SCRIPT, "sh"]);
    for dialect in DIALECTS {
        for directory in dialect.facts().sockets.iter().filter_map(|s| s.strip_suffix("/unix.socket")) {
            argv.extend(to_argv(&[dialect.client(), directory]));
        }
    }
    let output = transport.exec(name, &argv, Redirect::None).await?;
    if !output.stdout.lines().any(|line| line.trim() == "stead-end") {
        return Err(connection_failed(&output));
    }
    Ok(output.stdout.lines().filter_map(parse).collect())
}

fn parse(line: &str) -> Option<Engine> {
    let words: Vec<&str> = line.strip_prefix("stead-engine ")?.trim_end().splitn(5, ' ').collect();
    let [client, cluster_pem, server_pem, local, directory] = words[..] else { return None };
    let [cluster_pem, server_pem, local] =
        [cluster_pem, server_pem, local].map(|text| STANDARD.decode(text).unwrap_or_default());
    let server = certificate_fingerprint(&server_pem)?;
    let cluster = certificate_fingerprint(&cluster_pem);
    let digest = Sha256::digest([cluster_pem, server_pem].concat());
    Some(Engine {
        dialect: DIALECTS.into_iter().find(|dialect| dialect.client() == client)?,
        directory: directory.to_owned(),
        is_clustered: cluster.is_some(),
        cluster: cluster.unwrap_or_else(|| server.clone()),
        member: Database::from_file(local).and_then(|local| member_name(&local, &server)),
        server,
        digest: digest.iter().map(|byte| format!("{byte:02x}")).collect(),
    })
}

/// Looks the member up in its local database: by its address in the raft configuration, which heartbeats keep current,
/// or else by its server certificate.
fn member_name(local: &Database, server: &str) -> Option<String> {
    let look_up = |table: &str, columns: [&str; 2], key: &str| {
        let row = local.select(table, &columns)?.into_iter().find(|row| row[0] == key)?;
        Some(row[1].clone()).filter(|value| !value.is_empty())
    };
    look_up("config", ["key", "value"], "cluster.https_address")
        .and_then(|address| look_up("raft_nodes", ["address", "name"], &address))
        .or_else(|| look_up("certificates", ["fingerprint", "name"], server))
}
