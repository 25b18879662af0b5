//! Runs an image build. Each step is taken from the cache or executed, and the manifest is published last.

mod base;
mod container;
pub mod container_node;
mod embedded;
mod engine;
mod files;
pub mod images;
mod instance;
pub(crate) mod plan;
mod preload;
pub(crate) mod sharing;

use crate::{
    archive::{
        merge::{Merged, Source},
        tarball::TarPolicy,
    },
    build::{
        container::ContainerParts,
        instance::InstanceParts,
        plan::{
            BaseParts, Job, existing,
            request::{BuildRequest, builtin_recipe},
        },
    },
    debian::{emulation, rootless},
    error::{ImageError, IoContext, Result},
    kernel,
    kernel::{KernelParts, initrd},
    layer,
    layer::LayerParts,
    overlay, programs,
    programs::ProgramParts,
    secrets,
    store::{
        Scratch, Store,
        inputs::Inputs,
        space, steps,
        steps::{Progress, StepReport, Steps},
        stored_name,
    },
};
use serde::Serialize;
use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::Instant,
};
use stead_core::{Architecture, Bytes, Digest, Failure, ImageName};
use stead_spec::{
    Artifact, Manifest, Recipe,
    manifest::{Boot, FlatArtifact, Layer},
    recipe::{self, Base, RecipeKind},
};

/// Nice value for the steps that run concurrently with the base step.
const BACKGROUND_NICE: i32 = 10;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct BuildOutcome {
    /// The name in the store. It has a suffix if the image is for another architecture.
    pub name: ImageName,
    /// Digest of the manifest.
    pub digest: Digest,
    pub manifest: Manifest,
    /// Whether the store already had this image.
    pub reused: bool,
    /// Warnings about the image's contents.
    pub warnings: Vec<String>,
    pub steps: Vec<StepReport>,
    /// Total build time in milliseconds.
    pub ms: u64,
}

/// Builds a recipe into the store. Steps whose inputs have not changed are skipped.
///
/// A built-in image that the recipe carries is built first if the store lacks it.
///
/// Builds of the same image are serialized; different images can be built concurrently. A build that fails or is killed
/// leaves only completed steps in the store.
pub fn build(
    store: &Store,
    request: &BuildRequest,
    progress: &mut dyn FnMut(Progress),
) -> Result<BuildOutcome> {
    let started = Instant::now();
    let _shared = store.lock_shared()?;
    let loaded = request.load(store)?;
    for name in loaded.merged.recipe.carries.iter().filter(|_| request.kernels.is_none()) {
        // Only node images can be carried, and they carry nothing themselves.
        let is_node = |recipe: Recipe| recipe.kind == RecipeKind::Node;
        if builtin_recipe(name.as_str()).is_some_and(is_node)
            && matches!(
                store.manifest(&stored_name(name, request.architecture)?),
                Err(ImageError::NoImage { .. })
            )
        {
            let carried = BuildRequest::builtin(name.as_str(), &request.stead_node);
            build(store, &BuildRequest { architecture: request.architecture, ..carried }, progress)?;
        }
    }
    let job = Job::from_recipe(store, request, loaded)?;
    let bootstraps = job.bootstraps(store, request.refresh);
    if rootless::is_needed() && !bootstraps.is_empty() {
        rootless::check()?;
    }
    // Without the essential packages, packages are only unpacked, and none of their scripts run.
    if job.architecture != Architecture::HOST && bootstraps.iter().any(|debian| debian.essential) {
        emulation::check(job.architecture, &store.scratch()?)?;
    }
    let _once = store.lock(&format!("image-{}", job.name))?;
    let (mut steps, mut warnings) = (Vec::new(), Vec::new());
    let mut record = |event| {
        match &event {
            Progress::Done(report) => steps.push(report.clone()),
            Progress::Warning { text } if warnings.contains(text) => return,
            Progress::Warning { text } => warnings.push(text.clone()),
            Progress::Started { .. } | Progress::Note { .. } => {}
        }
        progress(event);
    };
    let result = steps::run(store, request.refresh, &mut record, |steps| {
        steps.warn(&job.warnings);
        let run = Builder { store, steps, job: &job };
        match job.recipe.kind {
            RecipeKind::Node => run.node(),
            RecipeKind::Instance => run.instance(),
            RecipeKind::Container => run.container(),
        }
    });
    warnings.sort();
    let (manifest, keys) = result?;
    let before = store.manifest(&job.name).ok().map(|(digest, _)| digest);
    let digest = store.publish(&job.name, &manifest, &keys)?;
    if request.builtin.is_some() && sharing::carries_only_shared(store, &manifest) {
        store.share(&job.name)?;
    } else {
        sharing::share_if_builtin(store, &job.name)?;
    }
    Ok(BuildOutcome {
        name: job.name.clone(),
        reused: before.as_ref() == Some(&digest),
        digest,
        manifest,
        warnings,
        steps,
        ms: started.elapsed().as_millis() as u64,
    })
}

/// An image build in progress.
pub(crate) struct Builder<'a> {
    pub store: &'a Store,
    pub steps: Steps<'a>,
    pub job: &'a Job,
}

impl Builder<'_> {
    fn kernel(&self) -> Result<Option<KernelParts>> {
        let (Some(key), Some(spec)) = (&self.job.kernel_key, &self.job.recipe.kernel) else {
            return Ok(None);
        };
        if let Some(build) = &self.job.kernel_build {
            let make = |_: &Scratch| build.build(&self.steps.within("kernel"));
            let refresh = self.steps.refresh;
            return self.steps.step("kernel", &build.label, key, refresh, KernelParts::blobs, make).map(Some);
        }
        let image = spec.image.as_ref().map(ImageName::as_str);
        let what = spec.package.as_deref().or(spec.path.as_deref()).or(image).unwrap_or_default();
        if let Some((from, manifest)) = &self.job.kernel_image {
            let make = |scratch: &Scratch| kernel::from_image(self.store, scratch, from, manifest);
            return self
                .steps
                .step("kernel", what, key, self.steps.refresh, KernelParts::blobs, make)
                .map(Some);
        }
        let make = |scratch: &Scratch| match (&spec.package, &spec.path, &self.job.recipe.base) {
            (Some(package), _, Base::Debian(d)) => kernel::from_package(
                self.store,
                scratch,
                package,
                &spec.dkms,
                d,
                self.job.architecture,
                |text| self.steps.note("kernel", text),
            ),
            (_, Some(path), _) => {
                let modules = match &spec.modules_path {
                    Some(m) => Some(existing(&self.job.dir, m, "kernel.modules_path")?),
                    None => None,
                };
                let path = existing(&self.job.dir, path, "kernel.path")?;
                kernel::from_path(self.store, scratch, &path, modules.as_deref(), self.job.architecture)
            }
            _ => Err(ImageError::input("kernel", recipe::KERNEL_SOURCE_ERROR)),
        };
        self.steps.step("kernel", what, key, self.steps.refresh, KernelParts::blobs, make).map(Some)
    }

    /// Builds the programs of each source. The sources are built one at a time, because a single Go build already uses
    /// all CPUs.
    fn programs(&self) -> Result<Vec<ProgramParts>> {
        let sources = self.job.recipe.programs.iter().zip(&self.job.programs);
        sources
            .map(|(source, observed)| {
                let make = |scratch: &Scratch| {
                    let note = |text: &str| self.steps.note(&observed.step, text);
                    let parts = observed.build(self.store, scratch, self.steps.canceller, &note)?;
                    let mut again = Inputs::open(self.store, &format!("programs {}", observed.inputs));
                    if programs::observe(
                        source,
                        self.job.recipe.base.debian(),
                        self.job.architecture,
                        &self.job.dir,
                        &mut again,
                    )?
                    .inputs
                        != observed.inputs
                    {
                        return Err(ImageError::Io {
                            operation: "build",
                            path: self.job.dir.join(source.label()),
                            source: std::io::Error::other(
                                "the source changed during the build; run the build again",
                            ),
                        });
                    }
                    Ok(parts)
                };
                self.steps.step(
                    &observed.step,
                    &observed.description,
                    &observed.inputs,
                    false,
                    ProgramParts::blobs,
                    make,
                )
            })
            .collect()
    }

    fn programs_layer(&self, parts: &[ProgramParts]) -> Result<Option<(Artifact, Digest)>> {
        let Some(key) = self.job.programs_key() else { return Ok(None) };
        let packed =
            self.steps.step("programs", "all programs", &key, false, LayerParts::blobs, |scratch| {
                let sources = [programs::tree(self.store, &self.job.recipe.programs, parts)?];
                let merged = Merged::new(&sources)?;
                space::check(self.store.dir(), merged.summary().bytes)?;
                layer::pack(self.store, scratch, "programs", &merged, &sources)
            })?;
        self.steps.warn(&packed.warnings);
        Ok(Some((packed.artifact, key)))
    }

    fn overlays(&self) -> Result<Vec<Layer>> {
        // Overlays are built in parallel, since each thread mostly waits for mksquashfs.
        thread::scope(|scope| {
            let threads: Vec<_> = self
                .job
                .overlays
                .iter()
                .map(|(options, observed)| {
                    scope.spawn(move || {
                        let started = Instant::now();
                        let name = format!("overlay:{}", observed.name);
                        let built = overlay::build_layer_locked(
                            self.store,
                            options,
                            self.job.architecture,
                            &self.job.dir,
                        )?;
                        self.steps.warn(&built.warnings);
                        self.steps.done(&name, built.cached, started);
                        Ok(built.layer)
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|t| t.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    fn files_layer(&self, base: &BaseParts) -> Result<(Artifact, Digest)> {
        let key = self.job.files_layer_key(Some(base)).expect("the base has been built");
        let parts =
            self.steps.step("files", "the recipe's files", &key, false, LayerParts::blobs, |scratch| {
                let recipe = secrets::with_steps(&self.job.recipe, &base.left_out);
                let sources = [files::tree(&recipe, &self.job.dir)?];
                layer::pack(self.store, scratch, "files", &Merged::new(&sources)?, &sources)
            })?;
        self.steps.warn(&parts.warnings);
        Ok((parts.artifact, key))
    }

    fn stead_node(&self, digest: &Digest) -> Result<Artifact> {
        let started = Instant::now();
        let path = self.store.blob(digest);
        let cached = path.exists();
        let artifact = if cached {
            let size = fs::metadata(&path).at("stat", &path)?.len();
            Artifact { digest: digest.clone(), size: Bytes(size) }
        } else {
            let copy = self.store.copy_in(&self.job.stead_node, &self.store.scratch()?)?;
            if copy.digest != *digest {
                return Err(ImageError::Io {
                    operation: "copy",
                    path: self.job.stead_node.clone(),
                    source: std::io::Error::other("the file changed during the build; run the build again"),
                });
            }
            copy
        };
        // Make a cached blob executable too, in case an earlier build stored the blob and was interrupted before this
        // step.
        self.store.make_executable(&artifact.digest)?;
        self.steps.done("stead-node", cached, started);
        Ok(artifact)
    }

    fn initrd(&self, kernel: Option<&KernelParts>) -> Result<(Option<Artifact>, Option<Digest>)> {
        let (Some(key), Some(kernel)) = (self.job.initrd_key(kernel), kernel) else {
            return Ok((None, None));
        };
        let extra = self.job.recipe.kernel.as_ref().map_or(&[][..], |k| &k.initrd_modules);
        let initrd_blob =
            self.steps.step("initrd", "stead-node and modules", &key, false, one_blob, |scratch| {
                // Read the copy in the store, because the original may have been rebuilt since this build started.
                let path = self.store.blob(
                    self.job.node_digest.as_ref().expect("the initrd key includes the stead-node digest"),
                );
                let node = fs::read(&path).at("read", &path)?;
                let layer = kernel.modules.as_ref().map(|m| self.store.blob(&m.digest));
                let modules = layer.as_deref().map(|l: &Path| (l, kernel.release.as_str()));
                self.store.put(&initrd::build(scratch, &node, modules, extra)?)
            })?;
        Ok((Some(initrd_blob), Some(key)))
    }

    fn node(&self) -> Result<(Manifest, Vec<Digest>)> {
        let job = self.job;
        let node_digest = job.node_digest.as_ref().expect("node jobs always have a stead-node digest");
        // Run the quick steps first, so that their errors are reported before the slow bootstrap.
        Merged::new(&[files::tree(&job.recipe, &job.dir)?])?;
        let stead_node = self.stead_node(node_digest)?;
        let (base, kernel, overlays, parts) = thread::scope(|scope| {
            // Go and curl can run for many minutes. Cancel them when another step fails, so that the error is reported
            // promptly.
            let stop = |_: &ImageError| self.steps.canceller.cancel();
            // The base step is on the critical path, so the other steps and their child processes run at low priority.
            // On Linux the nice value is per thread.
            let lower_priority = || rustix::process::setpriority_process(None, BACKGROUND_NICE);
            let base = scope.spawn(move || self.base().inspect_err(stop));
            let kernel = scope.spawn(move || {
                let _ = lower_priority();
                self.kernel().inspect_err(stop)
            });
            let parts = scope.spawn(move || {
                let _ = lower_priority();
                let parts = self.programs()?;
                let layer = self.programs_layer(&parts)?;
                Ok::<_, ImageError>((parts, layer, images::build_all(&self.steps, &job.images)?))
            });
            let overlays = self.overlays().inspect_err(stop);
            let join = "a build thread panicked";
            (base.join().expect(join), kernel.join().expect(join), overlays, parts.join().expect(join))
        });
        // If both occurred, report an error in the recipe rather than a failure on the host.
        let overlays = overlays?;
        let (base, kernel) = match (base, kernel) {
            (Err(b), Err(k)) if k.is_bad_input() && !b.is_bad_input() => return Err(k),
            (base, kernel) => (base?, kernel?),
        };
        let (parts, programs, (images, image_keys)) = parts?;
        let (files, files_key) = self.files_layer(&base)?;
        let (initrd, initrd_key) = self.initrd(kernel.as_ref())?;

        let layer = |name: &str, artifact: &Artifact, inputs: &Digest| Layer {
            name: name.to_owned(),
            artifact: FlatArtifact { digest: artifact.digest.clone(), size: artifact.size },
            inputs: inputs.clone(),
        };
        let mut layers = vec![layer("base", &base.artifact, &job.base_key)];
        if let (Some(modules), Some(key)) =
            (kernel.as_ref().and_then(|k| k.modules.as_ref()), &job.kernel_key)
        {
            layers.push(layer(KernelParts::LAYER, modules, key));
        }
        layers.extend(programs.iter().map(|(artifact, key)| layer("programs", artifact, key)));
        if !images.is_empty() {
            layers.push(images::layer(&self.steps, "", &images)?);
        }
        layers.push(layer("files", &files, &files_key));
        layers.extend(overlays);
        let blobs: Vec<PathBuf> = layers.iter().map(|l| self.store.blob(&l.artifact.digest)).collect();
        self.steps.warn(&engine::check_layers(&job.recipe, &base.packages, &blobs)?);
        if !parts.is_empty() {
            let has = |path: &str| programs::in_layers(&blobs, path);
            self.steps.warn(&programs::missing_interpreters(&job.recipe.programs, &parts, has)?);
        }
        let mut packages = base.packages;
        packages.extend(kernel.as_ref().and_then(|k| k.package.clone()));
        packages.extend(job.programs.iter().flat_map(|p| p.modules.clone()));
        engine::record_version(self.store, &job.recipe, &blobs, &mut packages)?;
        let release = kernel.as_ref().map(|k| k.release.clone()).filter(|r| !r.is_empty());
        let manifest = Manifest {
            schema: 1,
            name: job.recipe.name.clone(),
            kind: RecipeKind::Node,
            architecture: self.job.architecture.to_string(),
            engine: self.job.recipe.system.engine,
            recipe: job.recipe_digest.clone(),
            layers,
            boot: Some(Boot {
                kernel_release: release,
                vmlinux: kernel.as_ref().map(|k| k.vmlinux.clone()),
                bzimage: kernel.as_ref().and_then(|k| k.bzimage.clone()),
                initrd,
                stead_node,
                keeps_stead_node: job.keeps_stead_node,
            }),
            instance: None,
            container: None,
            packages,
        };
        let mut keys = job.base_keys();
        keys.push(files_key);
        keys.extend(job.kernel_key.clone());
        keys.extend(initrd_key);
        keys.extend(job.programs.iter().map(|p| p.inputs.clone()));
        keys.extend(job.programs_key());
        keys.extend(job.overlays.iter().map(|(_, o)| o.inputs.clone()));
        keys.extend(image_keys);
        Ok((manifest, keys))
    }

    /// Returns the sources of an instance or container root filesystem, lowest layer first.
    fn sources(&self, base: &BaseParts, programs: &[ProgramParts], scratch: &Scratch) -> Result<Vec<Source>> {
        let job = self.job;
        let mut sources = vec![Source::Tar {
            path: self.store.blob(&base.artifact.digest),
            range: None,
            name: "base".into(),
            policy: TarPolicy::BASE,
        }];
        if base.packages.contains_key("systemd") {
            sources.push(Source::Memory(secrets::units(&base.left_out)));
        }
        sources.push(programs::tree(self.store, &job.recipe.programs, programs)?);
        let placed = |source| {
            if files::assumes_merged_usr(&job.recipe) { source } else { Source::AsWritten(Box::new(source)) }
        };
        sources.push(placed(files::tree(&job.recipe, &job.dir)?));
        for (options, observed) in &job.overlays {
            let (source, warning) = overlay::source(self.store, observed, options, scratch)?;
            self.steps.warn(warning.as_slice());
            sources.push(placed(source));
        }
        Ok(sources)
    }

    fn instance(&self) -> Result<(Manifest, Vec<Digest>)> {
        let job = self.job;
        let base = self.base()?;
        let programs = self.programs()?;
        let key = job.rootfs_key(Some(&base)).expect("the base has been built");
        let parts: InstanceParts =
            self.steps.step("rootfs", "root and metadata", &key, false, InstanceParts::blobs, |scratch| {
                let sources = self.sources(&base, &programs, scratch)?;
                let arch = job.architecture;
                instance::pack(self.store, scratch, &job.recipe, arch, &sources, &programs, job.unified)
            })?;
        self.steps.warn(&parts.warnings);
        Ok((Manifest { instance: Some(parts.image), ..self.flat_manifest(base) }, self.keys_with_root(key)))
    }

    pub(crate) fn container(&self) -> Result<(Manifest, Vec<Digest>)> {
        let job = self.job;
        let base = self.base()?;
        let programs = self.programs()?;
        let key = job.rootfs_key(Some(&base)).expect("the base has been built");
        let parts: ContainerParts =
            self.steps.step("rootfs", "OCI layout", &key, false, ContainerParts::blobs, |scratch| {
                let sources = self.sources(&base, &programs, scratch)?;
                let embedded = job.embedded.tree();
                container::pack(
                    self.store,
                    scratch,
                    (&job.recipe, job.architecture),
                    &sources,
                    &programs,
                    &embedded,
                    job.uncompressed,
                )
            })?;
        self.steps.warn(&parts.warnings);
        Ok((Manifest { container: Some(parts.image), ..self.flat_manifest(base) }, self.keys_with_root(key)))
    }

    /// Returns the manifest fields that instance and container images have in common. The caller adds the fields that
    /// describe the packed image.
    fn flat_manifest(&self, base: BaseParts) -> Manifest {
        let recipe = &self.job.recipe;
        let modules = self.job.programs.iter().flat_map(|p| p.modules.clone());
        Manifest {
            schema: 1,
            name: recipe.name.clone(),
            kind: recipe.kind,
            architecture: self.job.architecture.to_string(),
            engine: recipe.system.engine,
            recipe: self.job.recipe_digest.clone(),
            layers: Vec::new(),
            boot: None,
            instance: None,
            container: None,
            packages: base.packages.into_iter().chain(modules).collect(),
        }
    }

    /// Returns the cache keys of an instance or container image.
    fn keys_with_root(&self, root: Digest) -> Vec<Digest> {
        let mut keys = self.job.base_keys();
        keys.push(root);
        keys.extend(self.job.programs.iter().map(|p| p.inputs.clone()));
        keys
    }
}

fn one_blob(artifact: &Artifact) -> Vec<Digest> {
    vec![artifact.digest.clone()]
}
