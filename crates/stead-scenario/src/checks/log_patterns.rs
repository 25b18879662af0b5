//! `fail_on_log`: no line that a service or pod logs during the run matches a pattern.

use super::{
    Check, Subject, Topic, counted,
    evidence::{Evidence, missing},
    finding::{Judgement, QUOTE},
};
use crate::{
    file::Checks,
    history::{LogMatch, LogSearch},
};

struct LogPatterns {
    patterns: Vec<String>,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    if checks.fail_on_log.is_empty() {
        return None;
    }
    Some(Box::new(LogPatterns { patterns: checks.fail_on_log.clone() }))
}

impl Check for LogPatterns {
    fn name(&self) -> &'static str {
        "fail_on_log"
    }

    fn topic(&self) -> Topic {
        Topic::Services
    }

    fn violation(&self, Subject { history, .. }: &Subject<'_>) -> Option<Judgement> {
        let searches = history.services.as_ref()?.searches.iter();
        let searches = searches.filter(|search| self.patterns.contains(&search.pattern));
        let matches = searches.filter_map(|search| Some((search, search.first.as_ref()?)));
        let (LogSearch { pattern, count, .. }, first) = matches.min_by_key(|(_, first)| first.time_us)?;
        let LogMatch { node, source, time_us, line } = first;
        let summary = format!(
            "`{pattern}` matches {}, first at {:.1} s in {source} on {node}\n{QUOTE}{line}",
            counted(*count, "line"),
            history.seconds(*time_us)
        );
        Some(Judgement::failed(summary, *time_us))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let services = subject.services()?;
        for pattern in &self.patterns {
            // A saved history can be judged with another scenario than the one that recorded it.
            if !services.searches.iter().any(|search| search.pattern == *pattern) {
                return missing(
                    format!("the recorded run did not search for `{pattern}`"),
                    "run the test again",
                );
            }
        }
        match services.unwatched.iter().chain(&services.partial_logs).next() {
            Some(reason) => {
                missing(format!("not all lines were searched: {reason}"), "log less, or shorten the run")
            }
            None => Ok("no log line matches".to_owned()),
        }
    }
}
