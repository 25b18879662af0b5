//! A running machine: detects how it ends, and requests its shutdown.

use super::{api::Request, live, network::Network, process::Process, serial::Attachments, vsock::Services};
use crate::guest::{Exit, Guest};
use futures_util::future::LocalBoxFuture;
use std::{cell::RefCell, fs, path::PathBuf, time::Duration};
use stead_os::{chain, note};
use tokio::{sync::watch, task::JoinSet};

/// How often Ctrl-Alt-Del is resent, since a kernel ignores it while booting. The interval must not be too short,
/// because systemd reboots immediately after seven presses within two seconds.
const SHUTDOWN_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The guest kernel counts as halted once its vCPUs have used no CPU time for this long. A kernel that is merely idle
/// still uses CPU time to handle timer interrupts.
const HALT_QUIET_PERIOD: Duration = Duration::from_secs(1);

/// One boot of a machine, with everything that serves it. All of it stops on drop.
pub(super) struct Running {
    pub process: Process,
    pub dir: PathBuf,
    /// Whether the console ends with the kernel's halt message.
    pub halted: watch::Receiver<bool>,
    pub shutdown: RefCell<JoinSet<()>>,
    pub _network: Network,
    pub _services: Services,
    pub _console: Option<Attachments>,
}

impl Guest for Running {
    fn pid(&self) -> i32 {
        self.process.pid()
    }
    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        Box::pin(async {
            // Read the console to its end before reaping the process, because the output shows why the guest rebooted.
            let is_over = tokio::select! {
                has_halted = wait_for_halt(&mut self.halted, self.process.pid()) => has_halted,
                () = live::abandoned_suspend(&self.dir) => true,
            };
            if is_over {
                self.process.kill();
                let _ = self.process.child().wait().await;
                return Exit::PowerOff;
            }
            match self.process.child().wait().await {
                Err(e) => Exit::Crashed(format!("cannot wait for firecracker: {e}")),
                // Firecracker exits successfully only when the guest resets.
                Ok(status) if status.success() => Exit::Reboot,
                Ok(status) => {
                    Exit::Crashed(format!("firecracker exited: {status}; {}", self.process.log_tail()))
                }
            }
        })
    }
    fn request_shutdown(&self) {
        let dir = self.dir.clone();
        self.shutdown.borrow_mut().spawn(async move {
            loop {
                if let Err(e) = live::send(&dir, &[Request::ctrl_alt_del()]).await {
                    note(chain(&e));
                }
                tokio::time::sleep(SHUTDOWN_RETRY_INTERVAL).await;
            }
        });
    }
    fn kill(&self) {
        self.process.kill();
    }
}

/// Waits until the guest halts, which means that its last console line is the kernel's halt message and its vCPUs have
/// stopped running. Returns `false` if the console closes first.
async fn wait_for_halt(halted: &mut watch::Receiver<bool>, pid: i32) -> bool {
    while halted.wait_for(|halted| *halted).await.is_ok() {
        let before = vcpu_times(pid);
        tokio::time::sleep(HALT_QUIET_PERIOD).await;
        if *halted.borrow() && vcpu_times(pid) == before {
            return true;
        }
    }
    false
}

/// Returns the CPU time of each vCPU thread, in nanoseconds.
fn vcpu_times(pid: i32) -> Vec<(PathBuf, String)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut times: Vec<_> = threads
        .map(|thread| thread.path())
        .filter(|thread| {
            fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with("fc_vcpu"))
        })
        .map(|thread| {
            let time = fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
            let ran = time.split(' ').next().unwrap_or_default().to_owned();
            (thread, ran)
        })
        .collect();
    times.sort();
    times
}
