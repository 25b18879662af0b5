//! `stead machine boot-report`: shows how long each boot step took.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use std::fmt::Write;
use stead_core::NodeName;
use stead_standalone::BootStep;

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

impl Run for BootReport {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let steps = app.block_on(async { Ok(machine.boot_steps().await?) })?;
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

fn table(steps: &[BootStep]) -> String {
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
fn svg(name: &NodeName, steps: &[BootStep]) -> String {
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
    fn longest_step_fills_the_table_and_names_are_escaped() {
        let steps = [BootStep { what: "root <mounted>".into(), at_ms: 300, took_ms: 280 }];
        assert!(table(&steps).lines().nth(1).unwrap().ends_with(&"█".repeat(40)));
        assert!(svg(&"web".parse().unwrap(), &steps).contains("root &lt;mounted>"));
    }
}
