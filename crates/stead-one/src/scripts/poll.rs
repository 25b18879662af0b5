//! Implements `poll` for OpenNebula 5.8 and 5.10. It is read-only, so it takes no lock.

use super::{Call, Parsed, Running, Words, Work};
use crate::{ids::InstanceName, monitor};

/// Reports one instance.
#[derive(Debug)]
struct Poll {
    name: InstanceName,
}

pub(super) fn parse(words: &Words<'_>) -> Parsed {
    Ok(Box::new(Poll { name: words.instance(0)? }))
}

impl Work for Poll {
    fn run<'c, 'l: 'c>(self: Box<Self>, mut call: Call<'c, 'l>) -> Running<'c> {
        Box::pin(async move {
            let rc = call.configuration()?;
            Ok(monitor::poll_one(call.context, &rc, &self.name).await?)
        })
    }
}

/// Reports all instances on the host.
#[derive(Debug)]
struct PollAll {
    /// Set by `-t`. Includes import templates for wild instances.
    templates: bool,
}

/// Builds the action for `poll` without an instance argument.
pub(super) fn all(templates: bool) -> Box<dyn Work> {
    Box::new(PollAll { templates })
}

impl Work for PollAll {
    fn run<'c, 'l: 'c>(self: Box<Self>, mut call: Call<'c, 'l>) -> Running<'c> {
        Box::pin(async move {
            let rc = call.configuration()?;
            Ok(monitor::poll_all(call.context, &rc, self.templates).await?)
        })
    }
}
