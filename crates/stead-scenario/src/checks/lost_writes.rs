//! Checks that the last read of each key shows what was acknowledged before it.

use super::{Finding, Verdict, by_key};
use crate::history::{History, Operation, Outcome};
use serde_json::Value;
use std::collections::HashSet;

const NAME: &str = "no_lost_writes";

pub(super) fn check(history: &History) -> Finding {
    let keys = match by_key(history) {
        Ok(keys) => keys,
        Err(reason) => return Finding::new(NAME, Verdict::Inconclusive, reason),
    };
    let (mut total, mut unread, mut lost) = (0, 0, Vec::new());
    for operations in &keys {
        let (reads, changes): (Vec<&Operation>, Vec<&Operation>) =
            operations.iter().partition(|one| one.f == "read");
        let read = reads.into_iter().rfind(|read| read.outcome == Outcome::Ok);
        // An earlier read may be stale, and a fault may follow it.
        let read = read.filter(|read| read.start_us >= history.stopped_us);
        let acknowledged = Vec::from_iter(changes.iter().copied().filter(|one| one.outcome == Outcome::Ok));
        let is_covered =
            |one: &&Operation| read.is_some_and(|read| one.acknowledged_us() < Some(read.start_us));
        let covered = Vec::from_iter(acknowledged.iter().copied().filter(is_covered));
        total += acknowledged.len();
        unread += acknowledged.len() - covered.len();
        let Some(read) = read else { continue };
        if changes.iter().any(|one| one.f == "add") {
            if !read.value.is_array() && !read.value.is_null() || changes.iter().any(|one| one.f != "add") {
                let reason =
                    format!("key {} has `add`, so it must have no `write`, and be read as a list", read.key);
                return Finding::new(NAME, Verdict::Inconclusive, reason);
            }
            let present: HashSet<&Value> = read.value.as_array().into_iter().flatten().collect();
            lost.extend(
                covered.into_iter().filter(|add| !present.contains(&add.value)).map(|add| (add, read)),
            );
        } else {
            lost.extend(overwritten(&changes, &covered, read).into_iter().map(|write| (write, read)));
        }
    }
    lost.sort_by_key(|(write, _)| write.start_us);
    match (lost.first().zip(lost.last()), total, unread) {
        (Some(((first, read), (last, _))), ..) => {
            let [from, to] = [first, last].map(|write| history.seconds(write.start_us));
            let summary = format!(
                "{} of {total} acknowledged writes are lost, from {from:.1} s to {to:.1} s",
                lost.len()
            );
            let shown = lost.iter().map(|(write, _)| *write).take(super::MAX_EVIDENCE / 2).chain([*read]);
            Finding::failure(NAME, summary, first.start_us, shown)
        }
        (None, 0, _) => Finding::new(NAME, Verdict::Inconclusive, "no `add` or `write` was acknowledged"),
        (None, _, 0) => {
            Finding::new(NAME, Verdict::Passed, format!("all {total} acknowledged writes were found"))
        }
        (None, ..) => {
            let summary = format!(
                "{unread} of {total} acknowledged writes were not read at the end; read every key after SIGTERM"
            );
            Finding::new(NAME, Verdict::Inconclusive, summary)
        }
    }
}

/// Returns the acknowledged writes of a register that began after every possible source of the read's value had ended.
fn overwritten<'a>(
    changes: &[&Operation],
    covered: &[&'a Operation],
    read: &Operation,
) -> Vec<&'a Operation> {
    let is_source = |one: &&&Operation| {
        let written = if one.f == "cas" { &one.value[1] } else { &one.value };
        one.outcome != Outcome::Fail && *written == read.value
    };
    let ended =
        changes.iter().filter(is_source).map(|source| source.acknowledged_us().unwrap_or(u64::MAX)).max();
    covered.iter().copied().filter(|write| ended.is_none_or(|ended| write.start_us > ended)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::history;
    use Verdict::{Failed, Inconclusive, Passed};

    #[test]
    fn only_acknowledged_writes_before_the_last_read_must_be_found() {
        for (events, verdict) in [
            (
                "0 invoke add 1; 0 ok; 0 invoke add 2; 0 info; 0 invoke add 3; 0 fail; 0 invoke read; 0 ok read [1]",
                Passed,
            ),
            ("0 invoke add 1; 0 ok; 0 invoke add 2; 0 ok; 0 invoke read; 0 ok read [2]", Failed),
            ("0 invoke add 1; 0 ok; 0 invoke read; 0 ok read null", Failed),
            ("0 invoke add 1; 1 invoke read; 0 ok; 1 ok read []", Inconclusive),
            ("0 invoke add 1; 0 ok; 0 invoke read; 0 fail", Inconclusive),
            ("0 invoke add 1; 0 ok; 0 invoke read; 0 ok read 1", Inconclusive),
            ("0 invoke add 1; 0 info; 0 invoke read; 0 ok read []", Inconclusive),
            ("0 invoke write 1; 0 ok; 0 invoke write 2; 0 ok; 0 invoke read; 0 ok read 1", Failed),
            ("0 invoke write 1; 0 ok; 0 invoke read; 0 ok read null", Failed),
            ("0 invoke write 1; 1 invoke write 2; 0 ok; 1 ok; 0 invoke read; 0 ok read 1", Passed),
            ("0 invoke write 1; 0 info; 0 invoke write 2; 0 ok; 0 invoke read; 0 ok read 1", Passed),
            ("0 invoke write 1; 0 ok; 0 invoke cas [1,2]; 0 ok; 0 invoke read; 0 ok read 2", Passed),
        ] {
            assert_eq!(check(&History { stopped_us: 0, ..history(events) }).verdict, verdict, "{events}");
        }
    }

    #[test]
    fn a_read_before_the_stop_is_not_final() {
        let early = history("0 invoke add 1; 0 ok; 0 invoke read; 0 ok read []");
        assert_eq!(check(&early).verdict, Inconclusive);
    }
}
