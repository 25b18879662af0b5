//! Reports the duration of each step of the last `make test` in this checkout.

use crate::bench::{
    Bench,
    row::{Row, Skip},
};
use anyhow::{Context, Result};
use std::{fs, io};

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let file = bench.root.join("build/test/steps");
    match fs::read_to_string(&file) {
        Ok(steps) => rows(&steps),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Err(Skip("`make test` has not been run in this checkout".into()).into())
        }
        Err(e) => Err(e).with_context(|| format!("cannot read {}", file.display())),
    }
}

/// Parses lines of the form `STEP SECONDS EXIT`. The last step is `all-cold` or `all-warm`.
fn rows(steps: &str) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for line in steps.lines() {
        let mut words = line.split(' ');
        let (Some(step), Some(Ok(seconds))) = (words.next(), words.next().map(str::parse::<f64>)) else {
            anyhow::bail!("invalid line in build/test/steps: {line:?}");
        };
        rows.push(Row::without_goal(format!("ci: {step}"), "s", seconds));
    }
    if !rows.iter().any(|r| r.name.starts_with("ci: all-")) {
        return Err(Skip("the last `make test` of this checkout did not finish".into()).into());
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_listed() {
        let parsed = rows("deps 3 0\ntests 700 0\nall-warm 1201 0\n").unwrap();
        let actual: Vec<(&str, f64)> = parsed.iter().map(|r| (r.name.as_str(), r.measured)).collect();
        assert_eq!(actual, [("ci: deps", 3.0), ("ci: tests", 700.0), ("ci: all-warm", 1201.0)]);
        assert!(rows("deps three 0\n").is_err());
        assert!(rows("deps 3 0\n").unwrap_err().is::<Skip>());
    }
}
