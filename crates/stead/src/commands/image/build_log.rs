//! Shows the progress of a build as plain lines, for output that is not a terminal.

use crate::output::Output;
use std::{
    collections::BTreeMap,
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};
use stead_core::text::one_line;
use stead_image::Progress;

/// A delay with which cached builds and bad input print nothing but their result.
pub const UNLESS_QUICK: Duration = Duration::from_secs(3);
/// The longest time without a line.
const INTERVAL: Duration = Duration::from_secs(30);

/// Runs a build. After `delay`, prints a line for each step that has started, and regularly for the steps that still run.
pub fn with_log<T>(output: &Output, delay: Duration, build: impl FnOnce(&mut dyn FnMut(Progress)) -> T) -> T {
    let (sender, events) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            follow(&events, delay, INTERVAL, |line| output.print_err(format_args!("  {}", one_line(line))))
        });
        build(&mut move |progress| drop(sender.send(progress)))
    })
}

fn follow(events: &Receiver<Progress>, delay: Duration, interval: Duration, mut print: impl FnMut(String)) {
    let started = Instant::now();
    let mut pending = Vec::new();
    // The latest status of each running step.
    let mut running = BTreeMap::new();
    let mut due = started + interval;
    loop {
        let wake = if pending.is_empty() { due } else { started + delay };
        match events.recv_timeout(wake.saturating_duration_since(Instant::now())) {
            Ok(Progress::Started { step, what }) => {
                pending.push(format!("{step}: {what}"));
                running.insert(step, what);
            }
            Ok(Progress::Note { step, text }) => drop(running.insert(step, text)),
            Ok(Progress::Done(done)) => drop(running.remove(&done.step)),
            Ok(Progress::Warning { .. }) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if pending.is_empty() && Instant::now() >= due {
            let seconds = started.elapsed().as_secs();
            pending.extend(running.iter().map(|(step, text)| format!("{step}: {text} (after {seconds} s)")));
            due = Instant::now() + interval;
        }
        if started.elapsed() >= delay {
            pending.drain(..).for_each(&mut print);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_step_repeats_its_status() {
        let (sender, events) = mpsc::channel();
        sender.send(Progress::Started { step: "programs".into(), what: "compile".into() }).unwrap();
        sender.send(Progress::Note { step: "programs".into(), text: "kubelet".into() }).unwrap();
        let mut sender = Some(sender);
        let mut lines = Vec::new();
        follow(&events, Duration::ZERO, Duration::from_millis(1), |line| {
            sender.take_if(|_| line.starts_with("programs: kubelet (after "));
            lines.push(line);
        });
        assert_eq!(lines[0], "programs: compile");
        assert!(lines.last().unwrap().starts_with("programs: kubelet"), "{lines:?}");
    }
}
