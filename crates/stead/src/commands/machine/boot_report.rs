//! `stead machine boot-report`: shows how long each boot step took.

use crate::{
    cli::{App, Exit, Run},
    commands::exec,
    error::{Error, Result},
    output,
};
use clap::Args;
use serde::Serialize;
use std::{fmt::Write, fs};
use stead_agent::Client;
use stead_model::{
    NodeName,
    agent::{EventKind, TimelineEvent},
};

/// Process start times in /proc are in `USER_HZ` ticks, which are always 10 ms (proc_pid_stat(5)).
const MS_PER_TICK: u64 = 10;
/// Width of the longest bar in the table, in characters.
const WIDTH: u64 = 40;

/// Show how long each step of a machine's last boot took: firmware, kernel and init.
///
/// Example: stead machine boot-report web --svg > boot.svg
#[derive(Debug, Args)]
pub struct BootReport {
    /// Name of a running machine.
    name: NodeName,
    /// Print an SVG chart.
    #[arg(long, conflicts_with = "json")]
    svg: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Step {
    what: String,
    /// Time from the start of the machine's process to the end of this step.
    at_ms: u64,
    took_ms: u64,
}

impl Run for BootReport {
    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let agent = machine.agent()?;
        let pid = machine.summary()?.pid;
        let (status, up) = app.block_on(async {
            let up = uptime(&agent).await?;
            Ok((agent.status().await?, up))
        })?;
        let age = pid
            .and_then(age)
            .ok_or_else(|| Error::failed(format!("machine {} has stopped or is rebooting", self.name)))?;
        let mut steps = steps(age, up, status.uptime_ms, &status.timeline);
        if machine.spec()?.is_some_and(|spec| !spec.backend.has_kernel()) {
            // A namespace machine has no firmware or kernel step.
            steps.drain(..2);
        }
        if self.json {
            app.output.json(&steps)?;
        } else if self.svg {
            app.output.print(svg(&self.name, &steps))?;
        } else {
            app.output.print(table(&steps))?;
        }
        Ok(Exit::SUCCESS)
    }
}

/// Returns the guest kernel's uptime in milliseconds.
async fn uptime(agent: &Client) -> Result<u64> {
    let text = exec::capture_stdout(agent, &["cat", "/proc/uptime"]).await?;
    parse_uptime_ms(&String::from_utf8_lossy(&text))
        .ok_or_else(|| Error::failed("cannot read the machine's uptime; its image must contain `cat`"))
}

/// Returns the age of a host process in milliseconds.
fn age(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The start time is field 22. Split after the command name, which may contain spaces and parentheses.
    let started: u64 = stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()?;
    parse_uptime_ms(&fs::read_to_string("/proc/uptime").ok()?)?.checked_sub(started * MS_PER_TICK)
}

/// Parses the first field of `/proc/uptime` as milliseconds.
fn parse_uptime_ms(uptime: &str) -> Option<u64> {
    Some((uptime.split(' ').next()?.parse::<f64>().ok()? * 1000.0) as u64)
}

/// Returns the boot steps up to the point where all services are running.
///
/// `age`, `kernel` and `init` are the uptimes in milliseconds of the machine's process, its kernel and its init,
/// sampled at the same time.
fn steps(age: u64, kernel: u64, init: u64, timeline: &[TimelineEvent]) -> Vec<Step> {
    let firmware = age.saturating_sub(kernel);
    let init_began = age.saturating_sub(init).max(firmware);
    let of_node = timeline.iter().map(|event| (event.event.clone(), init_began + event.at_ms, event.kind));
    let begin = [
        ("QEMU and firmware".to_owned(), firmware, EventKind::Boot),
        ("kernel".to_owned(), init_began, EventKind::Boot),
    ];
    let mut steps: Vec<Step> = Vec::new();
    for (what, at_ms, kind) in begin.into_iter().chain(of_node) {
        let before = steps.last().map_or(0, |step| step.at_ms);
        steps.push(Step { what, at_ms, took_ms: at_ms.saturating_sub(before) });
        if kind == EventKind::Running {
            break;
        }
    }
    steps
}

fn table(steps: &[Step]) -> String {
    let longest = steps.iter().map(|step| step.took_ms).max().unwrap_or_default().max(1);
    let rows: Vec<Vec<String>> = steps
        .iter()
        .map(|step| {
            let bar = "█".repeat((step.took_ms * WIDTH).div_ceil(longest) as usize);
            vec![step.what.clone(), format!("{:>6} ms", step.took_ms), format!("{:>6} ms", step.at_ms), bar]
        })
        .collect();
    output::table(&["STEP", "     TOOK", "       AT", ""], &rows)
}

/// Renders the steps as a Gantt chart.
fn svg(name: &NodeName, steps: &[Step]) -> String {
    const ROW: usize = 22;
    const LEFT: f64 = 260.0;
    const BARS: f64 = 640.0;
    let all = steps.last().map_or(1, |step| step.at_ms.max(1)) as f64;
    let (width, height) = (LEFT + BARS + 90.0, (steps.len() + 2) * ROW);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"10\" y=\"{ROW}\" font-weight=\"bold\">Boot of {name}: {all} ms</text>\n"
    );
    for (row, step) in steps.iter().enumerate() {
        let middle = (row + 2) * ROW;
        let scaled = |ms: u64| ms as f64 / all * BARS;
        let (x, long) = (LEFT + scaled(step.at_ms - step.took_ms), scaled(step.took_ms).max(1.0));
        let what = step.what.replace('&', "&amp;").replace('<', "&lt;");
        let _ = writeln!(
            out,
            "<text x=\"10\" y=\"{middle}\">{what}</text><rect x=\"{x:.1}\" y=\"{}\" width=\"{long:.1}\" height=\"14\" fill=\"#3b6ea5\"/>\
             <text x=\"{:.1}\" y=\"{middle}\" fill=\"#555\">{} ms</text>",
            middle - 12,
            x + long + 4.0,
            step.took_ms
        );
    }
    out + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_each_other_from_the_process_to_the_services() {
        let event = |at_ms, kind, event: &str| TimelineEvent { at_ms, kind, event: event.to_owned() };
        let timeline = [
            event(20, EventKind::Boot, "init began"),
            event(300, EventKind::Boot, "root <mounted>"),
            event(900, EventKind::Running, "running"),
            event(5000, EventKind::ServiceEnded, "service x ended"),
        ];
        let steps = steps(10_000, 9_500, 6_000, &timeline);
        let took: Vec<(&str, u64)> = steps.iter().map(|step| (step.what.as_str(), step.took_ms)).collect();
        assert_eq!(
            took,
            [
                ("QEMU and firmware", 500),
                ("kernel", 3500),
                ("init began", 20),
                ("root <mounted>", 280),
                ("running", 600)
            ]
        );
        assert_eq!(steps[4].at_ms, 4900);
        assert!(table(&steps).lines().nth(2).unwrap().ends_with(&"█".repeat(40)));
        let name = "web".parse().unwrap();
        assert!(svg(&name, &steps).contains("root &lt;mounted>"));
    }
}
