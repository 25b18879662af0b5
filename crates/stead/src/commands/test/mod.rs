//! `stead test`.

mod files;

use super::{preflight, up};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    input, progress,
};
use clap::{Args, ValueHint, value_parser};
use files::TestFile;
use std::{
    path::{Path, PathBuf},
    str::FromStr,
    thread,
    time::{Duration, Instant},
};
use stead_core::{FailureKind, parameters::Assignment};
use stead_machine::backend;
use stead_scenario::{
    Experiment, OutputDir, Scenario,
    checks::{self, Verdict},
    file::Random,
    history::{self, History},
    report::{Report, RunReport},
    schedule::Schedule,
    session::{Options, STACK_BYTES, Session, pin_images},
};
use stead_spec::faults::Time;
use tokio::sync::{oneshot, watch};

const INCONCLUSIVE: Exit = Exit(3);
const MAX_SEEDS: u32 = 10_000;
/// The options of a run on a cluster.
const RUN_OPTIONS: [&str; 7] =
    ["search_time", "jobs", "fresh", "prepare_next", "keep", "no_shrink", "output"];

/// Run a workload through faults, and check whether the system survived
///
/// Each seed runs on a new cluster, which is deleted afterwards. After a failure, Stead removes and shortens faults
/// while it recurs, and writes the smallest scenario. `stead init --scenario` writes an example.
///
/// A compose file needs no scenario: its health checks and ports are probed during a general mix of faults.
///
/// The exit code is 0 if the test passed, 1 if it failed, 2 for bad input, and 3 if it was inconclusive.
#[derive(Debug, Args)]
pub struct Test {
    /// A scenario file, `-` for stdin, or a compose file.
    #[arg(default_value = "test.yaml", value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Set a parameter of the scenario or its cluster file, or a variable of its compose file.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<Assignment>,
    /// The first seed. A seed decides the random faults.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u32,
    /// Run this many consecutive seeds [default: 1]
    #[arg(long, value_name = "COUNT", group = "series", value_parser = value_parser!(u32).range(1..=i64::from(MAX_SEEDS)))]
    seeds: Option<u32>,
    /// Start new seeds for this long, such as 10m, or until one fails. The seeds that have started then run to their end.
    #[arg(long = "for", value_name = "DURATION", group = "series", value_parser = parse_search_time)]
    search_time: Option<Duration>,
    /// Run only one part of the seeds, such as 2/5, to divide them between machines.
    #[arg(long, value_name = "PART/PARTS", requires = "series")]
    shard: Option<Shard>,
    /// Run at most this many clusters at once [default: as many as the measured load of the first runs allows]
    #[arg(long, short, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=256))]
    jobs: Option<u32>,
    /// Start the next seed's cluster while the current one is in use. This doubles the memory, and can slow the workload.
    /// --jobs then defaults to 1.
    #[arg(long)]
    prepare_next: bool,
    /// Repeat the set-up and the survey, although nothing has changed since the last test.
    #[arg(long)]
    fresh: bool,
    /// Keep the cluster of the first seed that does not pass, until the next test with the same --output.
    #[arg(long)]
    keep: bool,
    /// Do not search for a smaller scenario after a failure.
    #[arg(long)]
    no_shrink: bool,
    /// The directory for the reports and histories. If the last test there did not pass, its results move to the
    /// subdirectory earlier-N [default: FILE with the extension .results]
    #[arg(long, short, value_name = "DIR", value_hint = ValueHint::DirPath)]
    output: Option<PathBuf>,
    /// Print each seed's faults without running anything.
    #[arg(long, conflicts_with_all = RUN_OPTIONS)]
    dry_run: bool,
    /// Apply the checks to a stored history.jsonl, without a cluster.
    #[arg(long, value_name = "HISTORY", value_hint = ValueHint::FilePath)]
    #[arg(conflicts_with_all = RUN_OPTIONS, conflicts_with_all = ["seed", "seeds", "dry_run"])]
    check: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy)]
struct Shard {
    part: u32,
    parts: u32,
}

impl FromStr for Shard {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers =
            text.split_once('/').and_then(|(part, parts)| part.parse().ok().zip(parts.parse().ok()));
        let shard = numbers.filter(|(part, parts)| (1..=*parts).contains(part));
        shard
            .map(|(part, parts)| Self { part, parts })
            .ok_or("expected a part and the number of parts, such as 2/5")
    }
}

/// Unlike the duration of a fault, this is never given in milliseconds, so `m` can stand for minutes.
fn parse_search_time(text: &str) -> Result<Duration, String> {
    let text = text.strip_suffix('m').map_or(text.to_owned(), |minutes| format!("{minutes}min"));
    let Time(time_us) =
        text.parse().map_err(|_| "expected a duration with a unit, such as 90s, 10m or 2h")?;
    Ok(Duration::from_micros(time_us))
}

impl Run for Test {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    // The command joins the session itself, once it has its images.
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let deadline = self.search_time.map(|time| Instant::now() + time);
        let file = TestFile::read(app, &self.file, &self.set)?;
        if let Some(path) = &self.check {
            return self.check_again(app, &file.name, &file.scenario, path);
        }
        let seeds = self.seeds()?;
        let experiment = file.experiment(app)?;
        let name = file.name;
        if self.dry_run {
            if preflight::is_prepared(app, &experiment.cluster.spec) {
                preflight::join_session(app, &experiment.cluster.spec)?;
                app.block_on(async { Ok(experiment.check_cluster(&app.host).await?) })?;
            } else {
                app.output.print_err("note: the cluster file is only partly checked, because the store lacks an image or release that it names");
            }
            let random = experiment.scenario.random.as_ref();
            if random.is_some_and(|random| random.exhaustive) {
                app.output.print_err(
                    "note: the crash points are learned from a first run, so their faults cannot be shown",
                );
            } else if random.is_some_and(Random::needs_survey) {
                app.output.print_err("note: a test learns the services and crash points from a first run, so its faults can differ from these");
            }
            return self.print_schedules(app, &experiment, &seeds);
        }
        let output = self.open_output(app)?;
        let report = match preflight::prepare(app, &experiment.cluster.spec, &experiment.other_images()) {
            Err(e) if e.kind() == Some(FailureKind::Failed) => {
                let mut report = Report::new(&name);
                report.problems.push(e.message_and_hint());
                output.replace_results(&report).map(|()| report)?
            }
            prepared => {
                prepared?;
                app.block_on(async { Ok(experiment.check_cluster(&app.host).await?) })?;
                let options = Options {
                    name,
                    file: app.context.absolute(&self.file).canonicalize().unwrap_or_default(),
                    seeds,
                    deadline,
                    jobs: self.jobs.map(|jobs| jobs as usize),
                    auto_backend: backend::choose(&preflight::facts(app)).backend,
                    is_fresh: self.fresh,
                    prepares_next: self.prepare_next,
                    keeps: self.keep,
                    shrinks: !self.no_shrink,
                };
                run_session(app, &experiment, &options, &output)?
            }
        };
        app.output.print_err(format_args!("the report is {}\n", output.page().display()));
        self.finish(app, &report)
    }
}

impl Test {
    fn seeds(&self) -> Result<Vec<u64>> {
        let Shard { part, parts } = self.shard.unwrap_or(Shard { part: 1, parts: 1 });
        let count = self.seeds.unwrap_or(if self.search_time.is_some() { MAX_SEEDS } else { 1 });
        if parts > count {
            return Err(Error::bad_input(format!("{count} seeds cannot be divided into {parts} parts")));
        }
        let all = (0..count).map(|number| u64::from(self.seed) + u64::from(number));
        Ok(all.skip(part as usize - 1).step_by(parts as usize).collect())
    }

    fn open_output(&self, app: &App) -> Result<OutputDir> {
        let is_stdin = self.file == Path::new("-");
        let default = if is_stdin { Path::new("test") } else { &self.file }.with_extension("results");
        let path = app.context.absolute(self.output.as_ref().unwrap_or(&default));
        let scenario = app.context.absolute(&self.file).canonicalize().unwrap_or_default();
        if path.canonicalize().is_ok_and(|path| scenario.parent() == Some(&path)) {
            let message = format!("the results would replace files beside {}", self.file.display());
            return Err(Error::bad_input_hint(message, "choose another directory with --output"));
        }
        Ok(OutputDir::open(&path)?)
    }

    fn print_schedules(&self, app: &App, experiment: &Experiment, seeds: &[u64]) -> Result<Exit> {
        let schedules = seeds.iter().map(|seed| (seed, Schedule::new(experiment, *seed)));
        if self.json {
            let describe = |(seed, Schedule { duration, faults })| serde_json::json!({ "seed": seed, "duration": duration, "faults": faults });
            app.output.json(&Vec::from_iter(schedules.map(describe)))?;
            return Ok(Exit::SUCCESS);
        }
        for (seed, schedule) in schedules {
            let lines: String = schedule.lines().map(|line| format!("  {line}\n")).collect();
            app.output.print(format!("seed {seed}: {}\n{lines}", schedule.summary()))?;
        }
        Ok(Exit::SUCCESS)
    }

    fn check_again(&self, app: &App, name: &str, scenario: &Scenario, path: &Path) -> Result<Exit> {
        let (file, text) = input::read_text_within(app, path, history::MAX_BYTES)?;
        let history = History::from_lines(&file, &text)?;
        let findings = checks::judge(scenario, &history);
        if !scenario.checks.commands.is_empty() {
            input::warn_no_effect(app, "`checks.commands`", "--check has no cluster to run commands on");
        }
        if history.services.is_none() {
            app.output
                .print_err("note: the history has no record of the services, so crashes were not checked");
        }
        let mut report = Report::new(name);
        report.runs.push(RunReport::new(&history, findings));
        report.require_assertions(scenario);
        report.conclude();
        self.finish(app, &report)
    }

    fn finish(&self, app: &App, report: &Report) -> Result<Exit> {
        app.output.result(self.json, report, report.to_string())?;
        Ok(match report.verdict {
            _ if report.is_interrupted => up::INTERRUPTED,
            Verdict::Passed => Exit::SUCCESS,
            Verdict::Failed => Exit::FAILURE,
            Verdict::Inconclusive => INCONCLUSIVE,
        })
    }
}

/// Runs the session on another thread, while this one waits for Ctrl-C.
fn run_session(app: &App, experiment: &Experiment, options: &Options, output: &OutputDir) -> Result<Report> {
    let host = pin_images(&app.host, experiment);
    let (interrupt, interrupted) = watch::channel(false);
    let (has_ended, ended) = oneshot::channel::<()>();
    let progress = |line: &str| app.output.print_err(stead_core::text::one_line(line));
    thread::scope(|scope| {
        let mut session = None;
        app.block_on(async {
            // The first branch installs the signal handlers before the session creates anything.
            let run = async {
                let work = || {
                    let _has_ended = has_ended;
                    Session::new(&host, experiment, options, output, &progress, interrupted).run()
                };
                session = Some(thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work)?);
                let _ = ended.await;
                Ok(())
            };
            tokio::select! {
                biased;
                Ok(()) = progress::interrupted() => {
                    app.output.print_err("\ninterrupted; removing the test's clusters");
                    interrupt.send_replace(true);
                    Ok(())
                }
                started = run => started,
            }
        })
        .context("cannot start the test")?;
        let session = session.ok_or_else(|| Error::interrupted("interrupted"))?;
        Ok(session.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
