//! Accumulates a machine's I/O counters. Firecracker reports only the change since its previous report, once a minute
//! and on request.

use super::api::METRICS;
use crate::backend::Traffic;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde::Deserialize;
use std::{
    io,
    path::{Path, PathBuf},
};
use stead_core::Bytes;
use stead_supervisor::{files, files::Durability};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::unix::pipe::{OpenOptions, Receiver},
    task::JoinHandle,
};

/// The file in the machine's directory that holds the running totals.
const TOTALS_FILE: &str = "traffic.json";
/// The line length limit in bytes. A metrics line has a few hundred numbers per device.
const MAX_LINE: u64 = 4 << 20;

/// The fields that Stead uses from one metrics line.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MetricsDelta {
    block: Blocks,
    net: Packets,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Blocks {
    read_bytes: u64,
    write_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Packets {
    rx_bytes_count: u64,
    tx_bytes_count: u64,
}

/// A background task that accumulates metrics until it is dropped.
#[derive(Debug)]
pub(super) struct Counters(JoinHandle<()>);

impl Counters {
    /// Creates the metrics FIFO and clears the totals left over from the previous boot.
    pub(super) fn start(machine: &Path) -> io::Result<Self> {
        let deltas = pipe(&machine.join(METRICS))?;
        let sum = machine.join(TOTALS_FILE);
        files::write_json(&sum, &Traffic::default(), Durability::Volatile)?;
        Ok(Self(tokio::spawn(accumulate(deltas, sum))))
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the totals since boot.
pub(super) fn totals(machine: &Path) -> Option<Traffic> {
    files::read_json(&machine.join(TOTALS_FILE))
}

/// Creates a FIFO and opens it for reading. The reader never sees end of file.
pub(super) fn pipe(path: &Path) -> io::Result<Receiver> {
    let _ = std::fs::remove_file(path);
    mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    OpenOptions::new().read_write(true).open_receiver(path)
}

async fn accumulate(deltas: Receiver, sum: PathBuf) {
    let mut deltas = BufReader::new(deltas);
    let mut total = Traffic::default();
    let mut line = Vec::new();
    loop {
        line.clear();
        match (&mut deltas).take(MAX_LINE).read_until(b'\n', &mut line).await {
            Ok(1..) if line.ends_with(b"\n") => {}
            _ => return,
        }
        let Ok(MetricsDelta { block, net }) = serde_json::from_slice(&line) else { continue };
        for (sum, new) in [
            (&mut total.read, block.read_bytes),
            (&mut total.written, block.write_bytes),
            (total.received.get_or_insert_default(), net.rx_bytes_count),
            (total.sent.get_or_insert_default(), net.tx_bytes_count),
        ] {
            *sum = Bytes(sum.0.saturating_add(new));
        }
        if let Err(e) = files::write_json(&sum, &total, Durability::Volatile) {
            stead_os::note(format_args!("cannot write {}: {e}", sum.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, time::Duration};

    #[tokio::test(flavor = "current_thread")]
    async fn deltas_are_accumulated() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("run")).unwrap();
        let _counters = Counters::start(dir.path()).unwrap();
        assert_eq!(totals(dir.path()), Some(Traffic::default()));
        let deltas = r#"{"utc_timestamp_ms":1,"block":{"read_bytes":5,"write_bytes":1,"x":2},"block_d":{"read_bytes":5},"net":{"rx_bytes_count":7}}"#;
        fs::write(dir.path().join(METRICS), format!("{deltas}\nno JSON\n{deltas}\n")).unwrap();
        let all =
            Traffic { read: Bytes(10), written: Bytes(2), received: Some(Bytes(14)), sent: Some(Bytes(0)) };
        while totals(dir.path()) != Some(all) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
