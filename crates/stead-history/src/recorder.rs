//! Pairs the lines that workloads print into operations.

use super::{
    Action, History, MAX_OPERATIONS, MAX_RECORDED_BYTES, Operation, Outcome, RecordError, event::Event,
};
use std::collections::BTreeMap;

/// The longest line of a workload. The final read of a large set is one line.
pub const MAX_LINE_BYTES: usize = 16 << 20;
const MAX_F_BYTES: usize = 64;

/// What a workload's line turned out to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Line {
    /// The start or the end of an operation.
    Event,
    /// Other output, such as a log line in JSON.
    Output,
}

#[derive(Debug)]
pub struct Recorder {
    pub history: History,
    /// The index of the latest operation of each workload's process, until that operation ends.
    pending: BTreeMap<(usize, u64), usize>,
    last_us: u64,
    bytes: usize,
}

impl Recorder {
    pub fn new(history: History) -> Self {
        Self { history, pending: BTreeMap::new(), last_us: 0, bytes: 0 }
    }

    /// Returns a time that is later than all earlier events, and normally `now_us`.
    pub fn tick(&mut self, now_us: u64) -> u64 {
        self.last_us = now_us.max(self.last_us + 1);
        self.last_us
    }

    /// Records a line that arrived at `now_us`. The error is a message for the user.
    pub fn record_line(&mut self, workload: usize, now_us: u64, text: &[u8]) -> Result<Line, String> {
        self.record(workload, now_us, text).map_err(|error| error.to_string())
    }

    /// Like [`Self::record_line`], with a typed error.
    pub fn record(&mut self, workload: usize, now_us: u64, text: &[u8]) -> Result<Line, RecordError> {
        let Some(event) = Event::parse(text)? else { return Ok(Line::Output) };
        self.bytes += text.len();
        if self.bytes > MAX_RECORDED_BYTES || self.history.operations.len() >= MAX_OPERATIONS {
            return Err(RecordError::TooLarge);
        }
        self.tick(now_us);
        match event.outcome {
            None => self.start(workload, event)?,
            Some(outcome) => self.end(workload, outcome, event)?,
        }
        Ok(Line::Event)
    }

    fn start(&mut self, workload: usize, event: Event) -> Result<(), RecordError> {
        let Event { process, f, key, value, node, may_lag, extra, .. } = event;
        let f = f.filter(|f| is_word(f)).ok_or(RecordError::InvalidF)?;
        let operations = &mut self.history.operations;
        if self.pending.insert((workload, process), operations.len()).is_some() {
            return Err(RecordError::StillPending(process));
        }
        operations.push(Operation {
            workload,
            process,
            f,
            key,
            value,
            outcome: Outcome::Info,
            error: None,
            start_us: self.last_us,
            end_us: None,
            node,
            may_lag,
            extra,
        });
        Ok(())
    }

    fn end(&mut self, workload: usize, outcome: Outcome, event: Event) -> Result<(), RecordError> {
        let Some(index) = self.pending.remove(&(workload, event.process)) else {
            return Err(RecordError::NotInvoked(event.process));
        };
        let operation = &mut self.history.operations[index];
        let has_other_f = event.f.is_some_and(|f| f != operation.f);
        let has_other_key = !event.key.is_null() && event.key != operation.key;
        if has_other_f || has_other_key {
            return Err(RecordError::Mismatch);
        }
        // What was written is known from the start, and what was read only now.
        let has_result = match operation.action() {
            Action::Read(_) => true,
            Action::Other => !event.value.is_null() && operation.f.as_str() != "send",
            Action::Write(_) | Action::Cas { .. } | Action::Add(_) | Action::MalformedCas => false,
        };
        let is_change = matches!(operation.f.as_str(), "write" | "add" | "cas" | "send");
        if is_change && operation.value.is_null() && !event.value.is_null() {
            return Err(RecordError::LateValue(operation.f.to_string()));
        }
        if has_result && outcome == Outcome::Ok {
            operation.value = event.value;
        }
        operation.outcome = outcome;
        operation.error = event.error;
        operation.end_us = Some(self.last_us);
        operation.node = event.node.or(operation.node.take());
        operation.may_lag |= event.may_lag;
        if !event.extra.is_empty() {
            operation.extra.extend(event.extra);
        }
        Ok(())
    }
}

fn is_word(text: &str) -> bool {
    text.len() <= MAX_F_BYTES
        && text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(lines: &[&str]) -> Result<Vec<Operation>, String> {
        let mut recorder = Recorder::new(History::new(1, vec![String::new()]));
        for line in lines {
            recorder.record_line(0, 0, line.as_bytes())?;
        }
        Ok(recorder.history.operations.iter().cloned().collect())
    }

    #[test]
    fn lines_that_cannot_be_paired_are_refused() {
        let invoke = r#"{"type":"invoke","f":"read"}"#;
        for (lines, reason) in [
            (&[r#"{"type":"ok"}"#][..], "invoked nothing"),
            (&[invoke, invoke], "has not ended"),
            (&[invoke, r#"{"type":"ok","f":"write"}"#], "differs"),
            (&[r#"{"type":"invoke","f":"a b"}"#], "a word"),
            (&[r#"{"type":"start","f":"read"}"#], "`type` must be"),
            (&[invoke, r#"{"type":"ok","val":1}"#], "`val` but not `value`"),
            (&[r#"{"type":"invoke","f":"read","Keys":1}"#], "`Keys` but not `key`"),
            (&[r#"{"type":"invoke","f":"add"}"#, r#"{"type":"ok","value":1}"#], "must be in `invoke`"),
            (&[invoke, r#"retrying... {"type":"ok","value":1}"#], "alone on its line"),
            (&[r#"{"Type":"invoke","F":"read"}"#], "`Type` but not `type`"),
            (&[invoke, r#"{"type":"ok","error":"timeout"}"#], "`ok` has an `error`"),
            (&[invoke, r#"{"type":"ok","value":[{"a:":9,"a:":1}]}"#], "same key twice"),
            (&[invoke, r#"{"type":"ok","value":1,"value":2}"#], "same key twice"),
            (&[invoke, r#"{"type":"ok","other":1,"other":2}"#], "same key twice"),
            (&[r#"{"type":"invoke","f":"read","process":"a"}"#], "`process` must be a whole number"),
            (&["{\0\"\0"], "UTF-16"),
        ] {
            let result = record(lines);
            assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{lines:?}: {result:?}");
        }
    }

    #[test]
    fn a_byte_order_mark_log_lines_and_extra_keys_do_no_harm() {
        let lines = [
            "\u{feff}{\"type\":\"invoke\",\"f\":\"read\",\"may_lag\":true,\"attempt\":2}\r\n",
            r#"{"level":"info","msg":"connected","msg":"again"}"#,
            "connected",
            r#"{"type":"ok","value":7.0,"node":"node2","revision":9}"#,
        ];
        let [read] = &record(&lines).unwrap()[..] else { panic!() };
        assert!(read.may_lag);
        assert_eq!(read.to_string(), r#"process 0 on node2: read 7: ok {"attempt":2,"revision":9}"#);
    }
}
