//! Resolves a recipe into a build plan. `--dry-run` prints the plan, and `build` executes it.

pub(super) mod images;
pub(crate) mod request;
pub(super) mod stages;

use self::{
    request::{BuildRequest, Loaded, Merged, Unpacked},
    stages::Stage,
};
use crate::{
    build::{embedded::EmbeddedImages, files},
    debian,
    digest::Key,
    error::{ImageError, IoContext, Result},
    kernel,
    kernel::{KernelParts, build::KernelRequest},
    layer::LayerParts,
    overlay,
    overlay::Observed,
    programs,
    programs::ProgramParts,
    store::{Store, inputs::Inputs, steps::PlanStep, stored_name},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, Digest, ImageName};
use stead_spec::{
    Artifact, Manifest, Recipe,
    recipe::{Base, Debian, Kernel, OverlayOptions, RecipeKind},
};

/// The steps that a build would run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BuildPlan {
    pub name: ImageName,
    pub kind: RecipeKind,
    /// Hash of the parsed recipe and of all files that it references.
    pub recipe: Digest,
    /// The steps in order. All steps before the `files` step run concurrently.
    pub steps: Vec<PlanStep>,
    /// Warnings about recipe keys that have no effect, and about skipped optional files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl BuildPlan {
    /// Returns whether every step is cached.
    pub fn is_done(&self) -> bool {
        self.steps.iter().all(|s| s.cached)
    }
}

/// The cached result of the base step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BaseParts {
    /// The packed base. For a node image, this is a squashfs. For other kinds of image, it is a zstd-compressed tar
    /// that is later merged into the root filesystem.
    pub artifact: Artifact,
    /// Installed packages and their versions.
    pub packages: BTreeMap<String, String>,
    /// Sorted names of the [`crate::secrets::IDENTITIES`] that were removed.
    pub left_out: Vec<String>,
    /// Warnings about the base's contents.
    pub warnings: Vec<String>,
}

/// A recipe with all its inputs resolved and hashed.
#[derive(Debug)]
pub(crate) struct Job {
    pub recipe: Recipe,
    pub architecture: Architecture,
    /// The image's name in the store.
    pub name: ImageName,
    /// The base with its path as written, for cache keys.
    written_base: Base,
    /// Keeps the built-in files on disk until the build ends.
    unpacked: Option<Unpacked>,
    pub dir: PathBuf,
    pub stead_node: PathBuf,
    pub keeps_stead_node: bool,
    pub unified: bool,
    /// Whether to leave a container image's layers uncompressed. This is used for images that a node unpacks on first
    /// boot.
    pub uncompressed: bool,
    pub recipe_digest: Digest,
    pub base_key: Digest,
    /// The stages to which the Debian base adds packages, oldest first.
    pub parent_bases: Vec<Stage>,
    pub kernel_key: Option<Digest>,
    /// The image that provides the kernel, and the store that holds it.
    pub kernel_image: Option<(Store, Manifest)>,
    /// The kernel to build from source.
    pub kernel_build: Option<kernel::build::Job>,
    pub files_key: Digest,
    pub node_digest: Option<Digest>,
    pub programs: Vec<programs::Observed>,
    pub overlays: Vec<(OverlayOptions, Observed)>,
    pub images: Vec<images::Observed>,
    /// Node images to embed in a container image.
    pub embedded: EmbeddedImages,
    /// Warnings about unused keys and skipped files.
    pub warnings: Vec<String>,
}

impl Job {
    /// Reads the recipe and resolves all its inputs.
    pub fn observe(store: &Store, request: &BuildRequest) -> Result<Self> {
        Self::from_recipe(store, request, request.load(store)?)
    }

    /// Resolves all inputs of an already parsed recipe.
    pub fn from_recipe(store: &Store, request: &BuildRequest, loaded: Loaded) -> Result<Self> {
        let Loaded { merged: Merged { recipe, written, lineage, mut warnings }, path, unpacked } = loaded;
        let unified = request.unified && recipe.kind == RecipeKind::Instance;
        if request.unified && !unified {
            warnings.push("--unified has no effect: it applies only with `kind: instance`".to_owned());
        }
        let architecture = request.architecture;
        let name = stored_name(&recipe.name, architecture)?;
        let dir = path.parent().unwrap_or(Path::new("/")).to_owned();
        let node = recipe.kind == RecipeKind::Node;
        let shorten = |text: &str| unpacked.as_ref().map_or_else(|| text.to_owned(), |u| u.shorten(text));
        let mut inputs = Inputs::open(store, &shorten(&format!("recipe {}", path.display())));

        let mut parent_bases = stages::split(&lineage, recipe.kind, architecture);
        let base_key = match parent_bases.pop() {
            Some(own) => debian::archive(&own.debian).map(|_| own.key)?,
            None => imported_base_key(&recipe, architecture, &dir, &mut inputs)?,
        };
        let named = || request.kernels.as_ref().map_or_else(|| Ok(store.clone()), |dir| Store::open(dir));
        let kernel_image = match recipe.kernel.as_ref().and_then(|kernel| kernel.image.as_ref()) {
            Some(image) => {
                let from = named()?;
                let (_, manifest) = from.manifest_for(&stored_name(image, architecture)?, architecture)?;
                Some((from, manifest))
            }
            None => None,
        };
        let embedded = EmbeddedImages::observe(named()?, &recipe.carries, architecture)?;
        if architecture != Architecture::Amd64 && recipe.kernel.as_ref().is_some_and(|it| it.build.is_some())
        {
            let reason =
                format!("kernels are built only for amd64; for {architecture}, use \"package\" or \"path\"");
            return Err(ImageError::input("kernel.build", reason));
        }
        let kernel_build = kernel_build(store, &recipe, &dir)?;
        let kernel_key = match &recipe.kernel {
            Some(_) if node && kernel_build.is_some() => kernel_build.as_ref().map(kernel::build::Job::key),
            Some(kernel) if node => {
                let image = kernel_image.as_ref().map(|(_, manifest)| manifest);
                Some(kernel_key(kernel, image, &recipe, architecture, &dir, &mut inputs)?)
            }
            _ => None,
        };
        let mut files_key = Key::new("files-2");
        files_key.text(&json(&recipe.kind)).text(&json(&written.files)).text(&json(&recipe.system));
        if recipe.base == Base::Scratch {
            files_key.text("as named");
        }
        for (file, source) in files::sources(&recipe, &dir)? {
            check_not_for_build_host(&source, architecture)?;
            files_key.text(&file.path).text(inputs.file(&source)?.as_str());
        }
        let files_key = files_key.digest();
        let mut programs = recipe
            .programs
            .iter()
            .map(|source| programs::observe(source, recipe.base.debian(), architecture, &dir, &mut inputs))
            .collect::<Result<Vec<_>>>()?;
        if request.prebuilt.is_some() {
            programs.iter_mut().for_each(programs::Observed::use_mirror);
        }
        let mut images = recipe
            .images
            .iter()
            .map(|source| images::observe(store, source, architecture, &dir, &mut inputs))
            .collect::<Result<Vec<_>>>()?;
        programs.iter_mut().for_each(|step| step.description = shorten(&step.description));
        images.iter_mut().for_each(|step| step.description = shorten(&step.description));
        let node_digest =
            if node { Some(check_stead_node(&request.stead_node, architecture, &mut inputs)?) } else { None };
        inputs.save();

        let mut overlays = Vec::new();
        for source in &recipe.overlays {
            let options = source.options();
            let observed = overlay::observe(store, &options, architecture, &dir)?;
            overlays.push((options, observed));
        }
        let mut recipe_key = Key::new("recipe-1");
        recipe_key.text(&json(&written)).text(base_key.as_str()).text(files_key.as_str());
        recipe_key.text(kernel_key.as_ref().map_or("", Digest::as_str));
        for (_, observed) in &overlays {
            recipe_key.text(observed.inputs.as_str());
        }
        if !programs.is_empty() {
            recipe_key.text(programs::tree_key(&recipe.programs, &programs).as_str());
        }
        for image in &images {
            recipe_key.text(image.inputs.as_str());
        }
        for digest in embedded.digests() {
            recipe_key.text(digest.as_str());
        }
        warnings.extend(files::missing_optional(&recipe, &dir)?);
        Ok(Self {
            warnings,
            recipe,
            architecture,
            name,
            written_base: written.base,
            unpacked,
            dir,
            stead_node: request.stead_node.clone(),
            keeps_stead_node: request.keeps_stead_node,
            unified,
            uncompressed: false,
            recipe_digest: recipe_key.digest(),
            base_key,
            parent_bases,
            kernel_key,
            kernel_image,
            kernel_build,
            files_key,
            node_digest,
            programs,
            overlays,
            images,
            embedded,
        })
    }

    /// Returns the cache key of the files layer, or `None` if the base has not been built yet. The layer depends on the
    /// base because it holds boot steps that regenerate the host identities, such as keys, that were removed from the
    /// base.
    pub fn files_layer_key(&self, base: Option<&BaseParts>) -> Option<Digest> {
        if !matches!(self.recipe.base, Base::Debian(_)) {
            return Some(self.files_key.clone());
        }
        let base = base?;
        let mut key = Key::new("files-layer-1");
        key.text(self.files_key.as_str()).text(&json(&base.left_out));
        // Hash the boot steps too, since they can change between Stead releases.
        key.text(&json(&crate::secrets::with_steps(&self.recipe, &base.left_out).system.onboot));
        Some(key.digest())
    }

    /// Returns the bases that the build runs mmdebstrap for: this image's and those of its container images.
    pub fn bootstraps(&self, store: &Store, refresh: bool) -> Vec<&Debian> {
        let mut bases = Vec::new();
        if let Base::Debian(debian) = &self.recipe.base
            && (refresh || store.cached::<BaseParts>(&self.base_key).is_none())
        {
            bases.push(debian);
        }
        for image in &self.images {
            if let images::Origin::Recipe(job) = &image.origin {
                bases.extend(job.bootstraps(store, refresh));
            }
        }
        bases
    }

    /// Returns the cache keys of the base and of its stages. Keeping the stages makes the next change of packages fast.
    pub fn base_keys(&self) -> Vec<Digest> {
        let stages = self.parent_bases.iter().map(|stage| stage.key.clone());
        stages.chain([self.base_key.clone()]).collect()
    }

    /// Returns the cache key of the programs layer, or `None` if the recipe has no programs.
    pub fn programs_key(&self) -> Option<Digest> {
        (!self.programs.is_empty()).then(|| programs::tree_key(&self.recipe.programs, &self.programs))
    }

    /// Returns the cache key of the initrd, or `None` if there is no kernel or it has not been built yet.
    pub fn initrd_key(&self, kernel: Option<&KernelParts>) -> Option<Digest> {
        let node = self.node_digest.as_ref()?;
        let recipe = self.recipe.kernel.as_ref()?;
        let kernel = kernel?;
        let mut key = Key::new("initrd-1");
        key.text(node.as_str()).text(&kernel.release).text(&json(&recipe.initrd_modules));
        key.text(kernel.modules.as_ref().map_or("", |m| m.digest.as_str()));
        key.text(&json(&(kernel::initrd::REQUIRED, kernel::initrd::OPTIONAL)));
        Some(key.digest())
    }

    /// Returns the cache key of an instance or container root filesystem, or `None` if the base has not been built yet.
    pub fn rootfs_key(&self, base: Option<&BaseParts>) -> Option<Digest> {
        let base = base?;
        let mut key = Key::new("rootfs-2");
        key.text(base.artifact.digest.as_str()).text(self.files_key.as_str());
        for (_, observed) in &self.overlays {
            key.text(observed.inputs.as_str());
        }
        if let Some(programs) = self.programs_key() {
            key.text(programs.as_str());
        }
        if self.recipe.kind == RecipeKind::Container {
            key.text(if self.uncompressed { "container-plain-1" } else { "container-1" });
            key.text(&json(&self.recipe.container));
            if !files::assumes_merged_usr(&self.recipe) {
                key.text("paths-as-written");
            }
            for digest in self.embedded.digests() {
                key.text(digest.as_str());
            }
        }
        for (entry, text) in crate::secrets::units(&base.left_out) {
            key.part(&entry.path).part(&text);
        }
        // The keys of amd64 images date from before there were other architectures.
        if self.architecture != Architecture::Amd64 {
            key.text(self.architecture.name());
        }
        key.number(u64::from(self.unified));
        key.text(self.recipe.name.as_str())
            .text(&json(&self.recipe.description))
            .text(&json(&self.written_base));
        Some(key.digest())
    }

    /// Returns the steps of this job and whether each is cached.
    pub fn plan(&self, store: &Store, refresh: bool) -> BuildPlan {
        let mut steps = Vec::new();
        let mut step = |name: &str, what: String, inputs: Option<Digest>, cached: bool, argv: Vec<String>| {
            steps.push(PlanStep { name: name.to_owned(), what, inputs, cached, argv });
        };
        let base: Option<BaseParts> = store.cached(&self.base_key).filter(|_| !refresh);
        let bootstrap = |debian: &Debian, parent: Option<&Stage>| {
            let tmp = store.dir().join("tmp");
            let mut run = debian::bootstrap(debian, self.architecture, &tmp);
            let mut what = format!(
                "bootstrap Debian {} with {} requested packages",
                debian.suite,
                debian.packages.len()
            );
            // Whether a parent's base can be extended is known only once it is built.
            let is_extensible = |parent: &&Stage| {
                let built: Option<BaseParts> = store.cached(&parent.key);
                built.is_none_or(|built| crate::secrets::allow_more_packages(&built.left_out))
            };
            if let Some(parent) = parent.filter(is_extensible) {
                run = run.map(|run| debian::parent::unpack_first(run, self.recipe.kind, &tmp));
                what = format!("{what}, starting from the base of {}", parent.recipe);
            }
            (what, run.map(|run| run.argv()).unwrap_or_default())
        };
        // A cached base needs none of its stages, and a cached stage none of the earlier ones.
        let is_cached = |key: &Digest| !refresh && store.cached::<BaseParts>(key).is_some();
        let first = self.parent_bases.iter().rposition(|stage| is_cached(&stage.key)).unwrap_or(0);
        for (n, stage) in self.parent_bases.iter().enumerate().skip(first).filter(|_| base.is_none()) {
            let (what, argv) = bootstrap(&stage.debian, self.parent_bases[..n].last());
            step(&stage.step(), what, Some(stage.key.clone()), is_cached(&stage.key), argv);
        }
        let (what, argv) = match &self.recipe.base {
            Base::Debian(d) => bootstrap(d, self.parent_bases.last()),
            Base::Tar(path) => (format!("import the root filesystem {path}"), Vec::new()),
            Base::Scratch => ("start from an empty filesystem".to_owned(), Vec::new()),
            Base::Oci(oci) => {
                let which = oci.reference.as_ref().map_or(String::new(), |r| format!("{r} "));
                (format!("import the OCI image {which}from {}", oci.path), Vec::new())
            }
        };
        step("base", what, Some(self.base_key.clone()), base.is_some(), argv);
        let mut kernel: Option<KernelParts> = None;
        if let (Some(key), Some(spec)) = (&self.kernel_key, &self.recipe.kernel) {
            kernel = store.cached(key).filter(|_| !refresh);
            let what = match (&spec.package, &spec.image, &spec.path) {
                _ if spec.build.is_some() => {
                    let named = self.kernel_build.as_ref().map_or("", |build| &build.label);
                    let origin = self.kernel_build.as_ref().map(kernel::build::Job::origin);
                    format!("build the kernel {named} from {}", origin.unwrap_or_default())
                }
                (Some(package), ..) if !spec.dkms.is_empty() => {
                    format!("extract the kernel from {package}, and compile {}", spec.dkms.join(", "))
                }
                (Some(package), ..) => format!("extract the kernel and modules from {package}"),
                (_, Some(image), _) => format!("use the kernel and modules of image {image}"),
                (.., path) => format!("use the kernel {}", path.as_deref().unwrap_or_default()),
            };
            step("kernel", what, Some(key.clone()), kernel.is_some(), Vec::new());
        }
        for p in &self.programs {
            let cached = store.cached::<ProgramParts>(&p.inputs).is_some();
            step(&p.step, p.description.clone(), Some(p.inputs.clone()), cached, p.argv.clone());
        }
        if let Some(key) = self.programs_key().filter(|_| self.recipe.kind == RecipeKind::Node) {
            let cached = store.cached::<LayerParts>(&key).is_some();
            step("programs", "pack the programs".into(), Some(key), cached, Vec::new());
        }
        for image in &self.images {
            let cached = image.cached(store).is_some();
            step(&image.step, image.description.clone(), Some(image.inputs.clone()), cached, Vec::new());
        }
        if !self.images.is_empty() {
            let built: Option<Vec<_>> = self.images.iter().map(|image| image.cached(store)).collect();
            let key = built.map(|built| images::layer_key("", &built));
            let cached = key.as_ref().is_some_and(|k| store.cached::<LayerParts>(k).is_some());
            step(images::LAYER, "pack the container images".into(), key, cached, Vec::new());
        }
        for (_, o) in &self.overlays {
            let what = match o.kind {
                overlay::OverlayKind::Directory => "pack the directory",
                overlay::OverlayKind::Tar => "repack the tar",
                overlay::OverlayKind::Script => "run ./tar and pack the output of",
            };
            let cached = if self.recipe.kind == RecipeKind::Node {
                store.cached::<LayerParts>(&o.inputs).is_some()
            } else {
                // The overlay is part of the rootfs step, which reports whether it is cached.
                true
            };
            let name = format!("overlay:{}", o.name);
            let what = format!("{what} {}", o.path.display());
            let what = self.unpacked.as_ref().map_or_else(|| what.clone(), |u| u.shorten(&what));
            step(&name, what, Some(o.inputs.clone()), cached, Vec::new());
        }
        if self.recipe.kind == RecipeKind::Container {
            let key = self.rootfs_key(base.as_ref());
            let cached = key
                .as_ref()
                .is_some_and(|k| store.cached::<crate::build::container::ContainerParts>(k).is_some());
            let mut what = "merge the base, files and overlays, and pack an OCI layout".to_owned();
            if !self.recipe.carries.is_empty() {
                let embedded: Vec<&str> = self.recipe.carries.iter().map(ImageName::as_str).collect();
                what.push_str(&format!(" with {}", embedded.join(" and ")));
            }
            step("rootfs", what, key, cached, Vec::new());
        } else if self.recipe.kind == RecipeKind::Instance {
            let key = self.rootfs_key(base.as_ref());
            let cached = key
                .as_ref()
                .is_some_and(|k| store.cached::<crate::build::instance::InstanceParts>(k).is_some());
            let what =
                "merge the base, files and overlays, and pack the root filesystem and metadata".to_owned();
            step("rootfs", what, key, cached, Vec::new());
        } else {
            let key = self.files_layer_key(base.as_ref());
            let cached = key.as_ref().is_some_and(|k| store.cached::<LayerParts>(k).is_some());
            let what = format!("pack the system spec and {} files", self.recipe.files.len());
            step("files", what, key, cached, Vec::new());
            if let Some(node) = &self.node_digest {
                let cached = store.blob(node).exists();
                step(
                    "stead-node",
                    self.stead_node.display().to_string(),
                    Some(node.clone()),
                    cached,
                    Vec::new(),
                );
            }
            if self.recipe.kernel.is_some() {
                let key = self.initrd_key(kernel.as_ref());
                let cached = key.as_ref().is_some_and(|k| store.cached::<Artifact>(k).is_some());
                step("initrd", "pack stead-node and modules".into(), key, cached, Vec::new());
            }
        }
        BuildPlan {
            name: self.name.clone(),
            kind: self.recipe.kind,
            recipe: self.recipe_digest.clone(),
            steps,
            warnings: self.warnings.clone(),
        }
    }
}

/// Returns the steps that building a recipe would run.
///
/// # Errors
/// Fails if the recipe or one of its inputs is missing or invalid.
pub fn plan(store: &Store, request: &BuildRequest) -> Result<BuildPlan> {
    let job = Job::observe(store, request)?;
    Ok(job.plan(store, request.refresh))
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("plain data")
}

fn base_key_prefix(kind: RecipeKind, architecture: Architecture) -> Key {
    let mut key = Key::new("base-3");
    // Nodes and instances store their base in different formats.
    key.text(&json(&kind)).text(architecture.name());
    key
}

/// Returns the cache key of a base that has no [`Stage`].
fn imported_base_key(
    recipe: &Recipe,
    architecture: Architecture,
    dir: &Path,
    inputs: &mut Inputs,
) -> Result<Digest> {
    let mut key = base_key_prefix(recipe.kind, architecture);
    match &recipe.base {
        Base::Debian(_) => unreachable!("a Debian base has at least one stage"),
        Base::Scratch => {
            key.text("scratch");
        }
        Base::Tar(path) => {
            let path = existing(dir, path, "base.tar")?;
            key.text("tar").text(inputs.file(&path)?.as_str());
        }
        Base::Oci(oci) => {
            let path = existing(dir, &oci.path, "base.oci")?;
            key.text("oci-2").text(inputs.file(&crate::oci::key_file(&path)?)?.as_str());
            key.text(oci.reference.as_deref().unwrap_or_default());
        }
    }
    Ok(key.digest())
}

/// Returns the kernel build job, if the recipe builds its kernel from source.
fn kernel_build(store: &Store, recipe: &Recipe, dir: &Path) -> Result<Option<kernel::build::Job>> {
    let Some(parts) = recipe.kernel.as_ref().and_then(|kernel| kernel.build.as_ref()) else {
        return Ok(None);
    };
    kernel::build::Job::observe(
        store,
        &KernelRequest {
            fragments: parts.0.clone(),
            dir: dir.to_owned(),
            source: kernel::build::SourceRequest::from_recipe(recipe)?,
            patches: recipe.kernel.iter().flat_map(|kernel| kernel.patches.clone()).collect(),
            refresh: false,
            jobs: None,
        },
    )
    .map(Some)
}

fn kernel_key(
    kernel: &Kernel,
    image: Option<&Manifest>,
    recipe: &Recipe,
    architecture: Architecture,
    dir: &Path,
    inputs: &mut Inputs,
) -> Result<Digest> {
    let mut key = Key::new("kernel-1");
    key.text(architecture.name());
    if let Some(image) = image {
        for blob in KernelParts::from_manifest(image)?.blobs() {
            key.text(blob.as_str());
        }
    }
    if let Some(package) = &kernel.package {
        let Base::Debian(debian) = &recipe.base else {
            let reason = "requires a Debian base, because the package is downloaded from the base's suite; otherwise set \"path\"";
            return Err(ImageError::input("kernel.package", reason));
        };
        let valid = |b: u8| b.is_ascii_alphanumeric() || b"+-.~".contains(&b);
        let dkms = kernel.dkms.iter().map(|name| ("kernel.dkms", name));
        for (key, name) in dkms.chain([("kernel.package", package)]) {
            if name.is_empty() || name.starts_with('-') || !name.bytes().all(valid) {
                return Err(ImageError::input(key, format!("{name:?} is not a valid package name")));
            }
        }
        let from = (&debian.suite, &debian.mirror, &debian.snapshot, &debian.components);
        key.text("package").text(package).text(&json(&from));
        for name in &kernel.dkms {
            key.text("dkms").text(name);
        }
    }
    if let Some(path) = &kernel.path {
        key.text("path").text(inputs.file(&existing(dir, path, "kernel.path")?)?.as_str());
        if let Some(modules) = &kernel.modules_path {
            let modules = existing(dir, modules, "kernel.modules_path")?.join("lib/modules");
            key.text(inputs.tree(&modules, false)?.as_str());
        }
    }
    Ok(key.digest())
}

/// Resolves a path from the recipe and checks that it exists. `key` names the recipe key in the error.
pub(crate) fn existing(dir: &Path, path: &str, key: &str) -> Result<PathBuf> {
    let full = dir.join(path);
    if full.exists() {
        return Ok(full);
    }
    Err(ImageError::input(key, format!("{} does not exist", full.display())))
}

/// In a build for another architecture, refuses a file that is a program for this host.
fn check_not_for_build_host(path: &Path, expected: Architecture) -> Result<()> {
    const ELF_HEADER_BYTES: u64 = 64;
    if expected == Architecture::HOST {
        return Ok(());
    }
    let mut header = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(ELF_HEADER_BYTES).read_to_end(&mut header))
        .at("read", path)?;
    match programs::elf::identify(&header) {
        programs::elf::Executable::Elf { architecture: Some(Architecture::HOST), .. } => {
            let path = fs::canonicalize(path).at("resolve", path)?;
            let reason = format!("built for {}, but the image is for {expected}", Architecture::HOST);
            Err(ImageError::input(path.display().to_string(), reason))
        }
        _ => Ok(()),
    }
}

/// Checks that stead-node is an ELF executable for the image's architecture, and is static, since it runs without shared
/// libraries. Returns its digest.
pub(crate) fn check_stead_node(path: &Path, expected: Architecture, inputs: &mut Inputs) -> Result<Digest> {
    let shown = path.display().to_string();
    if !path.is_file() {
        return Err(ImageError::input(shown, "the static stead-node binary for the image was not found"));
    }
    let digest = inputs.file(path)?;
    let bytes = fs::read(path).at("read", path)?;
    let programs::elf::Executable::Elf { architecture, interpreter: None } = programs::elf::identify(&bytes)
    else {
        return Err(ImageError::input(shown, "not a statically linked executable"));
    };
    if architecture != Some(expected) {
        let found = architecture.map_or("another architecture", Architecture::name);
        return Err(ImageError::NodeArchitecture { path: path.to_owned(), found, expected });
    }
    if programs::elf::is_truncated(&bytes) {
        return Err(ImageError::input(shown, "the file is truncated"));
    }
    Ok(digest)
}
