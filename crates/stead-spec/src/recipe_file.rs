//! Parses a recipe file, and merges it with the recipe that it extends. The caller reads the files.
//!
//! | keys | rule |
//! |---|---|
//! | `name`, `container.names` | never inherited |
//! | `kind` | inherited, and cannot change |
//! | `programs`, `overlays`, `images`, `kernel.dkms`, `kernel.initrd_modules`, `kernel.patches` | appended; `replace` discards the parent's `programs`, `overlays` or `images` |
//! | `base.debian.packages`, `files`, `onboot`, `services`, `disks` | appended; an entry replaces the parent's entry with the same name or path |
//! | `base.debian`, `container`, `container.environment`, `sysctl` | merged by key |
//! | all others | replaced |

use crate::{
    Recipe,
    oci::{ImageSource, OciBase},
    programs::{self, Programs},
    recipe::{
        Base, ContainerConfig, Debian, File, InheritedList, Kernel, OverlaySource, RecipeKind, SystemSpec,
        merge_by,
    },
};
use serde::{Deserialize, Deserializer, de::IgnoredAny};
use std::collections::BTreeMap;
use stead_core::{EngineKind, ImageName, KeyError, SpecError, UnusedKey, text};

/// The recipe that `extends` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parent<'a> {
    BuiltIn(&'a str),
    /// A path relative to the file that contains `extends`.
    Path(&'a str),
}

/// A recipe as written in one file. It is incomplete if it extends another recipe.
#[derive(Debug, Clone)]
pub struct RecipeFile<'a> {
    file: &'a str,
    yaml: &'a str,
    keys: Keys,
    /// The index of the last entry for each path in `files`.
    file_indexes: BTreeMap<String, usize>,
    system: SystemSpec,
}

/// The top-level keys. They are listed here because serde cannot combine `flatten` with `deny_unknown_fields`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    name: ImageName,
    extends: Option<String>,
    #[serde(default)]
    replace: Vec<InheritedList>,
    base: Option<PartialBase>,
    kind: Option<RecipeKind>,
    description: Option<String>,
    /// `Some(None)` for `kernel: null`, which removes the parent's kernel.
    #[serde(default, deserialize_with = "present")]
    kernel: Option<Option<Kernel>>,
    #[serde(default)]
    programs: Vec<Programs>,
    #[serde(default)]
    overlays: Vec<OverlaySource>,
    #[serde(default)]
    files: Vec<File>,
    #[serde(default)]
    images: Vec<ImageSource>,
    carries: Option<Vec<ImageName>>,
    container: Option<ContainerConfig>,
    #[serde(rename = "hostname")]
    _hostname: Option<IgnoredAny>,
    #[serde(rename = "sysctl")]
    _sysctl: Option<IgnoredAny>,
    #[serde(rename = "onboot")]
    _onboot: Option<IgnoredAny>,
    #[serde(rename = "services")]
    _services: Option<IgnoredAny>,
    #[serde(rename = "disks")]
    _disks: Option<IgnoredAny>,
    engine: Option<EngineKind>,
}

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(value: D) -> Result<Option<T>, D::Error> {
    T::deserialize(value).map(Some)
}

/// A [`Base`] that may leave keys to the parent.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum PartialBase {
    Debian(PartialDebian),
    Tar(String),
    Oci(OciBase),
    Scratch,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct PartialDebian {
    suite: Option<String>,
    #[serde(default)]
    packages: Vec<String>,
    mirror: Option<String>,
    snapshot: Option<String>,
    components: Option<Vec<String>>,
    essential: Option<bool>,
}

impl Recipe {
    /// Parses and validates a recipe that extends no other. Errors include the file name, line and key.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        RecipeFile::parse(file, yaml)?.resolve(None)
    }
}

impl<'a> RecipeFile<'a> {
    /// Parses a recipe file. [`RecipeFile::resolve`] validates it.
    pub fn parse(file: &'a str, yaml: &'a str) -> Result<Self, SpecError> {
        let mut keys: Keys = text::from_yaml(file, yaml)?;
        for mode in keys.files.iter_mut().filter_map(|file| file.mode.as_mut()) {
            // Accept the YAML 1.2 octal prefix.
            *mode = mode.strip_prefix("0o").unwrap_or(mode).to_owned();
        }
        let file_indexes = keys.files.iter().map(|file| file.path.clone()).zip(0..).collect();
        // Parse the system settings separately, because `flatten` would convert scalars to numbers and lose their
        // original text.
        Ok(Self { file, yaml, keys, file_indexes, system: text::from_yaml(file, yaml)? })
    }

    pub fn name(&self) -> &ImageName {
        &self.keys.name
    }

    /// Returns the recipe that this file extends. A value with a `/` or a file extension is a path.
    pub fn parent(&self) -> Option<Parent<'_>> {
        let value = self.keys.extends.as_deref()?;
        Some(if value.contains(['/', '.']) { Parent::Path(value) } else { Parent::BuiltIn(value) })
    }

    /// Returns an error that points to a key of this file.
    pub fn error(&self, key: &str, message: impl Into<String>) -> SpecError {
        SpecError::for_key(self.file, self.yaml, key, message)
    }

    /// Returns the complete, validated recipe. `parent` is the resolved recipe that [`RecipeFile::parent`] names. Paths
    /// are left as they are.
    pub fn resolve(&self, parent: Option<Recipe>) -> Result<Recipe, SpecError> {
        let recipe = match parent {
            Some(parent) => {
                self.merge(parent).map_err(|KeyError { key, reason }| self.error(&key, reason))?
            }
            None if self.keys.extends.is_some() => {
                return Err(self.error("extends", "expected a recipe that extends no other"));
            }
            None if !self.keys.replace.is_empty() => {
                return Err(self.error("replace", "`replace` is valid only with `extends`"));
            }
            // Parse the file again, so that the parser reports a missing key with its position.
            None => Recipe {
                files: self.keys.files.clone(),
                system: self.system.clone(),
                ..text::from_yaml(self.file, self.yaml)?
            },
        };
        recipe.check().map_err(|KeyError { key, reason }| {
            self.error(&self.local_key(&recipe, &key).unwrap_or_else(|| "extends".into()), reason)
        })?;
        let files = recipe.files.iter().map(|f| (programs::image_path("", &f.path), "\"files\"".to_owned()));
        programs::check_all(&recipe.programs, &files.collect()).map_err(|(n, error)| {
            match n.checked_sub(recipe.programs.len() - self.keys.programs.len()) {
                Some(n) => self.programs_error(n, error),
                // The parent is valid, so its program can only conflict with one of this recipe's files.
                None => self.error("files", format!("a program of the parent conflicts: {}", error.reason)),
            }
        })?;
        Ok(recipe)
    }

    /// Returns the keys that have no effect in `resolved`, leaving out list entries that this file does not contain.
    pub fn unused_keys(&self, resolved: &Recipe) -> Vec<UnusedKey> {
        let local =
            |unused: UnusedKey| Some(UnusedKey { key: self.local_key(resolved, &unused.key)?, ..unused });
        resolved.unused_keys().into_iter().filter_map(local).collect()
    }

    fn merge(&self, mut parent: Recipe) -> Result<Recipe, KeyError> {
        let keys = self.keys.clone();
        if keys.kind.is_some_and(|kind| kind != parent.kind) {
            return Err(KeyError::new(
                "kind",
                "a recipe must have the same kind as the recipe that it extends",
            ));
        }
        for list in &keys.replace {
            match list {
                InheritedList::Programs => parent.programs.clear(),
                InheritedList::Overlays => parent.overlays.clear(),
                InheritedList::Images => parent.images.clear(),
            }
        }
        // Merging would hide a service that is defined twice.
        self.system.check_partial()?;
        let mut system = parent.system.merged(&self.system);
        system.engine = keys.engine.unwrap_or(system.engine);
        let mut files = parent.files;
        merge_by(&mut files, &keys.files, |file| programs::image_path("", &file.path));
        Ok(Recipe {
            name: keys.name,
            extends: None,
            replace: Vec::new(),
            kind: parent.kind,
            description: keys.description.or(parent.description),
            base: merge_base(parent.base, keys.base)?,
            kernel: match keys.kernel {
                None => parent.kernel,
                Some(kernel) => kernel.map(|kernel| merge_kernel(parent.kernel, kernel)),
            },
            programs: [parent.programs, keys.programs].concat(),
            overlays: [parent.overlays, keys.overlays].concat(),
            files,
            images: [parent.images, keys.images].concat(),
            carries: keys.carries.unwrap_or(parent.carries),
            container: match parent.container {
                Some(parent) => Some(merge_container(parent, keys.container.unwrap_or_default())),
                None => keys.container,
            },
            system,
        })
    }

    /// Converts a key of the resolved recipe, such as `services[3].after`, to the key in this file. Returns `None` for
    /// a list entry that comes from the parent.
    fn local_key(&self, resolved: &Recipe, key: &str) -> Option<String> {
        let indexed = || {
            let (list, rest) = key.split_once('[')?;
            let (index, rest) = rest.split_once(']')?;
            Some((list, index.parse::<usize>().ok()?, rest))
        };
        let Some((list, index, rest)) = indexed().filter(|_| self.keys.extends.is_some()) else {
            return Some(key.to_owned());
        };
        let index = match list {
            "images" => index.checked_sub(resolved.images.len() - self.keys.images.len()),
            "files" => {
                let file = &resolved.files[index];
                self.file_indexes.get(&file.path).copied().filter(|own| self.keys.files[*own] == *file)
            }
            "services" => self.system.services.iter().position(|s| *s == resolved.system.services[index]),
            _ => Some(index),
        }?;
        Some(format!("{list}[{index}]{rest}"))
    }

    /// Builds an error for a key of the `n`th entry in `programs`, with that entry's line.
    fn programs_error(&self, n: usize, KeyError { key, reason }: KeyError) -> SpecError {
        #[derive(Deserialize)]
        struct Lines {
            programs: Vec<serde_saphyr::Spanned<IgnoredAny>>,
        }
        let key = if key.is_empty() { format!("programs[{n}]") } else { format!("programs[{n}].{key}") };
        let mut error = self.error("programs", reason);
        if let Some(source) =
            text::from_yaml::<Lines>(self.file, self.yaml).ok().and_then(|l| l.programs.into_iter().nth(n))
        {
            error.line = Some(source.referenced.line());
            error.column = Some(source.referenced.column());
        }
        error.key = Some(key);
        error
    }
}

fn merge_base(parent: Base, own: Option<PartialBase>) -> Result<Base, KeyError> {
    let own = match own {
        None => return Ok(parent),
        Some(PartialBase::Tar(path)) => return Ok(Base::Tar(path)),
        Some(PartialBase::Oci(image)) => return Ok(Base::Oci(image)),
        Some(PartialBase::Scratch) => return Ok(Base::Scratch),
        Some(PartialBase::Debian(own)) => own,
    };
    let mut parent = match (parent, &own.suite) {
        (Base::Debian(parent), _) => parent,
        (_, Some(suite)) => {
            Debian::archive(suite, None).map_err(|e| KeyError::new("base.debian.suite", e))?
        }
        (_, None) => {
            return Err(KeyError::new(
                "base.debian",
                "`suite` is required, because the parent has no Debian base",
            ));
        }
    };
    // `NAME/SUITE` and `NAME=VERSION` select a version of the package NAME.
    merge_by(&mut parent.packages, &own.packages, |p| {
        let (package, only) = crate::recipe::select::split_restriction(p);
        let name = package.split(['/', '=']).next().unwrap_or_default();
        only.map_or_else(|| name.to_owned(), |only| format!("{name} {only}"))
    });
    Ok(Base::Debian(Debian {
        suite: own.suite.unwrap_or(parent.suite),
        packages: parent.packages,
        mirror: own.mirror.or(parent.mirror),
        snapshot: own.snapshot.or(parent.snapshot),
        components: own.components.unwrap_or(parent.components),
        essential: own.essential.unwrap_or(parent.essential),
    }))
}

fn merge_kernel(parent: Option<Kernel>, own: Kernel) -> Kernel {
    let Some(parent) = parent else { return own };
    let mut initrd_modules = parent.initrd_modules.clone();
    merge_by(&mut initrd_modules, &own.initrd_modules, String::clone);
    let mut dkms = parent.dkms.clone();
    merge_by(&mut dkms, &own.dkms, String::clone);
    if own.package.is_some() {
        return Kernel { dkms, initrd_modules, ..own };
    }
    if own.path.is_some() || own.image.is_some() {
        return Kernel { initrd_modules, ..own };
    }
    let source = own.source.or(parent.source);
    let patches = [parent.patches, own.patches].concat();
    if own.build.is_some() {
        return Kernel { initrd_modules, source, patches, ..own };
    }
    let modules_path = own.modules_path.or(parent.modules_path);
    Kernel { dkms, initrd_modules, modules_path, source, patches, ..parent }
}

fn merge_container(parent: ContainerConfig, own: ContainerConfig) -> ContainerConfig {
    // As in a Dockerfile, a new entrypoint discards the arguments of the old one.
    let keeps_command = own.entrypoint.is_empty() && own.command.is_empty();
    ContainerConfig {
        names: own.names,
        command: if keeps_command { parent.command } else { own.command },
        entrypoint: if own.entrypoint.is_empty() { parent.entrypoint } else { own.entrypoint },
        environment: parent.environment.into_iter().chain(own.environment).collect(),
        user: own.user.or(parent.user),
        working_directory: own.working_directory.or(parent.working_directory),
        stop_signal: own.stop_signal.or(parent.stop_signal),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PARENT: &str = "name: p\ndescription: d\nengine: incus\nhostname: h\n\
        base: {debian: {suite: trixie, packages: [a, b], mirror: 'http://m'}}\n\
        kernel: {package: k, initrd_modules: [xfs]}\nprograms: [{path: one, name: one}]\noverlays: [o]\n\
        images: [{recipe: i.yaml}]\nfiles: [{path: /bin/a, contents: a}, {path: /b, source: b}]\n\
        sysctl: {vm.a: 1, vm.b: 2}\nservices: [{name: s, command: [s]}, {name: t, command: [t]}]\n";

    fn extend(parent: &str, keys: &str) -> Result<Recipe, String> {
        let yaml = format!("name: c\nextends: p\n{keys}");
        let parent = Recipe::from_yaml("p.yaml", parent).unwrap();
        RecipeFile::parse("c.yaml", &yaml)
            .and_then(|file| file.resolve(Some(parent)))
            .map_err(|e| e.to_string())
    }

    #[test]
    fn a_child_equals_the_recipe_written_in_full() {
        for (keys, old, new) in [
            ("", "", ""),
            ("description: e", "description: d", "description: e"),
            ("engine: none", "engine: incus\n", ""),
            ("base: {debian: {packages: [c, a/sid, b=1]}}", "[a, b]", "[a/sid, b=1, c]"),
            ("base: {debian: {suite: sid}}", "trixie", "sid"),
            ("base: {tar: t}", "debian: {suite: trixie, packages: [a, b], mirror: 'http://m'}", "tar: t"),
            ("kernel: null", "kernel: {package: k, initrd_modules: [xfs]}\n", ""),
            ("kernel: {build: full}", "package: k", "build: full"),
            ("kernel: {dkms: [zfs-dkms]}", "package: k", "package: k, dkms: [zfs-dkms]"),
            ("kernel: {initrd_modules: [nbd, xfs]}", "[xfs]", "[xfs, nbd]"),
            ("programs: [{path: two}]", "name: one}", "name: one}, {path: two}"),
            ("overlays: [q]", "[o]", "[o, q]"),
            ("images: [{recipe: j}]", "i.yaml}", "i.yaml}, {recipe: j}"),
            ("files: [{path: /usr/bin/a, symlink: z}]", "/bin/a, contents: a", "/usr/bin/a, symlink: z"),
            ("sysctl: {vm.b: 010, vm.c: 4}", "vm.b: 2", "vm.b: 010, vm.c: 4"),
            ("services: [{name: s, command: [x], after: [t]}]", "command: [s]", "command: [x], after: [t]"),
        ] {
            let full = PARENT.replacen("name: p", "name: c", 1).replacen(old, new, 1);
            assert_eq!(extend(PARENT, keys), Ok(Recipe::from_yaml("c.yaml", &full).unwrap()), "{keys}");
        }
    }

    #[test]
    fn a_container_inherits_everything_but_its_names() {
        let parent = "name: p\nkind: container\nbase: scratch\ncarries: [a]\n\
            container: {names: ['r.test/p:1'], entrypoint: [/e], command: [c], user: '1', environment: {A: a}}\n";
        let child = extend(parent, "carries: [b]\ncontainer: {environment: {B: b}}").unwrap();
        let config = child.container.unwrap();
        assert!(config.names.is_empty() && config.command == ["c"] && config.environment.len() == 2);
        assert_eq!((child.carries.len(), child.carries[0].as_str()), (1, "b"));
        let config = extend(parent, "container: {entrypoint: [/f]}").unwrap().container.unwrap();
        assert!(config.entrypoint == ["/f"] && config.command.is_empty() && config.user.is_some());
    }

    #[test]
    fn errors_point_into_the_child() {
        for (keys, expected) in [
            ("kind: instance", "c.yaml:3: a recipe must have the same kind"),
            ("base: {debian: {pakages: [a]}}", "c.yaml:3:17: unknown key \"pakages\""),
            ("services:\n- {name: u, command: [u],\n   after: [v]}", "c.yaml:5: services[0].after: "),
            (
                "services:\n- {name: s, command: [u]}\n- {name: s, command: [u]}",
                "c.yaml:5: services[1].name: ",
            ),
            ("images:\n- {recipe: a}\n- {}", "c.yaml:5: images[1]: "),
            (
                "programs:\n- {path: x, name: one}",
                "c.yaml:4:3: programs[0].name: /usr/local/bin/one is installed",
            ),
            (
                "files: [{path: /usr/local/bin/one, contents: x}]",
                "c.yaml:3: a program of the parent conflicts",
            ),
        ] {
            let error = extend(PARENT, keys).unwrap_err();
            assert!(error.starts_with(expected), "{keys}: {error}");
        }
        let error = extend("name: p\nbase: {tar: t}", "base: {debian: {packages: [a]}}").unwrap_err();
        assert!(error.contains("`suite` is required"), "{error}");
        assert!(Recipe::from_yaml("c", "name: c\nextends: p\nbase: {tar: t}").is_err());
        assert!(Recipe::from_yaml("c", "name: c\nbase: {debian: {}}").unwrap_err().message.contains("suite"));
    }

    #[test]
    fn the_schema_requires_a_base_only_without_a_parent() {
        let schema = serde_json::to_value(schemars::schema_for!(Recipe)).unwrap();
        assert_eq!(schema["required"], serde_json::json!(["name"]));
        assert_eq!(schema["else"]["required"], serde_json::json!(["base"]));
        assert!(
            schema["properties"]["extends"].is_object() && schema["$defs"]["Debian"]["required"].is_null()
        );
        for key in schema["properties"].as_object().unwrap().keys().filter(|key| *key != "name") {
            let error = RecipeFile::parse("c", &format!("name: c\n{key}: 1.5")).err();
            assert!(!error.is_some_and(|e| e.message.contains("unknown key")), "{key}");
        }
    }

    proptest! {
        #[test]
        fn the_last_version_of_each_package_is_installed(
            own in proptest::collection::vec("[a-d](=[12])?", 0..6),
        ) {
            let keys = format!("base: {{debian: {{packages: [{}]}}}}", own.join(", "));
            let Base::Debian(merged) = extend(PARENT, &keys).unwrap().base else { unreachable!() };
            let all = ["a", "b"].into_iter().chain(own.iter().map(String::as_str));
            let last: BTreeMap<_, _> = all.map(|package| (&package[..1], package)).collect();
            let mut packages = merged.packages;
            packages.sort();
            prop_assert_eq!(packages, last.into_values().collect::<Vec<_>>());
        }
    }
}
