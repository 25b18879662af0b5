//! Builds a kernel from source.
//!
//! A [`KernelRequest`] is resolved into a `Job`, which holds every input that affects the output. Only the options in
//! the config fragments and their dependencies are enabled.
//!
//! Each build has a private, patched source tree in `kernels/build-KEY` of the store. The tree is prepared in a scratch
//! directory and then renamed, so it is never partly patched. It survives an interrupted build, so that the next build
//! can resume.

pub use super::source::SourceRequest;

use super::{
    KernelParts,
    config::Config,
    configure,
    configure::BuildDir,
    kernel_blobs, modules_layer, patches,
    patches::Patch,
    source::{Resolved, Source},
};
use crate::{
    architecture,
    digest::Key,
    error::{ImageError, IoContext, MissingTool, Result},
    store::{
        Scratch, Store, steps,
        steps::{PlanStep, Progress, Steps},
    },
    tools,
    tools::{TAR, Tool},
};
use rustix::process::Signal;
use std::{
    fs,
    fs::File,
    io,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::Command,
    thread,
};
use stead_core::{Digest, Failure};
use stead_os::{Program, command::find};

/// The config fragment that every Stead kernel starts from.
pub const MINIMAL: &str = include_str!("../../../../kernels/minimal.config");
/// The additional options that the engines need.
pub const FULL: &str = include_str!("../../../../kernels/full.config");

/// The directory for object files. If it is directly under the source tree, kbuild passes only relative paths to the
/// compiler. ccache then reuses objects across builds whose trees have different paths.
const OBJECTS_DIR: &str = ".stead-build";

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
    pub source: SourceRequest,
    /// Patch files, or directories of patches, in the order in which they are applied.
    pub patches: Vec<String>,
    /// The directory that the paths of fragments, the source and patches are relative to.
    pub dir: PathBuf,
    /// Whether to check the mirror for a newer source package.
    pub refresh: bool,
    /// Number of parallel compiler processes. Defaults to the number of CPUs.
    pub jobs: Option<usize>,
}

/// All inputs of a kernel build except the version of Debian's source, which the suite determines.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Job {
    /// The fragment names, for display.
    pub label: String,
    pub requested: Config,
    source: Source,
    patches: Vec<Patch>,
    /// Versions of the compiler and the linker.
    toolchain: String,
    ccache: bool,
    jobs: usize,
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
    /// Reads the fragments, patches and source, and checks that the host has the required tools.
    pub fn observe(store: &Store, request: &KernelRequest) -> Result<Self> {
        let requested = merge_fragments(&request.fragments, &request.dir)?;
        if architecture() != "amd64" {
            return Err(ImageError::input(
                "kernel",
                "kernel builds are supported only on amd64 hosts, for amd64",
            ));
        }
        let patches = patches::read(&request.patches, &request.dir)?;
        let needed = TOOLS.into_iter().chain((!patches.is_empty()).then_some(patches::PATCH));
        let missing = needed.filter(|tool| find(tool.name).is_none());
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
            source: Source::observe(store, &request.source, &request.dir)?,
            patches,
            toolchain: format!("{}\n{}", version(TOOLS[1])?, version(TOOLS[2])?),
            ccache: find("ccache").is_some(),
            jobs: request.jobs.unwrap_or(cpus).max(1),
        })
    }

    /// Describes the source and the patches, as in "Debian's source with 2 patches".
    pub fn origin(&self) -> String {
        format!("{}{}", self.source, self.with_patches())
    }

    fn with_patches(&self) -> String {
        match self.patches.len() {
            0 => String::new(),
            1 => " with 1 patch".to_owned(),
            count => format!(" with {count} patches"),
        }
    }

    /// Returns the cache key. For Debian's source it depends on the suite, but not on the version that the suite
    /// currently has. Kernel packages are cached in the same way.
    pub fn key(&self) -> Digest {
        self.key_with(self.source.key().as_str())
    }

    fn key_with(&self, source: &str) -> Digest {
        let mut key = Key::new("kernel-build-1");
        key.text(source).text(&self.requested.to_string()).text(&self.toolchain);
        for patch in &self.patches {
            key.text(patch.digest.as_str());
        }
        key.digest()
    }

    /// Returns the build steps without running them.
    fn plan(&self, store: &Store, refresh: bool) -> Vec<PlanStep> {
        let is_built = store.cached::<KernelParts>(&self.key()).is_some() && !refresh;
        let step = |name: &str, what: String, argv: Vec<String>| PlanStep {
            name: name.to_owned(),
            what,
            inputs: Some(self.key()),
            cached: is_built,
            argv,
        };
        let tree = Path::new("SOURCE");
        let out = tree.join(OBJECTS_DIR);
        let (what, has_source) = self.source.plan(store, refresh);
        let mut steps = vec![PlanStep {
            inputs: Some(self.source.key()),
            cached: has_source || is_built,
            ..step("source", what, Vec::new())
        }];
        steps.extend(self.patches.iter().map(|Patch { path, .. }| {
            step("patch", format!("apply {}", path.display()), patches::command(tree, path).argv())
        }));
        let count = self.requested.settings().count();
        steps.push(step(
            "configure",
            format!("set {count} options from {} and resolve their dependencies", self.label),
            configure::resolve(tree, &out).argv(),
        ));
        steps.push(step(
            "compile",
            format!("compile with {} parallel jobs", self.jobs),
            self.compile(tree, &out, Path::new("CACHE")).argv(),
        ));
        steps
    }

    /// Creates the patched source tree in `scratch`, and returns its path.
    fn prepare(&self, steps: &Steps<'_>, source: &Resolved<'_>, scratch: &Scratch) -> Result<PathBuf> {
        let tree = scratch.path("source");
        source.copy_to(steps, &tree)?;
        for patch in &self.patches {
            steps.note("compile", &format!("applying {}", patch.path.display()));
            patch.apply(&tree, scratch)?;
        }
        Ok(tree)
    }

    /// Builds the kernel, or returns it from the cache.
    pub fn build(&self, steps: &Steps<'_>) -> Result<KernelParts> {
        let source = self.source.resolve(steps)?;
        let key = self.key_with(&source.id());
        let what = match &source.package {
            Some(package) => format!("{}, Linux {}{}", self.label, package.version, self.with_patches()),
            None => format!("{}, {}", self.label, self.origin()),
        };
        steps.step("compile", &what, &key, false, KernelParts::blobs, |scratch| {
            let tree = steps.store.kernels()?.join(format!("build-{}", key.hex()));
            if !tree.is_dir() {
                let prepared = self.prepare(steps, &source, scratch)?;
                fs::rename(prepared, &tree).at("rename the prepared source to", &tree)?;
            }
            let out = tree.join(OBJECTS_DIR);
            let is_custom = source.package.is_none() || !self.patches.is_empty();
            let built =
                self.make(steps, &tree, &out).and_then(|()| collect(steps.store, scratch, &out, &source));
            // Fixing an option, a patch or the user's source changes the key, so such a build would never resume.
            let is_finished = match &built {
                Ok(_) => true,
                Err(ImageError::ToolFailed { status, .. }) => is_custom && status.starts_with("exit"),
                Err(error) => error.is_bad_input(),
            };
            if is_finished {
                // A rename is atomic, so a kill cannot leave a partly removed tree for the next build to resume in.
                fs::rename(&tree, scratch.path("finished")).at("remove", &tree)?;
            }
            built
        })
    }

    /// Configures and compiles a prepared tree.
    fn make(&self, steps: &Steps<'_>, tree: &Path, out: &Path) -> Result<()> {
        fs::create_dir_all(out).at("create", out)?;
        steps.note("compile", "configuring");
        BuildDir::new(tree, out).resolve(&self.requested)?;
        let compile = self.compile(tree, out, &steps.store.kernels()?.join("ccache"));
        let mut done = 0;
        run(steps, &compile, |line| {
            // `  CC      fs/ext4/inode.o`
            if let Some((_, file)) = line.trim_start().split_once(char::is_whitespace) {
                done += 1;
                steps.note("compile", &format!("{done} files, {}", file.trim()));
            }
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

/// Copies the outputs of a finished build into the store. The kernel has no loadable modules, but modprobe still needs
/// `modules.builtin`.
fn collect(store: &Store, scratch: &Scratch, out: &Path, source: &Resolved<'_>) -> Result<KernelParts> {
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
    let (vmlinux, bzimage) = kernel_blobs(store, &release, &read("arch/x86/boot/bzImage")?)?;
    let package = source.package.as_ref().map(|source| (source.package.clone(), source.version.clone()));
    Ok(KernelParts { release, vmlinux, bzimage, modules, package })
}

/// Returns the steps that [`build`] would run.
///
/// # Errors
/// Fails if a fragment, a patch or the source cannot be read, or a tool is missing.
pub fn plan(store: &Store, request: &KernelRequest) -> Result<Vec<PlanStep>> {
    Ok(Job::observe(store, request)?.plan(store, request.refresh))
}

/// Builds a kernel into the store. A cached kernel is reused, and an interrupted build is resumed.
///
/// # Errors
/// Fails if an input is invalid, a patch does not apply, an option cannot be set, a tool is missing or compilation fails.
pub fn build(
    store: &Store,
    request: &KernelRequest,
    progress: &mut dyn FnMut(Progress),
) -> Result<KernelParts> {
    let _shared = store.lock_shared()?;
    let job = Job::observe(store, request)?;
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
    let job = Job::observe(store, request)?;
    let scratch = store.scratch()?;
    let (build_dir, config) = steps::run(store, request.refresh, progress, |steps| {
        let source = job.source.resolve(&steps)?;
        let tree = match source.debian_tree(&steps)? {
            Some(shared) if job.patches.is_empty() => shared,
            _ => job.prepare(&steps, &source, &scratch)?,
        };
        let out = scratch.path("objects");
        fs::create_dir(&out).at("create", &out)?;
        let build_dir = BuildDir::new(&tree, &out);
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
    use stead_spec::recipe::Debian;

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
            source: Source::Debian(Debian::archive("trixie", None).unwrap()),
            patches: Vec::new(),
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
          O=SOURCE/.stead-build
          ARCH=x86
          -s
          KCONFIG_ALLCONFIG=SOURCE/.stead-build/wanted.config
          allnoconfig
        compile: compile with 2 parallel jobs
          make
          --no-print-directory
          -C
          SOURCE
          O=SOURCE/.stead-build
          ARCH=x86
          -j2
          CC=ccache gcc
          HOSTCC=ccache gcc
          bzImage
        ");
        // Stores already hold kernels under this key.
        let debian = serde_json::to_string(&Debian::archive("trixie", None).unwrap()).unwrap();
        let (mut source, mut key) = (Key::new("kernel-source-1"), Key::new("kernel-build-1"));
        source.text(&debian);
        key.text(source.digest().as_str()).text("CONFIG_A=y\n").text("gcc 14\nld 2.44");
        assert_eq!(job.key(), key.digest());
        // The job count, ccache and the label do not affect the cache key. Every other input does.
        assert_eq!(Job { jobs: 8, ccache: false, label: "x".into(), ..job.clone() }.key(), job.key());
        assert_ne!(Job { toolchain: "gcc 15".into(), ..job.clone() }.key(), job.key());
        assert_ne!(Job { requested: Config::default(), ..job.clone() }.key(), job.key());
    }
}
