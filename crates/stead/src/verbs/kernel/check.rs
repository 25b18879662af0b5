//! `stead kernel check`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::{Args, ValueEnum, builder::PossibleValue};
use stead_image::kernel::needs::{self, Finding, Purpose, Weight};

/// Say which options a kernel lacks, who needs them, and what for.
///
/// Without `--for` it looks for everything, and the exit code is 0. With it, the exit code is 1 when something required is missing.
#[derive(Debug, Args)]
pub struct Check {
    /// A file, an image, or CLUSTER/NODE; this host's own kernel when absent.
    kernel: Option<String>,
    /// What the kernel is for; may be repeated.
    #[arg(long = "for", value_name = "PURPOSE", value_delimiter = ',', ignore_case = true)]
    purposes: Vec<Word>,
    /// Show what is there, too.
    #[arg(long, short)]
    all: bool,
    /// Print JSON: everything that was looked for.
    #[arg(long)]
    json: bool,
}

/// A purpose as a word of the command line.
#[derive(Debug, Clone, Copy)]
struct Word(Purpose);

impl ValueEnum for Word {
    fn value_variants<'a>() -> &'a [Self] {
        const ALL: [Word; Purpose::ALL.len()] = {
            let mut all = [Word(Purpose::Node); Purpose::ALL.len()];
            let mut at = 0;
            while at < all.len() {
                all[at] = Word(Purpose::ALL[at]);
                at += 1;
            }
            all
        };
        &ALL
    }
    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.0.word()))
    }
}

impl Run for Check {
    fn run(self, app: &App) -> Result<Exit> {
        let config = match &self.kernel {
            Some(name) => super::named(app, name)?,
            None => super::own()?,
        };
        let asked: Vec<Purpose> = self.purposes.iter().map(|word| word.0).collect();
        let purposes = if asked.is_empty() { &Purpose::ALL[..] } else { &asked };
        let findings = needs::check(&config, purposes);
        if self.json {
            app.output.json(&findings)?;
        } else {
            for purpose in purposes {
                let of_it: Vec<&Finding> = findings.iter().filter(|f| f.purpose == *purpose).collect();
                app.output.print(section(*purpose, &of_it, self.all))?;
            }
        }
        let lacks = findings.iter().any(|f| !f.ok && f.weight != Weight::Useful);
        Ok(Exit::success_if(asked.is_empty() || !lacks))
    }
}

/// What one purpose needs, as text.
fn section(purpose: Purpose, findings: &[&Finding], all: bool) -> String {
    let missing =
        |useful: bool| findings.iter().filter(|f| !f.ok && (f.weight == Weight::Useful) == useful).count();
    let verdict = match (missing(false), missing(true)) {
        (0, 0) => "has everything".to_owned(),
        (0, 1) => "works; a useful option is missing".to_owned(),
        (0, useful) => format!("works; {useful} useful options are missing"),
        (required, _) => format!("does not work: {required} required options are missing"),
    };
    let row = |f: &&Finding| {
        let found = match (f.ok, f.weight) {
            (false, Weight::BuiltIn) => format!("{}, must be y", f.found),
            (false, Weight::Useful) => format!("{}, useful", f.found),
            _ => f.found.to_string(),
        };
        vec![format!("  CONFIG_{}", f.option), found, f.reason.to_owned()]
    };
    let rows: Vec<Vec<String>> = findings.iter().filter(|f| all || !f.ok).map(row).collect();
    let table =
        if rows.is_empty() { String::new() } else { output::table(&["  OPTION", "FOUND", "FOR"], &rows) };
    format!("{purpose}: {verdict}\n{table}")
}
