//! Measures how busy this host is, from /proc, and whether its disk is full.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

/// The host is overloaded if each CPU has this many threads that want to run, which are then as many times slower.
const MAX_THREADS_PER_CPU: f64 = 3.0;
/// Or if all threads wait for memory for this share of the time.
const MAX_MEMORY_STALL: f64 = 0.25;
/// Or if a window takes this many times as long as planned, because not even this process could run.
const MAX_STRETCH: u32 = 3;
const SAMPLES_PER_WINDOW: u32 = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The longest window on a host that is not overloaded.
pub(super) const MAX_WINDOW: Duration = SAMPLE_INTERVAL.saturating_mul(SAMPLES_PER_WINDOW * MAX_STRETCH);
/// With less free space, a write to a node's sparse disk may already have failed.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// The load during about one second.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    /// The share of the CPU time that was used, from 0 to 1.
    pub cpu_share: f64,
    pub is_overloaded: bool,
    /// In bytes.
    pub available_memory: u64,
}

/// The counters of /proc/stat, in ticks of all CPUs together.
#[derive(Debug, Default, PartialEq)]
struct Stat {
    total: u64,
    idle: u64,
    cpus: usize,
    runnable: u64,
}

/// Blocks for the length of a window.
pub(super) fn measure() -> Window {
    let began = Instant::now();
    let first = Stat::read();
    let stalled_before = memory_stall();
    let mut runnable = 0;
    let mut last = Stat::default();
    for _ in 0..SAMPLES_PER_WINDOW {
        thread::sleep(SAMPLE_INTERVAL);
        last = Stat::read();
        // This thread is one of them.
        runnable += last.runnable.saturating_sub(1);
    }
    let length = began.elapsed();
    let total = last.total.saturating_sub(first.total).max(1) as f64;
    let busy_share = 1.0 - last.idle.saturating_sub(first.idle) as f64 / total;
    // A cgroup or an affinity mask can leave this process fewer CPUs than the host has.
    let usable_cpus = thread::available_parallelism().map_or(1, usize::from);
    let threads_per_cpu = runnable as f64 / f64::from(SAMPLES_PER_WINDOW) / last.cpus.max(1) as f64;
    let stall_share = memory_stall().saturating_sub(stalled_before).as_secs_f64() / length.as_secs_f64();
    let is_stretched = length > MAX_WINDOW;
    Window {
        cpu_share: (busy_share * last.cpus as f64 / usable_cpus as f64).clamp(0.0, 1.0),
        is_overloaded: threads_per_cpu >= MAX_THREADS_PER_CPU
            || stall_share >= MAX_MEMORY_STALL
            || is_stretched,
        available_memory: available_memory(),
    }
}

pub(super) fn is_full(directory: &std::path::Path) -> bool {
    rustix::fs::statvfs(directory)
        .is_ok_and(|space| space.f_bavail.saturating_mul(space.f_frsize) < MIN_FREE_BYTES)
}

pub(super) fn available_memory() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:")?.split_whitespace().next()?.parse().ok());
    kib.unwrap_or(0_u64) << 10
}

/// Returns how long all threads have waited for memory since the boot, or zero if the kernel does not count that.
fn memory_stall() -> Duration {
    let text = fs::read_to_string("/proc/pressure/memory").unwrap_or_default();
    let full = text.lines().find(|line| line.starts_with("full"));
    Duration::from_micros(full.and_then(|line| line.rsplit_once("total=")?.1.parse().ok()).unwrap_or(0))
}

impl Stat {
    fn read() -> Self {
        Self::parse(&fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// proc_stat(5) describes the format.
    fn parse(text: &str) -> Self {
        let mut stat = Self::default();
        for (name, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
            let mut numbers = rest.split_whitespace().map_while(|word| word.parse::<u64>().ok());
            match name {
                "cpu" => {
                    // The later columns repeat the time of guests.
                    let ticks: Vec<u64> = numbers.take(8).collect();
                    stat.total = ticks.iter().sum();
                    stat.idle = ticks.iter().skip(3).take(2).sum();
                }
                "procs_running" => stat.runnable = numbers.next().unwrap_or(0),
                _ if name.starts_with("cpu") => stat.cpus += 1,
                _ => {}
            }
        }
        stat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_disk_is_idle_and_stolen_time_is_not() {
        let text = "cpu  10 0 5 60 20 0 0 5 7 0\ncpu0 1\ncpu1 1\nintr 9\nprocs_running 4\n";
        assert_eq!(Stat::parse(text), Stat { total: 100, idle: 80, cpus: 2, runnable: 4 });
    }
}
