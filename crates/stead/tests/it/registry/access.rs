//! Tests that certificates, credentials, mirrors and proxies are found where skopeo and Docker find them.

use super::*;
use std::{io::Write, os::unix::fs::PermissionsExt};

/// Writes NAME.crt and NAME.key as distribution's documentation does: self-signed, and marked as a CA.
fn self_signed(fixture: &Fixture, name: &str) {
    let arguments = format!(
        "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -x509 -days 2 -subj /CN={name} \
         -addext subjectAltName=DNS:localhost,DNS:registry.invalid -out {name}.crt"
    );
    let output =
        Command::new("openssl").args(arguments.split(' ')).current_dir(fixture.0.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn start_with_tls(fixture: &Fixture, tls: &str, more: &str) -> Registry {
    self_signed(fixture, "server");
    let dir = fixture.0.path().display();
    let http = format!(", tls: {{certificate: {dir}/server.crt, key: {dir}/server.key{tls}}}");
    Registry::start(fixture.0.path(), &http, more)
}

#[stead_test(files, programs("docker-registry", "openssl"))]
fn certs_d_and_credential_helpers_are_used() {
    let fixture = Fixture::new();
    self_signed(&fixture, "client");
    fixture.write("users", USERS);
    let dir = fixture.0.path().display();
    let auth = format!("auth: {{htpasswd: {{realm: test, path: {dir}/users}}}}\n");
    let registry = start_with_tls(&fixture, &format!(", clientcas: [{dir}/client.crt]"), &auth);
    let host = format!("localhost:{}", registry.port);
    let push = ["image", "push", "box", &format!("{host}/box:1")];
    let install = |from: &str, to: &str| {
        fixture
            .write(&format!(".config/containers/certs.d/{host}/{to}"), fs::read(fixture.path(from)).unwrap());
    };
    fixture.fails(&push, "UnknownIssuer");
    install("server.crt", "ca.crt");
    fixture.fails(&push, "requires a valid client certificate");
    install("client.crt", "client.cert");
    install("client.key", "client.key");
    fixture.fails(&push, "no credentials were found");

    fixture.write(".config/containers/auth.json", format!(r#"{{"credHelpers":{{"{host}":"test"}}}}"#));
    let helper =
        "#!/bin/sh\necho >>\"$HOME/calls\"\necho '{\"Username\":\"robot\",\"Secret\":\"pass:word\"}'\n";
    fixture.write("bin/docker-credential-test", helper);
    fs::set_permissions(fixture.path("bin/docker-credential-test"), fs::Permissions::from_mode(0o755))
        .unwrap();
    let mut command = fixture.command(&push);
    let output = command.env_remove("REGISTRY_AUTH_FILE").env("PATH", fixture.path("bin")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fs::read(fixture.path("calls")).unwrap(), b"\n", "the helper must run only once");
}

/// Starts a proxy that requires the password of `robot` and tunnels `registry.invalid:443` to a port on loopback.
fn tunnel(to: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            if !head.starts_with("CONNECT registry.invalid:443 ") || !head.contains(ROBOT) {
                client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").unwrap();
                continue;
            }
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            let mut server = TcpStream::connect(("127.0.0.1", to)).unwrap();
            let (mut back, mut responses) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut responses, &mut back));
            thread::spawn(move || io::copy(&mut client, &mut server));
        }
    });
    port
}

#[stead_test(files, programs("docker-registry", "openssl"))]
fn proxies_mirrors_and_insecure_registries_are_used() {
    let fixture = Fixture::new();
    let registry = start_with_tls(&fixture, "", "");
    let proxy = tunnel(registry.port);
    let push_as = |user: &str| {
        let mut command = fixture.command(&["image", "push", "box", "registry.invalid/mirror/box:1"]);
        command.env("https_proxy", format!("http://{user}@127.0.0.1:{proxy}"));
        decode_output(command.env("SSL_CERT_FILE", fixture.path("server.crt")).output().unwrap())
    };
    let refused = push_as("robot:wrong");
    assert!(
        refused.stderr.contains("proxy authorization required") && !refused.stderr.contains("wrong"),
        "{refused:?}"
    );
    let pushed = push_as("robot:pass%3Aword");
    assert_eq!(pushed.code, 0, "{pushed:?}");

    let host = format!("localhost:{}", registry.port);
    let pull = ["image", "pull", &format!("{host}/mirror/box:1")];
    fixture.fails(&pull, "TLS handshake");
    fixture.ok(&[&pull[..], &["--insecure"]].concat());
    fixture.write(".config/docker/daemon.json", format!(r#"{{"insecure-registries":["{host}"]}}"#));
    fixture.ok(&pull);
    fs::remove_file(fixture.path(".config/docker/daemon.json")).unwrap();
    let mirror = |path: &str| format!("[[registry.mirror]]\nlocation = '{host}/{path}'\ninsecure = true\n");
    let conf = format!("[[registry]]\nlocation = '{host}/main'\n{}{}", mirror("empty"), mirror("mirror"));
    fixture.write(".config/containers/registries.conf", conf);
    fixture.ok(&["image", "pull", &format!("{host}/main/box:1")]);
}
