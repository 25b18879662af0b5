//! Progress events that cluster operations send to the command line.

use serde::Serialize;
use stead_core::NodeName;
use tokio::sync::mpsc::UnboundedSender;

/// A progress event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum Event {
    /// A step of the operation has started.
    Step { text: String },
    /// A node made progress.
    Node {
        node: NodeName,
        /// One of `starting`, `agent`, `engine`, `joining`, `online`, `running`, `stopping`, `stopped` or `failed`.
        phase: &'static str,
        /// Human-readable details.
        detail: String,
    },
    /// A warning for the operator.
    Warning { text: String },
}

/// An event sink. It is cheap to clone, and drops events if the receiver is gone.
#[derive(Debug, Clone)]
pub struct Events(Option<UnboundedSender<Event>>);

impl Events {
    /// Creates a sink that sends events to a channel.
    pub fn to(sender: UnboundedSender<Event>) -> Self {
        Self(Some(sender))
    }
    /// Creates a sink that discards events.
    pub fn none() -> Self {
        Self(None)
    }
    fn send(&self, event: Event) {
        if let Some(s) = &self.0 {
            let _ = s.send(event);
        }
    }
    /// Reports the start of a step.
    pub fn step(&self, text: impl Into<String>) {
        self.send(Event::Step { text: text.into() });
    }
    /// Reports a node's progress. Only the first line of `detail` is kept, because each node has one line of output.
    pub fn node(&self, node: &NodeName, phase: &'static str, detail: impl Into<String>) {
        let detail = detail.into().lines().next().unwrap_or_default().to_owned();
        self.send(Event::Node { node: node.clone(), phase, detail });
    }
    pub fn warning(&self, text: impl Into<String>) {
        self.send(Event::Warning { text: text.into() });
    }
}
