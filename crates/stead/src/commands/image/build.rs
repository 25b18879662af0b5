//! `stead image build`.

use super::build_log::{UNLESS_QUICK, with_log};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    input::read_text,
    output,
};
use clap::{Args, ValueHint};
use indicatif::{ProgressBar, ProgressStyle};
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};
use stead_core::{Architecture, text::one_line};
use stead_image::{BuildOutcome, BuildPlan, BuildRequest, PlanStep, Progress, Store, builtin};

/// Build an image from a recipe. Unchanged steps are taken from the cache.
#[derive(Debug, Args)]
pub struct Build {
    /// Path to the recipe, the name of a built-in recipe (see `stead image recipes`), or `-` for stdin.
    #[arg(value_hint = ValueHint::FilePath)]
    recipe: PathBuf,
    /// Architecture to build for. An image for another architecture is stored as NAME-ARCH, and installing its packages
    /// requires qemu-user-static [default: this host's]
    #[arg(long, value_name = "amd64|arm64")]
    arch: Option<Architecture>,
    /// Use this stead-node binary, and keep it: the image's nodes then never boot with that of the release that starts them
    /// [default: `stead-node` next to this executable, or `ARCH/stead-node` there for another architecture]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    stead_node: Option<PathBuf>,
    /// Rebuild the base and the kernel even if they are cached, to pick up newer packages.
    #[arg(long)]
    refresh: bool,
    /// Also write a unified tarball (instance images only).
    #[arg(long)]
    unified: bool,
    /// Print the build plan without building.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Build {
    /// Selects a recipe file or, if there is no such file, a built-in recipe.
    fn request(&self, app: &App, stead_node: PathBuf) -> Result<BuildRequest> {
        let (path, name) = (app.context.absolute(&self.recipe), self.recipe.to_string_lossy());
        if builtin::contains(&name) && (!path.exists() || path.is_dir()) {
            return Ok(BuildRequest::builtin(&name, stead_node));
        }
        if name != "-" && matches!(path.try_exists(), Ok(false)) {
            let hint = match self.recipe.file_stem().and_then(|stem| stem.to_str()) {
                Some(stem) if builtin::contains(stem) => {
                    format!("run `stead image build {stem}` to use the built-in recipe")
                }
                _ => "run `stead image recipes` to list the built-in recipes".to_owned(),
            };
            return Err(Error::bad_input_hint(format!("{}: recipe not found", path.display()), hint));
        }
        Ok(BuildRequest::new(path, stead_node))
    }
}

impl Run for Build {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let started = Instant::now();
        let architecture = self.arch.unwrap_or(Architecture::HOST);
        let stead_node = match &self.stead_node {
            Some(path) => app.context.absolute(path),
            None => default_stead_node(app, architecture),
        };
        let mut request = self.request(app, stead_node)?;
        request.architecture = architecture;
        request.keeps_stead_node = self.stead_node.is_some();
        request.stead = Some(match architecture {
            Architecture::HOST => app.host.exe.clone(),
            _ => request.stead_node.with_file_name("stead"),
        });
        if self.recipe.as_os_str() == "-" {
            request.recipe_text = Some(read_text(app, &self.recipe)?.1);
        }
        request.refresh = self.refresh;
        request.unified = self.unified;
        let store = app.host.store()?;
        if self.dry_run {
            let plan = stead_image::plan(&store, &request)?;
            plan.warnings.iter().for_each(|text| app.output.print_err(format!("warning: {text}")));
            match self.json {
                true => app.output.json(&plan)?,
                false => app.output.print(describe_plan(&plan))?,
            }
            return Ok(Exit::SUCCESS);
        }
        let outcome = match app.context.terminals.stderr {
            true => with_bar(app, &store, &request)?,
            false => with_log(&app.output, UNLESS_QUICK, |log| stead_image::build(&store, &request, log))?,
        };
        outcome.warnings.iter().for_each(|text| app.output.print_err(format!("warning: {text}")));
        if self.json {
            app.output.json(&outcome)?;
            return Ok(Exit::SUCCESS);
        }
        let seconds = started.elapsed().as_secs_f64();
        let (name, digest) = (&outcome.name, outcome.digest.short());
        app.output.print(match outcome.reused {
            true => format!("image {name}: up to date, {digest} ({seconds:.1} s)\n"),
            false => {
                format!(
                    "image {name}: {digest}, built in {seconds:.1} s\n{}",
                    super::describe(&outcome.manifest)
                )
            }
        })?;
        Ok(Exit::SUCCESS)
    }
}

/// Returns the stead-node that `make build ARCH=...` has written, or else this host's, which a build for another
/// architecture refuses with a hint.
fn default_stead_node(app: &App, architecture: Architecture) -> PathBuf {
    let foreign = app.host.exe.with_file_name(architecture.name()).join("stead-node");
    match architecture != Architecture::HOST && foreign.exists() {
        true => foreign,
        false => app.host.stead_node(),
    }
}

/// Builds an image and shows its progress on stderr: a bar on a terminal, and otherwise a line for each step.
pub fn with_bar(
    app: &App,
    store: &Store,
    request: &BuildRequest,
) -> Result<BuildOutcome, stead_image::ImageError> {
    if !app.context.terminals.stderr {
        return with_log(&app.output, Duration::ZERO, |log| stead_image::build(store, request, log));
    }
    // If planning fails, the build reports the reason.
    let mut pending = stead_image::plan(store, request).map(|plan| plan.steps).unwrap_or_default();
    let bar = ProgressBar::new(pending.len() as u64);
    show(&bar, "{spinner} [{bar:20}] {pos}/{len} {wide_msg} {elapsed}", |show| {
        stead_image::build(store, request, &mut |progress| {
            if let Progress::Done(done) = &progress {
                bar.inc(pending.extract_if(.., |step| step.name == done.step).count() as u64);
            }
            show(progress);
        })
    })
}

/// Runs a build and shows its progress on stderr: a spinner on a terminal, and otherwise plain lines.
pub fn with_spinner<T>(app: &App, build: impl FnOnce(&mut dyn FnMut(Progress)) -> T) -> T {
    match app.context.terminals.stderr {
        true => show(&ProgressBar::new_spinner(), "{spinner} {wide_msg} {elapsed}", build),
        false => with_log(&app.output, UNLESS_QUICK, build),
    }
}

fn show<T>(bar: &ProgressBar, template: &str, build: impl FnOnce(&mut dyn FnMut(Progress)) -> T) -> T {
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("=> "));
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    let built = build(&mut |progress| match progress {
        Progress::Started { step, what } => bar.set_message(one_line(format_args!("{step}: {what}"))),
        Progress::Note { step, text } => bar.set_message(one_line(format_args!("{step}: {text}"))),
        Progress::Warning { .. } | Progress::Done(_) => {}
    });
    bar.finish_and_clear();
    built
}

fn describe_plan(plan: &BuildPlan) -> String {
    format!("image {}:\n{}", plan.name, steps_table(&plan.steps))
}

/// Formats the steps of a plan as a table.
pub fn steps_table(steps: &[PlanStep]) -> String {
    let rows: Vec<Vec<String>> = steps
        .iter()
        .map(|s| {
            let what = if s.cached { "cached" } else { "build" };
            vec![format!("  {}", s.name), what.to_owned(), s.what.clone()]
        })
        .collect();
    output::table(&["  STEP", "", "WHAT"], &rows)
}
