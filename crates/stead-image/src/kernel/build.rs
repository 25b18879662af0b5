//! Builds a kernel from Debian's signed source package.
//!
//! A [`KernelRequest`] is resolved into a `Job`, which holds every input that affects the output. Only the options in
//! the config fragments and their dependencies are enabled.
//!
//! The unpacked source stays under `kernels/` in the store until [`Store::gc`] runs. The build directory of an
//! interrupted build is kept there too, so that the next build can resume.

use super::{KernelParts, config::Config, configure, configure::BuildDir, kernel_blobs, modules_layer};
use crate::{
    architecture,
    archive::tarball::{Devices, TarError, TarPolicy, walk},
    debian::apt,
    digest::Key,
    error::{ImageError, IoContext, MissingTool, Result},
    store::{
        Scratch, Store, space, steps,
        steps::{PlanStep, Progress, Steps},
    },
    tools,
    tools::{DPKG_DEB, TAR, Tool},
};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::File,
    io,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};
use stead_model::{Artifact, Digest, recipe::Debian};
use stead_os::{Program, command::find};

/// The config fragment that every Stead kernel starts from.
pub const MINIMAL: &str = include_str!("../../../../kernels/minimal.config");
/// The additional options that the engines need.
pub const FULL: &str = include_str!("../../../../kernels/full.config");

/// Debian's metapackage for the newest kernel source in a suite. The real packages have a version suffix.
const PACKAGE: &str = "linux-source";
/// Disk space for the source tree (1.7 GB) and one build directory (0.7 GB), in bytes.
const SPACE_NEEDED: u64 = 3 << 30;

/// Tools that a kernel build requires.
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
/// A header that the build requires, and the package that provides it.
const HEADER: (&str, &str) = ("/usr/include/gelf.h", "libelf-dev");
/// A header that menuconfig requires, and the package that provides it.
const MENU_HEADER: (&str, &str) = ("/usr/include/ncurses.h", "libncurses-dev");

/// A request to build a kernel.
#[derive(Debug, Clone, PartialEq)]
pub struct KernelRequest {
    /// Config fragments: `minimal`, `full` or file paths. Later ones override earlier ones, and `minimal` is always
    /// applied first.
    pub fragments: Vec<String>,
    /// The directory that fragment paths are relative to.
    pub dir: PathBuf,
    /// The Debian archive that provides the source.
    pub debian: Debian,
    /// Whether to check the mirror for a newer source package.
    pub refresh: bool,
    /// Number of parallel compiler processes. Defaults to the number of CPUs.
    pub jobs: Option<usize>,
}

/// All inputs of a kernel build except the source version, which the Debian suite determines.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Job {
    /// The fragment names, for display.
    pub label: String,
    pub requested: Config,
    debian: Debian,
    /// Versions of the compiler and the linker.
    toolchain: String,
    ccache: bool,
    jobs: usize,
}

/// The cached result of downloading and extracting Debian's source package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SourceParts {
    package: String,
    version: String,
    /// The source tarball inside the package.
    archive: Artifact,
}

/// Merges config fragments in order, on top of [`MINIMAL`].
///
/// # Errors
/// Fails if a fragment is missing or invalid, or if it enables `CONFIG_MODULES`.
pub fn merge_fragments(fragments: &[String], dir: &Path) -> Result<Config> {
    let bad = |fragment: &str, e: &dyn std::fmt::Display| ImageError::input(fragment, e.to_string());
    let mut merged = Config::parse(MINIMAL).map_err(|e| bad("minimal", &e))?;
    for fragment in fragments {
        let more = match fragment.as_str() {
            "minimal" => continue,
            "full" => Config::parse(FULL).map_err(|e| bad(fragment, &e))?,
            path => {
                let path = dir.join(path);
                if !path.is_file() {
                    return Err(ImageError::input(
                        fragment,
                        "expected \"minimal\", \"full\" or the path of a config fragment",
                    ));
                }
                let bytes =
                    stead_files::input::read(&path, super::MAX_FILE_BYTES).map_err(|e| bad(fragment, &e))?;
                Config::read(&bytes).map_err(|e| bad(fragment, &e))?
            }
        };
        merged.merge(more);
    }
    if *merged.get("MODULES") != super::config::Setting::No {
        let reason =
            "Stead builds kernels without modules; remove this option (options set to m are built in)";
        return Err(ImageError::input("CONFIG_MODULES", reason));
    }
    Ok(merged)
}

impl Job {
    /// Reads the fragments and checks that the host has the required tools.
    pub fn observe(request: &KernelRequest) -> Result<Self> {
        let requested = merge_fragments(&request.fragments, &request.dir)?;
        if architecture() != "amd64" {
            return Err(ImageError::input(
                "kernel",
                "kernel builds are supported only on amd64 hosts, for amd64",
            ));
        }
        let missing = TOOLS.into_iter().filter(|tool| find(tool.name).is_none());
        let mut missing: Vec<_> =
            missing.map(|Tool { name, package }| MissingTool { name, package }).collect();
        if !Path::new(HEADER.0).exists() {
            missing.push(MissingTool { name: HEADER.0, package: HEADER.1 });
        }
        if !missing.is_empty() {
            return Err(ImageError::ToolsMissing { missing, task: "building a kernel" });
        }
        let version = |tool: Tool| -> Result<String> {
            let output = tools::output(&tool.program().arg("--version"))?.text();
            Ok(output.lines().next().unwrap_or_default().to_owned())
        };
        let label = match &request.fragments[..] {
            [] => "minimal".to_owned(),
            parts => parts.join(", "),
        };
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            label,
            requested,
            debian: Debian { packages: Vec::new(), essential: true, ..request.debian.clone() },
            toolchain: format!("{}\n{}", version(TOOLS[1])?, version(TOOLS[2])?),
            ccache: find("ccache").is_some(),
            jobs: request.jobs.unwrap_or(cpus).max(1),
        })
    }

    fn source_key(&self) -> Digest {
        let mut key = Key::new("kernel-source-1");
        key.text(&serde_json::to_string(&self.debian).expect("plain data"));
        key.digest()
    }

    /// Returns the cache key. The key depends on the Debian suite, but not on the source version that the suite
    /// currently has. Kernel packages are cached in the same way.
    pub fn key(&self) -> Digest {
        self.key_with(self.source_key().as_str())
    }

    fn key_with(&self, source: &str) -> Digest {
        let mut key = Key::new("kernel-build-1");
        key.text(source).text(&self.requested.to_string()).text(&self.toolchain);
        key.digest()
    }

    /// Returns the build steps without running them.
    fn plan(&self, store: &Store, refresh: bool) -> Vec<PlanStep> {
        let source: Option<SourceParts> = store.cached(&self.source_key()).filter(|_| !refresh);
        let cached_kernel = store.cached::<KernelParts>(&self.key()).filter(|_| !refresh);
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
                    Some(source) => format!("use {} {}", source.package, source.version),
                    None => format!("download {PACKAGE} from Debian {}", self.debian.suite),
                },
                self.source_key(),
                source.is_some() || cached_kernel.is_some(),
                Vec::new(),
            ),
            step(
                "configure",
                format!(
                    "set {} options from {} and resolve their dependencies",
                    self.requested.settings().count(),
                    self.label
                ),
                self.key(),
                cached_kernel.is_some(),
                configure::resolve(work, out).argv(),
            ),
            step(
                "compile",
                format!("compile with {} parallel jobs", self.jobs),
                self.key(),
                cached_kernel.is_some(),
                self.compile(work, out, Path::new("CACHE")).argv(),
            ),
        ]
    }

    fn source(&self, steps: &Steps<'_>) -> Result<SourceParts> {
        let what = format!("{PACKAGE} from Debian {}", self.debian.suite);
        let blobs = |source: &SourceParts| vec![source.archive.digest.clone()];
        steps.step("source", &what, &self.source_key(), steps.refresh, blobs, |scratch| {
            steps.note("source", "querying the archive");
            let archive = apt::Archive::open(&self.debian, scratch.path("apt"))?;
            let package = archive.find(PACKAGE, "linux-source-")?;
            steps.note("source", &format!("downloading {} {}", package.name, package.version));
            let deb = archive.download(&package)?;
            let archive = steps.store.adopt(&extract_source(&deb, &package.name, scratch)?)?;
            Ok(SourceParts { package: package.name, version: package.version, archive })
        })
    }

    /// Builds the kernel, or returns it from the cache.
    pub fn build(&self, steps: &Steps<'_>) -> Result<KernelParts> {
        let source = self.source(steps)?;
        let key = self.key_with(source.archive.digest.as_str());
        let what = format!("{}, Linux {}", self.label, source.version);
        steps.step("compile", &what, &key, false, KernelParts::blobs, |scratch| {
            let tree = unpacked(steps, &source.archive)?;
            // This directory survives an interrupted build, so that make can resume.
            let out = steps.store.kernels()?.join(key.hex());
            fs::create_dir_all(&out).at("create", &out)?;
            steps.note("compile", "configuring");
            BuildDir::new(&tree, &out).resolve(&self.requested)?;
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
        let mut make = configure::make(tree, out).arg(format!("-j{}", self.jobs));
        if self.ccache {
            make = make.args(["CC=ccache gcc", "HOSTCC=ccache gcc"]).env("CCACHE_DIR", cache);
        }
        make.arg("bzImage")
    }
}

/// Runs a long-running command and calls `each` for every line of its stdout.
fn run(steps: &Steps<'_>, program: &Program, mut each: impl FnMut(&str)) -> Result<()> {
    let read = |stdout| {
        BufReader::new(stdout).lines().map_while(io::Result::ok).for_each(|line| each(&line));
        Ok(())
    };
    let (status, output) = steps.canceller.run_with_death_signal(Signal::TERM, program, read, |_| ())?;
    tools::check(program, status, &output)
}

/// Extracts the source tarball from the .deb file.
fn extract_source(deb: &Path, name: &str, scratch: &Scratch) -> Result<PathBuf> {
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
        return Err(ImageError::Corrupt {
            detail: format!("package {name} does not contain a kernel source tarball"),
        });
    }
    Ok(target)
}

/// Returns the source tree, unpacking it on first use. All builds share the tree.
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
    fs::create_dir(&part).at("create", &part)?;
    let tar = TAR.program().args(["--extract", "--xz", "--no-same-owner", "--strip-components=1", "--file"]);
    let tar = tar.arg(store.blob(&archive.digest)).arg("--directory").arg(&part);
    run(steps, &tar, |_| ())?;
    fs::rename(&part, &tree).at("rename the unpacked source to", &tree)?;
    Ok(tree)
}

/// Copies the outputs of a finished build into the store. The kernel has no loadable modules, but modprobe still needs
/// `modules.builtin`.
fn collect(store: &Store, scratch: &Scratch, out: &Path, source: &SourceParts) -> Result<KernelParts> {
    let read = |name: &str| {
        let path = out.join(name);
        fs::read(&path).at("read", path)
    };
    let release = String::from_utf8_lossy(&read("include/config/kernel.release")?).trim().to_owned();
    let root = scratch.path("modules");
    let dir = root.join("lib/modules").join(&release);
    fs::create_dir_all(&dir).at("create", &dir)?;
    for name in ["modules.builtin", "modules.builtin.modinfo"] {
        fs::write(dir.join(name), read(name)?).at("write", dir.join(name))?;
    }
    fs::write(dir.join("modules.order"), "").at("write", dir.join("modules.order"))?;
    let modules = modules_layer(store, scratch, &root, &release, Some(read(".config")?))?;
    let (vmlinux, bzimage) = kernel_blobs(store, &source.package, &read("arch/x86/boot/bzImage")?)?;
    let package = Some((source.package.clone(), source.version.clone()));
    Ok(KernelParts { release, vmlinux, bzimage, modules, package })
}

/// Returns the steps that [`build`] would run.
///
/// # Errors
/// Fails if a fragment is invalid or a tool is missing.
pub fn plan(store: &Store, request: &KernelRequest) -> Result<Vec<PlanStep>> {
    Ok(Job::observe(request)?.plan(store, request.refresh))
}

/// Builds a kernel into the store. A cached kernel is reused, and an interrupted build is resumed.
///
/// # Errors
/// Fails if a fragment is invalid, an option cannot be set, a tool is missing or compilation fails.
pub fn build(
    store: &Store,
    request: &KernelRequest,
    progress: &mut dyn FnMut(Progress),
) -> Result<KernelParts> {
    let _shared = store.lock_shared()?;
    let job = Job::observe(request)?;
    steps::run(store, request.refresh, progress, |steps| {
        let refresh = steps.refresh;
        let what = job.label.clone();
        steps.step("kernel", &what, &job.key(), refresh, KernelParts::blobs, |_| {
            job.build(&steps.within("kernel"))
        })
    })
}

/// A kernel configuration that is being edited.
#[derive(Debug)]
pub struct Draft {
    build_dir: BuildDir,
    /// The complete `.config`.
    pub config: Config,
    /// The scratch directory and the store lock are held until the draft is dropped.
    _scratch: Scratch,
    _shared: File,
}

/// Resolves the fragments into a complete configuration without compiling the kernel.
pub fn draft(store: &Store, request: &KernelRequest, progress: &mut dyn FnMut(Progress)) -> Result<Draft> {
    let shared = store.lock_shared()?;
    let job = Job::observe(request)?;
    let scratch = store.scratch()?;
    let (build_dir, config) = steps::run(store, request.refresh, progress, |steps| {
        let source = job.source(&steps)?;
        let build_dir = BuildDir::new(&unpacked(&steps, &source.archive)?, scratch.dir());
        steps.note("configure", &job.label);
        let config = build_dir.resolve(&job.requested)?;
        Ok::<_, ImageError>((build_dir, config))
    })?;
    Ok(Draft { build_dir, config, _scratch: scratch, _shared: shared })
}

impl Draft {
    /// Returns the path of the `.config` file to edit.
    pub fn file(&self) -> PathBuf {
        self.build_dir.file()
    }

    /// Returns the `make menuconfig` command for this draft. Run it on a terminal.
    ///
    /// # Errors
    /// Fails if the ncurses headers are not installed.
    pub fn menu(&self) -> Result<Command> {
        if !Path::new(MENU_HEADER.0).exists() {
            let missing = vec![MissingTool { name: MENU_HEADER.0, package: MENU_HEADER.1 }];
            return Err(ImageError::ToolsMissing { missing, task: "menuconfig" });
        }
        Ok(self.build_dir.menu().command()?)
    }

    /// Reads back the edited file and returns the smallest fragment that reproduces it on top of `minimal`.
    ///
    /// # Errors
    /// Fails if the file is invalid or a changed option cannot be set.
    pub fn fragment(&mut self) -> Result<Config> {
        let path = self.file();
        let text = fs::read(&path).at("read", &path)?;
        let edited =
            Config::read(&text).map_err(|e| ImageError::input("the edited configuration", e.to_string()))?;
        self.config = self.build_dir.edited(&self.config, &edited)?;
        let minimal = Config::parse(MINIMAL).map_err(|e| ImageError::input("minimal", e.to_string()))?;
        self.build_dir.minimize(&self.config, &minimal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_model::Failure;

    #[test]
    fn fragments_override_minimal() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("mine"), "# CONFIG_IPV6 is not set\nCONFIG_NR_CPUS=8\n").unwrap();
        let of = |parts: &[&str]| {
            merge_fragments(&parts.iter().map(|part| (*part).to_owned()).collect::<Vec<_>>(), dir.path())
        };
        let mine = of(&["full", "mine"]).unwrap();
        let get = |name| mine.get(name).to_string();
        assert_eq!([get("EXT4_FS"), get("BRIDGE"), get("IPV6"), get("NR_CPUS")], ["y", "y", "not set", "8"]);
        assert_eq!(of(&[]).unwrap(), of(&["minimal"]).unwrap());
        fs::write(dir.path().join("modules"), "CONFIG_MODULES=y\n").unwrap();
        for (part, reason) in [("maximal", "expected \"minimal\""), ("modules", "without modules")] {
            let error = of(&[part]).unwrap_err();
            assert!(error.is_bad_input() && error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn plan_lists_the_commands() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let job = Job {
            label: "full".into(),
            requested: Config::parse("CONFIG_A=y\n").unwrap(),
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
        source: download linux-source from Debian trixie
        configure: set 1 options from full and resolve their dependencies
          make
          --no-print-directory
          -C
          SOURCE
          O=WORK
          ARCH=x86
          -s
          KCONFIG_ALLCONFIG=WORK/wanted.config
          allnoconfig
        compile: compile with 2 parallel jobs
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
        // The job count, ccache and the label do not affect the cache key. Every other input does.
        assert_eq!(Job { jobs: 8, ccache: false, label: "x".into(), ..job.clone() }.key(), job.key());
        assert_ne!(Job { toolchain: "gcc 15".into(), ..job.clone() }.key(), job.key());
        assert_ne!(Job { requested: Config::default(), ..job.clone() }.key(), job.key());
    }
}
