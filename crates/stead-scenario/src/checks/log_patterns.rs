//! `fail_on_log`: no line that a service or pod logs during the run matches a pattern.

use super::{
    Check, Subject, Topic, counted,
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

    fn judge(&self, Subject { history, .. }: &Subject<'_>) -> Judgement {
        let Some(services) = &history.services else {
            return Judgement::inconclusive("the history has no record of the services");
        };
        let searches = services.searches.iter().filter(|search| self.patterns.contains(&search.pattern));
        let matches = searches.filter_map(|search| Some((search, search.first.as_ref()?)));
        if let Some((search, first)) = matches.min_by_key(|(_, first)| first.time_us) {
            let LogSearch { pattern, count, .. } = search;
            let LogMatch { node, source, time_us, line } = first;
            let summary = format!(
                "`{pattern}` matches {}, first at {:.1} s in {source} on {node}\n{QUOTE}{line}",
                counted(*count, "line"),
                history.seconds(*time_us)
            );
            return Judgement::failed(summary, *time_us);
        }
        for pattern in &self.patterns {
            // A saved history can be judged with another scenario than the one that recorded it.
            if !services.searches.iter().any(|search| search.pattern == *pattern) {
                return Judgement::inconclusive(format!("the recorded run did not search for `{pattern}`"));
            }
        }
        match services.unwatched.iter().chain(&services.partial_logs).next() {
            Some(reason) => Judgement::inconclusive(format!("not all lines were searched: {reason}")),
            None => Judgement::passed("no log line matches"),
        }
    }
}
