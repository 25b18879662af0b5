//! The servers that nodes download from. They listen on loopback, and the proxy connects only to them.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};
use stead_testkit::{binaries, root::succeed, wait::wait_for_value};

/// The name under which the proxy reaches the TLS registry.
pub const PRIVATE: &str = "private.example";
/// An htpasswd entry for the user `robot`.
const USERS: &str = "robot:$2y$05$F/1MMHQQfanOujdCDKtBAOlhQaMbEeGfXLUyi7e75JC10WRyRiEhG\n";
pub const PASSWORD: &str = "pass:word";
pub const PROXY_PASSWORD: &str = "proxy-secret";
/// `me:proxy-secret` in base64.
const PROXY_AUTHORIZATION: &str = "Basic bWU6cHJveHktc2VjcmV0";

/// A `docker-registry` that is killed on drop.
pub struct Registry {
    process: Child,
    pub port: u16,
    log: PathBuf,
}

impl Registry {
    fn start(dir: &Path, name: &str, http: &str, more: &str) -> Self {
        let (config, log) = (dir.join(format!("{name}.yml")), dir.join(format!("{name}.log")));
        let storage = format!("{{filesystem: {{rootdirectory: {}}}}}", dir.join("registry").display());
        fs::write(
            &config,
            format!("version: 0.1\nstorage: {storage}\nhttp: {{addr: '127.0.0.1:0'{http}}}\n{more}"),
        )
        .unwrap();
        let output = File::create(&log).unwrap();
        let mut command = Command::new("docker-registry");
        command
            .arg("serve")
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        let mut registry = Self { process: command.spawn().unwrap(), port: 0, log };
        registry.port = wait_for_value(Duration::from_secs(60), "the registry listens", || {
            let log = fs::read_to_string(&registry.log).ok()?;
            log.split_once("listening on 127.0.0.1:")?
                .1
                .split_once(|c: char| !c.is_ascii_digit())?
                .0
                .parse()
                .ok()
        });
        registry
    }

    /// Returns the number of manifests and blobs that clients have downloaded.
    pub fn downloads(&self) -> usize {
        let is_download = |line: &&str| line.contains("] \"GET /v2/") && line.contains("HTTP/1.1\" 200 ");
        fs::read_to_string(&self.log)
            .unwrap()
            .replace("HTTP/2.0", "HTTP/1.1")
            .lines()
            .filter(is_download)
            .count()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Two registries with the same storage, and a proxy. `dir` gets `ca.crt` and `auth.json`.
pub struct Servers {
    dir: PathBuf,
    /// Without TLS or authentication.
    pub plain: Registry,
    /// With a self-signed certificate for [`PRIVATE`], and a password.
    pub private: Registry,
    pub proxy: Proxy,
}

impl Servers {
    pub fn start(dir: &Path) -> Self {
        let request =
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -keyout ca.key -out ca.crt";
        let names = ["-subj", "/CN=test", "-addext", &format!("subjectAltName=DNS:{PRIVATE}")];
        succeed(Command::new("openssl").args(request.split(' ')).args(names).current_dir(dir));
        fs::write(dir.join("users"), USERS).unwrap();
        let at = dir.display();
        let tls = format!(", tls: {{certificate: {at}/ca.crt, key: {at}/ca.key}}");
        let private = Registry::start(
            dir,
            "private",
            &tls,
            &format!("auth: {{htpasswd: {{realm: t, path: {at}/users}}}}"),
        );
        let plain = Registry::start(dir, "plain", "", "");
        let servers = Self { dir: dir.to_owned(), proxy: Proxy::start(private.port), plain, private };
        servers.log_in(PASSWORD);
        servers
    }

    pub fn log_in(&self, password: &str) {
        let auths =
            serde_json::json!({ "auths": { PRIVATE: { "username": "robot", "password": password } } });
        fs::write(self.dir.join("auth.json"), auths.to_string()).unwrap();
    }

    /// Runs `stead` with a store of its own, which keeps test images out of the shared one.
    pub fn stead(&self, args: &[&str]) -> String {
        let mut command = Command::new(binaries::stead());
        succeed(command.args(["--state-dir", "builder"]).args(args).current_dir(&self.dir))
    }

    /// Builds the container image `localhost/NAME:1` with new random contents.
    pub fn build(&self, name: &str) {
        let mut random = File::open("/dev/urandom").unwrap().take(4 << 20);
        io::copy(&mut random, &mut File::create(self.dir.join("data")).unwrap()).unwrap();
        let recipe = format!(
            "name: {name}\nkind: container\nbase: scratch\nfiles: [{{path: /data, source: data}}]\n\
             container: {{names: ['localhost/{name}:1']}}\n"
        );
        fs::write(self.dir.join("recipe.yaml"), recipe).unwrap();
        self.stead(&["image", "build", "recipe.yaml"]);
    }

    /// Publishes a new image as `REPOSITORY:1` in both registries, and returns its digest.
    pub fn publish(&self, repository: &str) -> String {
        self.build("box");
        let pushed =
            self.stead(&["image", "push", "box", &format!("127.0.0.1:{}/{repository}:1", self.plain.port)]);
        pushed.trim().split_once('@').unwrap().1.to_owned()
    }
}

/// An HTTP proxy that requires a password, and tunnels to [`PRIVATE`] only.
pub struct Proxy {
    port: u16,
    /// The target of each authenticated request.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    pub fn start(registry_port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { port: listener.local_addr().unwrap().port(), requests: Arc::default() };
        let requests = Arc::clone(&proxy.requests);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let requests = Arc::clone(&requests);
                thread::spawn(move || Self::serve(client, registry_port, &requests));
            }
        });
        proxy
    }

    fn serve(mut client: TcpStream, registry_port: u16, requests: &Mutex<Vec<String>>) -> io::Result<()> {
        let mut reader = BufReader::new(client.try_clone()?);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        if !head.iter().any(|line| line.ends_with(PROXY_AUTHORIZATION)) {
            return client
                .write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n");
        }
        let target = head[0].split(' ').nth(1).unwrap_or_default();
        requests.lock().unwrap().push(target.to_owned());
        let registry =
            (target == format!("{PRIVATE}:443")).then(|| TcpStream::connect(("127.0.0.1", registry_port)));
        let Some(Ok(mut registry)) = registry else {
            return client.write_all(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n");
        };
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let mut to_registry = registry.try_clone()?;
        thread::spawn(move || {
            io::copy(&mut reader, &mut to_registry).and(to_registry.shutdown(Shutdown::Both))
        });
        io::copy(&mut registry, &mut client).and(client.shutdown(Shutdown::Both))
    }

    pub fn url(&self) -> String {
        format!("http://me:{PROXY_PASSWORD}@127.0.0.1:{}", self.port)
    }

    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}
