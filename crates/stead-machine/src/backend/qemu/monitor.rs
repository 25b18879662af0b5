//! The supervisor's QMP connection. It is used to press the power button, record why QEMU exited, resume a machine that
//! was paused because the host's disk was full, and reconnect the machine to its switches.
//!
//! The protocol itself is implemented in `stead_os::qmp`.

use super::{
    invocation::QMP_SOCKET,
    live::{NEW_SUSPENDED, suspended},
    ports::Ports,
};
use crate::markers::{disk_full_marker, suspend_lock};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use stead_os::{
    chain, note,
    qmp::{Balloon, Cont, Event, Qmp, QmpError, QueryStatus, Quit, SystemPowerdown},
};
use stead_supervisor::files::Lock;
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, timeout},
};

/// How long to wait for QEMU to listen on its socket. This normally takes milliseconds, but can take much longer on an
/// overloaded host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a QMP command. QEMU normally responds immediately, but can be slow on an overloaded host.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between presses of the power button.
const POWER_BUTTON_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between attempts to reconnect a switch.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between attempts to resume a machine that was paused by a full host disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The interval for checking whether the process that is suspending the machine is still alive.
const SUSPEND_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time allowed to read QEMU's remaining events after it exits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a guest shut down: a simplified `ShutdownCause` from QEMU's QAPI schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// The guest requested a reset.
    Reset,
    /// The guest powered off.
    PowerOff,
    /// The host stopped the guest.
    Host,
    /// The guest's kernel panicked.
    Panic,
}

impl Reason {
    fn from_event(event: &Event) -> Option<Self> {
        if event.name != "SHUTDOWN" {
            return None;
        }
        Some(match event.data.get("reason").and_then(|r| r.as_str()).unwrap_or_default() {
            "guest-reset" | "subsystem-reset" => Self::Reset,
            "guest-panic" => Self::Panic,
            "guest-shutdown" => Self::PowerOff,
            _ => Self::Host,
        })
    }
}

/// A background task that holds a QMP connection until QEMU exits.
#[derive(Debug)]
pub(super) struct Monitor {
    button: Arc<Notify>,
    watch: JoinHandle<Option<Reason>>,
}

impl Monitor {
    /// Connects to the QEMU process in `dir` as soon as it is listening. The monitor then sets the balloon target to
    /// `left` and keeps `ports` connected to their switches.
    pub(super) fn start(dir: &Path, left: Option<Balloon>, mut ports: Ports) -> Self {
        let socket = dir.join(QMP_SOCKET);
        let qmp = async move {
            ports.connect_at_start().await;
            Ok((Qmp::connect(&socket, CONNECT_TIMEOUT).await?, ports))
        };
        Self::with_connection(qmp, dir, left)
    }

    /// Like [`Self::start`], but uses the connection that `qmp` resolves to.
    pub(super) fn with_connection(
        qmp: impl Future<Output = Result<(Qmp, Ports), QmpError>> + Send + 'static,
        dir: &Path,
        left: Option<Balloon>,
    ) -> Self {
        let button = Arc::new(Notify::new());
        let watch = tokio::spawn(watch(qmp, dir.to_owned(), left, Arc::clone(&button)));
        Self { button, watch }
    }

    /// Presses the power button repeatedly until QEMU exits. One press is not enough, because the guest ignores the
    /// button until a handler for it is running.
    pub(super) fn press_power_button(&self) {
        self.button.notify_one();
    }

    /// Returns the shutdown reason, if QEMU reported one. Call this only once, after QEMU has exited.
    pub(super) async fn reason(&mut self) -> Option<Reason> {
        timeout(DRAIN_TIMEOUT, &mut self.watch).await.ok()?.ok()?
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

/// Returns whether an event reports that the machine was paused because a disk cannot grow (`BLOCK_IO_ERROR` in the
/// QAPI schema).
fn is_disk_full(event: &Event) -> bool {
    event.name == "BLOCK_IO_ERROR" && event.data.get("action").is_some_and(|action| action == "stop")
}

/// Completes or rolls back an interrupted `suspend`. If the state file is complete, QEMU quits; otherwise the machine
/// resumes. Returns `false` if the check must be repeated.
async fn finish_abandoned(qmp: &Qmp, dir: &Path) -> bool {
    if Lock::is_held(&suspend_lock(dir)).unwrap_or(true) {
        return false;
    }
    let Ok(state) = qmp.execute(&QueryStatus {}, COMMAND_TIMEOUT).await else { return false };
    match state.status.as_str() {
        "finish-migrate" => return false,
        "postmigrate" => {}
        "paused" if dir.join(NEW_SUSPENDED).exists() => {}
        // The machine was paused for another reason.
        _ => return true,
    }
    match suspended(dir).exists() {
        true => {
            note("the suspend command was killed after saving the state; completing the suspend");
            qmp.execute(&Quit {}, COMMAND_TIMEOUT).await.is_ok()
        }
        false => {
            note("the suspend command was killed before saving the state; resuming the machine");
            let has_resumed = qmp.execute(&Cont {}, COMMAND_TIMEOUT).await.is_ok();
            if has_resumed {
                let _ = std::fs::remove_file(dir.join(NEW_SUSPENDED));
            }
            has_resumed
        }
    }
}

async fn watch(
    qmp: impl Future<Output = Result<(Qmp, Ports), QmpError>>,
    dir: PathBuf,
    left: Option<Balloon>,
    button: Arc<Notify>,
) -> Option<Reason> {
    let (qmp, mut ports) = match qmp.await {
        Ok(started) => started,
        Err(e) => {
            note(chain(&e));
            return None;
        }
    };
    if let Some(left) = left
        && let Err(e) = qmp.execute(&left, COMMAND_TIMEOUT).await
    {
        note(chain(&e));
    }
    ports.drop_placeholders();
    let _ = std::fs::remove_file(disk_full_marker(&dir));
    let mut reason = None;
    let mut pressed = false;
    let mut press = tokio::time::interval(POWER_BUTTON_INTERVAL);
    // QEMU pauses the machine when the host's disk is full. Resume it once space is available.
    let (mut disk_full, mut has_logged) = (false, false);
    let mut plug = tokio::time::interval(RECONNECT_INTERVAL);
    // The suspend command pauses the machine, and is expected to stop it once its state is written.
    let mut paused = false;
    // Deadlines, because every other branch below would restart a sleep.
    let mut check_suspend_at = Instant::now();
    let mut retry_disk_at = Instant::now();
    loop {
        tokio::select! {
            event = qmp.event() => match event {
                Some(event) if event.name == "STOP" => {
                    paused = true;
                    check_suspend_at = Instant::now() + SUSPEND_POLL_INTERVAL;
                }
                Some(event) if event.name == "RESUME" => {
                    paused = false;
                    let _ = std::fs::remove_file(disk_full_marker(&dir));
                }
                Some(event) if is_disk_full(&event) => {
                    disk_full = true;
                    retry_disk_at = Instant::now() + DISK_FULL_RETRY_INTERVAL;
                    // An empty file can usually be created even on a full disk.
                    let _ = std::fs::File::create(disk_full_marker(&dir));
                    if !std::mem::replace(&mut has_logged, true) {
                        note("the host's disk is full: the machine is paused until space is freed");
                    }
                }
                Some(event) if event.name == "NETDEV_STREAM_DISCONNECTED" => {
                    ports.mark_disconnected(event.data["netdev-id"].as_str().unwrap_or_default());
                }
                // The first SHUTDOWN event reports the real cause. Any later events are side effects of the first.
                Some(event) => reason = reason.or(Reason::from_event(&event)),
                None => return reason,
            },
            () = tokio::time::sleep_until(retry_disk_at), if disk_full => {
                disk_full = qmp.execute(&Cont {}, COMMAND_TIMEOUT).await.is_err();
                retry_disk_at = Instant::now() + DISK_FULL_RETRY_INTERVAL;
            }
            () = tokio::time::sleep_until(check_suspend_at), if paused => {
                paused = !finish_abandoned(&qmp, &dir).await;
                check_suspend_at = Instant::now() + SUSPEND_POLL_INTERVAL;
            }
            () = ports.next_disconnect() => {}
            _ = plug.tick(), if ports.has_unplugged() => ports.reconnect().await,
            () = button.notified(), if !pressed => {
                pressed = true;
                press.reset_immediately();
            }
            _ = press.tick(), if pressed => match qmp.execute(&SystemPowerdown {}, COMMAND_TIMEOUT).await {
                // A closed connection means that QEMU has already exited.
                Ok(_) | Err(QmpError::Closed { .. }) => {}
                Err(e) => note(chain(&e)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::UnixListener,
    };

    fn shutdown(reason: &str) -> Event {
        Event { name: "SHUTDOWN".into(), data: json!({"guest": true, "reason": reason}) }
    }

    #[test]
    fn shutdown_reasons_are_parsed() {
        assert_eq!(Reason::from_event(&shutdown("guest-reset")), Some(Reason::Reset));
        assert_eq!(Reason::from_event(&shutdown("guest-shutdown")), Some(Reason::PowerOff));
        assert_eq!(Reason::from_event(&shutdown("guest-panic")), Some(Reason::Panic));
        assert_eq!(Reason::from_event(&shutdown("host-qmp-quit")), Some(Reason::Host));
        assert_eq!(Reason::from_event(&Event { name: "STOP".into(), data: Value::Null }), None);
    }

    /// A fake QEMU that checks and acknowledges each command.
    struct FakeQemu(
        tokio::io::Lines<BufReader<tokio::net::unix::OwnedReadHalf>>,
        tokio::net::unix::OwnedWriteHalf,
    );

    impl FakeQemu {
        async fn open(dir: &Path) -> Self {
            let listener = UnixListener::bind(dir.join(QMP_SOCKET)).unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let (reading, mut writing) = stream.into_split();
            writing.write_all(b"{\"QMP\": {\"version\": {}}}\n").await.unwrap();
            Self(BufReader::new(reading).lines(), writing)
        }
        async fn expect_command(&mut self, expected: &str) {
            self.answer(expected, json!({})).await;
        }
        async fn answer(&mut self, expected: &str, result: Value) {
            let line = self.0.next_line().await.unwrap().unwrap();
            let command: Value = serde_json::from_str(&line).unwrap();
            assert_eq!(command["execute"], expected);
            self.send(&json!({"return": result, "id": command["id"]})).await;
        }
        async fn send(&mut self, message: &Value) {
            self.1.write_all(format!("{message}\n").as_bytes()).await.unwrap();
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn machine_resumes_after_the_disk_was_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut monitor = Monitor::start(dir.path(), None, Ports::default());
        let mut qemu = FakeQemu::open(dir.path()).await;
        qemu.expect_command("qmp_capabilities").await;
        let full = json!({"event": "BLOCK_IO_ERROR", "data": {"action": "stop", "nospace": true}});
        for _ in 0..2 {
            qemu.send(&full).await;
            qemu.expect_command("cont").await;
            assert!(disk_full_marker(dir.path()).exists(), "the disk-full marker is missing");
        }
        qemu.send(&json!({"event": "RESUME"})).await;
        drop(qemu);
        assert_eq!(monitor.reason().await, None);
        assert!(!disk_full_marker(dir.path()).exists());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_machine_that_a_killed_suspend_has_paused_is_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let partial = dir.path().join(NEW_SUSPENDED);
        std::fs::write(&partial, "").unwrap();
        let mut monitor = Monitor::start(dir.path(), None, Ports::default());
        let mut qemu = FakeQemu::open(dir.path()).await;
        qemu.expect_command("qmp_capabilities").await;
        qemu.send(&json!({"event": "STOP"})).await;
        for status in ["finish-migrate", "paused"] {
            qemu.answer("query-status", json!({"status": status, "running": false})).await;
        }
        qemu.expect_command("cont").await;
        drop(qemu);
        assert_eq!(monitor.reason().await, None);
        assert!(!partial.exists());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn power_button_is_repeated_and_the_first_shutdown_reason_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let mut monitor = Monitor::start(dir.path(), None, Ports::default());
        // Press the button before QEMU is listening.
        monitor.press_power_button();
        let mut qemu = FakeQemu::open(dir.path()).await;
        for expected in ["qmp_capabilities", "system_powerdown", "system_powerdown"] {
            qemu.expect_command(expected).await;
        }
        for reason in ["guest-shutdown", "host-qmp-quit"] {
            qemu.send(&json!({"event": "SHUTDOWN", "data": {"reason": reason}})).await;
        }
        drop(qemu);
        assert_eq!(monitor.reason().await, Some(Reason::PowerOff));
    }
}
