//! Builds programs from Go modules reproducibly.
//!
//! go.sum pins all compiled code: Go checks it on download, and `go mod verify` checks the module cache. This module
//! sets every other variable that affects the output, so the user's flags never reach a build. The user's `go env`
//! controls only where modules are fetched from and cached (GOPROXY, GOSUMDB, GOMODCACHE, GOCACHE and so on).

use crate::{
    archive::{directory, tarball::Kind},
    digest,
    digest::Key,
    error::{ImageError, IoContext, Result},
    programs::{
        elf, gomod,
        gomod::GoMod,
        sysroot,
        sysroot::Sysroot,
        toolchain::{Go, Toolchain},
    },
    store::{Scratch, Store, inputs::Inputs},
    tools::{Canceller, GO},
};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, Digest};
use stead_os::Program;
use stead_spec::{
    programs::{GoSource, Variable},
    recipe::Debian,
};

/// Returns the fixed values of the variables that affect the output.
pub fn build_variables(architecture: Architecture) -> [(&'static str, &'static str); 12] {
    [
        ("CGO_ENABLED", "0"),
        ("GO111MODULE", "on"),
        ("GOAMD64", "v1"),
        ("GOARCH", architecture.name()),
        ("GOARM64", "v8.0"),
        ("GOENV", "off"),
        ("GOEXPERIMENT", ""),
        ("GOFIPS140", "off"),
        ("GOFLAGS", ""),
        ("GOOS", "linux"),
        ("GOTOOLCHAIN", "local"),
        ("GOWORK", "off"),
    ]
}

/// Prefix of every cache key. Increase the number when the build procedure changes.
const BUILD: &str = "program-go-2";
/// Skips DWARF generation, since the linker strips it anyway.
pub const GCFLAGS: &str = "-gcflags=all=-dwarf=false";
/// Maximum number of lines of Go's output to include in an error.
const SHOWN_LINES: usize = 12;

/// A Go module to build programs from.
#[derive(Debug, Clone)]
pub struct Module {
    toolchain: Toolchain,
    source: GoSource,
    architecture: Architecture,
    /// The directory with go.mod, for a local module.
    dir: Option<PathBuf>,
    ldflags: String,
    /// Present if the module uses cgo.
    sysroot: Option<Sysroot>,
    /// The modules that go into the programs, with their versions.
    pub modules: BTreeMap<String, String>,
    /// Hash of everything the programs depend on.
    pub inputs: Digest,
}

impl Module {
    /// Resolves a Go source and computes its cache key.
    ///
    /// # Errors
    /// Fails if no Go toolchain is new enough, a file is missing, or the module depends on files outside its directory.
    pub fn observe(
        source: &GoSource,
        base: Option<&Debian>,
        architecture: Architecture,
        base_dir: &Path,
        inputs: &mut Inputs,
    ) -> Result<Self> {
        let dir = source.dir.as_ref().map(|dir| base_dir.join(dir));
        let local = dir.as_deref().map(local_module).transpose()?;
        let toolchain = Toolchain::select(local.as_ref().and_then(|module| module.go.as_ref()))?;
        let mut key = Key::new(BUILD);
        key.text(&toolchain.version());
        for (name, value) in build_variables(architecture) {
            key.text(name).text(value);
        }
        let module = match dir.as_deref().zip(local) {
            Some((dir, module)) => {
                toolchain.check(module.go.as_ref(), &dir.join("go.mod").display().to_string())?;
                key.text("dir").text(directory::portable_digest(dir, inputs)?.as_str());
                module
            }
            None => {
                let (path, version) = published(source);
                let Some(sum) = &source.sum else {
                    return Err(ImageError::input("programs: go.sum", missing_sum(path, version)));
                };
                key.text("module").text(path).text(version).text(sum);
                let require = BTreeMap::from([(path.to_owned(), version.to_owned())]);
                GoMod { require, ..GoMod::default() }
            }
        };
        let ldflags = ldflags(source, &module)?;
        let mut tags = source.tags.clone();
        tags.sort();
        key.text(&ldflags).text(&tags.join(","));
        source.packages.iter().for_each(|pick| {
            key.text(&pick.path);
        });
        let cgo = source.cgo.as_deref();
        let sysroot =
            cgo.map(|packages| Sysroot::observe(packages, base, architecture, &mut key)).transpose()?;
        let modules = if dir.is_some() { module.direct_dependencies() } else { module.require };
        Ok(Self {
            toolchain,
            source: source.clone(),
            architecture,
            dir,
            ldflags,
            sysroot,
            modules,
            inputs: key.digest(),
        })
    }

    /// Returns a Go command with the fixed variables.
    fn invocation<'a>(&self, go: Program, cwd: &Path, args: impl IntoIterator<Item = &'a str>) -> Program {
        let run = go.args(args).directory(cwd).env("GODEBUG", "");
        build_variables(self.architecture).into_iter().fold(run, |run, (name, value)| run.env(name, value))
    }

    /// Returns the `go build` command that compiles package `n` into `out`. It runs in the module directory `dir`.
    fn build_invocation(&self, go: Program, n: usize, dir: &Path, out: &Path) -> Program {
        let tags = format!("-tags={}", self.source.tags.join(","));
        let ldflags = format!("-ldflags={}", self.ldflags);
        let out = out.to_string_lossy();
        let mut args = vec!["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-v", GCFLAGS];
        if !self.source.tags.is_empty() {
            args.push(&tags);
        }
        args.extend([&ldflags, "-o", &out, "--", &self.source.packages[n].path]);
        self.invocation(go, dir, args)
    }

    /// Returns the command line for the first package, for display in a plan.
    pub fn argv(&self) -> Vec<String> {
        self.build_invocation(Program::new(GO.name), 0, Path::new("/"), Path::new("PROGRAM")).argv()
    }

    /// Builds each package into `scratch` and returns the paths of the executables, in order.
    pub fn build(
        &self,
        store: &Store,
        scratch: &Scratch,
        canceller: &Canceller,
        note: &(dyn Fn(&str) + Sync),
    ) -> Result<Vec<PathBuf>> {
        let go = self.toolchain.provide(store, scratch, canceller, note)?;
        let scratch = scratch.dir();
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => self.fetch(&go, canceller, scratch, note)?,
        };
        let root = scratch.join("sysroot");
        self.sysroot.iter().try_for_each(|sysroot| sysroot.unpack(&root, scratch, note))?;
        let mut programs = Vec::new();
        for (n, pick) in self.source.packages.iter().enumerate() {
            let out = scratch.join(format!("program-{n}"));
            // If Go is interrupted, its temporary files are removed with the scratch directory.
            let run = self.build_invocation(go.program(), n, &dir, &out).env("GOTMPDIR", scratch);
            let run = if self.sysroot.is_some() { sysroot::enable_cgo(run, &root) } else { run };
            let mut compiled = 0u32;
            self.run(canceller, &run, &pick.path, &dir, |line| {
                if is_package(line) {
                    compiled += 1;
                    note(&format!("{}: compiled {line} ({compiled})", pick.path));
                } else if line.starts_with("go: downloading ") {
                    note(&line["go: ".len()..]);
                }
            })?;
            check_program(&pick.path, &out, self.sysroot.is_some())?;
            programs.push(out);
        }
        // Run `go mod verify` only once for each go.sum in a build, because it hashes about 500 MB for Kubernetes. Go
        // itself verifies any modules that it downloads after this point.
        let sums = fs::read(dir.join("go.sum")).unwrap_or_default();
        canceller.once(&digest::of_bytes(&sums), || {
            note("verifying the Go modules");
            let verify = self.invocation(go.program(), &dir, ["mod", "verify"]);
            self.run(canceller, &verify, "all", &dir, |_| ()).map(drop)
        })?;
        Ok(programs)
    }

    fn run(
        &self,
        canceller: &Canceller,
        run: &Program,
        package: &str,
        dir: &Path,
        each: impl FnMut(&str) + Send,
    ) -> Result<Vec<u8>> {
        let mut printed = Vec::new();
        let read = |mut stdout: std::process::ChildStdout| {
            stdout.read_to_end(&mut printed).map(drop).at("read the output of", GO.name)
        };
        let (status, output) = canceller.run(run, read, each)?;
        if status.success() {
            return Ok(printed);
        }
        // `go mod download -json` and `go mod verify` report errors on standard output.
        let output = [String::from_utf8_lossy(&output), String::from_utf8_lossy(&printed)].concat();
        let module = self
            .dir
            .as_ref()
            .map_or_else(|| self.source.module.clone().unwrap_or_default(), |_| dir.display().to_string());
        Err(classify_error(&self.toolchain.version(), &module, package, &status.to_string(), &output))
    }

    /// Downloads a published module into Go's module cache and returns its directory.
    fn fetch(
        &self,
        go: &Go,
        canceller: &Canceller,
        scratch: &Path,
        note: &(dyn Fn(&str) + Sync),
    ) -> Result<PathBuf> {
        let (path, version) = published(&self.source);
        let named = format!("{path}@{version}");
        note(&format!("downloading {named}"));
        let run = self.invocation(go.program(), scratch, ["mod", "download", "-json", "--", &named]);
        let json = self.run(canceller, &run, path, scratch, |_| ())?;
        let found: Downloaded = serde_json::from_slice(&json)
            .map_err(|e| run.failed("exit status: 0", e.to_string().as_bytes(), &json))?;
        let expected = self.source.sum.as_deref().unwrap_or_default();
        if found.sum != expected {
            let reason = format!(
                "checksum mismatch: {named} has sum {}, but the recipe specifies {expected}",
                found.sum
            );
            return Err(ImageError::input("programs: go.sum", reason));
        }
        let module = read_gomod(&found.dir)?;
        self.toolchain.check(module.go.as_ref(), &named)?;
        check_replacements(&module, &found.dir)?;
        Ok(found.dir)
    }
}

/// The output of `go mod download -json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Downloaded {
    dir: PathBuf,
    sum: String,
}

/// Returns the module path and version of a published module.
fn published(source: &GoSource) -> (&str, &str) {
    (source.module.as_deref().unwrap_or_default(), source.version.as_deref().unwrap_or_default())
}

fn missing_sum(path: &str, version: &str) -> String {
    format!(
        "the module's checksum is missing; it pins {path} {version} and, through the module's go.sum, its \
         dependencies. Run `go mod download -json {path}@{version}` and copy \"Sum\", which Go verifies \
         against the checksum database"
    )
}

/// Reads and validates a local module.
fn local_module(dir: &Path) -> Result<GoMod> {
    let shown = dir.display().to_string();
    if !dir.is_dir() {
        return Err(ImageError::input(
            shown,
            "not a directory; \"go.dir\" must be a directory with go.mod and go.sum",
        ));
    }
    let module = read_gomod(dir)?;
    if !module.require.is_empty() && !dir.join("go.sum").is_file() {
        let reason =
            "go.sum is missing, so the dependencies are not pinned; run `go mod tidy` and review the result";
        return Err(ImageError::input(shown, reason));
    }
    check_replacements(&module, dir)?;
    directory::walk_dir(dir, false, &mut |entry, _| match entry.kind {
        Kind::Symlink(_) => {
            let reason = "symlinks are not allowed in a Go module, because changes to their targets would not be detected";
            Err(ImageError::input(dir.join(entry.name()).display().to_string(), reason))
        }
        _ => Ok(()),
    })?;
    Ok(module)
}

pub fn read_gomod(dir: &Path) -> Result<GoMod> {
    let path = dir.join("go.mod");
    let mut text = Vec::new();
    let file = match File::open(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return Err(ImageError::input(dir.display().to_string(), "go.mod is missing"));
        }
        file => file.at("open", &path)?,
    };
    file.take(gomod::MAX_BYTES as u64 + 1).read_to_end(&mut text).at("read", &path)?;
    if text.len() > gomod::MAX_BYTES {
        return Err(ImageError::input(
            path.display().to_string(),
            format!("the file exceeds the limit of {} bytes", gomod::MAX_BYTES),
        ));
    }
    Ok(gomod::parse(&String::from_utf8_lossy(&text)))
}

/// Rejects `replace` directives that point outside the module's directory, because the cache key would not cover them.
fn check_replacements(module: &GoMod, dir: &Path) -> Result<()> {
    for (replaced, dir_path) in module.local_replacements() {
        let inside = !dir_path.starts_with('/') && dir_path.split('/').all(|p| p != "..");
        if !inside {
            let reason = format!(
                "{replaced} is replaced by {dir_path}, which is outside the module's directory and has no checksum"
            );
            return Err(ImageError::input(dir.join("go.mod").display().to_string(), reason));
        }
    }
    Ok(())
}

/// Returns the linker flags. They strip symbols, debug information and the build ID. The build ID is removed because it
/// depends on how the Go toolchain was built.
fn ldflags(source: &GoSource, module: &GoMod) -> Result<String> {
    let mut flags = "-s -w -buildid=".to_owned();
    for (name, value) in &source.variables {
        let value = match value {
            Variable::Text(text) => text.clone(),
            Variable::VersionOf(of) => module.version_of(of).ok_or_else(|| {
                let reason = format!("{name}: go.mod does not specify a version of {}", of.version_of);
                ImageError::input("programs: go.variables", reason)
            })?,
        };
        flags.push_str(&format!(" -X {name}={value}"));
    }
    Ok(flags)
}

/// Checks that the build produced an executable, which must be static unless it uses cgo.
fn check_program(package: &str, path: &Path, cgo: bool) -> Result<()> {
    let refuse =
        |reason: &str| Err(ImageError::GoBuild { package: package.to_owned(), detail: reason.to_owned() });
    match elf::identify(&fs::read(path).at("read", path)?) {
        elf::Executable::Elf { interpreter, .. } if cgo || interpreter.is_none() => Ok(()),
        elf::Executable::Elf { interpreter: Some(i), .. } => {
            refuse(&format!("the executable is not static: it requires {i}"))
        }
        _ => refuse("not a main package"),
    }
}

/// Returns whether a line of `go build -v` output is the name of a compiled package.
pub fn is_package(line: &str) -> bool {
    !line.is_empty() && line.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._~/+@".contains(&b))
}

/// Converts the output of a failed Go command into a specific error.
pub fn classify_error(version: &str, module: &str, package: &str, status: &str, output: &str) -> ImageError {
    // Unescape the output of `-json` commands.
    let output = output.replace("\\n", "\n").replace("\\t", "\t").replace("\\\"", "\"");
    let mut lines: Vec<&str> = output
        .lines()
        .map(str::trim_end)
        .filter(|l| !is_package(l) && !l.starts_with("go: downloading ") && !l.is_empty())
        .collect();
    let find = |words: &[&str]| lines.iter().find(|l| words.iter().any(|w| l.contains(w))).map(|l| l.trim());
    let input = |reason: String| ImageError::input(module, reason);
    if let Some(line) = find(&["requires go >= "])
        && let Some((by, needed)) = line.split_once(" requires go >= ")
    {
        return ImageError::ToolTooOld {
            tool: GO.name.into(),
            found: version.trim_start_matches("go").to_owned(),
            needed: needed
                .split_whitespace()
                .next()
                .unwrap_or_default()
                .trim_end_matches([';', ','])
                .to_owned(),
            by: by.rsplit("go: ").next().unwrap_or(by).to_owned(),
        };
    }
    if let Some(line) = find(&["checksum mismatch", "dir has been modified", "zip has been modified"]) {
        return input(format!("a module does not match go.sum: {}", line.trim_start_matches("go: ")));
    }
    if find(&["missing go.sum entry"]).is_some() {
        return input("go.sum is missing required modules; run `go mod tidy` and review the result".into());
    }
    if find(&["updates to go.mod needed", "no required module provides package"]).is_some() {
        return input("go.mod is missing required modules; run `go mod tidy` and review the result".into());
    }
    let cut = |line: &str| match line.rsplit_once("\": ") {
        // Keep only the message from `path: module@version: Get "url": message`.
        Some((_, words)) => words.to_owned(),
        None => line.to_owned(),
    };
    let unreachable = [
        "dial tcp",
        "no such host",
        "connection refused",
        "i/o timeout",
        "network is unreachable",
        "TLS handshake timeout",
        "proxyconnect",
        "module lookup disabled by GOPROXY=off",
        "502 Bad Gateway",
        "503 Service Unavailable",
    ];
    if let Some(line) = find(&unreachable) {
        return ImageError::GoProxy { detail: cut(line).trim_end_matches(['"', ',']).to_owned() };
    }
    if let Some(line) =
        find(&["404 Not Found", "410 Gone", "403 Forbidden", "unknown revision", "invalid version"])
    {
        return input(format!("module not found on the Go module proxy: {}", cut(line)));
    }
    if status.starts_with("signal") {
        return ImageError::ToolFailed {
            tool: "go build".into(),
            status: status.to_owned(),
            stderr: String::new(),
        };
    }
    // Report only the first failed package, because later errors are often caused by it.
    let mut failed = package.to_owned();
    if let Some(at) = lines.iter().position(|l| l.starts_with("# ")) {
        failed = lines[at].trim_start_matches("# ").to_owned();
        let block = lines[at + 1..].iter().take_while(|l| !l.starts_with("# ")).copied().collect();
        lines = block;
    }
    let more = lines.len().saturating_sub(SHOWN_LINES);
    lines.truncate(SHOWN_LINES);
    let mut detail = lines.join("\n");
    if more > 0 {
        detail.push_str(&format!("\n({more} more lines)"));
    }
    if detail.is_empty() {
        detail = status.to_owned();
    }
    ImageError::GoBuild { package: failed, detail }
}
