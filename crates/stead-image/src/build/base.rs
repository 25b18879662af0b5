//! Builds the base of an image: a Debian system, an imported root filesystem or an empty one.

use super::{
    Builder,
    plan::{BaseParts, existing, stages::Stage},
};
use crate::{
    archive::{
        merge::{Merged, Source},
        squashfs,
        tarball::{TarPolicy, Writer},
    },
    debian,
    debian::rootless,
    error::{IoContext, Result},
    oci, secrets,
    store::{Scratch, space},
};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufWriter, Read},
    path::Path,
};
use stead_core::Digest;
use stead_spec::recipe::{Base, Debian, RecipeKind};

impl Builder<'_> {
    pub(super) fn base(&self) -> Result<BaseParts> {
        let description = match &self.job.recipe.base {
            Base::Debian(d) => format!("Debian {}", d.suite),
            Base::Tar(path) => path.clone(),
            Base::Oci(oci) => format!("OCI image {}", oci.path),
            Base::Scratch => "nothing".to_owned(),
        };
        let base = self.steps.step(
            "base",
            &description,
            &self.job.base_key,
            self.steps.refresh,
            blobs,
            |scratch| self.build_base(scratch),
        )?;
        self.steps.warn(&base.warnings);
        let regenerates = self.job.recipe.kind == RecipeKind::Node || base.packages.contains_key("systemd");
        self.steps.warn(&secrets::warnings(&base.left_out, regenerates));
        Ok(base)
    }

    fn build_base(&self, scratch: &Scratch) -> Result<BaseParts> {
        match &self.job.recipe.base {
            Base::Debian(d) => self.debian_base(scratch, d, &self.job.parent_bases),
            Base::Scratch => self.merged_base(scratch, &[]),
            Base::Tar(path) => {
                let full = existing(&self.job.dir, path, "base.tar")?;
                let source =
                    Source::Tar { path: full, range: None, name: path.clone(), policy: TarPolicy::BASE };
                self.merged_base(scratch, &[source])
            }
            Base::Oci(oci) => {
                let full = existing(&self.job.dir, &oci.path, "base.oci")?;
                let selector = oci::Selector {
                    architecture: self.job.architecture.to_string(),
                    reference: oci.reference.clone(),
                };
                let sources = oci::layers(&full, &selector)?;
                self.merged_base(scratch, &sources)
            }
        }
    }

    /// Runs mmdebstrap. It starts from the last of `stages`, which is built first if it is not cached.
    fn debian_base(&self, scratch: &Scratch, d: &Debian, stages: &[Stage]) -> Result<BaseParts> {
        let build_stage = |(stage, earlier): (&Stage, &[Stage])| {
            let what = format!("Debian {}", stage.debian.suite);
            self.steps.step(&stage.step(), &what, &stage.key, self.steps.refresh, blobs, |scratch| {
                self.debian_base(scratch, &stage.debian, earlier)
            })
        };
        let parent = stages.split_last().map(build_stage).transpose()?;
        let parent = parent.filter(|parent| secrets::allow_more_packages(&parent.left_out));

        let kind = self.job.recipe.kind;
        space::check(self.store.dir(), debian::SPACE_NEEDED)?;
        scratch.open_to_apt()?;
        let shared = rootless::is_needed().then(rootless::WorkDir::create).transpose()?;
        let tmp = shared.as_ref().map_or(scratch.dir(), rootless::WorkDir::path);
        space::check(tmp, debian::SPACE_NEEDED)?;
        let mut run = debian::prepare(d, self.job.architecture, tmp)?;
        if let Some(parent) = &parent {
            debian::parent::place(&self.store.blob(&parent.artifact.digest), kind, tmp)?;
            run = debian::parent::unpack_first(run, kind, tmp);
        }
        let note = |text: &str| self.steps.note("base", text);
        let mut bootstrapped = debian::Bootstrapped::default();
        let artifact = if kind == RecipeKind::Node {
            squashfs::pack(self.store, scratch, "base", |sink| {
                bootstrapped = debian::stream(&run, d, note, |entry, data| sink.put(entry, data))?;
                Ok(())
            })?
        } else {
            let path = scratch.path("base.tar.zst");
            write_tar(&path, |out| {
                bootstrapped = debian::stream(&run, d, note, |entry, data| out.put(entry, data))?;
                Ok(())
            })?;
            self.store.adopt(&path)?
        };
        bootstrapped.left_out.extend(parent.into_iter().flat_map(|parent| parent.left_out));
        let left_out = bootstrapped.left_out.into_iter().collect();
        // The base of an instance is scanned for private keys later, when it is merged with the overlays.
        let warnings = if kind == RecipeKind::Node { bootstrapped.warnings } else { Vec::new() };
        Ok(BaseParts { artifact, packages: bootstrapped.packages, left_out, warnings })
    }

    fn merged_base(&self, scratch: &Scratch, sources: &[Source]) -> Result<BaseParts> {
        let merged = Merged::new(sources)?;
        space::check(self.store.dir(), merged.summary().bytes)?;
        let (mut packages, mut warnings) = (BTreeMap::new(), Vec::new());
        let mut read_packages =
            |entry: &crate::archive::tarball::Entry,
             data: &mut dyn Read,
             put: &mut dyn FnMut(&mut dyn Read) -> std::io::Result<()>| {
                if entry.path != b"var/lib/dpkg/status" {
                    return put(data);
                }
                let mut status = Vec::new();
                data.read_to_end(&mut status)?;
                packages = debian::installed(&String::from_utf8_lossy(&status));
                put(&mut &status[..])
            };
        let artifact = if self.job.recipe.kind == RecipeKind::Node {
            let newest = merged.newest_time().map(|newest| newest.max(squashfs::EPOCH));
            let packing =
                newest.map_or(squashfs::Packing::Zstd, |newest| squashfs::Packing::ZstdWithTimes { newest });
            squashfs::pack_as(packing, self.store, scratch, "base", |sink| {
                merged.write(sources, &mut |entry, data| {
                    secrets::inspect(entry, data, &mut warnings, &mut |entry, data| {
                        read_packages(entry, data, &mut |d| sink.put(entry, d))
                    })
                })
            })?
        } else {
            let path = scratch.path("base.tar.zst");
            write_tar(&path, |out| {
                merged
                    .write(sources, &mut |entry, data| read_packages(entry, data, &mut |d| out.put(entry, d)))
            })?;
            self.store.adopt(&path)?
        };
        Ok(BaseParts { artifact, packages, left_out: Vec::new(), warnings })
    }
}

fn blobs(base: &BaseParts) -> Vec<Digest> {
    vec![base.artifact.digest.clone()]
}

/// Writes entries to a zstd-compressed tar file.
fn write_tar(
    path: &Path,
    fill: impl FnOnce(&mut Writer<zstd::stream::write::Encoder<'static, BufWriter<File>>>) -> Result<()>,
) -> Result<()> {
    let file = BufWriter::with_capacity(256 << 10, File::create(path).at("create", path)?);
    // Level 1 is enough, because the file is only an intermediate result.
    let zstd = zstd::stream::write::Encoder::new(file, 1).at("write", path)?;
    let mut writer = Writer::new(zstd, squashfs::EPOCH, "");
    fill(&mut writer)?;
    let zstd = writer.finish().at("write", path)?;
    let file = zstd.finish().at("write", path)?;
    file.into_inner().map_err(|e| e.into_error()).at("write", path)?;
    Ok(())
}
