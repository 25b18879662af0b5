//! Runs the engine's command-line client inside a test cluster.

use super::Fleet;

/// Runs the engine's own client on the first member.
#[track_caller]
pub fn cli(f: &Fleet, args: &[&str]) -> String {
    f.w.exec(f.name, "node1", &[&[f.client.dialect().client()], args].concat())
}

/// Like [`cli`], for a command line whose arguments contain no spaces.
#[track_caller]
pub fn run(f: &Fleet, line: &str) -> String {
    cli(f, &line.split(' ').collect::<Vec<_>>())
}
