//! Expands a config fragment into a complete kernel configuration, and reduces a complete configuration to a fragment.
//! Both use the kernel's own Kconfig tools.
//!
//! Expansion starts from `allnoconfig`, so a fragment lists only what the kernel includes. If Kconfig rejects a
//! requested option, [`super::kconfig`] supplies the reason for the error.

use super::{
    config::{Config, Setting},
    kconfig::Options,
};
use crate::{
    error::{ImageError, IoContext, RejectedOption, Result},
    tools,
};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};
use stead_os::Program;

/// Options with this prefix are enabled unless a fragment sets them, so that new CPU mitigations in a source update
/// take effect automatically.
const ENABLED_BY_DEFAULT: &str = "MITIGATION_";
/// Maximum number of passes that look for options missing from a minimized fragment. One pass was enough for every
/// configuration tested.
const MAX_PASSES: usize = 3;
/// Fixed build metadata, for reproducibility. By default a kernel records the build host, user and time.
const REPRODUCIBLE_ENV: [(&str, &str); 5] = [
    ("KBUILD_BUILD_HOST", "stead"),
    ("KBUILD_BUILD_TIMESTAMP", "Wed Jan  1 00:00:00 UTC 2025"),
    ("KBUILD_BUILD_USER", "stead"),
    ("KBUILD_BUILD_VERSION", "1"),
    // If the source tree is inside a git repository, kbuild appends the state of that repository to the kernel release.
    // Setting this variable, even to an empty string, prevents that.
    ("LOCALVERSION", ""),
];

/// Returns the requested options that do not have the requested value in the resolved configuration. The value `y`
/// satisfies a request for `m`, since these kernels have no modules.
pub fn rejected_options(requested: &Config, found: &Config, options: &Options) -> Vec<RejectedOption> {
    let is_met = |requested: &Setting, found: &Setting| {
        requested == found || (*requested == Setting::Module && *found == Setting::Yes)
    };
    requested
        .settings()
        .filter(|(name, setting)| !is_met(setting, found.get(name)))
        // A complete configuration also lists options that are derived from others or from the compiler. Ignore those.
        .filter(|(name, _)| !options.has(name) || options.has_prompt(name))
        .map(|(name, setting)| RejectedOption {
            option: name.to_owned(),
            requested: if *setting == Setting::No { "n".to_owned() } else { setting.to_string() },
            reason: options.reason(name, found),
        })
        .collect()
}

/// Returns a make command that runs in the source tree. It does not inherit the caller's environment.
fn make_in(tree: &Path) -> Program {
    let make = Program::new(tools::MAKE.name).package(tools::MAKE.package).arg("--no-print-directory");
    // Allow extra time, because the first run compiles the Kconfig tools and the host may be busy.
    let make = make.arg("-C").arg(tree).timeout(tools::TIMEOUT);
    REPRODUCIBLE_ENV.into_iter().fold(make, |make, (name, value)| make.env(name, value))
}

/// Returns a make command for an out-of-tree kernel build.
pub(super) fn make(tree: &Path, out: &Path) -> Program {
    make_in(tree).arg(format!("O={}", out.display())).arg("ARCH=x86")
}

/// Returns the command that removes the configuration and the build outputs from a source tree.
pub(super) fn clean(tree: &Path) -> Program {
    make_in(tree).args(["ARCH=x86", "-s", "mrproper"])
}

/// Returns the `make allnoconfig` command that resolves the requested options.
pub(super) fn resolve(tree: &Path, out: &Path) -> Program {
    let requested = format!("KCONFIG_ALLCONFIG={}", out.join(REQUESTED_FILE).display());
    make(tree, out).args(["-s".to_owned(), requested, "allnoconfig".to_owned()])
}

/// The file in the build directory that holds the requested options.
const REQUESTED_FILE: &str = "wanted.config";

/// A kernel source tree with a build directory for one configuration.
#[derive(Debug)]
pub(super) struct BuildDir {
    tree: PathBuf,
    out: PathBuf,
    options: Options,
}

impl BuildDir {
    pub fn new(tree: &Path, out: &Path) -> Self {
        let options = Options::read(&|path| fs::read_to_string(tree.join(path)).ok());
        Self { tree: tree.to_owned(), out: out.to_owned(), options }
    }

    pub fn file(&self) -> PathBuf {
        self.out.join(".config")
    }

    pub fn menu(&self) -> Program {
        make(&self.tree, &self.out).args(["-s", "menuconfig"])
    }

    fn run(&self, target: &str) -> Result<String> {
        Ok(tools::output(&make(&self.tree, &self.out).args(["-s", target]))?.text())
    }

    fn read(&self, name: &str) -> Result<Config> {
        let path = self.out.join(name);
        let text = fs::read_to_string(&path).at("read", &path)?;
        Config::parse(&text).map_err(|e| ImageError::Corrupt { detail: format!("{}: {e}", path.display()) })
    }

    fn write(&self, name: &str, config: &Config) -> Result<()> {
        let path = self.out.join(name);
        fs::write(&path, config.to_string()).at("write", path)
    }

    /// Expands the requested options into a complete configuration, without checking that all of them were honored.
    fn expand(&self, requested: &Config) -> Result<Config> {
        let mut all = requested.clone();
        for name in self
            .options
            .names()
            .filter(|name| name.starts_with(ENABLED_BY_DEFAULT) && !requested.mentions(name))
        {
            all.set(name, Setting::Yes);
        }
        self.write(REQUESTED_FILE, &all)?;
        tools::output(&resolve(&self.tree, &self.out))?;
        self.read(".config")
    }

    /// Expands the requested options into a complete configuration.
    ///
    /// # Errors
    /// Returns [`ImageError::KernelOptions`] if Kconfig rejects an option.
    pub fn resolve(&self, requested: &Config) -> Result<Config> {
        let found = self.expand(requested)?;
        match rejected_options(requested, &found, &self.options) {
            rejected if rejected.is_empty() => Ok(found),
            rejected => Err(ImageError::KernelOptions { rejected }),
        }
    }

    /// Resolves an edited configuration. Options that depended on a removed option are dropped too.
    ///
    /// # Errors
    /// Returns [`ImageError::KernelOptions`] if Kconfig rejects an option that the edit changed.
    pub fn edited(&self, before: &Config, edited: &Config) -> Result<Config> {
        let found = self.expand(edited)?;
        let changed: BTreeSet<&str> = before.differences(edited).into_iter().map(|(name, ..)| name).collect();
        let requested = edited.clone().filtered(|name, _| changed.contains(name));
        match rejected_options(&requested, &found, &self.options) {
            rejected if rejected.is_empty() => Ok(found),
            rejected => Err(ImageError::KernelOptions { rejected }),
        }
    }

    /// Returns the smallest fragment that reproduces the complete configuration when applied on top of `base`.
    ///
    /// `savedefconfig` lists only the differences from the kernel's defaults, but Stead starts from `allnoconfig`. The
    /// fragment therefore also needs the user-selectable options that are on by default. `listnewconfig` reports those
    /// options.
    pub fn minimize(&self, complete: &Config, base: &Config) -> Result<Config> {
        self.write(".config", complete)?;
        self.run("savedefconfig")?;
        let mut fragment = self.read("defconfig")?;
        for _ in 0..MAX_PASSES {
            let found = self.expand(&fragment)?;
            let missing: BTreeSet<&str> =
                complete.differences(&found).into_iter().map(|(name, ..)| name).collect();
            if missing.is_empty() {
                break;
            }
            let known = |name: &str| fragment.settings().any(|(other, _)| other == name);
            self.write(
                ".config",
                &complete.clone().filtered(|name, _| !missing.contains(name) || known(name)),
            )?;
            let new_options = self.run("listnewconfig")?;
            let new_options: Vec<&str> =
                new_options.lines().filter(|line| line.starts_with("CONFIG_")).collect();
            let new_options = Config::parse(&new_options.join("\n"))
                .map_err(|e| ImageError::Corrupt { detail: format!("output of make listnewconfig: {e}") })?;
            let on_by_default = complete.clone().filtered(|name, setting| {
                // Numbers, strings and choices get their defaults without being listed.
                let is_switch = matches!(setting, Setting::Yes | Setting::Module);
                is_switch
                    && !self.options.is_in_choice(name)
                    && new_options.settings().any(|(other, _)| other == name)
            });
            fragment.merge(on_by_default);
        }
        let mut fragment = fragment.filtered(|name, setting| match *setting == Setting::No {
            no if name.starts_with(ENABLED_BY_DEFAULT) => no && !base.mentions(name),
            no => !no && base.get(name) != setting,
        });
        // Override the options in `base` that the complete configuration sets differently.
        for (name, _) in base.settings().filter(|(name, setting)| complete.get(name) != *setting) {
            fragment.set(name, complete.get(name).clone());
        }
        Ok(fragment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KCONFIG: &str =
        "config A\n\tbool \"a\"\nconfig B\n\tbool \"b\"\n\tdepends on A\nconfig C\n\tbool\n";

    fn lost_of(requested: &str, found: &str) -> Vec<String> {
        let options = Options::read(&|path| (path == "Kconfig").then(|| KCONFIG.to_owned()));
        let (requested, found) = (Config::parse(requested).unwrap(), Config::parse(found).unwrap());
        rejected_options(&requested, &found, &options).iter().map(RejectedOption::to_string).collect()
    }

    #[test]
    fn rejected_option_is_reported_with_a_reason() {
        assert_eq!(lost_of("CONFIG_A=m\n# CONFIG_B is not set\n", "CONFIG_A=y\n"), Vec::<String>::new());
        assert_eq!(lost_of("CONFIG_B=y\n", ""), ["CONFIG_B=y: depends on A"]);
        assert_eq!(lost_of("CONFIG_D=7\n", ""), ["CONFIG_D=7: this kernel has no such option"]);
        assert_eq!(
            lost_of("# CONFIG_A is not set\n", "CONFIG_A=y\n"),
            ["CONFIG_A=n: overridden by this kernel's Kconfig rules"]
        );
        // C has no prompt, so it is derived from other options and is not reported.
        assert_eq!(lost_of("CONFIG_C=y\n", ""), Vec::<String>::new());
    }
}
