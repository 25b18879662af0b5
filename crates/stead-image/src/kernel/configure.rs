//! Expands a config fragment into a complete kernel configuration and back, using the kernel's own Kconfig tools.
//!
//! Expansion starts from `allnoconfig`, so a fragment lists only what the kernel includes. If Kconfig rejects a
//! requested option, [`super::kconfig`] supplies the reason for the error.

use super::{
    build::make,
    config::{Config, Setting},
    kconfig::Options,
};
use crate::{
    error::{ImageError, IoContext, Result},
    tools,
};
use std::{
    collections::BTreeSet,
    fmt, fs,
    path::{Path, PathBuf},
};
use stead_os::Program;

/// Options with this prefix are enabled unless a fragment sets them, so that new CPU mitigations in a source update
/// take effect automatically.
const ALWAYS: &str = "MITIGATION_";
/// Maximum number of passes that look for options missing from a minimized fragment. One pass was enough for every
/// configuration tested.
const ROUNDS: usize = 3;

/// A requested option that Kconfig dropped or changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lost {
    /// The option name, without `CONFIG_`.
    pub option: String,
    pub wanted: Setting,
    pub reason: String,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let wanted = match &self.wanted {
            Setting::No => "n".to_owned(),
            set => set.to_string(),
        };
        write!(f, "CONFIG_{}={wanted}: {}", self.option, self.reason)
    }
}

/// Returns the requested options that the resolved configuration does not honor. `y` satisfies `m`, since these kernels
/// have no modules.
pub fn lost(wanted: &Config, found: &Config, options: &Options) -> Vec<Lost> {
    let is_met = |wanted: &Setting, found: &Setting| {
        wanted == found || (*wanted == Setting::Module && *found == Setting::Yes)
    };
    wanted
        .settings()
        .filter(|(name, setting)| !is_met(setting, found.get(name)))
        // A complete configuration also lists options that are derived from others or from the compiler. Ignore those.
        .filter(|(name, _)| !options.has(name) || options.can_be_chosen(name))
        .map(|(name, setting)| Lost {
            option: name.to_owned(),
            wanted: setting.clone(),
            reason: options.reason(name, found),
        })
        .collect()
}

/// Returns the `make allnoconfig` command that resolves the requested options.
pub(super) fn resolve(tree: &Path, out: &Path) -> Program {
    let wanted = format!("KCONFIG_ALLCONFIG={}", out.join(WANTED).display());
    make(tree, out).args(["-s".to_owned(), wanted, "allnoconfig".to_owned()])
}

/// The file in the build directory that holds the requested options.
const WANTED: &str = "wanted.config";

/// A kernel source tree with a build directory for one configuration.
#[derive(Debug)]
pub(super) struct Bench {
    tree: PathBuf,
    out: PathBuf,
    options: Options,
}

impl Bench {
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
        Config::parse(&text).map_err(|e| ImageError::Damaged { what: format!("{}: {e}", path.display()) })
    }

    fn write(&self, name: &str, config: &Config) -> Result<()> {
        let path = self.out.join(name);
        fs::write(&path, config.to_string()).at("write", path)
    }

    /// Expands the requested options into a complete configuration, without checking that all of them were honored.
    fn follow(&self, wanted: &Config) -> Result<Config> {
        let mut all = wanted.clone();
        for name in self.options.names().filter(|name| name.starts_with(ALWAYS) && !wanted.mentions(name)) {
            all.set(name, Setting::Yes);
        }
        self.write(WANTED, &all)?;
        tools::output(&resolve(&self.tree, &self.out))?;
        self.read(".config")
    }

    /// Expands the requested options into a complete configuration.
    ///
    /// # Errors
    /// Returns [`ImageError::KernelOptions`] if Kconfig rejects an option.
    pub fn resolve(&self, wanted: &Config) -> Result<Config> {
        let found = self.follow(wanted)?;
        match lost(wanted, &found, &self.options) {
            lost if lost.is_empty() => Ok(found),
            lost => Err(ImageError::KernelOptions { lost }),
        }
    }

    /// Resolves an edited configuration. Options that depended on a removed option are dropped too.
    ///
    /// # Errors
    /// Returns [`ImageError::KernelOptions`] if Kconfig rejects an option that the edit changed.
    pub fn edited(&self, before: &Config, edited: &Config) -> Result<Config> {
        let found = self.follow(edited)?;
        let changed: BTreeSet<&str> = before.differences(edited).into_iter().map(|(name, ..)| name).collect();
        let wanted = edited.clone().filtered(|name, _| changed.contains(name));
        match lost(&wanted, &found, &self.options) {
            lost if lost.is_empty() => Ok(found),
            lost => Err(ImageError::KernelOptions { lost }),
        }
    }

    /// Returns the smallest fragment that reproduces the complete configuration when applied on top of `base`.
    ///
    /// `savedefconfig` lists only differences from the kernel's defaults, whereas Stead starts from `allnoconfig`. So
    /// this also adds the user-selectable options that default to on, which `listnewconfig` reports.
    pub fn smallest(&self, whole: &Config, base: &Config) -> Result<Config> {
        self.write(".config", whole)?;
        self.run("savedefconfig")?;
        let mut part = self.read("defconfig")?;
        for _ in 0..ROUNDS {
            let found = self.follow(&part)?;
            let missing: BTreeSet<&str> =
                whole.differences(&found).into_iter().map(|(name, ..)| name).collect();
            if missing.is_empty() {
                break;
            }
            let known = |name: &str| part.settings().any(|(other, _)| other == name);
            self.write(".config", &whole.clone().filtered(|name, _| !missing.contains(name) || known(name)))?;
            let asked = self.run("listnewconfig")?;
            let asked: Vec<&str> = asked.lines().filter(|line| line.starts_with("CONFIG_")).collect();
            let asked = Config::parse(&asked.join("\n"))
                .map_err(|e| ImageError::Damaged { what: format!("output of make listnewconfig: {e}") })?;
            let on_by_default = whole.clone().filtered(|name, setting| {
                // Numbers, strings and choices get their defaults without being listed.
                let is_switch = matches!(setting, Setting::Yes | Setting::Module);
                is_switch
                    && !self.options.is_of_choice(name)
                    && asked.settings().any(|(other, _)| other == name)
            });
            part.merge(on_by_default);
        }
        let mut part = part.filtered(|name, setting| match *setting == Setting::No {
            no if name.starts_with(ALWAYS) => no && !base.mentions(name),
            no => !no && base.get(name) != setting,
        });
        // Override the options in `base` that the complete configuration sets differently.
        for (name, _) in base.settings().filter(|(name, setting)| whole.get(name) != *setting) {
            part.set(name, whole.get(name).clone());
        }
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KCONFIG: &str =
        "config A\n\tbool \"a\"\nconfig B\n\tbool \"b\"\n\tdepends on A\nconfig C\n\tbool\n";

    fn lost_of(wanted: &str, found: &str) -> Vec<String> {
        let options = Options::read(&|path| (path == "Kconfig").then(|| KCONFIG.to_owned()));
        let (wanted, found) = (Config::parse(wanted).unwrap(), Config::parse(found).unwrap());
        lost(&wanted, &found, &options).iter().map(Lost::to_string).collect()
    }

    #[test]
    fn an_option_that_is_not_taken_over_is_named_with_its_reason() {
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
