//! Benchmark results and their table format.

use serde::Serialize;
use std::fmt::Write;

/// The ratios that a result is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Bounds {
    /// A higher ratio is a regression. It leaves room for noise above the current result.
    pub limit: f64,
    /// The ratio to aim for. Missing it fails nothing.
    pub goal: Option<f64>,
}

impl Bounds {
    pub const fn limit(limit: f64) -> Self {
        Self { limit, goal: None }
    }

    pub const fn goal(self, goal: f64) -> Self {
        Self { goal: Some(goal), ..self }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Row {
    pub name: String,
    /// The median of all runs.
    pub measured: f64,
    /// The unit, such as `s` or `MiB`. Empty for a plain number.
    pub unit: &'static str,
    /// The baseline's median, measured in the same run.
    pub floor: f64,
    pub ratio: f64,
    #[serde(flatten)]
    pub bounds: Bounds,
    /// Whether the ratio is within its limit.
    pub holds: bool,
}

impl Row {
    pub fn against(
        name: impl Into<String>,
        unit: &'static str,
        measured: f64,
        floor: f64,
        bounds: Bounds,
    ) -> Self {
        let ratio = measured / floor;
        Self {
            name: name.into(),
            measured: rounded(measured),
            unit,
            floor: rounded(floor),
            ratio: rounded(ratio),
            bounds,
            holds: floor > 0.0 && ratio <= bounds.limit,
        }
    }

    fn verdict(&self) -> &'static str {
        match self.holds {
            false => "OVER THE LIMIT",
            true if self.bounds.goal.is_some_and(|goal| self.ratio > goal) => "ok, above the goal",
            true => "ok",
        }
    }
}

/// Rounds to three decimal places, because the measurements are not more precise than that.
fn rounded(x: f64) -> f64 {
    (x * 1000.0).round() / 1000.0
}

/// Formats the rows as an aligned table.
pub fn table(rows: &[Row]) -> String {
    let mut cells =
        vec![["what", "measured", "baseline", "ratio", "limit", "goal", "result"].map(str::to_owned)];
    for row in rows {
        let in_unit = |x: f64| format!("{x:.2} {}", row.unit).trim_end().to_owned();
        let times = |x: f64| format!("{x:.2} x");
        cells.push([
            row.name.clone(),
            in_unit(row.measured),
            in_unit(row.floor),
            times(row.ratio),
            times(row.bounds.limit),
            row.bounds.goal.map_or("-".to_owned(), times),
            row.verdict().to_owned(),
        ]);
    }
    let width = |column: usize| cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let mut out = String::new();
    for [name, numbers @ .., verdict] in &cells {
        let _ = write!(out, "{name:<0$}", width(0));
        for (column, cell) in numbers.iter().enumerate() {
            let _ = write!(out, "  {cell:>0$}", width(column + 1));
        }
        let _ = writeln!(out, "  {verdict}");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_limit_fails_a_row() {
        let row = |measured, floor| Row::against("up", "s", measured, floor, Bounds::limit(1.5).goal(0.5));
        assert!(!row(1.0, 0.0).holds && !row(1.0, -1.0).holds);
        assert_eq!(
            table(&[row(1.0, 2.0), row(2.5, 2.0), row(10.0, 2.0)]),
            "what  measured  baseline   ratio   limit    goal  result\n\
             up      1.00 s    2.00 s  0.50 x  1.50 x  0.50 x  ok\n\
             up      2.50 s    2.00 s  1.25 x  1.50 x  0.50 x  ok, above the goal\n\
             up     10.00 s    2.00 s  5.00 x  1.50 x  0.50 x  OVER THE LIMIT\n"
        );
    }
}
