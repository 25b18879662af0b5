//! Runs the package on a system with another C library and a desktop's name services.

use super::stead;
use std::{fs, process::Command};
use stead_testkit::{
    parts::Parts,
    root::{Network, Packages, Root, succeed},
    stead_test,
};

/// A module that knows only `nas.local` and declines all other names, as `mdns4_minimal` does. It uses the C library.
const MODULE: &str = r#"
#include <errno.h>
#include <netdb.h>
#include <nss.h>
#include <string.h>
enum nss_status _nss_desktop_gethostbyname2_r(const char *name, int family, struct hostent *host, char *buffer,
                                              size_t length, int *error, int *host_error) {
    static char address[] = {127, 0, 0, 1}, *addresses[] = {address, 0};
    if (strcmp(name, "nas.local") || family != AF_INET) {
        errno = *error = EINVAL;
        *host_error = NO_RECOVERY;
        return NSS_STATUS_UNAVAIL;
    }
    *host = (struct hostent){"nas.local", addresses + 1, AF_INET, 4, addresses};
    return NSS_STATUS_SUCCESS;
}
"#;
const NSSWITCH: &str = "passwd: files desktop\nhosts: files desktop [NOTFOUND=return] dns\n";
/// A name server for `registry.corp.test`, whose IPv6 address does not work, and a web server that answers 404.
const SERVERS: &str = r#"
use Socket;
sub server { socket(my $s, AF_INET, $_[0], 0); bind($s, sockaddr_in($_[1], INADDR_LOOPBACK)) or die $!; $s }
my ($dns, $web) = (server(SOCK_DGRAM, 53), server(SOCK_STREAM, 5000));
listen($web, 8);
exit if fork;
close STDOUT; close STDERR;
if (fork) {
    $SIG{PIPE} = "IGNORE";
    while (accept(my $client, $web)) {
        sysread($client, $_, 4096);
        open(my $mark, ">", "/root/asked");
        syswrite($client, "HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    }
}
while (my $peer = recv($dns, my $query, 512, 0)) {
    my ($id, $name, $type) = unpack("n x10 Z* n", $query);
    my $is_known = $name eq "\10registry\4corp\4test";
    my $address = $type == 1 ? INADDR_LOOPBACK : Socket::inet_pton(AF_INET6, "2001:db8::1");
    my $record = $is_known ? pack("n3 N n/a*", 0xc00c, $type, 1, 0, $address) : "";
    send($dns, pack("n6 Z* n2", $id, $is_known ? 0x8180 : 0x8183, 1, $is_known, 0, 0, $name, $type, 1) . $record, 0, $peer);
}
"#;

#[stead_test(engine, programs("mmdebstrap", "cc"))]
fn package_resolves_names_on_a_desktop() {
    let packages = Packages::pack(stead(), &["deb"]);
    let is_bookworm = fs::read_to_string("/etc/os-release").unwrap().contains("bookworm");
    let other_suite = if is_bookworm { "trixie" } else { "bookworm" };
    let root = Root::start(other_suite, &packages.file(".deb"), Network::Isolated);
    for (path, text) in [
        ("/root/module.c", MODULE),
        ("/root/servers.pl", SERVERS),
        ("/etc/nsswitch.conf", NSSWITCH),
        ("/etc/resolv.conf", "nameserver 127.0.0.1\nsearch corp.test\n"),
    ] {
        fs::write(root.path(path), text).unwrap();
    }
    let mut cc = Command::new("cc");
    succeed(
        cc.args(["-shared", "-fPIC", "-o"])
            .args(["/usr/lib/libnss_desktop.so.2", "/root/module.c"].map(|path| root.path(path))),
    );
    root.sh(
        "dpkg-deb --extract stead.deb package; echo '127.0.0.1 listed.test' >>/etc/hosts; perl servers.pl",
    );
    // Every command fails, at the latest because the server has nothing to offer.
    let fail = |arguments: &str| {
        let output =
            root.command(&format!("rm -f asked; package/usr/bin/stead {arguments}")).output().unwrap();
        assert!(matches!(output.status.code(), Some(1 | 2)), "{arguments}: {output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let reaches = |host: &str| {
        let error = fail(&format!("image pull --plain-http {host}:5000/base:1"));
        assert!(root.path("/root/asked").exists(), "{host}: {error}");
    };
    let mut parts = Parts::new();
    parts.run("a registry is found by every source", || {
        ["registry.corp.test", "registry", "listed.test", "nas.local", "a.localhost"]
            .into_iter()
            .for_each(reaches);
    });
    parts.run("a remote is found by a module", || {
        let token =
            r#"{"client_name":"c","fingerprint":"FINGERPRINT","addresses":["nas.local:5000"],"secret":"s"}"#;
        fs::write(root.path("/root/token"), token.replace("FINGERPRINT", &"0".repeat(64))).unwrap();
        root.sh("base64 -w0 token >token.base64");
        let error = fail("fleet trust lab --token token.base64");
        assert!(root.path("/root/asked").exists(), "{error}");
    });
    parts.run("without getent no module is loaded", || {
        root.sh("rm /usr/bin/getent");
        ["registry", "listed.test"].into_iter().for_each(reaches);
    });
    parts.end();
}
