//! `stead fleet remotes`.

use super::print_result;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use serde_json::json;
use stead_core::Failure;
use stead_fleet::remote::Remote;

/// Length of an abbreviated fingerprint, as in the `incus` and `lxc` clients.
const FINGERPRINT_DIGITS: usize = 12;

/// List the remotes.
#[derive(Debug, Args)]
pub struct Remotes {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Remotes {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let remotes = super::remotes(app);
        let (mut rows, mut list) = (Vec::new(), Vec::new());
        for name in remotes.names()? {
            match remotes.get(&name) {
                Ok(Remote { addresses, fingerprint, .. }) => {
                    let short = fingerprint.chars().take(FINGERPRINT_DIGITS).collect();
                    rows.push(vec![name.to_string(), addresses.join(" "), short]);
                    list.push(json!({ "name": name, "addresses": addresses, "fingerprint": fingerprint }));
                }
                Err(error) => {
                    let reason = stead_os::chain(&error);
                    let hint = error.hint().map(|hint| format!("; {hint}")).unwrap_or_default();
                    app.output.print_err(format!("warning: remote {name}: {reason}{hint}"));
                    rows.push(vec![name.to_string(), "?".into(), "unreadable".into()]);
                    list.push(json!({ "name": name, "addresses": [], "fingerprint": "", "error": reason }));
                }
            }
        }
        print_result(app, self.json, &list, output::table(&["NAME", "ADDRESSES", "CERTIFICATE"], &rows))?;
        Ok(Exit::SUCCESS)
    }
}
