//! A parent that stands in for its child: it passes signals on, and ends as the child has ended.

use rustix::{
    io::Errno,
    net::{RecvFlags, recv},
    process::{
        Pid, Resource, Rlimit, Signal, WaitOptions, WaitStatus, getpid, kill_process, setrlimit, wait,
    },
};
use std::{io, mem, os::unix::net::UnixStream, process::exit, ptr};

/// How often the connection to a lender is checked.
const POLL_INTERVAL: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 200_000_000 };
/// The exit code after the lender of the network has stopped (`EX_TEMPFAIL`).
const LOST_NETWORK: i32 = 75;

/// Returns only in the child. The child is killed when `lender` closes. This process must have only one thread.
pub(super) fn fork(lender: Option<UnixStream>) -> io::Result<()> {
    // SAFETY: both sets are initialised before they are read. With one thread, no lock is held during the fork.
    let (all, child) = unsafe {
        let (mut all, mut earlier) = (mem::zeroed(), mem::zeroed());
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, &raw mut earlier);
        match libc::fork() {
            -1 => return Err(io::Error::last_os_error()),
            0 => {
                libc::sigprocmask(libc::SIG_SETMASK, &raw const earlier, ptr::null_mut());
                return Ok(());
            }
            child => (all, child),
        }
    };
    let Some(pid) = Pid::from_raw(child) else { return Ok(()) };
    let mut has_lost_network = false;
    loop {
        let timeout = if lender.is_some() { ptr::from_ref(&POLL_INTERVAL) } else { ptr::null() };
        // SAFETY: the pointers are valid or null, as sigtimedwait(2) allows. kill(2) takes no pointers.
        unsafe {
            let signal = libc::sigtimedwait(&raw const all, ptr::null_mut(), timeout);
            if signal > 0 && signal != libc::SIGCHLD {
                libc::kill(child, signal);
            }
        }
        // As process 1, this one also inherits orphans.
        while let Ok(Some((ended, status))) = wait(WaitOptions::NOHANG) {
            match ended == pid {
                true if has_lost_network => exit(LOST_NETWORK),
                true => end_as(status),
                false => {}
            }
        }
        let is_closed = |lender| recv(lender, &mut [0], RecvFlags::DONTWAIT).err() != Some(Errno::AGAIN);
        if !has_lost_network && lender.as_ref().is_some_and(is_closed) {
            eprintln!("stead: the node whose network this service uses has stopped");
            has_lost_network = kill_process(pid, Signal::KILL).is_ok();
        }
    }
}

fn end_as(status: WaitStatus) -> ! {
    let Some(signal) = status.terminating_signal() else { exit(status.exit_status().unwrap_or(1)) };
    // This is how the seccomp filter ends a process 1 that aborts.
    let signal = if signal == libc::SIGSYS { libc::SIGABRT } else { signal };
    // Process 1 cannot end itself with a signal.
    if getpid() != Pid::INIT {
        let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
        // SAFETY: the set is initialised before it is read, and the default action needs no handler.
        unsafe {
            let mut only = mem::zeroed();
            libc::sigemptyset(&raw mut only);
            libc::sigaddset(&raw mut only, signal);
            libc::signal(signal, libc::SIG_DFL);
            libc::sigprocmask(libc::SIG_UNBLOCK, &raw const only, ptr::null_mut());
            libc::raise(signal);
        }
    }
    exit(128 + signal)
}
