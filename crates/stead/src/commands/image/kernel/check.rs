//! `stead image kernel check`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::{Args, ValueEnum, builder::PossibleValue};
use stead_image::kernel::{
    requirements,
    requirements::{Finding, Level, Purpose},
};

/// Check a kernel for the options that nodes, hypervisors and engines need.
///
/// Without `--for`, the command checks the kernel for every purpose that `--for` accepts, and exits with 0. With
/// `--for`, it exits with 1 if a required option is missing.
#[derive(Debug, Args)]
#[command(mut_arg("cluster", |cluster| cluster.requires("kernel")))]
pub struct Check {
    #[command(flatten)]
    sources: super::Sources,
    /// A configuration or kernel file, an image name, or a node [default: this host's kernel]
    kernel: Option<String>,
    /// Purpose to check the kernel for. Can be repeated.
    #[arg(long = "for", value_name = "PURPOSE", value_delimiter = ',', ignore_case = true)]
    purposes: Vec<PurposeArg>,
    /// Also list the options that are present.
    #[arg(long, short)]
    all: bool,
    /// Print JSON with the result for every option.
    #[arg(long)]
    json: bool,
}

/// A [`Purpose`] as a command-line value.
#[derive(Debug, Clone, Copy)]
struct PurposeArg(Purpose);

impl ValueEnum for PurposeArg {
    fn value_variants<'a>() -> &'a [Self] {
        const ALL: [PurposeArg; Purpose::ALL.len()] = {
            let mut all = [PurposeArg(Purpose::Node); Purpose::ALL.len()];
            let mut at = 0;
            while at < all.len() {
                all[at] = PurposeArg(Purpose::ALL[at]);
                at += 1;
            }
            all
        };
        &ALL
    }
    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.0.as_str()))
    }
}

impl Run for Check {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let config = match &self.kernel {
            Some(name) => self.sources.read(app, name)?,
            None => super::host_config()?,
        };
        let requested: Vec<Purpose> = self.purposes.iter().map(|word| word.0).collect();
        let purposes = if requested.is_empty() { &Purpose::ALL[..] } else { &requested };
        let findings = requirements::check(&config, purposes);
        if self.json {
            app.output.json(&findings)?;
        } else {
            for purpose in purposes {
                let purpose_findings: Vec<&Finding> =
                    findings.iter().filter(|f| f.purpose == *purpose).collect();
                app.output.print(section(*purpose, &purpose_findings, self.all))?;
            }
        }
        let is_missing_required = findings.iter().any(|f| !f.ok && f.weight != Level::Useful);
        Ok(Exit::success_if(requested.is_empty() || !is_missing_required))
    }
}

/// Formats the findings for one purpose.
fn section(purpose: Purpose, findings: &[&Finding], all: bool) -> String {
    let missing =
        |useful: bool| findings.iter().filter(|f| !f.ok && (f.weight == Level::Useful) == useful).count();
    let verdict = match (missing(false), missing(true)) {
        (0, 0) => "all options are present".to_owned(),
        (0, 1) => "works; 1 recommended option is missing".to_owned(),
        (0, useful) => format!("works; {useful} recommended options are missing"),
        (required, _) => format!("does not work: {required} required options are missing"),
    };
    let row = |f: &&Finding| {
        let found = match (f.ok, f.weight) {
            (false, Level::BuiltIn) => format!("{}, must be y", f.found),
            (false, Level::Useful) => format!("{}, recommended", f.found),
            _ => f.found.to_string(),
        };
        vec![format!("  CONFIG_{}", f.option), found, f.reason.to_owned()]
    };
    let rows: Vec<Vec<String>> = findings.iter().filter(|f| all || !f.ok).map(row).collect();
    let table =
        if rows.is_empty() { String::new() } else { output::table(&["  OPTION", "FOUND", "FOR"], &rows) };
    format!("{purpose}: {verdict}\n{table}")
}
