//! Boots a baseline VM with the machine type, CPUs, memory and kernel parameters that Stead gave its own QEMU.

use anyhow::{Context, Result, bail};
use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

/// The marker that the baselines print on the console once they are up.
pub const READY: &str = "STEAD-BENCH-READY";
const TIMEOUT: Duration = Duration::from_secs(300);
/// Identifies a kernel panic in the console output.
const PANIC: &str = "Kernel panic - not syncing";
/// How many times to retry a boot that ends in a kernel panic.
const RETRIES: usize = 2;

#[derive(Debug)]
pub struct Qemu {
    program: String,
    options: Vec<String>,
    parameters: String,
}

impl Qemu {
    /// Finds a cluster's running QEMU process and reads its options.
    pub fn running(cluster: &str) -> Result<Self> {
        for entry in fs::read_dir("/proc").context("cannot list /proc")?.flatten() {
            // The process may have exited since the directory was listed.
            let Ok(bytes) = fs::read(entry.path().join("cmdline")) else { continue };
            let text = String::from_utf8_lossy(&bytes);
            let argv: Vec<&str> = text.split_terminator('\0').collect();
            let is_qemu = argv.first().is_some_and(|a| a.contains("qemu-system"));
            if is_qemu && argv.iter().any(|a| a.contains(cluster)) {
                return Self::from_argv(&argv);
            }
        }
        bail!("no QEMU of cluster {cluster} is running")
    }

    fn from_argv(argv: &[&str]) -> Result<Self> {
        let value =
            |option: &str| argv.iter().position(|a| *a == option).and_then(|i| argv.get(i + 1).copied());
        let is_memory = |pair: &&[&str]| pair[0] == "-object" && pair[1].starts_with("memory-backend");
        let memory = argv.windows(2).filter(is_memory).map(|pair| [pair[0].to_owned(), pair[1].to_owned()]);
        let options = ["-machine", "-accel", "-cpu", "-smp", "-m"]
            .into_iter()
            .filter_map(|option| Some([option.to_owned(), value(option)?.to_owned()]))
            .chain(memory)
            .flatten()
            .collect();
        // Drop the init and console parameters, which are specific to Stead. Keep the others, which speed up the boot.
        let parameters = value("-append")
            .unwrap_or_default()
            .split_whitespace()
            .filter(|p| {
                !["console=", "root=", "init=", "rdinit=", "stead"].iter().any(|own| p.starts_with(own))
            })
            .collect::<Vec<_>>()
            .join(" ");
        let program = (*argv.first().context("QEMU's command line is empty")?).to_owned();
        Ok(Self { program, options, parameters })
    }

    /// Boots a baseline and waits until it prints [`READY`]. Retries after a kernel panic. With several
    /// emulated CPUs, about one boot in a few dozen panics, which is unrelated to the measurement.
    pub fn boot(&self, kernel: &Path, initrd: &Path, more: &[String]) -> Result<()> {
        let mut last = self.boot_once(kernel, initrd, more);
        for _ in 0..RETRIES {
            match &last {
                Err(e) if e.to_string().contains(PANIC) => {
                    eprintln!("bench:   retrying after a kernel panic: {e}")
                }
                _ => break,
            }
            last = self.boot_once(kernel, initrd, more);
        }
        last
    }

    fn boot_once(&self, kernel: &Path, initrd: &Path, more: &[String]) -> Result<()> {
        let mut child = Command::new(&self.program)
            .args(&self.options)
            .args(["-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"])
            .arg("-kernel")
            .arg(kernel)
            .arg("-initrd")
            .arg(initrd)
            .args(more)
            .args(["-append", &format!("{} console=ttyS0 panic=-1", self.parameters)])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .with_context(|| format!("cannot run {}", self.program))?;
        let console = BufReader::new(child.stdout.take().context("the console is not piped")?);
        let (sender, receiver) = mpsc::channel();
        let reader = thread::spawn(move || {
            let mut last = Vec::new();
            for line in console.split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).into_owned();
                if line.contains(READY) {
                    let _ = sender.send(());
                }
                last.push(line);
            }
            last.split_off(last.len().saturating_sub(60)).join("\n")
        });
        let ready = receiver.recv_timeout(TIMEOUT);
        let _ = child.kill();
        let _ = child.wait();
        let console = reader.join().unwrap_or_default();
        match ready {
            Ok(()) => Ok(()),
            Err(_) => bail!(
                "{} with {} did not boot; its last console output was:\n{console}",
                self.program,
                initrd.display()
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baselines_get_the_same_machine() {
        let argv = [
            "/usr/bin/qemu-system-x86_64",
            "-name",
            "x",
            "-machine",
            "pc,accel=tcg",
            "-m",
            "2048",
            "-netdev",
            "tap,id=net0,fd=7",
            "-append",
            "console=hvc0 mitigations=off rdinit=/init nokaslr",
        ];
        let q = Qemu::from_argv(&argv).unwrap();
        assert_eq!(q.options, ["-machine", "pc,accel=tcg", "-m", "2048"]);
        assert_eq!(q.parameters, "mitigations=off nokaslr");
    }
}
