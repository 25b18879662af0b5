//! Shell access that proves which member and which engine each command reaches.
//!
//! A host name can lead to another machine, and a host can have several engines. A [`Transport`] only carries commands
//! to a name, and operations cannot use it: they take a [`Shell`], which [`VerifiedShell`] provides.
//!
//! Before the first command for a member, `identity` reads the engines' certificates and local databases on the host.
//! This needs neither a running daemon nor a quorum. Every command then runs behind a guard that compares the
//! certificates again in the same connection, because a name can lead to a different host each time.

mod identity;
mod template;

pub use identity::{Engine, engines};
pub use template::TemplateTransport;

use crate::shell::{CommandOutput, Shell, ShellError, to_argv};
use futures_util::future::BoxFuture;
use std::{
    collections::BTreeMap,
    fs::File,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio::sync::OnceCell;

/// Takes the engine's directory, the digest of its certificates, and the command. The stock clients are kept from
/// following environment variables to another engine, and the command finds the directory in `STEAD_ENGINE_DIR`.
const GUARD_SCRIPT: &str = r#"[ "$(cat "$1/cluster.crt" "$1/server.crt" 2>/dev/null | sha256sum)" = "$2  -" ] ||
  { echo stead-guard-refused >&2; exit 125; }
[ "${INCUS_DIR-}" = "$1" ] || unset INCUS_DIR; [ "${LXD_DIR-}" = "$1" ] || unset LXD_DIR; unset INCUS_SOCKET LXD_SOCKET
export STEAD_ENGINE_DIR="$1"; shift 2; echo stead-guard-passed >&2; exec "$@""#;
const PASSED: &str = "stead-guard-passed";
const REFUSED: &str = "stead-guard-refused";

/// A local file to connect to a command.
#[derive(Debug)]
pub enum Redirect {
    /// The command has no input, and its output is captured.
    None,
    Stdin(File),
    Stdout(File),
}

/// Carries commands to whichever host a member's name leads to.
pub trait Transport: Send + Sync {
    fn reaches(&self, member: &str) -> bool;
    /// Runs a command to completion. A non-zero exit status is not an error.
    fn exec<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        redirect: Redirect,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>>;
}

/// The result of identifying a member. Commands that start together share it.
type Proof = Arc<OnceCell<Result<Engine, ShellError>>>;

/// The shell for the members of one cluster.
pub struct VerifiedShell {
    transport: Box<dyn Transport>,
    /// The SHA-256 fingerprint of the cluster certificate.
    cluster: String,
    /// Member names by the fingerprint of their server certificates.
    known: BTreeMap<String, String>,
    verified: Mutex<BTreeMap<String, Proof>>,
}

impl VerifiedShell {
    /// `cluster` is the SHA-256 fingerprint of the cluster certificate.
    pub fn new(transport: Box<dyn Transport>, cluster: String) -> Self {
        Self { transport, cluster, known: BTreeMap::new(), verified: Mutex::default() }
    }

    /// Also recognises members by their server certificates, which identify a host that has lost its local database.
    /// `known` maps fingerprints to member names.
    #[must_use]
    pub fn with_certificates(self, known: BTreeMap<String, String>) -> Self {
        Self { known, ..self }
    }

    fn verified(&self) -> MutexGuard<'_, BTreeMap<String, Proof>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds the cluster's engine on the host that `member` leads to, and checks that it is that member.
    async fn verify(&self, member: &str) -> Result<Engine, ShellError> {
        let found = engines(self.transport.as_ref(), member).await?;
        let Some(engine) = found.iter().find(|engine| engine.cluster == self.cluster) else {
            let other = match found.first().map(|engine| &engine.member) {
                None => "a host without Incus or LXD".to_owned(),
                Some(None) => "a server that is not in this cluster".to_owned(),
                // These cases have the same files, because member names repeat among clusters.
                Some(Some(name)) if name == member => {
                    format!("a {member} that has an outdated cluster certificate or is in another cluster")
                }
                Some(Some(name)) => format!("{} of another cluster", name.escape_debug()),
            };
            return Err(wrong_host(member, other));
        };
        // A standalone server has no member name, and its certificate belongs to it alone.
        if engine.is_clustered {
            let name = match engine.member.as_ref().or(self.known.get(&engine.server)) {
                Some(name) => Some(name.clone()),
                None => self.ask_daemon(member, engine).await,
            };
            match name {
                Some(name) if name == member => {}
                Some(name) => return Err(wrong_host(member, format!("{} instead", name.escape_debug()))),
                None => return Err(wrong_host(member, "a member whose name cannot be read".to_owned())),
            }
        }
        Ok(engine.clone())
    }

    /// Asks the daemon for its member name. A user other than root may have access to the socket, but not to the local
    /// database.
    async fn ask_daemon(&self, member: &str, engine: &Engine) -> Option<String> {
        let query = to_argv(&["timeout", "10", engine.dialect.client(), "query", "local:/1.0"]);
        let output = self.guarded(member, engine, &query, Redirect::None).await.ok()?;
        let server = serde_json::from_str::<stead_incus::types::Server>(&output.stdout).ok()?.environment;
        (server.certificate_fingerprint == self.cluster).then_some(server.server_name)
    }

    async fn guarded(
        &self,
        member: &str,
        engine: &Engine,
        argv: &[String],
        redirect: Redirect,
    ) -> Result<CommandOutput, ShellError> {
        let mut guarded = to_argv(&["sh", "-c", GUARD_SCRIPT, "sh", &engine.directory, &engine.digest]);
        guarded.extend_from_slice(argv);
        let mut output = self.transport.exec(member, &guarded, redirect).await?;
        if take_marker(&mut output, PASSED) || output.code == 0 {
            return Ok(output);
        }
        if take_marker(&mut output, REFUSED) {
            self.verified().remove(member);
            return Err(wrong_host(member, "a host with other certificates than before".to_owned()));
        }
        // The status belongs to the transport. Callers must not take it for the command's answer.
        Err(connection_failed(&output))
    }

    async fn exec(
        &self,
        member: &str,
        argv: &[String],
        redirect: Redirect,
    ) -> Result<CommandOutput, ShellError> {
        let proof = Arc::clone(self.verified().entry(member.to_owned()).or_default());
        match proof.get_or_init(|| self.verify(member)).await {
            Ok(engine) => self.guarded(member, engine, argv, redirect).await,
            Err(error) => {
                self.verified().remove(member);
                Err(error.clone())
            }
        }
    }
}

fn wrong_host(member: &str, found: String) -> ShellError {
    ShellError::WrongHost { member: member.to_owned(), found }
}

fn connection_failed(output: &CommandOutput) -> ShellError {
    ShellError::Connection(output.script_error("the shell").to_string())
}

/// Removes the guard's line from the output, and returns whether it was there. A terminal merges stderr into stdout.
fn take_marker(output: &mut CommandOutput, marker: &str) -> bool {
    for stream in [&mut output.stderr, &mut output.stdout] {
        if let Some(start) = stream.find(marker) {
            let end = stream[start..].find('\n').map_or(stream.len(), |length| start + length + 1);
            stream.replace_range(start..end, "");
            return true;
        }
    }
    false
}

impl Shell for VerifiedShell {
    fn reaches(&self, member: &str) -> bool {
        self.transport.reaches(member)
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(self.exec(member, argv, Redirect::None))
    }
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        to: File,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(self.exec(member, argv, Redirect::Stdout(to)))
    }
    fn run_from_file<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        from: File,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(self.exec(member, argv, Redirect::Stdin(from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{database::certificate_fingerprint, shell::stdout_of};
    use std::{fs, os::unix::fs::PermissionsExt, path::Path};

    /// Stands in for ssh. The name `$1` leads to the directory that the file `$1.dns` names. Each directory is a host,
    /// on which the engines' directories are below that directory.
    const SSH: &str = r#"#!/bin/sh
cd "${0%/*}"; host=$PWD/$(cat "$1.dns") || exit 1; shift; cd "$host" || exit 1
command=$(printf %s "$*" | sed "s| /var/| var/|g")
PATH=$host:$PATH LXD_DIR= INCUS_DIR= exec sh -c "$command"
"#;

    struct Hosts(tempfile::TempDir);

    fn certificate() -> String {
        rcgen::generate_simple_self_signed(["host".to_owned()]).unwrap().cert.pem()
    }

    fn write_program(path: &Path, text: &str) {
        fs::write(path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    impl Hosts {
        fn new() -> Self {
            let hosts = Self(tempfile::tempdir().unwrap());
            fs::write(hosts.0.path().join("ssh"), SSH).unwrap();
            hosts
        }

        /// Installs an engine without a local database on `host`. Its daemon reports the host's name.
        fn install(&self, host: &str, engine: &str, cluster: &str) {
            let root = self.0.path().join(host);
            let directory = root.join("var/lib").join(engine);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("cluster.crt"), cluster).unwrap();
            fs::write(directory.join("server.crt"), certificate()).unwrap();
            let fingerprint = certificate_fingerprint(cluster.as_bytes()).unwrap();
            let server = serde_json::json!({ "environment": { "server_name": host, "certificate_fingerprint": fingerprint } });
            let client = if engine == "lxd" { "lxc" } else { "incus" };
            write_program(&root.join(client), &format!("#!/bin/sh\necho '{server}'\n"));
        }

        fn point(&self, name: &str, host: &str) {
            fs::write(self.0.path().join(format!("{name}.dns")), host).unwrap();
        }

        fn shell(&self, cluster: &str) -> VerifiedShell {
            let transport =
                TemplateTransport::parse(&format!("sh {}/ssh {{member}}", self.0.path().display()));
            VerifiedShell::new(
                Box::new(transport.unwrap()),
                certificate_fingerprint(cluster.as_bytes()).unwrap(),
            )
        }
    }

    #[tokio::test]
    async fn commands_run_only_on_the_intended_member_and_engine() {
        let hosts = Hosts::new();
        let [ours, other] = [certificate(), certificate()];
        hosts.install("a", "incus", &other);
        hosts.install("a", "lxd", &ours);
        hosts.install("b", "lxd", &ours);
        hosts.install("c", "incus", &other);
        fs::create_dir(hosts.0.path().join("empty")).unwrap();
        let shell = hosts.shell(&ours);
        let touch = async |shell: &VerifiedShell| {
            stdout_of(shell, "a", &["touch", "ran"]).await.unwrap_err().to_string()
        };
        for (host, found) in [
            ("b", "b instead"),
            ("c", "a server that is not in this cluster"),
            ("empty", "a host without Incus or LXD"),
        ] {
            hosts.point("a", host);
            assert_eq!(touch(&shell).await, format!("the shell for a reaches {found}"));
        }

        hosts.point("a", "a");
        let script = to_argv(&["sh", "-c", "echo $STEAD_ENGINE_DIR; echo no >&2; exit 1"]);
        let expected = CommandOutput { code: 1, stdout: "var/lib/lxd\n".into(), stderr: "no\n".into() };
        assert_eq!(shell.run("a", &script).await.unwrap(), expected);

        // The transport's own exit status 1 must not look like the answer of `test`.
        hosts.point("a", "nowhere");
        let unreachable = shell.run("a", &to_argv(&["test", "-e", "file"])).await;
        assert!(matches!(unreachable, Err(ShellError::Connection(_))), "{unreachable:?}");

        hosts.point("a", "b");
        assert!(touch(&shell).await.ends_with("other certificates than before"));
        assert!(["b", "c", "empty"].iter().all(|host| !hosts.0.path().join(host).join("ran").exists()));
    }
}
