//! Build requests, and reading a request's recipe together with the recipes that it extends.

use crate::{
    build::engine,
    builtin,
    error::{ImageError, IoContext, Result},
    kubernetes::prebuilt::Prebuilt,
    store::{Scratch, Store},
};
use std::{
    env, fs, io,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, Home, ImageName, KeyError, text::MAX_TEXT_BYTES};
use stead_files::input;
use stead_spec::{Parent, Recipe, RecipeFile, recipe::Base};

/// The maximum number of ancestors of a recipe.
const MAX_ANCESTORS: usize = 16;

/// A request to build an image.
#[derive(Debug, Clone, PartialEq)]
pub struct BuildRequest {
    /// Path of the recipe. Relative paths in the recipe start from its directory.
    pub recipe_path: PathBuf,
    /// The recipe's text, if the caller has already read it (for example from stdin). `recipe_path` is then not opened.
    pub recipe_text: Option<String>,
    /// The built-in recipe to build. `recipe_path` and `recipe_text` are then ignored.
    pub builtin: Option<String>,
    /// The architecture to build for. Defaults to the host's.
    pub architecture: Architecture,
    /// Path of the static `stead-node` binary for node images.
    pub stead_node: PathBuf,
    /// Whether nodes boot with that binary, and not with that of the release that starts them.
    pub keeps_stead_node: bool,
    /// Path of the `stead` binary for the built-in pod images. Defaults to the running executable.
    pub stead: Option<PathBuf>,
    /// Whether to rebuild the base and the kernel even if they are cached, to pick up newer packages.
    pub refresh: bool,
    /// Whether to also write a unified tarball for an instance image.
    pub unified: bool,
    /// The store in which to look up images that the recipe references. Defaults to the store that receives the built
    /// image.
    pub kernels: Option<PathBuf>,
    /// Downloads that replace what a built-in Kubernetes recipe compiles.
    pub prebuilt: Option<Prebuilt>,
}

impl BuildRequest {
    /// Creates a request with default options.
    pub fn new(recipe_path: impl Into<PathBuf>, stead_node: impl Into<PathBuf>) -> Self {
        Self {
            recipe_path: recipe_path.into(),
            recipe_text: None,
            builtin: None,
            architecture: Architecture::HOST,
            stead_node: stead_node.into(),
            keeps_stead_node: false,
            stead: None,
            refresh: false,
            unified: false,
            kernels: None,
            prebuilt: None,
        }
    }

    /// Creates a request for one of [`builtin::names`], with default options.
    pub fn builtin(name: &str, stead_node: impl Into<PathBuf>) -> Self {
        Self { builtin: Some(name.to_owned()), ..Self::new(name, stead_node) }
    }

    /// Reads and validates the recipe and its ancestors.
    pub(crate) fn load(&self, store: &Store) -> Result<Loaded> {
        let mut loader = Loader { store, request: self, unpacked: None, chain: Vec::new() };
        let (path, text) = match &self.builtin {
            Some(name) if builtin::contains(name) => (loader.builtin(name)?, None),
            Some(name) => return Err(ImageError::input(name, no_builtin())),
            None => (self.recipe_path.clone(), self.recipe_text.clone()),
        };
        let (name, text) = match text {
            Some(text) => ("-".to_owned(), text),
            None => {
                let name = path.display().to_string();
                let text = read(&path).map_err(|e| match e.kind() {
                    io::ErrorKind::NotFound => ImageError::input(&name, "recipe not found"),
                    _ => ImageError::input(format!("cannot read recipe {name}"), e.to_string()),
                })?;
                (name, text)
            }
        };
        let path = std::path::absolute(&path).at("resolve", &path)?;
        let file = RecipeFile::parse(&name, &text).map_err(ImageError::Recipe)?;
        let mut merged = loader.resolve(&file, &path)?;
        for recipe in [&mut merged.recipe, &mut merged.written] {
            let invalid = |KeyError { key, reason }| ImageError::Recipe(file.error(&key, reason));
            recipe.select(self.architecture).map_err(invalid)?;
            self.prebuilt.iter().for_each(|prebuilt| prebuilt.apply(recipe));
        }
        engine::check_recipe(&merged.recipe)
            .map_err(|reason| ImageError::Recipe(file.error("engine", reason)))?;
        Ok(Loaded { merged, path, unpacked: loader.unpacked })
    }
}

/// A recipe that has been merged with its ancestors.
pub(crate) struct Merged {
    /// The recipe to build. Inherited paths are absolute.
    pub recipe: Recipe,
    /// The recipe with inherited paths as written. Cache keys use this form, so that they do not depend on where the
    /// ancestors are stored.
    pub written: Recipe,
    /// The names and bases of the ancestors and then of the recipe, before an architecture is selected.
    pub lineage: Vec<(ImageName, Base)>,
    /// Warnings about keys that have no effect.
    pub warnings: Vec<String>,
}

/// The recipe of a request.
pub(crate) struct Loaded {
    pub merged: Merged,
    /// The absolute path of the recipe.
    pub path: PathBuf,
    /// The built-in files, if the recipe uses them.
    pub unpacked: Option<Unpacked>,
}

/// A temporary copy of the built-in files.
#[derive(Debug)]
pub(crate) struct Unpacked {
    dir: PathBuf,
    _scratch: Scratch,
}

impl Unpacked {
    /// Removes the temporary directory from the paths in `text`.
    pub fn shorten(&self, text: &str) -> String {
        text.replace(&format!("{}/", self.dir.display()), "")
    }
}

struct Loader<'a> {
    store: &'a Store,
    request: &'a BuildRequest,
    unpacked: Option<Unpacked>,
    /// The canonical paths of the recipes that are being resolved, child first.
    chain: Vec<PathBuf>,
}

impl Loader<'_> {
    /// Returns the path of a built-in recipe, unpacking the built-in files on first use.
    fn builtin(&mut self, name: &str) -> Result<PathBuf> {
        let unpacked = match self.unpacked.take() {
            Some(unpacked) => unpacked,
            None => {
                let scratch = self.store.scratch()?;
                let stead = self.request.stead.as_ref().map_or_else(env::current_exe, std::path::absolute);
                let dir = builtin::unpack(scratch.dir(), &stead.at("find", "the stead executable")?)
                    .at("unpack the built-in recipes into", scratch.dir())?;
                Unpacked { dir, _scratch: scratch }
            }
        };
        Ok(self.unpacked.insert(unpacked).dir.join(format!("{name}.yaml")))
    }

    fn resolve(&mut self, file: &RecipeFile<'_>, path: &Path) -> Result<Merged> {
        self.chain.push(canonical(path));
        // A directory that is literally named `~` takes precedence.
        let home = env::var_os("HOME").filter(|home| !home.is_empty() && !path.with_file_name("~").exists());
        let home = home.as_deref().map(|home| Home(Path::new(home)));
        let resolve = |parent| {
            let mut recipe = file.resolve(parent).map_err(ImageError::Recipe)?;
            home.into_iter().for_each(|home| recipe.expand_home(home));
            Ok::<_, ImageError>(recipe)
        };
        let (recipe, written, mut lineage, mut warnings) = match self.parent(file, path, home)? {
            Some(parent) => (
                resolve(Some(parent.recipe))?,
                resolve(Some(parent.written))?,
                parent.lineage,
                parent.warnings,
            ),
            None => {
                let recipe = resolve(None)?;
                (recipe.clone(), recipe, Vec::new(), Vec::new())
            }
        };
        warnings.extend(file.unused_keys(&recipe).iter().map(ToString::to_string));
        lineage.push((recipe.name.clone(), recipe.base.clone()));
        Ok(Merged { recipe, written, lineage, warnings })
    }

    /// Reads the recipe that `file` extends, and makes its paths absolute.
    fn parent(
        &mut self,
        file: &RecipeFile<'_>,
        path: &Path,
        home: Option<Home<'_>>,
    ) -> Result<Option<Merged>> {
        let refuse = |reason: String| ImageError::Recipe(file.error("extends", reason));
        let directory = |path: &Path| path.parent().unwrap_or(Path::new("/")).to_owned();
        let path = match file.parent() {
            None => return Ok(None),
            Some(Parent::BuiltIn(name)) if builtin::contains(name) => self.builtin(name)?,
            Some(Parent::BuiltIn(name)) => {
                return Err(refuse(format!("{name:?} is {}; write a path as ./{name}", no_builtin())));
            }
            Some(Parent::Path(written)) => {
                let mut written = PathBuf::from(written);
                home.into_iter().for_each(|home| home.expand(&mut written));
                directory(path).join(written)
            }
        };
        if let Some(first) = self.chain.iter().position(|child| *child == canonical(&path)) {
            let cycle = self.chain[first..].iter().chain([&self.chain[first]]);
            let cycle: Vec<_> = cycle.map(|path| path.display().to_string()).collect();
            return Err(refuse(format!("the recipes form a cycle: {}", cycle.join(" -> "))));
        }
        if self.chain.len() > MAX_ANCESTORS {
            return Err(refuse(format!("the chain of parents exceeds the limit of {MAX_ANCESTORS}")));
        }
        let name = path.display().to_string();
        let text = read(&path).map_err(|e| refuse(format!("cannot read {name}: {e}")))?;
        let mut parent =
            self.resolve(&RecipeFile::parse(&name, &text).map_err(ImageError::Recipe)?, &path)?;
        for inherited in parent.recipe.host_paths() {
            *inherited = directory(&path).join(&*inherited).to_string_lossy().into_owned();
        }
        parent.warnings.iter_mut().for_each(|warning| *warning = format!("{name}: {warning}"));
        Ok(Some(parent))
    }
}

fn read(path: &Path) -> io::Result<String> {
    input::read_text(path, MAX_TEXT_BYTES as u64)
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

fn no_builtin() -> String {
    format!("not a built-in recipe ({})", builtin::names().collect::<Vec<_>>().join(", "))
}

/// Returns a built-in recipe, merged with its ancestors. Its paths are relative to the directory of built-in files.
pub fn builtin_recipe(name: &str) -> Option<Recipe> {
    let file = RecipeFile::parse(name, builtin::text(name)?).ok()?;
    let parent = match file.parent() {
        Some(Parent::BuiltIn(parent) | Parent::Path(parent)) => {
            Some(builtin_recipe(parent.trim_end_matches(".yaml"))?)
        }
        None => None,
    };
    file.resolve(parent).ok()
}
