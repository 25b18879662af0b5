//! Bootstraps a Debian base with mmdebstrap, and filters its output.

pub(crate) mod apt;
pub(crate) mod emulation;
mod failure;
mod isolation;
mod keyring;
pub(crate) mod parent;
mod proxy;
pub(crate) mod rootless;

use failure::{classify_error, failure};

use crate::{
    archive::{
        squashfs::EPOCH,
        tarball::{Entry, Kind, TarPolicy, Tree, walk},
    },
    error::{ImageError, IoContext, Result},
    secrets,
    secrets::Identity,
    tools,
    tools::MMDEBSTRAP,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    io::{BufReader, Read},
    path::Path,
    thread,
};
use stead_core::Architecture;
use stead_os::Program;
use stead_spec::recipe::Debian;

/// Documentation, translations and similar files that a node does not need.
const EXCLUDED_DIRS: [&str; 6] = [
    "usr/share/bash-completion",
    "usr/share/bug",
    "usr/share/info",
    "usr/share/lintian",
    "usr/share/locale",
    "usr/share/man",
];
/// Only copyright files are kept from this directory, because images are redistributed.
const DOC: &str = "usr/share/doc";

/// Stops dpkg from unpacking files that [`keep`] would drop anyway.
///
/// mmdebstrap's `--dpkgopt=path-exclude` is not used, because it pipes every essential package through a Python filter,
/// which costs 10 s of a 45 s bootstrap. Instead, this hook writes the dpkg option after the essential packages are
/// unpacked. The hook is run by a shell, and contains no user input.
const EXCLUDE_HOOK: &str = r#"--extract-hook=printf 'path-exclude=/usr/share/%s/*\n' bash-completion bug doc info lintian locale man >"$1/etc/dpkg/dpkg.cfg.d/98excludes" && echo 'path-include=/usr/share/doc/*/copyright' >>"$1/etc/dpkg/dpkg.cfg.d/98excludes""#;

/// Resets /etc/hostname. mmdebstrap copies the build host's name, and packages would write it into their configuration.
const HOSTNAME_HOOK: &str = r#"--extract-hook=echo localhost >"$1/etc/hostname""#;

/// Sets the hostname in the unshare mode, where mmdebstrap creates the UTS namespace itself.
const UNSHARED_HOSTNAME_HOOK: &str = "--setup-hook=hostname localhost";

/// Temporary disk space for a bootstrap, in bytes: downloaded packages, the unpacked tree and the packed layer. The
/// largest shipped recipe was measured at 480 MB.
pub const SPACE_NEEDED: u64 = 1 << 30;

/// Returns the archive URL: `mirror`, followed by the timestamp if the recipe pins a snapshot.
///
/// # Errors
/// Fails if the recipe has a snapshot but no mirror.
pub fn archive(debian: &Debian) -> Result<Option<String>> {
    match (&debian.mirror, &debian.snapshot) {
        (Some(mirror), Some(at)) => Ok(Some(format!("{}/{at}/", mirror.trim_end_matches('/')))),
        (Some(mirror), None) => Ok(Some(mirror.clone())),
        (None, None) => Ok(None),
        (None, Some(_)) => Err(ImageError::input(
            "base.debian.snapshot",
            "requires \"mirror\" to be the URL of a snapshot archive, which has one directory per timestamp",
        )),
    }
}

const ARCHIVE: &str = "http://deb.debian.org/debian";
const SECURITY_ARCHIVE: &str = "http://deb.debian.org/debian-security";

/// Returns the mmdebstrap command without the suite and output arguments.
fn invocation(debian: &Debian, variant: &str, packages: &[String], tmp: &Path) -> Program {
    let mut args: Vec<String> = vec![
        if rootless::is_needed() { "--mode=unshare" } else { "--mode=root" }.into(),
        format!("--variant={variant}"),
        // This check needs arch-test. `emulation::check` replaces it.
        "--skip=check/qemu".into(),
    ];
    if !debian.components.is_empty() {
        args.push(format!("--components={}", debian.components.join(",")));
    }
    if !packages.is_empty() {
        args.push(format!("--include={}", packages.join(",")));
    }
    if debian.snapshot.is_some() {
        args.push("--aptopt=Acquire::Check-Valid-Until \"false\"".into());
    }
    let program = MMDEBSTRAP.program().args(args);
    program.env("SOURCE_DATE_EPOCH", EPOCH.to_string()).env("TMPDIR", tmp)
}

/// Returns the mmdebstrap command that writes the base to stdout as a tar.
pub fn bootstrap(debian: &Debian, architecture: Architecture, tmp: &Path) -> Result<Program> {
    // An immutable node does not need apt, so install only essential packages. Instance recipes list apt explicitly.
    let variant = if debian.essential { "essential" } else { "extract" };
    let mut run = invocation(debian, variant, &debian.packages, tmp);
    // The default is dpkg's architecture, which is armhf on some arm64 hosts.
    if (Architecture::HOST, architecture) != (Architecture::Amd64, Architecture::Amd64) {
        run = run.arg(format!("--architectures={architecture}"));
    }
    if debian.essential {
        // The tree is temporary, so dpkg need not sync each file.
        run = run.args(["--dpkgopt=force-unsafe-io", EXCLUDE_HOOK, HOSTNAME_HOOK]);
        run = run.args(rootless::is_needed().then_some(UNSHARED_HOSTNAME_HOOK));
    }
    Ok(run.args(["--format=tar", &debian.suite, "-"]).args(sources(debian)?))
}

/// Like [`bootstrap`], but also writes the trusted keys to `tmp` and adds the host's proxy, so that the command can run.
pub(crate) fn prepare(debian: &Debian, architecture: Architecture, tmp: &Path) -> Result<Program> {
    let keys = tmp.join("keys");
    keyring::write(&keys)?;
    let run = bootstrap(debian, architecture, tmp)?.arg("--keyring").arg(keys);
    Ok(proxy::apply(emulation::select_cpu(run, architecture)))
}

/// Returns the mirror arguments for mmdebstrap.
///
/// The list is empty for Debian's own archive, and is a single URL for a mirror. If a package comes from another suite,
/// as in `incus-base/trixie-backports`, the list has one sources.list line per suite.
fn sources(debian: &Debian) -> Result<Vec<String>> {
    let others: BTreeSet<&str> = debian
        .packages
        .iter()
        .filter_map(|p| Some(p.split_once('/')?.1))
        .filter(|suite| *suite != debian.suite)
        .collect();
    if others.is_empty() {
        return Ok(archive(debian)?.into_iter().collect());
    }
    sources_list(debian, others)
}

/// Returns whether `child` differs from `parent` only by more packages from the same sources.
pub(crate) fn only_adds_packages(parent: &Debian, child: &Debian) -> bool {
    // Without the essential packages there is no package database to add to.
    parent.essential
        && *parent == Debian { packages: parent.packages.clone(), ..child.clone() }
        && parent.packages.iter().all(|package| child.packages.contains(package))
        && sources(parent).ok() == sources(child).ok()
}

/// Suites that have no separate `-updates` and `-security` suites.
const ROLLING: [&str; 3] = ["unstable", "sid", "experimental"];

/// Returns sources.list lines for the recipe's suite, its updates and the `others` suites.
pub(crate) fn sources_list<'a>(
    debian: &Debian,
    others: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<String>> {
    let archive = archive(debian)?;
    let components =
        if debian.components.is_empty() { "main".to_owned() } else { debian.components.join(" ") };
    let from = archive.as_deref().unwrap_or(ARCHIVE);
    let mut lines = vec![format!("deb {from} {} {components}", debian.suite)];
    if debian.mirror.is_none() && !ROLLING.contains(&debian.suite.as_str()) {
        // Match mmdebstrap's default sources.
        lines.push(format!("deb {from} {}-updates {components}", debian.suite));
        lines.push(format!("deb {SECURITY_ARCHIVE} {}-security {components}", debian.suite));
    }
    lines.extend(others.into_iter().map(|suite| format!("deb {from} {suite} {components}")));
    Ok(lines)
}

/// Metadata collected during a bootstrap.
#[derive(Debug, Default)]
pub struct Bootstrapped {
    /// Installed packages and their versions.
    pub packages: BTreeMap<String, String>,
    /// Names of the [`secrets::IDENTITIES`] that were removed from the image.
    pub left_out: BTreeSet<String>,
    pub warnings: Vec<String>,
}

/// Runs mmdebstrap and calls `put` for each entry that belongs in the image.
pub fn stream(
    run: &Program,
    debian: &Debian,
    mut note: impl FnMut(&str) + Send,
    mut put: impl FnMut(&Entry, &mut dyn Read) -> io::Result<()>,
) -> Result<Bootstrapped> {
    thread::scope(|scope| {
        let starter = scope.spawn(|| isolation::spawn(run));
        let mut child = starter.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        let stdout = BufReader::with_capacity(1 << 20, child.stdout.take().expect("piped"));
        let stderr = child.stderr.take().expect("piped");
        let reader = scope.spawn(move || {
            tools::drain_lines(stderr, |line| {
                if let Some(text) = line.strip_prefix("I: ") {
                    note(text.trim_end_matches('.'));
                }
            })
        });
        let mut result = Bootstrapped::default();
        let walked = filter(stdout, &mut result, &mut put);
        if walked.is_err() {
            // mmdebstrap may still be running. On SIGTERM it removes its temporary tree.
            let pid = rustix::process::Pid::from_child(&child);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        let status = child.wait().at("wait for", MMDEBSTRAP.name)?;
        let stderr = reader.join().unwrap_or_default();
        // Report mmdebstrap's error in preference to a tar error, because a failure of mmdebstrap also truncates the
        // tar.
        match walked {
            Err(e @ ImageError::Archive { source: crate::archive::tarball::TarError::Write(_), .. }) => {
                Err(e)
            }
            walked => {
                if !status.success() {
                    return Err(failure(status, &String::from_utf8_lossy(&stderr), debian));
                }
                walked.map(|()| result)
            }
        }
    })
}

fn filter(
    reader: impl Read,
    result: &mut Bootstrapped,
    put: &mut dyn FnMut(&Entry, &mut dyn Read) -> io::Result<()>,
) -> Result<()> {
    use crate::archive::tarball::TarError::Write;
    let mut tree = Tree::default();
    walk(reader, &TarPolicy::BASE, |entry, data| {
        let text = String::from_utf8_lossy(&entry.path).into_owned();
        match keep(&text, &entry.kind) {
            Keep::No => return Ok(()),
            Keep::Never(identity) => {
                result.left_out.insert(identity.name.to_owned());
                return Ok(());
            }
            Keep::Empty => {
                let empty = Entry { kind: Kind::File(0), xattrs: Vec::new(), ..entry };
                tree.add(&empty)?;
                return put(&empty, &mut io::empty()).map_err(Write);
            }
            Keep::Yes => {}
        }
        if tree.add(&entry)? {
            return Err(crate::archive::tarball::TarError::Rejected {
                entry: text,
                reason: "appears twice in the archive".into(),
            });
        }
        if text == "var/lib/dpkg/status" {
            let mut status = Vec::new();
            data.read_to_end(&mut status).map_err(crate::archive::tarball::TarError::Read)?;
            result.packages = installed(&String::from_utf8_lossy(&status));
            return put(&entry, &mut &status[..]).map_err(Write);
        }
        secrets::inspect(&entry, data, &mut result.warnings, put).map_err(Write)
    })
    .map_err(|source| ImageError::Archive { archive: "output of mmdebstrap".into(), source })
}

#[derive(Debug, PartialEq, Eq)]
enum Keep {
    Yes,
    No,
    /// Keep the file but drop its contents, which are specific to the build.
    Empty,
    /// Drop the file because it must be unique to each machine.
    Never(&'static Identity),
}

/// Decides whether a bootstrapped file goes into the image. Anything that reveals when or where the image was built is
/// dropped.
fn keep(path: &str, kind: &Kind) -> Keep {
    let below = |dir: &str| path.strip_prefix(dir).is_some_and(|r| r.starts_with('/'));
    if ["etc/machine-id", "etc/resolv.conf"].contains(&path) {
        return Keep::Empty;
    }
    if let Some(identity) = secrets::identity(path, kind) {
        return Keep::Never(identity);
    }
    if let Some(doc) = path.strip_prefix(DOC).and_then(|rest| rest.strip_prefix('/')) {
        let is_kept = match doc.split_once('/') {
            None => true,
            Some((_, name)) => name == "copyright",
        };
        return if is_kept { Keep::Yes } else { Keep::No };
    }
    if EXCLUDED_DIRS.iter().any(|d| below(d)) {
        return Keep::No;
    }
    let dropped_below = ["dev", "proc", "sys", "run", "tmp", "var/tmp", "var/cache/apt", "var/lib/apt/lists"];
    if dropped_below.iter().any(|d| below(d)) {
        return Keep::No;
    }
    let file = !matches!(kind, Kind::Directory);
    // Caches are regenerated on demand. The exception is debconf's cache, which stores configuration answers.
    let cache = below("var/cache")
        && (!below("var/cache/debconf") || path.ends_with("-old") || path.ends_with("/passwords.dat"));
    if file && (below("var/log") || cache) {
        return Keep::No;
    }
    let dropped = [
        // These files come from the bootstrap, not from a package.
        "etc/hostname",
        "etc/hosts",
        "etc/apt/apt.conf.d/99mmdebstrap",
        "etc/dpkg/dpkg.cfg.d/98excludes",
        "etc/dpkg/dpkg.cfg.d/99mmdebstrap",
        "etc/.pwd.lock",
        // A published key for uploading logs to Ceph's developers, which would cause a warning in every build.
        "usr/share/ceph/id_rsa_drop.ceph.com",
    ];
    let backup = file
        && ((path.starts_with("etc/") && path.ends_with('-') && !path[4..].contains('/'))
            || (path.starts_with("var/lib/dpkg/") && path.ends_with("-old")));
    // Python bytecode contains timestamps and is regenerated on demand.
    let bytecode = path.split('/').any(|p| p == "__pycache__");
    if dropped.contains(&path) || backup || bytecode { Keep::No } else { Keep::Yes }
}

/// Parses dpkg's status file into a map from installed package to version.
pub fn installed(status: &str) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    for paragraph in status.split("\n\n") {
        let field = |name: &str| {
            paragraph.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(':').map(str::trim))
        };
        if let (Some(package), Some(version)) = (field("Package"), field("Version"))
            && field("Status").is_some_and(|s| s.ends_with(" installed"))
        {
            out.insert(package.to_owned(), version.to_owned());
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::Failure;

    #[test]
    fn package_from_another_suite_adds_its_source() {
        let mut d = debian();
        assert_eq!(sources(&d).unwrap(), Vec::<String>::new());
        d.packages.extend(["incus-base/trixie-backports".into(), "kmod/trixie".into()]);
        assert_eq!(
            sources(&d).unwrap(),
            [
                "deb http://deb.debian.org/debian trixie main",
                "deb http://deb.debian.org/debian trixie-updates main",
                "deb http://deb.debian.org/debian-security trixie-security main",
                "deb http://deb.debian.org/debian trixie-backports main",
            ]
        );
        d.mirror = Some("http://m/debian".into());
        d.components = vec!["main".into(), "contrib".into()];
        assert_eq!(
            sources(&d).unwrap(),
            ["deb http://m/debian trixie main contrib", "deb http://m/debian trixie-backports main contrib"]
        );
    }

    pub(super) fn debian() -> Debian {
        Debian {
            suite: "trixie".into(),
            packages: vec!["kmod".into(), "iproute2".into()],
            mirror: None,
            snapshot: None,
            components: vec![],
            essential: true,
        }
    }

    #[test]
    fn invocation_does_not_name_the_host() {
        let argv = bootstrap(&debian(), Architecture::HOST, Path::new("/t")).unwrap().argv();
        assert_eq!(argv.last().unwrap(), "-");
        assert!(argv.contains(&"--include=kmod,iproute2".to_owned()));
        assert!(!argv.iter().any(|a| a.contains("//")), "{argv:?}");
        assert!(argv.contains(&"--variant=essential".to_owned()));
        let bare = bootstrap(&Debian { essential: false, ..debian() }, Architecture::HOST, Path::new("/t"))
            .unwrap()
            .argv();
        assert!(bare.contains(&"--variant=extract".to_owned()) && !bare.iter().any(|a| a.contains("hook")));
        let pinned = Debian {
            mirror: Some("http://mirror.test/archive/".into()),
            snapshot: Some("20261101T000000Z".into()),
            ..debian()
        };
        let argv = bootstrap(&pinned, Architecture::HOST, Path::new("/t")).unwrap().argv();
        assert_eq!(argv.last().unwrap(), "http://mirror.test/archive/20261101T000000Z/");
        let e =
            bootstrap(&Debian { mirror: None, ..pinned }, Architecture::HOST, Path::new("/t")).unwrap_err();
        assert!(e.is_bad_input() && e.to_string().contains("requires \"mirror\""));
    }

    #[test]
    fn traces_of_the_build_are_left_out() {
        let file = Kind::File(1);
        for path in [
            "dev/null",
            "run/lock",
            "tmp/x",
            "etc/passwd-",
            "var/lib/dpkg/status-old",
            "var/log/dpkg.log",
            "usr/lib/python3/__pycache__/a.pyc",
            "etc/hostname",
            "var/cache/apt/pkgcache.bin",
            "usr/share/doc/tar/changelog.gz",
            "usr/share/doc/tar/examples/copyright",
            "usr/share/man/man1/tar.1.gz",
            "etc/hosts",
            "var/cache/fontconfig/CACHEDIR.TAG",
            "var/cache/ldconfig/aux-cache",
            "var/cache/debconf/passwords.dat",
        ] {
            assert_eq!(keep(path, &file), Keep::No, "{path}");
        }
        for path in [
            "etc/passwd",
            "dev",
            "run",
            "usr/lib/x",
            "usr/share/doc/tar/copyright",
            "usr/share/man",
            "var/lib/dpkg/status",
            "etc/a/b-",
            "var/cache/debconf/config.dat",
        ] {
            assert_eq!(keep(path, &file), Keep::Yes, "{path}");
        }
        assert_eq!(keep("etc/machine-id", &file), Keep::Empty);
        assert_eq!(keep("var/log/incus", &Kind::Directory), Keep::Yes);
    }

    #[test]
    fn secrets_and_the_build_host_stay_out_of_images() {
        let key =
            "-----BEGIN PRIVATE KEY-----\nMIIEvQIBADANBgkqhkiG9w0BAQEFAASCBKcwggSjAgEAAoIBAQC7VJTUt9Us8cKj\n";
        let mut builder = tar::Builder::new(Vec::new());
        for path in [
            "etc/ssh/ssh_host_rsa_key",
            "etc/ssh/ssh_host_rsa_key.pub",
            "etc/ssh/sshd_config",
            "etc/ssl/private/ssl-cert-snakeoil.key",
            "etc/ssl/certs/ssl-cert-snakeoil.pem",
            "etc/ssl/certs/Root.pem",
            "etc/app/tls.key",
            "etc/hostname",
            "etc/hosts",
            "etc/machine-id",
            "etc/resolv.conf",
            "var/lib/dbus/machine-id",
            "var/lib/systemd/random-seed",
        ] {
            let text = if path.ends_with("key") { key.repeat(2) } else { "root@builder\n".to_owned() };
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, path, text.as_bytes()).unwrap();
        }
        let mut result = Bootstrapped::default();
        let mut kept = Vec::new();
        filter(&builder.into_inner().unwrap()[..], &mut result, &mut |entry, data| {
            kept.push((entry.name(), io::copy(data, &mut io::sink())? > 0));
            Ok(())
        })
        .unwrap();
        let kept: Vec<(&str, bool)> = kept.iter().map(|(n, full)| (n.as_str(), *full)).collect();
        assert_eq!(
            kept,
            [
                ("etc/ssh/sshd_config", true),
                ("etc/ssl/certs/Root.pem", true),
                ("etc/app/tls.key", true),
                ("etc/machine-id", false),
                ("etc/resolv.conf", false),
            ]
        );
        let left_out: Vec<&str> = result.left_out.iter().map(String::as_str).collect();
        assert_eq!(left_out, ["dbus-machine-id", "random-seed", "snakeoil-certificate", "ssh-host-keys"]);
        assert_eq!(
            result.warnings,
            ["/etc/app/tls.key contains a private key (PKCS #8), which anyone with the image can read"]
        );
    }

    #[test]
    fn reads_dpkg_status() {
        let status = "Package: a\nStatus: install ok installed\nVersion: 1.2-3\nDescription: x\n y\n\n\
            Package: b\nStatus: deinstall ok config-files\nVersion: 9\n\n";
        assert_eq!(installed(status), BTreeMap::from([("a".to_owned(), "1.2-3".to_owned())]));
    }
}
