//! Intercepts the calls of one run of a service, with seccomp's user notification. See seccomp_unotify(2).
//!
//! Once a call has been received, only a fatal signal ends its wait, as on a slow disk. Before Linux 5.19, any signal does.
//! The kernel or the program then repeats the call, so a call can arrive again, and is not counted again.

use super::{Answer, FileCall, Traps, calls};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    ioctl::{IntegerSetter, Opcode, ioctl},
};
use seccompy::{Filter, FilterAction, FilterArgs, FilterWithListenerFlags, SeccompNotif};
use std::{
    collections::{HashMap, VecDeque},
    ffi::OsString,
    io,
    os::fd::{AsRawFd, OwnedFd},
    sync::mpsc,
    thread,
};
use stead_spec::faults::{Call, CallError, CrashPoint, FilePattern, Previous};

/// How often held calls are checked. A hold can be this much longer than requested.
const HOLD_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };
/// The most files whose previous call is remembered.
const MAX_FILES: usize = 20_000;
/// The most interrupted calls that are remembered. Some are never repeated, because their threads have exited.
const MAX_INTERRUPTED: usize = 100;

struct Listener {
    traps: Traps,
    service: String,
    descriptor: OwnedFd,
    files: HashMap<OsString, KnownFile>,
    held: Vec<Held>,
    /// The calls that a signal interrupted before their answer.
    interrupted: VecDeque<Held>,
}

struct KnownFile {
    /// The crash point of its latest call, if the file has a pattern.
    point: Option<CrashPoint>,
    previous: Previous,
}

/// A call that has no answer yet.
struct Held {
    notification: SeccompNotif,
    call: FileCall,
    /// The IDs of the traps that have caught it.
    traps: Vec<u64>,
}

impl Traps {
    /// Runs `start` such that the calls of the processes that it starts are intercepted. Fails without running it if the
    /// kernel refuses that.
    pub fn watch<T: Send>(&self, service: &str, start: impl FnOnce() -> T + Send) -> io::Result<T> {
        self.state().watched.remove(service);
        let (sender, receiver) = mpsc::channel();
        let traps = self.clone();
        let name = service.to_owned();
        thread::Builder::new().name("calls".to_owned()).spawn(move || {
            if let Ok(descriptor) = receiver.recv() {
                Listener::new(traps, name, descriptor).run();
            }
        })?;
        // A filter belongs to the thread that installs it, and to that thread's children.
        let filtered = move || -> io::Result<T> {
            sender.send(install_filter()?).map_err(io::Error::other)?;
            Ok(start())
        };
        let started = thread::scope(|scope| {
            thread::Builder::new()
                .spawn_scoped(scope, filtered)?
                .join()
                .map_err(|_| io::Error::other("a panic"))?
        })?;
        self.state().watched.insert(service.to_owned());
        Ok(started)
    }
}

fn install_filter() -> io::Result<OwnedFd> {
    let allow = FilterAction::Allow;
    let mut filter = Filter::new(FilterArgs {
        default_action: allow,
        arch_mismatch_action: allow,
        ..FilterArgs::default()
    });
    filter.add_syscall_group(&calls::numbers(), FilterAction::UserNotif);
    let program = filter.compile().map_err(io::Error::other)?;
    // The filter is not a sandbox, so it must not switch on the CPU's slow mitigations.
    let flags = FilterWithListenerFlags { spec_allow: true, ..FilterWithListenerFlags::default() };
    let uninterruptible = FilterWithListenerFlags { ignore_non_fatal_signals: true, ..flags };
    seccompy::set_filter_with_listener(uninterruptible, &program)
        .or_else(|_| seccompy::set_filter_with_listener(flags, &program))
        .map_err(io::Error::other)
}

/// Makes the kernel switch between a calling thread and the listener directly, instead of waking the other on another CPU.
fn wake_on_same_cpu(listener: &OwnedFd) -> rustix::io::Result<()> {
    const SECCOMP_IOCTL_NOTIF_SET_FLAGS: Opcode = 0x4008_2104;
    const SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP: usize = 1;
    // SAFETY: this request takes a number, not a pointer.
    #[allow(unsafe_code)]
    unsafe {
        ioctl(
            listener,
            IntegerSetter::<SECCOMP_IOCTL_NOTIF_SET_FLAGS>::new_usize(SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP),
        )
    }
}

impl Listener {
    fn new(traps: Traps, service: String, descriptor: OwnedFd) -> Self {
        Self {
            traps,
            service,
            descriptor,
            files: HashMap::new(),
            held: Vec::new(),
            interrupted: VecDeque::new(),
        }
    }

    /// Returns once all processes with the filter have exited.
    fn run(mut self) {
        // Kernels before 6.6 refuse this, and are only slower.
        let _ = wake_on_same_cpu(&self.descriptor);
        loop {
            let mut polled = [PollFd::new(&self.descriptor, PollFlags::IN)];
            let _ = poll(&mut polled, (!self.held.is_empty()).then_some(&HOLD_INTERVAL));
            let events = polled[0].revents();
            if events.contains(PollFlags::HUP) {
                return;
            }
            // Receiving fails if the call has been interrupted in the meantime.
            if events.contains(PollFlags::IN)
                && let Ok(notification) = seccompy::receive_notification(self.descriptor.as_raw_fd())
            {
                self.receive(notification);
            }
            for held in std::mem::take(&mut self.held) {
                self.answer(held);
            }
        }
    }

    fn receive(&mut self, notification: SeccompNotif) {
        let Some(call) = FileCall::of(&notification) else {
            self.respond(notification, None);
            return;
        };
        let traps = match self.take_first_attempt(&call) {
            Some(first) => first.traps,
            None => self.traps.observe_call(&self.service, &call, self.previous(&call)),
        };
        self.held.push(Held { notification, call, traps });
    }

    /// A thread is in one call at a time, so an equal call without an answer has been interrupted.
    fn take_first_attempt(&mut self, call: &FileCall) -> Option<Held> {
        if let Some(index) = self.held.iter().position(|held| held.call == *call) {
            return Some(self.held.remove(index));
        }
        let index = self.interrupted.iter().position(|held| held.call == *call)?;
        self.interrupted.remove(index)
    }

    /// For a rename, returns the previous call on the file under its old name.
    fn previous(&self, call: &FileCall) -> Previous {
        let known = self.files.get(call.source.as_ref().unwrap_or(&call.path).as_os_str());
        known.map_or(Previous::Nothing, |file| file.previous)
    }

    /// Answers a call unless a trap holds it.
    fn answer(&mut self, mut held: Held) {
        let answers: Vec<Answer> =
            held.traps.iter().map(|id| self.traps.answer(*id, Some(&held.call))).collect();
        if answers.contains(&Answer::Hold) {
            let mut answers = answers.into_iter();
            held.traps.retain(|_| answers.next() != Some(Answer::NotYet));
            self.held.push(held);
            return;
        }
        let error = answers.into_iter().find_map(|answer| match answer {
            Answer::Fail(error) => Some(error),
            Answer::Continue | Answer::Hold | Answer::NotYet => None,
        });
        if !self.respond(held.notification, error) {
            self.interrupted.truncate(MAX_INTERRUPTED - 1);
            self.interrupted.push_front(held);
        } else if error.is_none() {
            self.remember(held.call);
        }
    }

    /// Returns false if the call has been interrupted.
    fn respond(&self, notification: SeccompNotif, error: Option<CallError>) -> bool {
        let response = match error {
            None => seccompy::continue_syscall(notification),
            Some(CallError::Eio) => seccompy::fail_syscall(notification, libc::EIO as u16),
            Some(CallError::Enospc) => seccompy::fail_syscall(notification, libc::ENOSPC as u16),
        };
        seccompy::send_response(self.descriptor.as_raw_fd(), response).is_ok()
    }

    fn remember(&mut self, performed: FileCall) {
        let after = self.previous(&performed);
        let FileCall { call, path, source, .. } = performed;
        if self.files.len() >= MAX_FILES {
            self.files.clear();
        }
        if let Some(source) = source {
            self.files.remove(source.as_os_str());
        }
        let mut file = self.files.remove(path.as_os_str()).unwrap_or_else(|| KnownFile {
            point: FilePattern::resembling(&path).map(|file| CrashPoint {
                service: self.service.clone(),
                file,
                call,
                after,
            }),
            previous: Previous::Nothing,
        });
        if let Some(point) = &mut file.point {
            (point.call, point.after) = (call, after);
            self.traps.pass(point);
        }
        if call != Call::Delete {
            file.previous = call.into();
            self.files.insert(path.into(), file);
        }
    }
}
