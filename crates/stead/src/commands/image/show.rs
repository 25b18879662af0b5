//! `stead image show`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::Args;
use std::{collections::BTreeMap, path::PathBuf};
use stead_core::ImageName;
use stead_image::store;

/// Show an image's layers, digests and packages.
#[derive(Debug, Args)]
pub struct Show {
    /// Name of the image.
    name: ImageName,
    /// Print JSON with the manifest and the path of every file.
    #[arg(long)]
    json: bool,
}

impl Run for Show {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let store = app.host.stores().of(&self.name)?;
        let (digest, manifest) = store.manifest(&self.name)?;
        if self.json {
            let files = store::artifacts(&manifest).into_iter();
            let paths: BTreeMap<String, PathBuf> =
                files.map(|(label, a)| (label, store.blob(&a.digest))).collect();
            app.output
                .json(&serde_json::json!({ "digest": digest, "manifest": manifest, "paths": paths }))?;
            return Ok(Exit::SUCCESS);
        }
        let kind = format!("{:?}", manifest.kind).to_lowercase();
        let kernel = manifest.boot.as_ref().and_then(|b| b.kernel_release.as_ref());
        app.output.print(format!(
            "image {} ({digest})\nkind {kind}, {}, engine {}{}, {} packages\n{}",
            manifest.name,
            manifest.architecture,
            manifest.engine,
            kernel.map(|release| format!(", kernel {release}")).unwrap_or_default(),
            manifest.packages.len(),
            super::describe(&manifest)
        ))?;
        Ok(Exit::SUCCESS)
    }
}
