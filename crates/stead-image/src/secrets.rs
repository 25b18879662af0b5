//! Keeps machine-specific secrets out of images.
//!
//! Host keys and IDs that packages generate at install time are removed from a bootstrapped tree and, where possible,
//! regenerated at boot. Private keys in the user's own files produce a warning but are never removed.

use crate::archive::tarball::{Entry, Kind};
use memchr::{memchr, memmem};
use std::{io, io::Read};
use stead_spec::{Recipe, recipe::Onboot};

/// How an [`Identity`] is regenerated after its files have been removed from an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Regeneration {
    /// This command runs at boot. It does nothing if the files exist.
    AtBoot(&'static [&'static str]),
    /// The software that uses the files generates them when they are missing.
    Automatic,
    /// The user must provide the files.
    Never,
}

/// A set of files that must be unique to each machine.
#[derive(Debug, PartialEq, Eq)]
pub struct Identity {
    /// Name of the boot step or systemd unit that regenerates the files.
    pub name: &'static str,
    /// Path patterns. `*` matches within one path component.
    pub files: &'static [&'static str],
    pub regeneration: Regeneration,
}

/// Returns whether packages can be installed on a base from which the identities in `left_out` were removed. The scripts
/// of a web server, for example, may read the snakeoil certificate.
pub fn allow_more_packages(left_out: &[String]) -> bool {
    let mut missing = IDENTITIES.iter().filter(|identity| left_out.iter().any(|name| name == identity.name));
    missing.all(|identity| identity.regeneration == Regeneration::Automatic || identity.name == SSH_HOST_KEYS)
}

const SSH_HOST_KEYS: &str = "ssh-host-keys";

/// The identities that Debian packages generate at install time.
///
/// The `AtBoot` entries were tested by building an image and regenerating their files in a chroot. The other entries
/// are based on reading the packages' scripts and are untested.
pub const IDENTITIES: &[Identity] = &[
    Identity {
        name: SSH_HOST_KEYS,
        files: &["etc/ssh/ssh_host_*_key", "etc/ssh/ssh_host_*_key.pub"],
        regeneration: Regeneration::AtBoot(&["/usr/bin/ssh-keygen", "-A"]),
    },
    Identity {
        name: "snakeoil-certificate",
        files: &["etc/ssl/private/ssl-cert-snakeoil.key", "etc/ssl/certs/ssl-cert-snakeoil.pem"],
        regeneration: Regeneration::AtBoot(&["/usr/sbin/make-ssl-cert", "generate-default-snakeoil"]),
    },
    Identity {
        name: "dropbear-host-keys",
        files: &["etc/dropbear/dropbear_*_host_key"],
        regeneration: Regeneration::Never,
    },
    Identity {
        name: "tinyssh-host-keys",
        files: &["etc/tinyssh/sshkeydir/*"],
        regeneration: Regeneration::Never,
    },
    Identity { name: "rndc-key", files: &["etc/bind/rndc.key"], regeneration: Regeneration::Never },
    Identity {
        name: "unbound-control-keys",
        files: &["etc/unbound/unbound_control.*", "etc/unbound/unbound_server.*"],
        regeneration: Regeneration::Never,
    },
    Identity {
        name: "nsd-control-keys",
        files: &["etc/nsd/nsd_control.*", "etc/nsd/nsd_server.*"],
        regeneration: Regeneration::Never,
    },
    Identity { name: "munge-key", files: &["etc/munge/munge.key"], regeneration: Regeneration::Never },
    Identity {
        name: "erlang-cookie",
        files: &["var/lib/rabbitmq/.erlang.cookie"],
        regeneration: Regeneration::Automatic,
    },
    Identity {
        name: "nvme-host",
        files: &["etc/nvme/hostid", "etc/nvme/hostnqn"],
        regeneration: Regeneration::Automatic,
    },
    Identity {
        name: "systemd-credential-secret",
        files: &["var/lib/systemd/credential.secret"],
        regeneration: Regeneration::Automatic,
    },
    Identity {
        name: "random-seed",
        files: &["var/lib/systemd/random-seed", "var/lib/urandom/random-seed", "boot/loader/random-seed"],
        regeneration: Regeneration::Automatic,
    },
    Identity {
        name: "dbus-machine-id",
        files: &["var/lib/dbus/machine-id"],
        regeneration: Regeneration::Automatic,
    },
];

/// Returns the identity that an entry belongs to, if any.
pub fn identity(path: &str, kind: &Kind) -> Option<&'static Identity> {
    if *kind == Kind::Directory {
        return None;
    }
    // Also match the hash symlinks to the snakeoil certificate, whose names are derived from the hostname.
    if let Kind::Symlink(target) = kind
        && path.starts_with("etc/ssl/certs/")
        && target.ends_with(b"ssl-cert-snakeoil.pem")
    {
        return IDENTITIES.iter().find(|i| i.name == "snakeoil-certificate");
    }
    IDENTITIES.iter().find(|i| i.files.iter().any(|f| matches_pattern(path, f)))
}

fn matches_pattern(path: &str, pattern: &str) -> bool {
    match pattern.split_once('*') {
        None => path == pattern,
        Some((head, tail)) => path
            .strip_prefix(head)
            .and_then(|rest| rest.strip_suffix(tail))
            .is_some_and(|middle| !middle.is_empty() && !middle.contains('/')),
    }
}

/// Returns the identities with the given names, in table order.
pub fn named(names: &[String]) -> impl Iterator<Item = &'static Identity> {
    IDENTITIES.iter().filter(|i| names.iter().any(|n| n == i.name))
}

/// Returns a warning for each removed identity that will not be regenerated. `regenerates` is true if the image runs
/// boot steps, which node images and instance images with systemd do.
pub fn warnings(left_out: &[String], regenerates: bool) -> Vec<String> {
    named(left_out)
        .filter_map(|identity| {
            let reason = match identity.regeneration {
                Regeneration::Automatic => return None,
                Regeneration::AtBoot(_) if regenerates => return None,
                Regeneration::AtBoot(command) => {
                    format!("the image has no systemd to run {} at boot", command.join(" "))
                }
                Regeneration::Never => "it is not regenerated at boot".to_owned(),
            };
            Some(format!(
                "removed /{} because it must be unique to each machine; {reason}",
                identity.files[0]
            ))
        })
        .collect()
}

/// Returns the recipe with additional boot steps that regenerate the removed identities. They run before the recipe's
/// own steps. If the recipe already has a step with the same name, the recipe's step is used instead.
pub fn with_steps(recipe: &Recipe, left_out: &[String]) -> Recipe {
    let mut recipe = recipe.clone();
    let own = std::mem::take(&mut recipe.system.onboot);
    for identity in named(left_out) {
        if let Regeneration::AtBoot(command) = identity.regeneration
            && !own.iter().any(|o| o.name == identity.name)
        {
            recipe.system.onboot.push(Onboot {
                name: identity.name.to_owned(),
                command: command.iter().map(|a| (*a).to_owned()).collect(),
                environment: std::collections::BTreeMap::new(),
                timeout_s: None,
            });
        }
    }
    recipe.system.onboot.extend(own);
    recipe
}

/// Returns systemd units that regenerate an instance's removed identities early in boot, before any service uses them.
pub fn units(left_out: &[String]) -> Vec<(Entry, Vec<u8>)> {
    const UNITS: &str = "usr/lib/systemd/system";
    let mut entries = Vec::new();
    for identity in named(left_out) {
        let Regeneration::AtBoot(command) = identity.regeneration else { continue };
        let unit = format!("stead-{}.service", identity.name);
        let text = format!(
            "[Unit]\nDescription=Make {} of this machine\nDefaultDependencies=no\n\
             ConditionPathExistsGlob=!/{}\n\
             After=local-fs.target systemd-remount-fs.service\nBefore=sysinit.target shutdown.target\n\
             Conflicts=shutdown.target\n\n\
             [Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart={}\n",
            identity.name.replace('-', " "),
            identity.files[0],
            command.join(" "),
        )
        .into_bytes();
        let file = Entry {
            kind: Kind::File(text.len() as u64),
            ..Entry::directory(format!("{UNITS}/{unit}").as_bytes(), 0o644)
        };
        let link = Entry {
            kind: Kind::Symlink(format!("../{unit}").into_bytes()),
            ..Entry::directory(format!("{UNITS}/sysinit.target.wants/{unit}").as_bytes(), 0o777)
        };
        entries.extend([(file, text), (link, Vec::new())]);
    }
    entries
}

/// Files larger than this are not scanned for private keys. Keys, bundles and configuration files are much smaller.
const MAX_SEARCHED_BYTES: u64 = 1 << 20;
/// Files smaller than this are not scanned. The smallest key, Ed25519 in PKCS #8, is 119 bytes as PEM.
const MIN_KEY_BYTES: u64 = 100;
/// A PEM body whose first line is shorter than this is treated as a placeholder in documentation.
const MIN_LINE_BYTES: usize = 40;

/// Forwards an entry to `put`, and adds a warning to `found` if it contains a private key.
pub fn inspect(
    entry: &Entry,
    data: &mut dyn Read,
    found: &mut Vec<String>,
    put: &mut dyn FnMut(&Entry, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    match entry.kind {
        Kind::File(len) if (MIN_KEY_BYTES..=MAX_SEARCHED_BYTES).contains(&len) => {
            let mut bytes = Vec::new();
            data.take(len).read_to_end(&mut bytes)?;
            if let Some(kind) = private_key(&bytes) {
                found.push(format!(
                    "/{} contains a private key ({kind}), which anyone with the image can read",
                    entry.name()
                ));
            }
            put(entry, &mut &bytes[..])
        }
        _ => put(entry, data),
    }
}

/// Returns the type of private key in a file, if any. Detects PEM, OpenSSH and PuTTY keys, and base64-encoded PEM as in
/// kubeconfigs. Files that only mention a key header do not match.
pub fn private_key(bytes: &[u8]) -> Option<&'static str> {
    const BEGIN: &[u8] = b"-----BEGIN ";
    const KINDS: [(&[u8], &str); 7] = [
        (b"OPENSSH PRIVATE KEY", "OpenSSH"),
        (b"RSA PRIVATE KEY", "RSA"),
        (b"EC PRIVATE KEY", "EC"),
        (b"DSA PRIVATE KEY", "DSA"),
        (b"ENCRYPTED PRIVATE KEY", "encrypted"),
        (b"PRIVATE KEY", "PKCS #8"),
        (b"PGP PRIVATE KEY BLOCK", "PGP"),
    ];
    // The base64 encodings of `-----BEGIN … PRIVATE KEY-----`. They match only if the encoded data starts with this
    // header.
    const IN_BASE64: [&[u8]; 4] = [
        b"LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t",
        b"LS0tLS1CRUdJTiBSU0EgUFJJVkFURSBLRVktLS0tL",
        b"LS0tLS1CRUdJTiBFQyBQUklWQVRFIEtFWS0tLS0t",
        b"LS0tLS1CRUdJTiBPUEVOU1NIIFBSSVZBVEUgS0VZLS0tLS",
    ];
    const IN_BASE64_PREFIX: &[u8] = b"LS0tLS1CRUdJTiB";
    if bytes.starts_with(b"PuTTY-User-Key-File-") {
        return Some("PuTTY");
    }
    let mut rest = bytes;
    while let Some(dash) = memchr(b'-', rest) {
        rest = &rest[dash..];
        if let Some(after) = rest.strip_prefix(BEGIN)
            && let Some((text, kind)) = KINDS.iter().find(|(text, _)| after.starts_with(text))
            && let Some(body) = after[text.len()..].strip_prefix(b"-----")
            && is_body(body)
        {
            return Some(kind);
        }
        // In a run of dashes, only the last five can start a header.
        let run = rest.iter().take_while(|b| **b == b'-').count();
        rest = &rest[if run > 5 { run - 5 } else { run }..];
    }
    let mut rest = bytes;
    while let Some(at) = memmem::find(rest, IN_BASE64_PREFIX) {
        rest = &rest[at..];
        if let Some(key) = IN_BASE64.iter().find(|k| rest.starts_with(k))
            && rest.iter().take_while(|b| is_base64(**b)).count() >= key.len() + MIN_LINE_BYTES
        {
            return Some("in base64");
        }
        rest = &rest[1..];
    }
    None
}

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)
}

/// Returns whether key material follows, skipping PEM headers (`Proc-Type: …`) and empty lines. A JSON `\n` escape also
/// counts as a line ending.
fn is_body(mut bytes: &[u8]) -> bool {
    for _ in 0..8 {
        let Some(rest) =
            [&b"\r\n"[..], b"\n", b"\\r\\n", b"\\n"].iter().find_map(|end| bytes.strip_prefix(*end))
        else {
            return false;
        };
        let rest = &rest[rest.iter().take_while(|b| **b == b' ' || **b == b'\t').count()..];
        let line = rest.iter().take_while(|b| is_base64(**b)).count();
        if line >= MIN_LINE_BYTES {
            return true;
        }
        // Skip a PEM header or an empty line.
        let end = rest.iter().take(200).position(|b| *b == b'\n' || *b == b'\\' || *b == b'\r');
        let Some(end) = end else { return false };
        if end > 0 && !rest[..end].contains(&b':') {
            return false;
        }
        bytes = &rest[end..];
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    const LINE: &str = "MIIEvQIBADANBgkqhkiG9w0BAQEFAASCBKcwggSjAgEAAoIBAQC7VJTUt9Us8cKj";

    #[test]
    fn identities_are_matched_by_path() {
        let name = |path: &str| identity(path, &Kind::File(1)).map(|i| i.name);
        assert_eq!(name("etc/ssh/ssh_host_ed25519_key"), Some("ssh-host-keys"));
        assert_eq!(name("etc/ssh/ssh_host_ed25519_key.pub"), Some("ssh-host-keys"));
        assert_eq!(name("etc/ssh/ssh_config"), None);
        assert_eq!(name("etc/ssh/ssh_host_a/b_key"), None);
        assert_eq!(name("etc/ssl/private/ssl-cert-snakeoil.key"), Some("snakeoil-certificate"));
        assert_eq!(name("var/lib/systemd/random-seed"), Some("random-seed"));
        assert_eq!(identity("etc/tinyssh/sshkeydir/x", &Kind::Directory), None);
        let link = |target: &str| Kind::Symlink(target.as_bytes().to_vec());
        let hash = identity("etc/ssl/certs/5f8c1a2b.0", &link("ssl-cert-snakeoil.pem"));
        assert_eq!(hash.unwrap().name, "snakeoil-certificate");
        assert_eq!(identity("etc/ssl/certs/5f8c1a2b.0", &link("Some_Root_CA.pem")), None);
    }

    #[test]
    fn removed_identities_are_regenerated_at_boot() {
        let yaml = "name: x\nbase: {debian: {suite: trixie}}\nonboot: [{name: mine, command: [/bin/x]}]\n";
        let recipe = Recipe::from_yaml("x.yaml", yaml).unwrap();
        let left_out =
            ["snakeoil-certificate".to_owned(), "ssh-host-keys".to_owned(), "munge-key".to_owned()];
        let names = |r: &Recipe| r.system.onboot.iter().map(|o| o.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(&with_steps(&recipe, &left_out)), ["ssh-host-keys", "snakeoil-certificate", "mine"]);
        let own = Recipe::from_yaml("x.yaml", &yaml.replace("mine", "ssh-host-keys")).unwrap();
        assert_eq!(names(&with_steps(&own, &left_out)), ["snakeoil-certificate", "ssh-host-keys"]);
        assert_eq!(with_steps(&recipe, &[]), recipe);
        let units = units(&left_out);
        assert_eq!(units.len(), 4);
        let text = String::from_utf8(units[0].1.clone()).unwrap();
        assert!(text.contains("ConditionPathExistsGlob=!/etc/ssh/ssh_host_*_key\n"), "{text}");
        assert!(text.contains("ExecStart=/usr/bin/ssh-keygen -A\n"), "{text}");
        let messages = warnings(&left_out, true);
        assert_eq!(
            messages,
            [
                "removed /etc/munge/munge.key because it must be unique to each machine; it is not regenerated at boot"
            ]
        );
        assert_eq!(warnings(&left_out, false).len(), 3);
    }

    #[test]
    fn private_keys_are_found_and_mentions_of_them_are_not() {
        let pem = |kind: &str, body: &str| format!("-----BEGIN {kind}-----\n{body}\n-----END {kind}-----\n");
        for (text, expected) in [
            (pem("PRIVATE KEY", LINE), "PKCS #8"),
            (pem("RSA PRIVATE KEY", LINE), "RSA"),
            (pem("RSA PRIVATE KEY", &format!("Proc-Type: 4,ENCRYPTED\nDEK-Info: AES,00\n\n{LINE}")), "RSA"),
            (pem("PGP PRIVATE KEY BLOCK", &format!("Version: 1\n\n{LINE}")), "PGP"),
            (pem("OPENSSH PRIVATE KEY", LINE).replace('\n', "\r\n"), "OpenSSH"),
            (format!("a certificate\n{}{}", pem("CERTIFICATE", LINE), pem("EC PRIVATE KEY", LINE)), "EC"),
            (format!("----------\nkey: |\n  -----BEGIN PRIVATE KEY-----\n  {LINE}\n"), "PKCS #8"),
            (format!("{{\"key\": \"{}\"}}", pem("PRIVATE KEY", LINE).replace('\n', "\\n")), "PKCS #8"),
            ("PuTTY-User-Key-File-2: ssh-rsa\n".to_owned(), "PuTTY"),
            (format!("client-key-data: LS0tLS1CRUdJTiBSU0EgUFJJVkFURSBLRVktLS0tLQo{LINE}\n"), "in base64"),
        ] {
            assert_eq!(private_key(text.as_bytes()), Some(expected), "{text}");
        }
        for text in [
            pem("CERTIFICATE", LINE),
            pem("PUBLIC KEY", LINE),
            "-----BEGIN PRIVATE KEY-----\0-----END PRIVATE KEY-----\0%s: not a key\n".to_owned(),
            "if line == \"-----BEGIN RSA PRIVATE KEY-----\":\n    return True\n".to_owned(),
            pem("PRIVATE KEY", "..."),
            pem("PRIVATE KEY", "your key here, in base64 of course, as the form of it demands"),
            "-".repeat(1000),
            "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t".to_owned(),
        ] {
            assert_eq!(private_key(text.as_bytes()), None, "{text}");
        }
    }

    /// Uses a key generated by OpenSSL.
    #[stead_test(files)]
    fn private_keys_of_real_programs_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let output =
            Command::new("openssl").args(["genpkey", "-algorithm", "ed25519", "-out"]).arg(&path).output();
        if !output.is_ok_and(|out| out.status.success()) {
            skip(Skip::MissingProgram("openssl".into()));
        }
        let bytes = std::fs::read(path).unwrap();
        assert!(bytes.len() as u64 >= MIN_KEY_BYTES);
        assert_eq!(private_key(&bytes), Some("PKCS #8"));
    }
}
