//! `stead image ls`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use stead_image::ImageError;

/// List the images in the store.
///
/// An image whose manifest is corrupt is reported on stderr, and the exit code is 1.
#[derive(Debug, Args)]
pub struct Ls {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Ls {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (mut list, mut all_intact) = (Vec::new(), true);
        for (name, summary) in app.host.stores().summaries()? {
            match summary {
                Ok(summary) => list.push(summary),
                Err(error) => {
                    all_intact &= matches!(error, ImageError::Newer { .. });
                    let reason = stead_os::chain(&error);
                    app.output.print_err(format_args!("warning: {name} is not listed: {reason}"));
                }
            }
        }
        if self.json {
            app.output.json(&list)?;
            return Ok(Exit::success_if(all_intact));
        }
        let rows: Vec<Vec<String>> = list
            .iter()
            .map(|i| {
                vec![
                    i.name.to_string(),
                    format!("{:?}", i.manifest.kind).to_lowercase(),
                    i.manifest.engine.to_string(),
                    output::size(i.size.0),
                    i.digest.short().to_owned(),
                    i.manifest.architecture.clone(),
                ]
            })
            .collect();
        app.output.print(output::table(&["IMAGE", "KIND", "ENGINE", "SIZE", "DIGEST", "ARCH"], &rows))?;
        Ok(Exit::success_if(all_intact))
    }
}
