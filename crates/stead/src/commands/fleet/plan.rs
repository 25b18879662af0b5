//! `stead fleet plan`, and the rendering of plans.

use super::{PolicyFile, Target, directory, print_result};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_view::{copies, ratio},
    member_shell::ShellArgument,
    output,
};
use clap::{Args, ValueEnum, ValueHint};
use jiff::Timestamp;
use std::path::PathBuf;
use stead_core::text::one_line;
use stead_fleet::{
    observe::{Facts, GatherOptions, snapshot::Rejections},
    plan,
    plan::{ObserveOptions, goal::Goal},
    rebalance::journal::Journal,
    shell::Shell,
};
use stead_incus::Client;
use stead_placement::{Objective, Plan as Planned, Policy, Snapshot, load::peak_ppm, plan::Move};

/// Show which instances a rebalance would move, and why.
#[derive(Debug, Args)]
pub struct Plan {
    #[command(flatten)]
    how: PlanArgs,
    /// Plan offline from the output of `stead fleet snapshot`. Use `-` for standard input.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["Target", "shell"])]
    snapshot: Option<PathBuf>,
}

/// The inputs and output format of a plan.
#[derive(Debug, Args)]
pub struct PlanArgs {
    #[command(flatten)]
    pub target: Target,
    #[command(flatten)]
    pub shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    /// Plan at most N moves.
    #[arg(long, value_name = "N")]
    max_moves: Option<usize>,
    /// What the moves optimise.
    #[arg(long, value_enum, default_value = "even")]
    objective: ObjectiveArg,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ObjectiveArg {
    /// Spread every resource evenly.
    Even,
    /// Only lower the highest load, which usually takes fewer moves.
    Peak,
}

/// Larger clusters are not planned a second time to compare the objectives.
const MAX_MEMBERS_TO_COMPARE: usize = 64;

impl PlanArgs {
    pub fn objective(&self) -> Objective {
        match self.objective {
            ObjectiveArg::Even => Objective::Even,
            ObjectiveArg::Peak => Objective::Peak,
        }
    }

    /// Prints a plan. If [`Objective::Peak`] would take fewer moves, also shows what the other moves achieve.
    pub fn show(&self, app: &App, snapshot: &Snapshot, policy: &Policy, plan: &Planned) -> Result<Exit> {
        let mut text = table(plan);
        let compare = self.objective() == Objective::Even && snapshot.members.len() <= MAX_MEMBERS_TO_COMPARE;
        if compare && !self.json && !plan.moves.is_empty() {
            let other = plan::for_snapshot(snapshot, policy, Objective::Peak)?;
            if other.moves.len() < plan.moves.len() {
                let ((before, after), (_, alternative)) =
                    (peak_ppm(snapshot, policy, plan), peak_ppm(snapshot, policy, &other));
                let [before, after, alternative] =
                    [before, after, alternative].map(|ppm| (ppm + 5_000) / 10_000);
                text += &format!(
                    "peak load {before}% -> {after}%; `--objective peak` reaches {alternative}% with {}, but leaves \
                     the other members and resources less even\n",
                    count_moves(other.moves.len())
                );
            }
        }
        print_result(app, self.json, plan, text)?;
        Ok(Exit::SUCCESS)
    }

    /// Reads the policy and applies the command-line overrides.
    pub fn policy(&self, app: &App) -> Result<Policy> {
        let mut policy = self.policy.read(app)?;
        policy.max_moves = self.max_moves.or(policy.max_moves);
        Ok(policy)
    }

    /// Observes the cluster and computes a plan.
    pub async fn compute(
        &self,
        app: &App,
        client: &Client,
        policy: &Policy,
        on_wait: &dyn Fn(String),
    ) -> Result<plan::ClusterPlan> {
        let shell = self.target.shell(app, &self.shell, client).await?;
        self.compute_from(app, client, shell.as_ref(), None, policy, on_wait).await
    }

    /// Like [`Self::compute`], but observes the cluster only if there are no `facts`.
    pub(super) async fn compute_from(
        &self,
        app: &App,
        client: &Client,
        shell: &dyn Shell,
        facts: Option<Facts>,
        policy: &Policy,
        on_wait: &dyn Fn(String),
    ) -> Result<plan::ClusterPlan> {
        let journals = directory(app);
        let rejections = recorded_rejections(app, client).await?;
        let gather = GatherOptions { cache_dir: Some(&journals), on_wait };
        let options = ObserveOptions { gather, shell, rejections: &rejections };
        let goal = Goal::Balance(self.objective());
        let planned = async {
            match facts {
                Some(facts) => Box::pin(plan::for_facts(client, facts, policy, &goal, options)).await,
                None => plan::for_cluster(client, policy, &goal, options).await,
            }
        };
        self.target.with_quorum(app, planned).await
    }
}

impl Run for Plan {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let Self { how, snapshot } = self;
        let policy = how.policy(app)?;
        if let Some(file) = snapshot {
            let (name, text) = crate::input::read_text_within(app, &file, crate::input::MAX_LARGE_BYTES)?;
            let snapshot = Snapshot::from_json(&name, &text)?;
            let plan = plan::for_snapshot(&snapshot, &policy, how.objective())?;
            if !plan.moves.is_empty() {
                app.output.print_err(
                    "this plan is offline: it cannot check that the members still accept these instances, \
                     or measure sizes that the snapshot lacks",
                );
            }
            return how.show(app, &snapshot, &policy, &plan);
        }
        app.block_on(async {
            let client = how.target.client(app).await?;
            let planned =
                how.compute(app, &client, &policy, &|message| app.output.print_err(message)).await?;
            how.show(app, &planned.snapshot, &policy, &planned.plan)
        })
    }
}

/// Reads from the journal which members rejected which instances in earlier runs.
pub async fn recorded_rejections(app: &App, client: &Client) -> Result<Rejections> {
    let fingerprint = client.server_info().await?.environment.certificate_fingerprint.clone();
    let now_s = Timestamp::now().as_second().try_into().unwrap_or(0);
    Ok(Journal::peek(&directory(app), &fingerprint)?.active_rejections(now_s))
}

/// Renders a plan's moves as a table, followed by its refusals and findings.
fn table(plan: &Planned) -> String {
    let mut text = String::new();
    if !plan.moves.is_empty() {
        let rows: Vec<Vec<String>> = plan.moves.iter().map(row).collect();
        text += &output::table(&["INSTANCE", "FROM", "TO", "COPIES", "IMBALANCE", "WHY"], &rows);
        text.push('\n');
    }
    let report = &plan.report;
    for refusal in &report.refusals {
        text += &format!("{}\n", one_line(refusal));
    }
    for finding in &report.findings {
        text += &format!("{}\n", one_line(finding));
    }
    let i = report.imbalance;
    text += &match plan.moves.len() {
        0 => format!("nothing to move; imbalance {}\n", ratio(i.before_ppm)),
        n => format!(
            "{}; imbalance {} -> {} (lower bound {})\n",
            count_moves(n),
            ratio(i.before_ppm),
            ratio(i.after_ppm),
            ratio(i.bound_ppm)
        ),
    };
    text
}

fn count_moves(n: usize) -> String {
    format!("{n} {}", if n == 1 { "move" } else { "moves" })
}

fn row(m: &Move) -> Vec<String> {
    let reasons: Vec<String> = m.reasons.iter().map(ToString::to_string).collect();
    vec![
        m.instance.to_string(),
        m.from.to_string(),
        m.to.to_string(),
        copies(m),
        format!("{} -> {}", ratio(m.imbalance_before_ppm), ratio(m.imbalance_after_ppm)),
        reasons.join(", "),
    ]
}
