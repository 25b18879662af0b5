//! Compiles the components of a Kubernetes source checkout, without writing to it.
//!
//! Upstream's `make` links the build date and the commit into every binary, so every build changes all of them. Here a
//! binary depends only on its sources and on the latest tag, so only changed components get a new digest.

use crate::{
    digest::Key,
    error::{ImageError, IoContext, Result},
    programs::{
        go::{GCFLAGS, build_variables, classify_error, is_package, read_gomod},
        toolchain::Toolchain,
    },
    store::steps::Steps,
    tools,
};
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_core::Architecture;
use stead_os::Program;
use stead_spec::{
    GoVersion,
    kubernetes::MODULE,
    programs::kubernetes::{ALL, KubernetesVersion},
};

/// The build tags of upstream's `hack/lib/golang.sh`.
const TAGS: &str = "-tags=selinux,notest,grpcnotrace";
/// The packages whose version variables upstream's `hack/lib/version.sh` sets.
const VERSION_PACKAGES: [&str; 2] = ["k8s.io/client-go/pkg/version", "k8s.io/component-base/version"];
/// The file that defines `DefaultKubeBinaryVersion`, the minor version of the sources.
const VERSION_FILE: &str = "staging/src/k8s.io/component-base/version/base.go";
/// Interval between progress messages.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Checkout {
    dir: PathBuf,
    go: Option<GoVersion>,
    version: KubernetesVersion,
}

impl Checkout {
    /// Returns `None` if `path` is not the top directory of the Kubernetes module.
    pub fn open(path: &Path) -> Result<Option<Self>> {
        if !path.join("go.mod").is_file() {
            return Ok(None);
        }
        let dir = fs::canonicalize(path).at("resolve", path)?;
        let module = read_gomod(&dir)?;
        if module.module != MODULE {
            return Ok(None);
        }
        let refuse = |reason: String| ImageError::input(dir.display().to_string(), reason);
        let source = stead_files::input::read_text(&dir.join(VERSION_FILE), 1 << 20).unwrap_or_default();
        let version = version(latest_tag(&dir).as_deref(), &source).ok_or_else(|| {
            refuse(format!(
                "cannot determine the version: there is no git tag, and no version in {VERSION_FILE}"
            ))
        })?;
        version.check_supported().map_err(|e| refuse(e.to_string()))?;
        Ok(Some(Self { dir, go: module.go, version }))
    }

    /// Compiles the programs that the checkout has. Returns them by name, with the lock on their directory. That
    /// directory is kept, so that Go links only the binaries that have changed.
    pub fn build(&self, steps: &Steps<'_>, step: &str) -> Result<(File, BTreeMap<String, PathBuf>)> {
        let shown = self.dir.display().to_string();
        let names: Vec<_> = ALL.into_iter().filter(|name| self.dir.join("cmd").join(name).is_dir()).collect();
        if names.is_empty() {
            return Err(ImageError::input(shown, "the checkout has no Kubernetes components in cmd/"));
        }
        let toolchain = Toolchain::select(self.go.as_ref())?;
        toolchain.check(self.go.as_ref(), &format!("{shown}/go.mod"))?;
        let mut key = Key::new("kubernetes-checkout-1");
        key.part(self.dir.as_os_str().as_bytes());
        let key = key.digest();
        steps.note(step, &format!("build {} in {shown}", self.version));
        let (lock, out, scratch) =
            (steps.store.lock(key.hex())?, steps.store.work_dir(&key)?, steps.store.scratch()?);
        let go = toolchain.provide(steps.store, &scratch, steps.canceller, &|text| steps.note(step, text))?;
        let run = self.invocation(go.program(), &names, &out).env("GOTMPDIR", scratch.dir());
        let (mut compiled, mut noted) = (0u32, Instant::now());
        let each = |line: &str| {
            compiled += u32::from(is_package(line));
            if noted.elapsed() >= NOTE_INTERVAL {
                noted = Instant::now();
                steps.note(step, &format!("compiled {compiled} Go packages"));
            }
        };
        let drain =
            |mut stdout| io::copy(&mut stdout, &mut io::sink()).map(drop).at("read the output of", "go");
        let (status, stderr) = steps.canceller.run(&run, drain, each)?;
        if !status.success() {
            let output = String::from_utf8_lossy(&stderr);
            return Err(classify_error(&toolchain.version(), &shown, MODULE, &status.to_string(), &output));
        }
        Ok((lock, names.into_iter().map(|name| (name.to_owned(), out.join(name))).collect()))
    }

    fn invocation(&self, go: Program, names: &[&str], out: &Path) -> Program {
        let (version, minor) = (&self.version, self.version.minor());
        let variables = VERSION_PACKAGES
            .map(|p| format!("-X {p}.gitVersion={version} -X {p}.gitMajor=1 -X {p}.gitMinor={minor}"))
            .join(" ");
        let run = build_variables(Architecture::HOST)
            .into_iter()
            .fold(go, |run, (name, value)| run.env(name, value));
        // The vendor directory belongs to the checkout's workspace.
        let workspace = self.dir.join("go.work");
        let run = if workspace.is_file() { run.env("GOWORK", workspace) } else { run };
        run.directory(&self.dir)
            .args(["build", "-trimpath", "-buildvcs=false", "-v", GCFLAGS, TAGS])
            .arg(format!("-ldflags=-s -w {variables}"))
            .arg("-o")
            .arg(out)
            .args(names.iter().map(|name| format!("./cmd/{name}")))
    }
}

/// Returns `None` if git is missing, or if the checkout is not a repository with tags.
fn latest_tag(dir: &Path) -> Option<String> {
    // Git reads a repository of another user, as under sudo, only if it is named explicitly.
    let git = Program::new("git").arg("-C").arg(dir).arg("--git-dir=.git");
    let output = tools::output(&git.args(["describe", "--tags", "--abbrev=0", "--match=v1.*"])).ok()?;
    Some(output.text().trim().to_owned())
}

/// Returns the version for a checkout's binaries, given its latest tag and the text of [`VERSION_FILE`]. The tag is
/// ignored if it belongs to an older minor version, as in a fork whose tags were never updated.
fn version(tag: Option<&str>, source: &str) -> Option<KubernetesVersion> {
    let mark = |version: &str| format!("{version}+checkout").parse::<KubernetesVersion>().ok();
    let declared = source.lines().find_map(|line| {
        let value = line.trim().strip_prefix("DefaultKubeBinaryVersion")?.trim_start().strip_prefix('=')?;
        mark(&format!("{}.0-alpha.0", value.split('"').nth(1)?))
    });
    tag.and_then(mark).max(declared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_tag_is_the_version_unless_the_sources_are_newer() {
        let source = "const (\n\t// DefaultKubeBinaryVersion is…\n\tDefaultKubeBinaryVersion = \"1.38\"\n)\n";
        let found = |tag, source| version(tag, source).map(|version| version.to_string()).unwrap_or_default();
        assert_eq!(found(Some("v1.38.0-beta.1"), source), "v1.38.0-beta.1+checkout");
        assert_eq!(found(Some("v1.38.2"), ""), "v1.38.2+checkout");
        assert_eq!(found(Some("v1.20.0"), source), "v1.38.0-alpha.0+checkout");
        assert_eq!(found(None, source), "v1.38.0-alpha.0+checkout");
        assert_eq!(found(Some("v1.x"), ""), "");
    }
}
