//! Finds the cause of a failure in the log of mmdebstrap or apt.

use crate::{error::ImageError, tools::MMDEBSTRAP};
use stead_spec::recipe::Debian;

/// Returns the error for a failed mmdebstrap. Its command line and most of its log say nothing about the cause.
pub(super) fn failure(status: impl ToString, log: &str, debian: &Debian) -> ImageError {
    let failed =
        |stderr| ImageError::ToolFailed { tool: MMDEBSTRAP.name.into(), status: status.to_string(), stderr };
    // A script's output can look like a problem of the mirror, as in "Connection refused".
    if let Some(output) = script_output(log) {
        return failed(format!("{}\nthe script's output:\n  {}", causes(log), output.join("\n  ")));
    }
    match classify_error(failed(log.to_owned()), debian) {
        ImageError::ToolFailed { stderr, .. } => failed(causes(&stderr)),
        specific => specific,
    }
}

/// Returns the last lines that the first failed package script has printed, if there are any.
fn script_output(log: &str) -> Option<Vec<&str>> {
    const MAX_LINES: usize = 20;
    const STARTS: [&str; 4] =
        ["Setting up ", "Preparing to unpack ", "Processing triggers for ", "Removing "];
    let lines: Vec<&str> = log.lines().map(str::trim_end).collect();
    let is_failure = |pair: &[&str]| {
        pair[0].starts_with("dpkg: error processing") && pair[1].contains("script subprocess")
    };
    let end = lines.windows(2).position(is_failure)?;
    let start = lines[..end].iter().rposition(|line| STARTS.iter().any(|start| line.starts_with(start)))?;
    let output = &lines[(start + 1).max(end.saturating_sub(MAX_LINES))..end];
    (!output.is_empty()).then(|| output.to_vec())
}

/// Returns the first errors in mmdebstrap's log with their indented details, or else the end of the log.
fn causes(log: &str) -> String {
    const MAX_LINES: usize = 6;
    let starts = [
        "E: ",
        "dpkg: error",
        "dpkg: dependency",
        "tar: ",
        "W: GPG error",
        "W: OpenPGP",
        "The following packages have unmet",
    ];
    // These only repeat that a command has failed.
    let repeats = [" -o", " --", "mmdebstrap failed to run", "Sub-process /usr/bin/dpkg"];
    let mut lines = Vec::new();
    let mut is_error = false;
    for line in log.lines() {
        let is_repeat = line.starts_with("E: ") && repeats.iter().any(|text| line.contains(text));
        let is_start = starts.iter().any(|start| line.starts_with(start)) && !is_repeat;
        is_error = is_start || (is_error && line.starts_with(' '));
        if is_error && lines.len() < MAX_LINES {
            lines.push(line.trim_start_matches("E: ").trim());
        }
    }
    if lines.is_empty() { stead_os::command::output_tail(log.as_bytes(), b"") } else { lines.join("\n") }
}

/// Converts a failure of mmdebstrap or apt into a specific error, based on its stderr.
pub(super) fn classify_error(error: ImageError, debian: &Debian) -> ImageError {
    let ImageError::ToolFailed { tool, status, stderr } = error else { return error };
    let suite = match &debian.mirror {
        Some(mirror) => format!("{} on {mirror}", debian.suite),
        None => debian.suite.clone(),
    };
    for line in stderr.lines() {
        let line = line.trim_start_matches("E: ").trim();
        if let Some(package) = line.strip_prefix("Unable to locate package ") {
            return ImageError::NoPackage { package: package.trim().to_owned(), suite };
        }
        if let Some(rest) = line.strip_prefix("Package '")
            && let Some((package, rest)) = rest.split_once('\'')
            && rest.contains("no installation candidate")
        {
            return ImageError::NoPackage { package: package.to_owned(), suite };
        }
    }
    let find = |words: &[&str]| stderr.lines().find(|l| words.iter().any(|w| l.contains(w)));
    if let Some(line) =
        find(&["does not have a Release file", "404  Not Found", "no longer has a Release file"])
    {
        return ImageError::NoSuite { suite, detail: line.trim_start_matches("E: ").trim().to_owned() };
    }
    if stderr.contains("No space left on device") {
        return ImageError::ToolFailed { tool, status, stderr: "no space left on device".into() };
    }
    let unreachable = [
        "Could not resolve",
        "Temporary failure resolving",
        "Could not connect",
        "Connection refused",
        "Connection failed",
        "Connection timed out",
        "Network is unreachable",
        "Unable to connect",
    ];
    if let Some(line) = find(&unreachable) {
        return ImageError::Mirror { detail: line.trim_start_matches("E: ").trim().to_owned() };
    }
    ImageError::ToolFailed { tool, status, stderr }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::debian::tests::debian;
    use stead_core::Failure;

    #[test]
    fn a_failure_of_tar_keeps_its_reason() {
        let log = "I: creating tarball...\ntar: ./var: file changed as we read it\nE: tar failed: 256\n";
        assert_eq!(causes(log), "tar: ./var: file changed as we read it\ntar failed: 256");
    }

    #[test]
    fn failures_are_classified() {
        let failed = |stderr: &str| {
            let e = ImageError::ToolFailed {
                tool: "mmdebstrap".into(),
                status: "1".into(),
                stderr: stderr.into(),
            };
            classify_error(e, &debian())
        };
        let e = failed("I: installing\nE: Unable to locate package no-such-thing\nE: apt-get failed");
        assert_eq!(e.to_string(), "package no-such-thing not found in Debian trixie");
        assert!(e.is_bad_input());
        let e = failed(
            "Err:1 http://x trixie InRelease\n  Could not connect to x:80 (127.0.0.1). - connect (111: Connection refused)",
        );
        assert!(matches!(e, ImageError::Mirror { .. }) && !e.is_bad_input(), "{e}");
        let e = failed("E: The repository 'http://x nosuch Release' does not have a Release file.");
        assert!(e.is_bad_input() && e.to_string().contains("trixie"), "{e}");
    }

    #[test]
    fn a_failure_shows_only_its_causes() {
        let log = "I: installing\nSetting up a (1) ...\ndpkg: error processing package a (--configure):\n \
            installed a package post-installation script subprocess returned error exit status 1\nSetting up b (1) ...\n\
            E: Sub-process /usr/bin/dpkg returned an error code (1)\n\
            E: setup failed: E: apt-get -o Dir::Bin::dpkg=env --yes install a failed\n\
            W: listening on child socket failed: \nI: removing tempdir /t...\nE: mmdebstrap failed to run\n";
        assert_eq!(
            failure("exit status: 1", log, &debian()).to_string(),
            "mmdebstrap failed (exit status: 1): dpkg: error processing package a (--configure):\n\
             installed a package post-installation script subprocess returned error exit status 1"
        );
        let log = log.replace("(1) ...\ndpkg", "(1) ...\npsql: Connection refused\ndpkg");
        let message = failure("exit status: 1", &log, &debian()).to_string();
        assert!(message.ends_with("status 1\nthe script's output:\n  psql: Connection refused"), "{message}");
        assert_eq!(causes("Can't locate Foo.pm\n"), "Can't locate Foo.pm");
    }
}
