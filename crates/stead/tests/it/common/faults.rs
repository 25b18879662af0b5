//! Helpers for killing commands at random moments.

use super::World;
use std::{
    process::Stdio,
    time::{Duration, Instant},
};

/// Starts a command and kills it after the given time. Returns false if it had already exited.
pub fn kill_after(w: &World, args: &[&str], after: Duration) -> bool {
    let mut child = w.command(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let deadline = Instant::now() + after;
    while Instant::now() < deadline {
        if child.try_wait().unwrap().is_some() {
            return false;
        }
        std::thread::sleep(Duration::from_micros(500));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    true
}
