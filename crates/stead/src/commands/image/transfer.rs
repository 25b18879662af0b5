//! The registry options and the progress display that `push`, `pull`, `save` and `import` share.

use crate::{
    cli::App,
    error::{Error, Result},
    output,
};
use clap::{Args, ValueHint};
use indicatif::{ProgressBar, ProgressStyle};
use std::path::PathBuf;
use stead_image::transfer::{Access, Event, Outcome, Received};

#[derive(Debug, Args)]
pub(super) struct RegistryOptions {
    /// PEM file with additional CA certificates to trust.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Vec<PathBuf>,
    /// Directory with CA certificates (*.crt) and a client certificate (*.cert and *.key) [default: the registry's
    /// directory in certs.d]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    cert_dir: Option<PathBuf>,
    /// Credentials file [default: the files of podman, skopeo and Docker]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    authfile: Option<PathBuf>,
    /// Use HTTP instead of HTTPS. Credentials are then also sent unencrypted. Not needed for a registry on localhost.
    #[arg(long)]
    plain_http: bool,
    /// Accept any certificate, and fall back to HTTP if the registry has no TLS.
    #[arg(long)]
    insecure: bool,
}

impl RegistryOptions {
    pub fn access(&self, app: &App) -> Result<Access> {
        let absolute = |path: &PathBuf| app.context.absolute(path);
        let (dir, authfile) = (self.cert_dir.as_ref().map(absolute), self.authfile.as_ref().map(absolute));
        if let Some(dir) = dir.as_ref().filter(|dir| dir.read_dir().is_err()) {
            return Err(Error::bad_input(format!(
                "--cert-dir: {} is not a readable directory",
                dir.display()
            )));
        }
        if let Some(file) = authfile.as_ref().filter(|file| !file.exists()) {
            return Err(Error::bad_input(format!("--authfile: {} not found", file.display())));
        }
        let defaults = app.context.registry.clone();
        Ok(Access {
            certificates: self.ca.iter().map(absolute).collect(),
            certificate_dir: dir,
            credentials: authfile.map_or(defaults.credentials, |file| vec![file]),
            plain_http: self.plain_http,
            insecure: self.insecure,
            ..defaults
        })
    }
}

/// Runs a transfer, and shows its progress on stderr: a bar on a terminal, and otherwise a line for each blob. With
/// `json`, only warnings are printed outside a terminal.
pub(super) fn display<T>(
    app: &App,
    title: String,
    json: bool,
    run: impl FnOnce(&mut dyn FnMut(Event)) -> T,
) -> T {
    let is_terminal = app.context.terminals.stderr;
    let bar = if is_terminal { ProgressBar::no_length() } else { ProgressBar::hidden() };
    let style = |template: &str| {
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
    };
    bar.set_style(style("{bytes} {wide_msg}"));
    bar.set_message(title.clone());
    let line = |text: String| {
        if !is_terminal && !json {
            app.output.print_err(text);
        }
    };
    line(title);
    let (mut blobs, mut done) = (Vec::new(), vec![0]);
    let result = run(&mut |event| {
        match event {
            Event::Started(all) => {
                bar.set_length(all.iter().map(|(_, size)| size).sum());
                bar.set_style(style("{bar:24} {bytes} of {total_bytes}, {bytes_per_sec} {wide_msg}"));
                (done, blobs) = (vec![0; all.len()], all);
            }
            Event::Progress { blob, bytes } => done[blob] = bytes,
            Event::Finished { blob, outcome } => {
                let (label, size) = &blobs[blob];
                done[blob] = *size;
                let outcome = match outcome {
                    Outcome::Present => "already present".to_owned(),
                    Outcome::Transferred => "done".to_owned(),
                    Outcome::Resumed(offset) => format!("resumed after {}", output::size(offset)),
                    Outcome::Repaired => "repaired".to_owned(),
                };
                line(format!("  {label}: {}, {outcome}", output::size(*size)));
            }
            Event::Warning(text) => bar.suspend(|| app.output.print_err(format_args!("warning: {text}"))),
        }
        bar.set_position(done.iter().sum());
    });
    bar.finish_and_clear();
    result
}

/// Prints the result of a pull or import. `verb` is "pulled" or "imported".
pub(super) fn print_received(app: &App, received: &Received, verb: &str, json: bool) -> Result<()> {
    if json {
        return app.output.json(received);
    }
    let Received { name, digest, received_bytes, .. } = received;
    let (digest, size) = (digest.short(), output::size(*received_bytes));
    app.output.print(match (&received.replaced, received.changed || *received_bytes > 0) {
        (Some(old), _) => format!("image {name}: {verb} {digest} ({size} new), replacing {}\n", old.short()),
        (None, true) => format!("image {name}: {verb} {digest} ({size} new)\n"),
        (None, false) => format!("image {name}: up to date, {digest}\n"),
    })
}
