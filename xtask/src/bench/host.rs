//! Reads the resource usage of the whole host. This includes the kernel's share, so the host must be otherwise idle.

use anyhow::{Context, Result};
use std::{fs, thread::sleep, time::Duration};

/// Returns the host's CPU time since boot in milliseconds, excluding idle and iowait. /proc/stat counts in hundredths
/// of a second (proc_stat(5)).
pub fn busy_ms() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
    let line = stat.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = line.split_whitespace().skip(1).take(8).filter_map(|n| n.parse().ok()).collect();
    Ok(ticks.iter().enumerate().filter(|(i, _)| ![3, 4].contains(i)).map(|(_, t)| t * 10.0).sum())
}

/// Returns whether less than half a core is busy for one second.
pub fn is_idle() -> Result<bool> {
    let before = busy_ms()?;
    sleep(Duration::from_secs(1));
    Ok(busy_ms()? - before < 500.0)
}

pub fn available_mib() -> Result<f64> {
    meminfo_mib(&["MemAvailable:"])
}

/// Returns the memory that the kernel cannot reclaim without swap. It includes tmpfs, but not the page cache.
pub fn unreclaimable_mib() -> Result<f64> {
    meminfo_mib(&["AnonPages:", "Shmem:", "SUnreclaim:", "KernelStack:", "PageTables:"])
}

fn meminfo_mib(keys: &[&str]) -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo").context("cannot read /proc/meminfo")?;
    let mib = |key: &&str| {
        let line = text.lines().find_map(|l| l.strip_prefix(key));
        let kib = line.and_then(|l| l.split_whitespace().next()?.parse::<f64>().ok());
        Ok(kib.with_context(|| format!("/proc/meminfo has no {key}"))? / 1024.0)
    };
    keys.iter().map(mib).sum()
}
