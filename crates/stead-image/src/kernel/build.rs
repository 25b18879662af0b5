//! A kernel out of Debian's source package: what is asked for ([`KernelRequest`]) becomes everything that its bytes depend on
//! ([`Job`]), then a plan, then a kernel in the store.
//!
//! The configuration is what the parts name and what that needs; everything else is off ([`super::configure`]). The source is
//! Debian's, signed like every package, and lies below `kernels` in the store until [`Store::gc`]. So does the work of a build that
//! was cut short: the next one goes on with it.

use super::{
    KernelParts,
    config::Config,
    configure::{self, Bench},
    kernel_blobs, modules_layer,
};
use crate::{
    apt,
    digest::Key,
    error::{ImageError, IoContext, Result},
    plan::{PlanStep, architecture},
    space,
    steps::{self, Progress, Steps},
    store::{Scratch, Store},
    tarball::{Devices, TarError, TarPolicy, walk},
    tools::{self, DPKG_DEB, TAR, Tool},
};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};
use stead_model::{Artifact, Digest, recipe::Debian};
use stead_os::{Program, command::find};

/// What every kernel of ours has.
pub const MINIMAL: &str = include_str!("../../../../kernels/minimal.config");
/// What engines need besides.
pub const FULL: &str = include_str!("../../../../kernels/full.config");

/// Debian's metapackage of the newest source in a suite; the real ones have a version behind it.
const PACKAGE: &str = "linux-source";
/// Room for the source and a build's work, bytes: 1.7 and 0.7 GB.
const SPACE_NEEDED: u64 = 3 << 30;
/// Whose kernel it says it is, and since when; by default a kernel names its build's machine and moment.
const STAMPS: [(&str, &str); 5] = [
    ("KBUILD_BUILD_HOST", "stead"),
    ("KBUILD_BUILD_TIMESTAMP", "Wed Jan  1 00:00:00 UTC 2025"),
    ("KBUILD_BUILD_USER", "stead"),
    ("KBUILD_BUILD_VERSION", "1"),
    // Set, even to nothing, it keeps the state of a repository around the source out of the release.
    ("LOCALVERSION", ""),
];

/// Programs that a kernel's build runs.
const TOOLS: [Tool; 9] = [
    tools::MAKE,
    tools::GCC,
    Tool { name: "ld", package: "binutils" },
    Tool { name: "flex", package: "flex" },
    Tool { name: "bison", package: "bison" },
    Tool { name: "bc", package: "bc" },
    Tool { name: "xz", package: "xz-utils" },
    Tool { name: "zstd", package: "zstd" },
    TAR,
];
/// A header that it includes, and its package.
const HEADER: (&str, &str) = ("/usr/include/gelf.h", "libelf-dev");
/// A header that the kernel's menu includes, and its package.
const MENU_HEADER: (&str, &str) = ("/usr/include/ncurses.h", "libncurses-dev");

/// A kernel that somebody asks for.
#[derive(Debug, Clone, PartialEq)]
pub struct KernelRequest {
    /// Parts of its configuration, later ones over earlier ones: `minimal`, `full`, or files. `minimal` is always below them.
    pub parts: Vec<String>,
    /// The folder that files are relative to.
    pub dir: PathBuf,
    /// Where the source comes from: suite, mirror, snapshot, components.
    pub debian: Debian,
    /// Ask the mirror for a newer source.
    pub refresh: bool,
    /// Number of compilers at a time; one a processor when absent.
    pub jobs: Option<usize>,
}

/// Everything that a kernel's bytes depend on but the version of the source, which the suite has.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Job {
    /// As the parts were named.
    pub named: String,
    pub wanted: Config,
    debian: Debian,
    /// Versions of compiler and linker.
    toolchain: String,
    ccache: bool,
    jobs: usize,
}

/// Debian's source package, opened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SourceParts {
    package: String,
    version: String,
    /// The tar in it.
    archive: Artifact,
}

/// Reads the parts of a configuration over each other, beginning with [`MINIMAL`].
///
/// # Errors
/// A file is missing, or no configuration.
pub fn wanted(parts: &[String], dir: &Path) -> Result<Config> {
    let bad = |part: &str, e: &dyn std::fmt::Display| ImageError::input(part, e.to_string());
    let mut wanted = Config::parse(MINIMAL).map_err(|e| bad("minimal", &e))?;
    for part in parts {
        let more = match part.as_str() {
            "minimal" => continue,
            "full" => Config::parse(FULL).map_err(|e| bad(part, &e))?,
            path => {
                let path = dir.join(path);
                if !path.is_file() {
                    return Err(ImageError::input(part, "is neither \"minimal\" nor \"full\" nor a file"));
                }
                let bytes =
                    stead_files::input::read(&path, super::MAX_FILE_BYTES).map_err(|e| bad(part, &e))?;
                Config::read(&bytes).map_err(|e| bad(part, &e))?
            }
        };
        wanted.merge(more);
    }
    if *wanted.get("MODULES") != super::config::Setting::No {
        let why = "Stead builds kernels without modules: leave it out, and what is set to m is built in";
        return Err(ImageError::input("CONFIG_MODULES", why));
    }
    Ok(wanted)
}

impl Job {
    /// Looks at the parts and at this host's tools.
    pub fn observe(request: &KernelRequest) -> Result<Self> {
        let wanted = wanted(&request.parts, &request.dir)?;
        if architecture() != "amd64" {
            return Err(ImageError::input("kernel", "Stead builds kernels only for amd64, on amd64"));
        }
        let mut missing: Vec<Tool> = TOOLS.into_iter().filter(|tool| find(tool.name).is_none()).collect();
        if !Path::new(HEADER.0).exists() {
            missing.push(Tool { name: HEADER.0, package: HEADER.1 });
        }
        if !missing.is_empty() {
            return Err(ImageError::ToolsMissing { missing, what: "building a kernel" });
        }
        let version = |tool: Tool| -> Result<String> {
            let said = tools::output(&tool.program().arg("--version"))?.text();
            Ok(said.lines().next().unwrap_or_default().to_owned())
        };
        let named = match &request.parts[..] {
            [] => "minimal".to_owned(),
            parts => parts.join(", "),
        };
        let processors = thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            named,
            wanted,
            debian: Debian { packages: Vec::new(), essential: true, ..request.debian.clone() },
            toolchain: format!("{}\n{}", version(TOOLS[1])?, version(TOOLS[2])?),
            ccache: find("ccache").is_some(),
            jobs: request.jobs.unwrap_or(processors).max(1),
        })
    }

    fn source_key(&self) -> Digest {
        let mut key = Key::new("kernel-source-1");
        key.text(&serde_json::to_string(&self.debian).expect("plain data"));
        key.digest()
    }

    /// What its result is remembered by, like that of a kernel package: by the suite, not by what is new in it.
    pub fn key(&self) -> Digest {
        self.key_with(self.source_key().as_str())
    }

    fn key_with(&self, source: &str) -> Digest {
        let mut key = Key::new("kernel-build-1");
        key.text(source).text(&self.wanted.to_string()).text(&self.toolchain);
        key.digest()
    }

    /// What would be done.
    fn plan(&self, store: &Store, refresh: bool) -> Vec<PlanStep> {
        let source: Option<SourceParts> = store.cached(&self.source_key()).filter(|_| !refresh);
        let made = store.cached::<KernelParts>(&self.key()).filter(|_| !refresh);
        let step = |name: &str, what: String, inputs: Digest, cached: bool, argv: Vec<String>| PlanStep {
            name: name.to_owned(),
            what,
            inputs: Some(inputs),
            cached,
            argv,
        };
        let work = Path::new("SOURCE");
        let out = Path::new("WORK");
        vec![
            step(
                "source",
                match &source {
                    Some(source) => format!("take {} {}", source.package, source.version),
                    None => format!("download {PACKAGE} of Debian {}", self.debian.suite),
                },
                self.source_key(),
                source.is_some() || made.is_some(),
                Vec::new(),
            ),
            step(
                "configure",
                format!("{} options of {}, and what they need", self.wanted.settings().count(), self.named),
                self.key(),
                made.is_some(),
                configure::resolve(work, out).argv(),
            ),
            step(
                "compile",
                format!("compile with {} at a time", self.jobs),
                self.key(),
                made.is_some(),
                self.compile(work, out, Path::new("CACHE")).argv(),
            ),
        ]
    }

    fn source(&self, steps: &Steps<'_>) -> Result<SourceParts> {
        let what = format!("{PACKAGE} of Debian {}", self.debian.suite);
        let blobs = |source: &SourceParts| vec![source.archive.digest.clone()];
        steps.step("source", &what, &self.source_key(), steps.refresh, blobs, |scratch| {
            steps.note("source", "querying the archive");
            let archive = apt::Archive::open(&self.debian, scratch.path("apt"))?;
            let package = archive.find(PACKAGE, "linux-source-")?;
            steps.note("source", &format!("downloading {} {}", package.name, package.version));
            let deb = archive.download(&package)?;
            let archive = steps.store.adopt(&open(&deb, &package.name, scratch)?)?;
            Ok(SourceParts { package: package.name, version: package.version, archive })
        })
    }

    /// The kernel, from the cache or made now.
    pub fn make(&self, steps: &Steps<'_>) -> Result<KernelParts> {
        let source = self.source(steps)?;
        let key = self.key_with(source.archive.digest.as_str());
        let what = format!("{}, Linux {}", self.named, source.version);
        steps.step("compile", &what, &key, false, KernelParts::blobs, |scratch| {
            let tree = unpacked(steps, &source.archive)?;
            // Kept when this is cut short: make goes on where it was.
            let out = steps.store.kernels()?.join(key.hex());
            fs::create_dir_all(&out).at("make", &out)?;
            steps.note("compile", "configuring");
            Bench::new(&tree, &out).resolve(&self.wanted)?;
            let compile = self.compile(&tree, &out, &steps.store.kernels()?.join("ccache"));
            let mut done = 0;
            let each = |line: &str| {
                // `  CC      fs/ext4/inode.o`
                if let Some((_, file)) = line.trim_start().split_once(char::is_whitespace) {
                    done += 1;
                    steps.note("compile", &format!("{done} files, {}", file.trim()));
                }
            };
            run(steps, &compile, each)?;
            let parts = collect(steps.store, scratch, &out, &source)?;
            fs::remove_dir_all(&out).at("remove", &out)?;
            Ok(parts)
        })
    }

    fn compile(&self, tree: &Path, out: &Path, cache: &Path) -> Program {
        let mut make = make(tree, out).arg(format!("-j{}", self.jobs));
        if self.ccache {
            make = make.args(["CC=ccache gcc", "HOSTCC=ccache gcc"]).env("CCACHE_DIR", cache);
        }
        make.arg("bzImage")
    }
}

/// make for a kernel's tree, with its work in another folder, and nothing of the caller's environment.
pub(super) fn make(tree: &Path, out: &Path) -> Program {
    let make = Program::new(tools::MAKE.name).package(tools::MAKE.package).arg("--no-print-directory");
    let make = make.arg("-C").arg(tree).arg(format!("O={}", out.display())).arg("ARCH=x86");
    // Its first run compiles the tools that configure, beside whatever else this host does.
    let make = make.timeout(tools::PATIENCE);
    STAMPS.into_iter().fold(make, |make, (name, value)| make.env(name, value))
}

/// Runs a program that takes long. `each` gets the lines of its standard output.
fn run(steps: &Steps<'_>, program: &Program, mut each: impl FnMut(&str)) -> Result<()> {
    let read = |stdout| {
        BufReader::new(stdout).lines().map_while(io::Result::ok).for_each(|line| each(&line));
        Ok(())
    };
    let (status, said) = steps.stopper.run_until(Signal::TERM, program, read, |_| ())?;
    tools::check(program, status, &said)
}

/// Takes the source's tar out of its package.
fn open(deb: &Path, name: &str, scratch: &Scratch) -> Result<PathBuf> {
    let unpack = DPKG_DEB.program().arg("--fsys-tarfile").arg(deb);
    let mut child = tools::spawn(&unpack, Stdio::null(), Stdio::piped(), Stdio::null())?;
    let target = scratch.path("source.tar.xz");
    let mut found = false;
    let policy = TarPolicy { devices: Devices::Refuse, ..TarPolicy::BASE };
    let walked = walk(child.stdout.take().expect("piped"), &policy, |entry, data| {
        if entry.name().starts_with("usr/src/linux-source-") && entry.name().ends_with(".tar.xz") {
            found = true;
            let copied = File::create(&target).and_then(|mut file| io::copy(data, &mut file));
            copied.map_err(TarError::Write)?;
        }
        Ok(())
    });
    let status = child.wait().at("wait for", DPKG_DEB.name)?;
    walked.map_err(|source| ImageError::Archive { archive: name.to_owned(), source })?;
    tools::check(&unpack, status, b"")?;
    if !found {
        return Err(ImageError::Damaged { what: format!("package {name} has no source of a kernel") });
    }
    Ok(target)
}

/// The source's tree, unpacked once for all builds.
fn unpacked(steps: &Steps<'_>, archive: &Artifact) -> Result<PathBuf> {
    let store = steps.store;
    let name = format!("source-{}", archive.digest.hex());
    let tree = store.kernels()?.join(&name);
    let _once = store.lock(&name)?;
    if tree.is_dir() {
        return Ok(tree);
    }
    space::check(store.dir(), SPACE_NEEDED)?;
    steps.note("compile", "unpacking the source");
    let part = tree.with_extension("part");
    if part.exists() {
        fs::remove_dir_all(&part).at("remove", &part)?;
    }
    fs::create_dir(&part).at("make", &part)?;
    let tar = TAR.program().args(["--extract", "--xz", "--no-same-owner", "--strip-components=1", "--file"]);
    let tar = tar.arg(store.blob(&archive.digest)).arg("--directory").arg(&part);
    run(steps, &tar, |_| ())?;
    fs::rename(&part, &tree).at("put into the store", &tree)?;
    Ok(tree)
}

/// Takes what a finished build left into the store. There are no modules, but a list of what is built in: modprobe asks it.
fn collect(store: &Store, scratch: &Scratch, out: &Path, source: &SourceParts) -> Result<KernelParts> {
    let read = |name: &str| {
        let path = out.join(name);
        fs::read(&path).at("read", path)
    };
    let release = String::from_utf8_lossy(&read("include/config/kernel.release")?).trim().to_owned();
    let root = scratch.path("modules");
    let dir = root.join("lib/modules").join(&release);
    fs::create_dir_all(&dir).at("make", &dir)?;
    for name in ["modules.builtin", "modules.builtin.modinfo"] {
        fs::write(dir.join(name), read(name)?).at("write", dir.join(name))?;
    }
    fs::write(dir.join("modules.order"), "").at("write", dir.join("modules.order"))?;
    let modules = modules_layer(store, scratch, &root, &release, Some(read(".config")?))?;
    let (vmlinux, bzimage) = kernel_blobs(store, &source.package, &read("arch/x86/boot/bzImage")?)?;
    let package = Some((source.package.clone(), source.version.clone()));
    Ok(KernelParts { release, vmlinux, bzimage, modules, package })
}

/// Says what building a kernel would do.
///
/// # Errors
/// A part is no configuration, or a tool is missing.
pub fn plan(store: &Store, request: &KernelRequest) -> Result<Vec<PlanStep>> {
    Ok(Job::observe(request)?.plan(store, request.refresh))
}

/// Builds a kernel into the store. If nothing changed, nothing is done; what was cut short goes on.
///
/// # Errors
/// A part is no configuration, an option cannot be had, a tool is missing, or the build fails.
pub fn build(
    store: &Store,
    request: &KernelRequest,
    progress: &mut dyn FnMut(Progress),
) -> Result<KernelParts> {
    let _shared = store.share()?;
    let job = Job::observe(request)?;
    steps::run(store, request.refresh, progress, |steps| {
        let anew = steps.refresh;
        let what = job.named.clone();
        steps.step("kernel", &what, &job.key(), anew, KernelParts::blobs, |_| {
            job.make(&steps.within("kernel"))
        })
    })
}

/// A configuration that is being worked on.
#[derive(Debug)]
pub struct Draft {
    bench: Bench,
    /// The whole configuration, as the kernel's tools write it.
    pub config: Config,
    /// Both end with the draft.
    _scratch: Scratch,
    _shared: File,
}

/// Resolves a configuration, without building anything.
///
/// # Errors
/// As [`build`].
pub fn draft(store: &Store, request: &KernelRequest, progress: &mut dyn FnMut(Progress)) -> Result<Draft> {
    let shared = store.share()?;
    let job = Job::observe(request)?;
    let scratch = store.scratch()?;
    let (bench, config) = steps::run(store, request.refresh, progress, |steps| {
        let source = job.source(&steps)?;
        let bench = Bench::new(&unpacked(&steps, &source.archive)?, scratch.dir());
        steps.note("configure", &job.named);
        let config = bench.resolve(&job.wanted)?;
        Ok::<_, ImageError>((bench, config))
    })?;
    Ok(Draft { bench, config, _scratch: scratch, _shared: shared })
}

impl Draft {
    /// The file with the whole configuration, to be edited.
    pub fn file(&self) -> PathBuf {
        self.bench.file()
    }

    /// The kernel's own menu for that file. It needs the terminal.
    ///
    /// # Errors
    /// The library that it is drawn with is missing.
    pub fn menu(&self) -> Result<Command> {
        if !Path::new(MENU_HEADER.0).exists() {
            let missing = vec![Tool { name: MENU_HEADER.0, package: MENU_HEADER.1 }];
            return Err(ImageError::ToolsMissing { missing, what: "the kernel's menu" });
        }
        Ok(self.bench.menu().command()?)
    }

    /// Takes over what was edited, and returns the smallest part that gives it over `minimal`.
    ///
    /// # Errors
    /// It is no configuration, or an option that was changed cannot be had.
    pub fn part(&mut self) -> Result<Config> {
        let path = self.file();
        let text = fs::read(&path).at("read", &path)?;
        let edited =
            Config::read(&text).map_err(|e| ImageError::input("the edited configuration", e.to_string()))?;
        self.config = self.bench.edited(&self.config, &edited)?;
        let minimal = Config::parse(MINIMAL).map_err(|e| ImageError::input("minimal", e.to_string()))?;
        self.bench.smallest(&self.config, &minimal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_model::Failure;

    #[test]
    fn later_parts_lie_over_minimal() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("mine"), "# CONFIG_IPV6 is not set\nCONFIG_NR_CPUS=8\n").unwrap();
        let of = |parts: &[&str]| {
            wanted(&parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>(), dir.path())
        };
        let mine = of(&["full", "mine"]).unwrap();
        let get = |name| mine.get(name).to_string();
        assert_eq!([get("EXT4_FS"), get("BRIDGE"), get("IPV6"), get("NR_CPUS")], ["y", "y", "not set", "8"]);
        assert_eq!(of(&[]).unwrap(), of(&["minimal"]).unwrap());
        fs::write(dir.path().join("modules"), "CONFIG_MODULES=y\n").unwrap();
        for (part, why) in [("maximal", "neither \"minimal\""), ("modules", "without modules")] {
            let error = of(&[part]).unwrap_err();
            assert!(error.is_bad_input() && error.to_string().contains(why), "{error}");
        }
    }

    #[test]
    fn a_plan_says_what_runs() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let job = Job {
            named: "full".into(),
            wanted: Config::parse("CONFIG_A=y\n").unwrap(),
            debian: Debian::archive("trixie", None).unwrap(),
            toolchain: "gcc 14\nld 2.44".into(),
            ccache: true,
            jobs: 2,
        };
        let mut text = String::new();
        for step in job.plan(&store, false) {
            text.push_str(&format!("{}: {}\n", step.name, step.what));
            step.argv.iter().for_each(|word| text.push_str(&format!("  {word}\n")));
        }
        insta::assert_snapshot!(text, @r"
        source: download linux-source of Debian trixie
        configure: 1 options of full, and what they need
          make
          --no-print-directory
          -C
          SOURCE
          O=WORK
          ARCH=x86
          -s
          KCONFIG_ALLCONFIG=WORK/wanted.config
          allnoconfig
        compile: compile with 2 at a time
          make
          --no-print-directory
          -C
          SOURCE
          O=WORK
          ARCH=x86
          -j2
          CC=ccache gcc
          HOSTCC=ccache gcc
          bzImage
        ");
        // The number of compilers changes nothing in the result; everything else does.
        assert_eq!(Job { jobs: 8, ccache: false, named: "x".into(), ..job.clone() }.key(), job.key());
        assert_ne!(Job { toolchain: "gcc 15".into(), ..job.clone() }.key(), job.key());
        assert_ne!(Job { wanted: Config::default(), ..job.clone() }.key(), job.key());
    }
}
