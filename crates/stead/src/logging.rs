//! Diagnostic logging to standard error, enabled by `--verbose` or `STEAD_LOG`.
//!
//! Only Stead's own crates are logged, because libraries may log headers and bodies that contain secrets.

use crate::{
    Output,
    error::{Error, Result},
};
use tracing::{Level, Subscriber};
use tracing_subscriber::{
    filter::{Targets, filter_fn},
    fmt,
    prelude::*,
};

/// Starts logging for the rest of the process. `filter` is the value of `STEAD_LOG` and overrides `verbose`.
pub fn init(verbose: bool, filter: Option<&str>, output: &Output) -> Result<()> {
    let targets = match filter {
        Some(filter) => parse(filter)?,
        None if verbose => Targets::new().with_default(Level::DEBUG),
        None => return Ok(()),
    };
    // This fails only when tests run several commands in one process.
    let _ = tracing::subscriber::set_global_default(subscriber(targets, output.clone()));
    Ok(())
}

fn parse(filter: &str) -> Result<Targets> {
    // Reject unknown crate names. Otherwise `Targets` would treat a misspelled log level as a crate name and log
    // nothing.
    let is_ours = |targets: &Targets| targets.iter().all(|(target, _)| target.starts_with("stead"));
    filter.replace('-', "_").parse().ok().filter(is_ours).ok_or_else(|| {
        Error::bad_input_hint(
            format!("invalid STEAD_LOG value {filter:?}"),
            "use a level (off, debug, trace) or a list such as stead_http=trace,stead_os=debug",
        )
    })
}

fn subscriber(targets: Targets, output: Output) -> impl Subscriber + Send + Sync {
    let layer = fmt::layer().with_writer(move || output.err()).with_timer(fmt::time::uptime());
    let own_crates = filter_fn(|metadata| metadata.target().starts_with("stead"));
    tracing_subscriber::registry().with(layer.log_internal_errors(false)).with(targets).with(own_crates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_logged_without_their_environment_and_libraries_are_not_logged() {
        let (output, captured) = Output::captured();
        tracing::subscriber::with_default(subscriber(parse("trace").unwrap(), output), || {
            stead_os::Program::new("true").arg("--flag").env("TOKEN", "secret").run().unwrap();
            tracing::debug!(target: "kube_client", "secret");
        });
        let log = captured.stderr();
        assert!(log.contains("running true --flag") && !log.contains("secret"), "{log}");
    }

    #[test]
    fn a_misspelled_filter_is_bad_input() {
        for filter in ["debgu", "hyper=debug", "stead_os=loud"] {
            assert!(parse(filter).unwrap_err().is_bad_input(), "{filter}");
        }
        assert!(parse("stead-http=trace,debug").is_ok());
    }
}
