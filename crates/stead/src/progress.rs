//! The live progress display. On a terminal it shows one line per node. Without a terminal it prints only warnings, and
//! the name of a step that takes long.

use crate::cli::App;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use std::{collections::BTreeMap, io, time::Duration};
use stead_cluster::{Event, Events};
use stead_core::{
    NodeName,
    text::{one_line, printable},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    task::JoinHandle,
};

/// How long a command may print nothing to a log. CI systems end jobs that are silent for several minutes.
const LONG_SILENCE: Duration = Duration::from_secs(60);

/// Waits for SIGINT, SIGHUP or SIGTERM. If the parent process set a signal to be ignored, as nohup does, that signal
/// stays ignored.
pub async fn interrupted() -> io::Result<()> {
    let ignored = ignored_signals();
    let ends = [SignalKind::interrupt(), SignalKind::hangup(), SignalKind::terminate()];
    let mut watched = Vec::new();
    for kind in ends {
        if ignored & (1 << (kind.as_raw_value() - 1)) == 0 {
            watched.push(signal(kind)?);
        }
    }
    let mut any: FuturesUnordered<_> = watched.iter_mut().map(|s| s.recv()).collect();
    if any.next().await.is_none() {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Returns the mask of ignored signals. Signal 1 is the lowest bit.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// A task that shows events until all their senders are dropped.
pub struct Display {
    task: JoinHandle<()>,
}

/// Runs `work` while its events are displayed.
pub async fn show<T>(app: &App, work: impl AsyncFnOnce(&Events) -> T) -> T {
    let (events, display) = start(app);
    let result = work(&events).await;
    display.end(events).await;
    result
}

/// Starts the display.
pub fn start(app: &App) -> (Events, Display) {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let (live, output) = (app.context.terminals.stderr, app.output.clone());
    let task = tokio::spawn(async move {
        let mut screen = Screen::new();
        let mut step = None;
        loop {
            match tokio::time::timeout(LONG_SILENCE, receiver.recv()).await {
                Ok(None) => break,
                Ok(Some(event)) if live => screen.show(event),
                Ok(Some(Event::Warning { text })) => output.print_err(format_args!("warning: {text}")),
                Ok(Some(Event::Step { text })) => step = Some(one_line(text)),
                Ok(Some(Event::Node { node, phase, .. })) => step = Some(format!("{node}: {phase}")),
                Err(_) => {
                    if let Some(step) = &step {
                        output.print_err(format_args!("still working; the last step was {step}"));
                    }
                }
            }
        }
        screen.end();
    });
    (Events::to(sender), Display { task })
}

impl Display {
    /// Waits until all pending events have been shown.
    pub async fn end(self, events: Events) {
        drop(events);
        // A failed task may not have dropped its sender yet, so do not wait indefinitely.
        let _ = tokio::time::timeout(Duration::from_millis(200), self.task).await;
    }
}

struct Screen {
    bars: MultiProgress,
    step: Option<ProgressBar>,
    nodes: BTreeMap<NodeName, ProgressBar>,
}

/// Parses a constant template, falling back to the default spinner if it is invalid.
fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner())
}

impl Screen {
    fn new() -> Self {
        Self { bars: MultiProgress::new(), step: None, nodes: BTreeMap::new() }
    }

    fn show(&mut self, event: Event) {
        match event {
            Event::Step { text } => {
                if let Some(old) = self.step.take() {
                    old.finish();
                }
                let bar = self.bars.add(ProgressBar::new_spinner().with_style(style("{spinner} {msg}")));
                bar.enable_steady_tick(Duration::from_millis(100));
                bar.set_message(one_line(text));
                self.step = Some(bar);
            }
            Event::Node { node, phase, detail } => {
                let bars = &self.bars;
                let bar = self.nodes.entry(node.clone()).or_insert_with(|| {
                    let bar = bars.add(
                        ProgressBar::new_spinner()
                            .with_style(style("  {spinner} {prefix:<16} {msg} {elapsed:>5}")),
                    );
                    bar.set_prefix(node.to_string());
                    bar.enable_steady_tick(Duration::from_millis(100));
                    bar
                });
                let message = one_line(format_args!("{phase:<9} {detail}"));
                if matches!(phase, "online" | "running" | "stopped" | "failed") {
                    bar.finish_with_message(message);
                } else {
                    bar.set_message(message);
                }
            }
            Event::Warning { text } => {
                let _ = self.bars.println(format!("warning: {}", printable(&text)));
            }
        }
    }

    fn end(self) {
        for bar in self.step.iter().chain(self.nodes.values()) {
            bar.finish();
        }
    }
}
