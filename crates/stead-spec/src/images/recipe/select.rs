//! Reduces a recipe to the parts that apply to one architecture.
//!
//! The result is identical to a recipe that was written for that architecture alone, so both have the same cache keys.

use super::{Base, OverlayOptions, OverlaySource, Recipe};
use crate::programs::Programs;
use stead_core::{Architecture, KeyError};

/// In a package name, this stands for the Debian name of the image's architecture.
const PLACEHOLDER: &str = "$ARCH";

/// Splits a package entry such as `qemu-system-x86 [amd64]` into the package and its architecture restriction. The
/// syntax is that of Debian Policy, section 7.1, with a single architecture.
pub(crate) fn split_restriction(entry: &str) -> (&str, Option<Architecture>) {
    let restricted = |it: Architecture| Some((entry.strip_suffix(&format!(" [{it}]"))?, Some(it)));
    Architecture::ALL.into_iter().find_map(restricted).unwrap_or((entry, None))
}

/// Returns the package that an entry names for `architecture`, or `None` if it is restricted to another one.
pub(super) fn package(entry: &str, architecture: Architecture) -> Option<String> {
    let (package, only) = split_restriction(entry);
    only.is_none_or(|only| only == architecture).then(|| package.replace(PLACEHOLDER, architecture.name()))
}

fn select_programs(all: &mut Vec<Programs>, architecture: Architecture) {
    all.retain_mut(|programs| programs.architecture.take().is_none_or(|only| only == architecture));
}

impl Recipe {
    /// Replaces `$ARCH`, and removes the packages and programs of other architectures.
    ///
    /// # Errors
    /// Fails if the kernel package is for another architecture.
    pub fn select(&mut self, architecture: Architecture) -> Result<(), KeyError> {
        if let Base::Debian(debian) = &mut self.base {
            debian.select(architecture);
        }
        if let Some(name) = self.kernel.as_mut().and_then(|kernel| kernel.package.as_mut()) {
            *name = name.replace(PLACEHOLDER, architecture.name());
            for other in Architecture::ALL.into_iter().filter(|other| *other != architecture) {
                if let Some(stem) = name.strip_suffix(&format!("-{other}")) {
                    let reason = format!(
                        "{name} is for {other}, but the image is for {architecture}; write {stem}-{PLACEHOLDER}"
                    );
                    return Err(KeyError::new("kernel.package", reason));
                }
            }
        }
        select_programs(&mut self.programs, architecture);
        for overlay in &mut self.overlays {
            if let OverlaySource::Full(options) = overlay {
                options.select(architecture);
            }
        }
        Ok(())
    }
}

impl super::Debian {
    /// Removes the packages of other architectures, and replaces `$ARCH` in the rest.
    pub fn select(&mut self, architecture: Architecture) {
        self.packages = self.packages.iter().filter_map(|entry| package(entry, architecture)).collect();
    }
}

impl OverlayOptions {
    /// Removes the programs of other architectures.
    pub fn select(&mut self, architecture: Architecture) {
        select_programs(&mut self.programs, architecture);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(packages: &str, kernel: &str, programs: &str) -> Result<Recipe, String> {
        let yaml = format!(
            "name: n\nbase: {{debian: {{suite: trixie, packages: [{packages}]}}}}\nkernel: {{package: {kernel}}}\n\
             programs: [{programs}]\n"
        );
        Recipe::from_yaml("r.yaml", &yaml).map_err(|e| e.to_string())
    }

    #[test]
    fn a_selected_recipe_equals_one_written_for_that_architecture() {
        let programs = "{path: x, name: p, architecture: amd64}, {path: a, name: p, architecture: arm64}";
        let both = parse("kmod, 'x [amd64]', 'a=1 [arm64]', grub-efi-$ARCH", "linux-image-$ARCH", programs);
        for (architecture, expected) in [
            (
                Architecture::Amd64,
                parse("kmod, x, grub-efi-amd64", "linux-image-amd64", "{path: x, name: p}"),
            ),
            (
                Architecture::Arm64,
                parse("kmod, a=1, grub-efi-arm64", "linux-image-arm64", "{path: a, name: p}"),
            ),
        ] {
            let mut recipe = both.clone().unwrap();
            recipe.select(architecture).unwrap();
            assert_eq!(recipe, expected.unwrap());
        }
    }

    #[test]
    fn mistakes_are_refused() {
        let error = parse("", "linux-image-amd64", "").unwrap().select(Architecture::Arm64).unwrap_err();
        assert!(
            error.reason.ends_with("the image is for arm64; write linux-image-$ARCH"),
            "{}",
            error.reason
        );
        for packages in ["'x [riscv64]'", "' [arm64]'", "x-$OTHER"] {
            assert!(parse(packages, "k", "").unwrap_err().contains("not a valid Debian name"), "{packages}");
        }
        let twice = "{path: x, name: p}, {path: a, name: p, architecture: arm64}";
        assert!(parse("", "k", twice).unwrap_err().contains("installed twice"));
    }
}
