//! Splits a Debian base into stages, so that a recipe that adds packages starts from its parent's base.
//!
//! The stages depend only on the recipes, never on what is cached, so every store builds the same image.

use super::{base_key_prefix, json};
use crate::{debian, digest::Key};
use stead_core::{Architecture, Digest, ImageName};
use stead_spec::recipe::{Base, Debian, RecipeKind};

/// One run of mmdebstrap. Each stage but the first adds packages to the result of the previous one.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Stage {
    /// The first recipe that has this base.
    pub recipe: ImageName,
    pub debian: Debian,
    pub key: Digest,
}

impl Stage {
    /// Returns the name of the step that builds this stage for a later one.
    pub fn step(&self) -> String {
        format!("base:{}", self.recipe)
    }
}

/// Returns the stages of the last base in `lineage`, which lists a recipe's ancestors and then the recipe. The result is
/// empty unless that base is Debian.
pub(super) fn split(
    lineage: &[(ImageName, Base)],
    kind: RecipeKind,
    architecture: Architecture,
) -> Vec<Stage> {
    let mut stages: Vec<Stage> = Vec::new();
    for (recipe, base) in lineage {
        let Base::Debian(debian) = base else {
            stages.clear();
            continue;
        };
        let mut debian = debian.clone();
        debian.select(architecture);
        let mut key = match stages.last() {
            Some(last) if sorted(&last.debian) == sorted(&debian) => continue,
            Some(last) if debian::only_adds_packages(&last.debian, &debian) => {
                let mut key = Key::new("added-packages-2");
                key.text(last.key.as_str());
                key
            }
            _ => {
                stages.clear();
                base_key_prefix(kind, architecture)
            }
        };
        key.text("debian").text(&json(&sorted(&debian)));
        stages.push(Stage { recipe: recipe.clone(), debian, key: key.digest() });
    }
    stages
}

fn sorted(debian: &Debian) -> Debian {
    let mut sorted = debian.clone();
    sorted.packages.sort();
    sorted.packages.dedup();
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_spec::Recipe;

    /// Each argument is the inside of a `base.debian` map, or `scratch`. The recipes are named r0, r1 and so on.
    fn stages(bases: &[&str]) -> Vec<Stage> {
        let recipe = |(n, base): (usize, &&str)| {
            let base = if *base == "scratch" { "scratch".into() } else { format!("{{debian: {{{base}}}}}") };
            let recipe =
                Recipe::from_yaml("r.yaml", &format!("name: r{n}\nkind: container\nbase: {base}\n")).unwrap();
            (recipe.name, recipe.base)
        };
        split(
            &bases.iter().enumerate().map(recipe).collect::<Vec<_>>(),
            RecipeKind::Container,
            Architecture::Amd64,
        )
    }

    const A: &str = "suite: trixie, packages: [aa]";
    const AB: &str = "suite: trixie, packages: [aa, bb]";

    #[test]
    fn added_packages_start_from_the_parents_base() {
        let three = stages(&[A, A, AB, "suite: trixie, packages: [aa, bb, cc]"]);
        assert_eq!(three.iter().map(Stage::step).collect::<Vec<_>>(), ["base:r0", "base:r2", "base:r3"]);
        assert_eq!(three[0], stages(&[A])[0]);
        assert_eq!(three[1].key, stages(&[A, AB])[1].key);
        // apt may choose other dependencies in one run than in two.
        assert_ne!(three[1].key, stages(&[AB])[0].key);
    }

    #[test]
    fn the_same_packages_share_the_base() {
        for same in ["suite: trixie, packages: [bb, aa]", "suite: trixie, packages: [aa, bb, 'cc [arm64]']"] {
            assert_eq!(stages(&[AB, same]), stages(&[AB]));
        }
    }

    #[test]
    fn any_other_change_starts_from_nothing() {
        for child in [
            "suite: bookworm, packages: [aa, bb]",
            "suite: trixie, packages: [aa=1, bb]",
            "suite: trixie, packages: [aa, bb/trixie-backports]",
            "suite: trixie, packages: [aa, bb], components: [main, contrib]",
            "suite: trixie, packages: [aa, bb], mirror: 'http://mirror.test/debian'",
            "suite: trixie, packages: [aa, bb], essential: false",
        ] {
            let keys = |bases| stages(bases).into_iter().map(|stage| stage.key).collect::<Vec<_>>();
            assert_eq!(keys(&[A, child]), keys(&[child]), "{child}");
        }
        assert_eq!(stages(&[A, "scratch", AB]).len(), 1);
        assert_eq!(stages(&[A, "scratch"]), []);
        let unpacked = [A, AB].map(|base| format!("{base}, essential: false"));
        assert_eq!(stages(&[&unpacked[0], &unpacked[1]]).len(), 1);
    }
}
