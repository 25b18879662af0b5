//! Selects the Go toolchain for a build: the host's, or a pinned release that is downloaded into the store.
//!
//! Go publishes its releases on the module proxy as `golang.org/toolchain`, so a host that can download a program's
//! modules can also download the compiler.

use crate::{
    architecture, digest,
    download::{self, Download},
    error::{DownloadProblem, ImageError, IoContext, Result},
    store::{Scratch, Store},
    tools,
    tools::{Canceller, GO, UNZIP},
};
use std::{
    collections::BTreeMap,
    env, fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};
use stead_core::Digest;
use stead_os::{
    Program,
    command::{find, find_preferring_user_path},
};
use stead_spec::{GoVersion, go::MIN_FOR_BUILT_IN_RECIPES as PINNED};

/// The version, architecture and SHA-256 of each module archive. To update a row, run `go mod download -json
/// golang.org/toolchain@v0.0.1-goVERSION.linux-ARCH`, which verifies the archive against Go's checksum database, and
/// hash the file that "Zip" names.
const ARCHIVES: [(&str, &str, &str); 2] = [
    ("1.27.5", "amd64", "4759eb3a2fe575e774414e1d470f4ba6306dabcd41721064d788ef09836a1476"),
    ("1.27.5", "arm64", "925e6c32e83fc4081e5728484cfb43feefb530e39d38ee355a9753dba7d0993e"),
];
/// Size limit for an archive. Go 1.27 is 76 MB.
const MAX_ARCHIVE_BYTES: u64 = 256 << 20;
const MODULE: &str = "golang.org/toolchain";
const DEFAULT_GOPROXY: &str = "https://proxy.golang.org,direct";
/// The server that `direct` in GOPROXY stands for, according to the module's `go-import` tag.
const ORIGIN: &str = "https://go.dev/dl/mod";

/// Selects the toolchain: `auto`, `host` or `pinned`.
const CHOICE_VARIABLE: &str = "STEAD_GO";
/// The install path of the official Go release. Used when PATH lacks `go`, as it often does under `sudo`.
const UPSTREAM: &str = "/usr/local/go/bin/go";

/// Variables taken from the user's `go env`. They control where modules are fetched from and cached, and do not affect
/// the output.
const USER_VARIABLES: [&str; 11] = [
    "GOAUTH",
    "GOCACHE",
    "GOCACHEPROG",
    "GOINSECURE",
    "GOMODCACHE",
    "GONOPROXY",
    "GONOSUMDB",
    "GOPRIVATE",
    "GOPROXY",
    "GOSUMDB",
    "GOVCS",
];

/// A Go toolchain that is ready to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Go {
    /// The `go` command, without arguments.
    path: PathBuf,
    /// Whether the toolchain is the downloaded one, to which the user's GOROOT does not apply.
    is_pinned: bool,
    /// The output of `go env GOVERSION`.
    pub version: String,
    environment: BTreeMap<String, String>,
}

impl Go {
    /// Reads the version of the toolchain at `path`, and the user's configuration.
    fn observe(path: PathBuf, is_pinned: bool) -> Result<Self> {
        let mut go = Self { path, is_pinned, version: String::new(), environment: BTreeMap::new() };
        let command = go.program().args(["env", "-json"]);
        let command = command.args(USER_VARIABLES).arg("GOVERSION").env("GOTOOLCHAIN", "local");
        let json = tools::output(&command)?.stdout;
        go.environment = serde_json::from_slice(&json)
            .map_err(|e| command.failed("exit status: 0", e.to_string().as_bytes(), &json))?;
        go.version = go.environment.remove("GOVERSION").unwrap_or_default();
        go.environment.retain(|_, value| !value.is_empty());
        Ok(go)
    }

    /// Returns the `go` command with the user's configuration.
    pub fn program(&self) -> Program {
        let run = tools::with_build_environment(Program::new(&self.path));
        let run = if self.is_pinned { run.env_remove("GOROOT") } else { run };
        self.environment.iter().fold(run, |run, (name, value)| run.env(name, value))
    }
}

/// The toolchain that a build will use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Toolchain {
    Host(Go),
    /// The pinned release, with the digest of its archive.
    Pinned(Digest),
}

impl Toolchain {
    /// Selects the host's Go if it is at least version `needed`, and the pinned release otherwise. Downloads nothing.
    pub fn select(needed: Option<&GoVersion>) -> Result<Self> {
        let host = || {
            let path = find_preferring_user_path(GO.name).or_else(|| find(UPSTREAM));
            path.map(|path| Go::observe(path, false).map(Self::Host)).transpose()
        };
        let selected = match env::var(CHOICE_VARIABLE).unwrap_or_default().as_str() {
            "" | "auto" => choose(host()?, Self::pinned(), needed),
            "host" => host()?,
            "pinned" => Self::pinned(),
            other => {
                return Err(ImageError::input(
                    CHOICE_VARIABLE,
                    format!("{other:?} is not auto, host or pinned"),
                ));
            }
        };
        selected.ok_or_else(|| ImageError::ToolMissing { tool: GO.name.into(), package: GO.package.into() })
    }

    fn pinned() -> Option<Self> {
        let (.., sha256) = ARCHIVES.iter().find(|row| (row.0, row.1) == (PINNED, architecture()))?;
        format!("sha256:{sha256}").parse().ok().map(Self::Pinned)
    }

    /// Returns the version in the form of `go env GOVERSION`.
    pub fn version(&self) -> String {
        match self {
            Self::Host(go) => go.version.clone(),
            Self::Pinned(_) => format!("go{PINNED}"),
        }
    }

    fn satisfies(&self, needed: Option<&GoVersion>) -> bool {
        match (self.version().parse::<GoVersion>(), needed) {
            (Ok(found), Some(needed)) => found >= *needed,
            // Go reports no version before 1.16. Any other unparsable version is a custom toolchain, which is assumed
            // to be new enough.
            _ => !self.version().is_empty(),
        }
    }

    /// Fails if the toolchain is older than `needed`.
    pub fn check(&self, needed: Option<&GoVersion>, by: &str) -> Result<()> {
        match needed.filter(|_| !self.satisfies(needed)) {
            None => Ok(()),
            Some(needed) => Err(ImageError::ToolTooOld {
                tool: GO.name.into(),
                found: self.version().trim_start_matches("go").to_owned(),
                needed: needed.to_string(),
                by: by.to_owned(),
            }),
        }
    }

    /// Returns the toolchain, after unpacking it into `scratch` if it is the pinned one.
    pub fn provide(
        &self,
        store: &Store,
        scratch: &Scratch,
        canceller: &Canceller,
        note: &dyn Fn(&str),
    ) -> Result<Go> {
        let sha256 = match self {
            Self::Host(go) => return Ok(go.clone()),
            Self::Pinned(sha256) => sha256,
        };
        // Report a missing unzip before the download.
        UNZIP.program().command()?;
        let version = format!("v0.0.1-go{PINNED}.linux-{}", architecture());
        let archive = store.blob(sha256);
        {
            let _once = store.lock(sha256.hex())?;
            if !digest::of_file(&archive).is_ok_and(|(found, _)| found == *sha256) {
                note(&format!("downloading Go {PINNED}"));
                let file = fetch(&goproxy(), &version, sha256, store, scratch, canceller, note)?;
                // Remove a corrupt copy.
                let _ = fs::remove_file(&archive);
                store.adopt(&file)?;
            }
        }
        note(&format!("unpacking Go {PINNED}"));
        let unzip = UNZIP.program().env_remove("UNZIP").env_remove("UNZIPOPT").arg("-q").arg(&archive);
        tools::output(&unzip.directory(scratch.dir()))?;
        let root = scratch.path(&format!("{MODULE}@{version}"));
        // A module archive cannot contain other modules, so the standard library's go.mod is stored under another name.
        for dir in ["src", "src/cmd"].map(|dir| root.join(dir)) {
            fs::rename(dir.join("_go.mod"), dir.join("go.mod")).at("restore go.mod in", &dir)?;
        }
        Go::observe(root.join("bin/go"), true)
    }
}

/// Returns the first toolchain that is new enough. If neither is, it returns the host's, so that the error names it.
fn choose(
    host: Option<Toolchain>,
    pinned: Option<Toolchain>,
    needed: Option<&GoVersion>,
) -> Option<Toolchain> {
    let all = [host, pinned];
    let mut all = all.iter().flatten();
    all.clone().find(|toolchain| toolchain.satisfies(needed)).or(all.next()).cloned()
}

/// Returns GOPROXY from the environment, or from the file that `go env -w` writes.
fn goproxy() -> String {
    let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    let from_file = || {
        let config = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
        let file = variable("GOENV").or_else(|| Some(config? + "/go/env")).filter(|file| file != "off")?;
        let text = stead_files::input::read_text(Path::new(&file), 1 << 20).ok()?;
        text.lines().rev().find_map(|line| line.strip_prefix("GOPROXY=")).map(str::to_owned)
    };
    let value = variable("GOPROXY").or_else(from_file).filter(|value| !value.is_empty());
    value.unwrap_or_else(|| DEFAULT_GOPROXY.to_owned())
}

/// Returns the servers in a GOPROXY value, as in <https://go.dev/ref/mod#goproxy-protocol>. The flag is set if the next
/// server is tried after any error, and not only if this one lacks the module.
fn servers(goproxy: &str) -> Vec<(String, bool)> {
    let mut servers = Vec::new();
    for entry in goproxy.split_inclusive([',', '|']) {
        let url = match entry.trim_end_matches([',', '|']).trim().trim_end_matches('/') {
            "" => continue,
            "off" => break,
            "direct" => ORIGIN.to_owned(),
            url if url.contains("://") => url.to_owned(),
            host => format!("https://{host}"),
        };
        servers.push((url, entry.ends_with('|')));
    }
    servers
}

fn without_credentials(url: &str) -> String {
    match url.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1))) {
        Some((scheme, rest)) => format!("{scheme}://{rest}"),
        None => url.to_owned(),
    }
}

/// Downloads and verifies the module archive, and returns its path in `scratch`.
fn fetch(
    goproxy: &str,
    version: &str,
    sha256: &Digest,
    store: &Store,
    scratch: &Scratch,
    canceller: &Canceller,
    note: &dyn Fn(&str),
) -> Result<PathBuf> {
    let (to, config) = (scratch.path("go.zip"), scratch.path("curl.conf"));
    let file = format!("{MODULE}/@v/{version}.zip");
    let mut failure = "downloads are disabled by GOPROXY=off".to_owned();
    for (server, always_continue) in servers(goproxy) {
        // The URL may contain a password, so it must not be an argument.
        let url = format!("{server}/{file}").replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let created = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&config);
        created.and_then(|mut out| writeln!(out, "url = \"{url}\"")).at("write", &config)?;
        // The digest authenticates the archive, so every protocol that Go accepts for a proxy is safe.
        let run = download::curl("=https,http,file").args(["--netrc-optional", "--config"]).arg(&config);
        let server = without_credentials(&server);
        let archive = Download { canceller, curl: &run, url: &server, limit: MAX_ARCHIVE_BYTES, note };
        let (detail, missing) = match archive.verified(store, sha256, &to) {
            Ok(()) => return Ok(to),
            Err(ImageError::Download { detail, problem, .. }) => {
                (detail, problem == DownloadProblem::Missing || server.starts_with("file:"))
            }
            Err(ImageError::Input { .. }) => {
                ("the archive does not match the pinned checksum".to_owned(), false)
            }
            Err(other) => return Err(other),
        };
        failure = format!("{server}: {detail}");
        if !missing && !always_continue {
            break;
        }
    }
    Err(ImageError::GoToolchain { version: PINNED, detail: failure })
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::stead_test;

    #[test]
    fn the_pinned_release_replaces_a_missing_or_old_go() {
        assert!(ARCHIVES.iter().all(|row| row.0 == PINNED));
        let pinned = Some(Toolchain::Pinned(digest::of_bytes(b"")));
        let chosen = |host: Option<&str>, needed: &str| {
            let go = |version: &str| Go {
                path: "go".into(),
                is_pinned: false,
                version: version.into(),
                environment: BTreeMap::new(),
            };
            choose(host.map(go).map(Toolchain::Host), pinned.clone(), needed.parse().ok().as_ref())
                .unwrap()
                .version()
        };
        for host in [None, Some("go1.19.8"), Some("")] {
            assert_eq!(chosen(host, "1.26.3"), format!("go{PINNED}"));
        }
        for (host, needed) in [("go1.24.4", "1.24"), ("devel", "1.26.3"), ("go1.19.8", "1.999")] {
            assert_eq!(chosen(Some(host), needed), host);
        }
    }

    #[test]
    fn goproxy_is_read_as_go_reads_it() {
        let found = servers("a.test/x/| http://u:p@b.test,,direct,off,c.test");
        let expected = [("https://a.test/x", true), ("http://u:p@b.test", false), (ORIGIN, false)];
        assert_eq!(found, expected.map(|(url, flag)| (url.to_owned(), flag)));
        assert_eq!(without_credentials(&found[1].0), "http://b.test");
    }

    #[stead_test(files, programs("curl"))]
    fn only_the_pinned_archive_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["good", "bad"] {
            let versions = dir.path().join(name).join(MODULE).join("@v");
            fs::create_dir_all(&versions).unwrap();
            fs::write(versions.join("v1.zip"), name).unwrap();
        }
        let store = Store::open(&dir.path().join("store")).unwrap();
        let get = |goproxy: &str| {
            let goproxy = goproxy.replace('@', &format!("file://{}/", dir.path().display()));
            let (scratch, sha256) = (store.scratch().unwrap(), digest::of_bytes(b"good"));
            let file = fetch(&goproxy, "v1", &sha256, &store, &scratch, &Canceller::default(), &|_| ());
            file.map(|file| fs::read_to_string(file).unwrap()).unwrap_or_else(|e| e.to_string())
        };
        assert_eq!([get("@none,@good"), get("@bad|@good")], ["good", "good"]);
        assert!(get("@bad,@good").ends_with("does not match the pinned checksum"));
        assert!(get("off").ends_with("GOPROXY=off"));
    }
}
