//! Tests pushing, pulling and exporting images. The registry is Debian's `docker-registry`, on which most other
//! registries are based.

mod access;
mod preload;
mod private;
mod transfer;

use crate::common::{CommandOutput, decode_output};
use serde_json::Value;
use std::{
    fs, io,
    io::{BufRead, BufReader, Read},
    net::{Shutdown, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::SystemTime,
};
use stead_agent::pki::ClusterCa;
use stead_testkit::{binaries, stead_test};

/// An htpasswd entry for the user `robot` with the password `pass:word`.
const USERS: &str = "robot:$2y$05$F/1MMHQQfanOujdCDKtBAOlhQaMbEeGfXLUyi7e75JC10WRyRiEhG\n";
/// The same credentials in base64.
const ROBOT: &str = "cm9ib3Q6cGFzczp3b3Jk";
/// Size of the image's data. It is random, so the compressed layer is just as large.
const DATA_BYTES: u64 = 4 << 20;

/// A temporary home directory and store. [`Fixture::new`] builds the container image `box` in it.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn empty() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), contents).unwrap();
    }

    fn new() -> Self {
        let fixture = Self::empty();
        let mut data = Vec::new();
        fs::File::open("/dev/urandom").unwrap().take(DATA_BYTES).read_to_end(&mut data).unwrap();
        fs::write(fixture.path("data"), data).unwrap();
        let recipe = "name: box\nkind: container\nbase: scratch\nfiles: [{path: /data, source: data}]\n";
        fs::write(fixture.path("box.yaml"), recipe).unwrap();
        fixture.ok(&["image", "build", "box.yaml"]);
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns a command that uses only this fixture's store, home directory and auth file.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binaries::stead());
        command.arg("--state-dir").arg(self.path("state")).args(args).current_dir(self.0.path());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", self.0.path());
        command.env("REGISTRY_AUTH_FILE", self.path("auth.json")).stdin(Stdio::null());
        command
    }

    fn stead(&self, args: &[&str]) -> CommandOutput {
        decode_output(self.command(args).output().unwrap())
    }

    #[track_caller]
    fn ok(&self, args: &[&str]) -> String {
        let output = self.stead(args);
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        output.stdout
    }

    #[track_caller]
    fn fails(&self, args: &[&str], message: &str) {
        let output = self.stead(args);
        assert!(output.code == 1 && output.stderr.contains(message), "{args:?}: {output:?}");
    }

    /// Returns the digest of the image's OCI manifest.
    fn digest(&self) -> String {
        let shown: Value = serde_json::from_str(&self.ok(&["image", "show", "box", "--json"])).unwrap();
        shown["manifest"]["container"]["manifest"].as_str().unwrap().to_owned()
    }
}

/// A running registry that is killed on drop.
pub struct Registry {
    process: Child,
    pub port: u16,
}

impl Registry {
    /// Starts a registry that stores its files in `dir`. `http` and `more` are added to its configuration.
    pub fn start(dir: &Path, http: &str, more: &str) -> Self {
        let config = dir.join("registry.yml");
        let storage = dir.join("registry");
        let text = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"127.0.0.1:0\"{http}}}\n{more}",
            storage.display()
        );
        fs::write(&config, text).unwrap();
        let mut process = Command::new("docker-registry")
            .args(["serve".as_ref(), config.as_os_str()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap());
        let mut seen = String::new();
        let port = loop {
            let from = seen.len();
            assert!(log.read_line(&mut seen).unwrap() > 0, "the registry exited: {seen}");
            let address = seen[from..].split_once("listening on 127.0.0.1:").map(|(_, rest)| rest);
            let digits = |rest: &str| rest.chars().take_while(char::is_ascii_digit).collect::<String>();
            if let Some(port) = address.and_then(|rest| digits(rest).parse().ok()) {
                break port;
            }
        };
        // Keep draining the log, or the registry would block on a full pipe.
        thread::spawn(move || io::copy(&mut log, &mut io::sink()));
        Self { process, port }
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs skopeo and asserts that it succeeds.
#[track_caller]
fn skopeo(args: &[&str]) -> String {
    let output = decode_output(Command::new("skopeo").args(args).stdin(Stdio::null()).output().unwrap());
    assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
    output.stdout
}

#[stead_test(files, programs("docker-registry", "skopeo"))]
fn skopeo_reads_pushed_and_exported_images() {
    let fixture = Fixture::new();
    let digest = fixture.digest();
    let registry = Registry::start(fixture.0.path(), "", "");
    let repository = format!("localhost:{}/team/box", registry.port);
    assert_eq!(
        fixture.ok(&["image", "push", "box", &format!("{repository}:1")]),
        format!("{repository}@{digest}\n")
    );
    let found = skopeo(&["inspect", "--tls-verify=false", &format!("docker://{repository}:1")]);
    assert_eq!(serde_json::from_str::<Value>(&found).unwrap()["Digest"], digest);

    // Exporting to a directory, a file or a pipe gives the same image.
    fixture.ok(&["image", "export", "box", "-o", "layout/"]);
    fixture.ok(&["image", "export", "box"]);
    let piped = Command::new(binaries::stead())
        .arg("--state-dir")
        .arg(fixture.path("state"))
        .args(["image", "export", "box", "-o", "-"])
        .output()
        .unwrap();
    assert!(piped.stdout == fs::read(fixture.path("box.tar")).unwrap());
    let archive = fixture.path("box.tar").display().to_string();
    skopeo(&["inspect", &format!("docker-archive:{archive}")]);
    let copy = fixture.path("copy").display().to_string();
    for source in [format!("oci-archive:{archive}"), format!("oci:{}", fixture.path("layout").display())] {
        skopeo(&["copy", &source, &format!("oci:{copy}:v2")]);
    }

    // Pushing skopeo's copy of the image uploads no blobs.
    let again = fixture.ok(&["image", "push", "copy:v2", &format!("{repository}:2"), "--json"]);
    let again: Value = serde_json::from_str(&again).unwrap();
    assert_eq!((again["digest"].as_str(), again["sent_bytes"].as_u64()), (Some(&*digest), Some(0)));
    assert!(again["kept_bytes"].as_u64().unwrap() > DATA_BYTES);
}

#[stead_test(files, programs("docker-registry"))]
fn push_checks_tls_and_authenticates() {
    let fixture = Fixture::new();
    let now = SystemTime::now().into();
    let ca = ClusterCa::create(&"t-registry".parse().unwrap(), now).unwrap();
    let server = ca.issue_node(&"localhost".parse().unwrap(), &[], now).unwrap();
    for (name, text) in [
        ("ca.pem", server.ca_pem.as_str()),
        ("server.pem", &server.certificate_pem),
        ("server.key", &server.key_pem),
        ("users", USERS),
    ] {
        fs::write(fixture.path(name), text).unwrap();
    }
    let file = |name: &str| fixture.path(name).display().to_string();
    let registry = Registry::start(
        fixture.0.path(),
        &format!(", tls: {{certificate: {}, key: {}}}", file("server.pem"), file("server.key")),
        &format!("auth: {{htpasswd: {{realm: test, path: {}}}}}\n", file("users")),
    );
    let host = format!("localhost:{}", registry.port);
    let to = format!("{host}/box:1");
    let push = ["image", "push", "box", &to, "--ca", "ca.pem"];
    let log_in = |auth: &str| {
        let text = format!(r#"{{"auths":{{"{host}":{{"auth":"{auth}"}}}}}}"#);
        fs::write(fixture.path("auth.json"), text).unwrap();
    };
    fixture.fails(&push[..4], &format!("TLS handshake with {host} failed"));
    fixture.fails(
        &push,
        &format!(
            "{host} requires authentication, but no credentials were found\nhint: log in with `skopeo login"
        ),
    );
    log_in("cm9ib3Q6d3Jvbmc=");
    fixture.fails(&push, "authentication required (UNAUTHORIZED)");
    log_in(ROBOT);
    assert_eq!(fixture.ok(&push), format!("{host}/box@{}\n", fixture.digest()));
}

/// Starts a TCP proxy to the registry that breaks one connection in the middle of the upload. Returns its port.
fn cut_once(to: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let was_cut = Arc::new(AtomicBool::new(false));
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, mut server) = (client.unwrap(), TcpStream::connect(("127.0.0.1", to)).unwrap());
            let (mut back, mut answers) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut answers, &mut back));
            let was_cut = Arc::clone(&was_cut);
            thread::spawn(move || {
                let limit = if was_cut.load(Ordering::SeqCst) { u64::MAX } else { DATA_BYTES / 2 };
                let sent = io::copy(&mut (&client).take(limit), &mut server);
                was_cut.fetch_or(sent.is_ok_and(|sent| sent == limit), Ordering::SeqCst);
                let _ = server.shutdown(Shutdown::Both);
                let _ = client.shutdown(Shutdown::Both);
            });
        }
    });
    port
}

#[stead_test(files, programs("docker-registry"))]
fn push_survives_a_broken_connection() {
    let fixture = Fixture::new();
    let registry = Registry::start(fixture.0.path(), "", "");
    let to = format!("localhost:{}/box", cut_once(registry.port));
    let output = fixture.stead(&["image", "push", "box", &format!("{to}:1")]);
    assert_eq!(
        (output.code, output.stdout),
        (0, format!("{to}@{}\n", fixture.digest())),
        "{}",
        output.stderr
    );
    assert!(output.stderr.contains("retrying"), "{}", output.stderr);
}
