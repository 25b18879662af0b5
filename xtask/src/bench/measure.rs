//! Helpers for running commands and timing them.

use anyhow::{Context, Result, bail};
use std::{
    process::{Command, Stdio},
    time::Instant,
};

/// Runs a command and returns its stdout. If it fails, the error includes the last lines of its stderr.
pub fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let args: Vec<_> = command.get_args().map(|a| a.to_string_lossy().into_owned()).collect();
    let result = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {program}"))?;
    if !result.status.success() {
        // With `--json`, the reason can be on stdout.
        let printed = [result.stdout, result.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        let tail: Vec<&str> = printed.lines().rev().take(60).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        bail!("{program} {} ({}): {}", args.join(" "), result.status, tail.join("\n"));
    }
    Ok(String::from_utf8_lossy(&result.stdout).into_owned())
}

/// Runs `f` and returns how long it took, in seconds.
pub fn seconds<T>(f: impl FnOnce() -> Result<T>) -> Result<f64> {
    let started = Instant::now();
    f()?;
    Ok(started.elapsed().as_secs_f64())
}

/// Like [`seconds`], in milliseconds.
pub fn milliseconds<T>(f: impl FnOnce() -> Result<T>) -> Result<f64> {
    Ok(seconds(f)? * 1e3)
}

/// Returns a bash script that runs `script` and prints how many milliseconds that took.
pub fn timed(script: &str) -> String {
    format!("began=${{EPOCHREALTIME/./}}\n{script}\necho $((${{EPOCHREALTIME/./}} - began))e-3")
}

/// Returns the number that a program has printed.
pub fn number(printed: &str) -> Result<f64> {
    printed.trim().parse().with_context(|| format!("expected a number, got {printed:?}"))
}

/// Returns the medians of two measurements. The runs are interleaved, so that background load affects both equally.
pub fn interleaved(
    runs: usize,
    mut first: impl FnMut() -> Result<f64>,
    mut second: impl FnMut() -> Result<f64>,
) -> Result<(f64, f64)> {
    let (mut a, mut b) = (Vec::with_capacity(runs), Vec::with_capacity(runs));
    for run in 0..runs {
        // Alternate the order, because the second measurement benefits from warm caches.
        if run % 2 == 0 {
            a.push(first()?);
            b.push(second()?);
        } else {
            b.push(second()?);
            a.push(first()?);
        }
        eprintln!("bench:   run {} of {runs}: {:.2}, floor {:.2}", run + 1, a[run], b[run]);
    }
    Ok((median(a), median(b)))
}

/// Runs a measurement `runs` times and returns the median.
pub fn repeated(runs: usize, mut f: impl FnMut() -> Result<f64>) -> Result<f64> {
    Ok(median((0..runs).map(|_| f()).collect::<Result<_>>()?))
}

/// Like [`repeated`], but returns the mean. Use it if the results form two groups, between which a median would jump.
pub fn averaged(runs: usize, mut f: impl FnMut() -> Result<f64>) -> Result<f64> {
    Ok((0..runs).map(|_| f()).sum::<Result<f64>>()? / runs as f64)
}

/// Returns the median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let n = values.len();
    match n {
        0 => f64::NAN,
        _ if n % 2 == 1 => values[n / 2],
        _ => (values[n / 2 - 1] + values[n / 2]) / 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0]), 2.5);
        assert!(median(vec![]).is_nan());
    }

    #[test]
    fn error_includes_stderr() {
        let error =
            output(Command::new("sh").args(["-c", "echo disk full >&2; exit 3"])).unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.contains("disk full"), "{error}");
    }
}
