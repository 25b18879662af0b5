//! Histories for unit tests.

use crate::{History, Recorder};

/// Records a workload's lines, one each second.
pub fn history(lines: &[&str]) -> History {
    let mut recorder = Recorder::new(History::new(1, vec!["client".to_owned()]));
    for (second, line) in (1..).zip(lines) {
        recorder.record_line(0, second * 1_000_000, line.as_bytes()).unwrap();
    }
    recorder.history
}

impl History {
    pub(crate) fn to_lines(&self) -> String {
        written(|output| self.write_lines(output))
    }

    pub(crate) fn to_edn(&self) -> String {
        written(|output| self.write_edn(output))
    }
}

fn written(write: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>) -> String {
    let mut bytes = Vec::new();
    write(&mut bytes).unwrap();
    String::from_utf8(bytes).unwrap()
}
