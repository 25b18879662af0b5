//! Resets the process state inherited from the caller (umask, resource limits, ignored signals, niceness and so on), so
//! that it does not leak into machines and services.
//!
//! The values match those that the kernel gives PID 1 in a VM. The resource limits are set high enough for the cluster
//! engines.

#![allow(unsafe_code)] // one unsafe block per system call that has no safe wrapper

use rustix::{
    fs::Mode,
    process::{Resource, Rlimit, geteuid, getrlimit, setpriority_process, setrlimit, umask},
    thread::{CpuSet, Gid, sched_setaffinity, set_thread_groups, set_thread_res_gid},
};

/// The umask, which removes write permission for group and others.
pub const UMASK: u32 = 0o022;

/// The open file limit. The soft limit stays at 1024 for the sake of programs that use select(2). Programs that need
/// more files raise the soft limit themselves.
const NOFILE: Rlimit = Rlimit { current: Some(1024), maximum: Some(1 << 20) };
/// All other resource limits. `None` means unlimited. Instances inherit these limits from their engine, and are
/// constrained by cgroups instead.
const LIMITS: [(Resource, Rlimit); 13] = [
    (Resource::Cpu, UNLIMITED),
    (Resource::Fsize, UNLIMITED),
    (Resource::Data, UNLIMITED),
    (Resource::Stack, Rlimit { current: Some(8 << 20), maximum: None }),
    // Disable core dumps unless a service raises the limit.
    (Resource::Core, Rlimit { current: Some(0), maximum: None }),
    (Resource::Rss, UNLIMITED),
    (Resource::Nproc, UNLIMITED),
    (Resource::Memlock, UNLIMITED),
    (Resource::As, UNLIMITED),
    (Resource::Locks, UNLIMITED),
    (Resource::Sigpending, UNLIMITED),
    (Resource::Msgqueue, Rlimit { current: Some(819_200), maximum: Some(819_200) }),
    (Resource::Rttime, UNLIMITED),
];
const UNLIMITED: Rlimit = Rlimit { current: None, maximum: None };
/// A limit of zero, which is used to forbid real-time priority and negative niceness.
const ZERO: Rlimit = Rlimit { current: Some(0), maximum: Some(0) };

/// Resets only the umask, for commands that should otherwise keep the user's process state.
pub fn set_umask() {
    umask(Mode::from_raw_mode(UMASK));
}

/// Raises the soft limit on open files to the hard limit.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Appends the directories of [`crate::command::PATH`] to this process's `PATH`. A user's `PATH` often lacks the sbin
/// directories, and all child processes should find the same programs.
///
/// # Safety
/// No other thread may be running, because access to libc's environment is not synchronised.
pub unsafe fn extend_path() {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<_> = std::env::split_paths(&own).filter(|d| d.is_absolute()).collect();
    for directory in crate::command::PATH.split(':').map(std::path::PathBuf::from) {
        if !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    if let Ok(all) = std::env::join_paths(directories) {
        // SAFETY: the caller guarantees that no other thread is running.
        unsafe { std::env::set_var("PATH", all) };
    }
}

/// Resets the inherited state of this process, and thereby of its future children.
///
/// Call this before starting any thread, because some settings are per thread. A setting is skipped if the process
/// lacks the privileges to change it, or if the kernel does not support it.
pub fn reset() {
    set_umask();
    for (resource, limit_value) in LIMITS.into_iter().chain([
        (Resource::Nofile, NOFILE),
        (Resource::Nice, ZERO),
        (Resource::Rtprio, ZERO),
    ]) {
        if setrlimit(resource, limit_value).is_err() {
            // Raising a hard limit requires CAP_SYS_RESOURCE, which root in a container may lack.
            let hard = getrlimit(resource).maximum;
            let within = |limit: Option<u64>| match (limit, hard) {
                (Some(limit), Some(hard)) => Some(limit.min(hard)),
                (limit, hard) => limit.or(hard),
            };
            let _ = setrlimit(
                resource,
                Rlimit { current: within(limit_value.current), maximum: within(limit_value.maximum) },
            );
        }
    }
    reset_signals();
    let _ = setpriority_process(None, 0);
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    // On arm64, KVM may need all threads on one type of core, which users select with taskset.
    if !cfg!(target_arch = "aarch64") {
        // The kernel ignores CPUs that do not exist.
        let mut all = CpuSet::new();
        (0..CpuSet::MAX_CPU).for_each(|cpu| all.set(cpu));
        let _ = sched_setaffinity(None, &all);
    }
    reset_scheduling();
    if geteuid().is_root() {
        let _ = set_thread_groups(&[]);
        let _ = set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT);
        let _ = rustix::thread::set_capabilities_secure_bits(rustix::thread::CapabilitiesSecureBits::empty());
        let _ = rustix::thread::clear_ambient_capability_set();
        new_session_keyring();
    }
}

/// Restores the default action of every signal and unblocks all signals.
fn reset_signals() {
    for signal in 1..=libc::SIGRTMAX() {
        if signal == libc::SIGKILL || signal == libc::SIGSTOP || signal == libc::SIGPIPE {
            // The standard library ignores SIGPIPE, and restores the default in child processes.
            continue;
        }
        // SAFETY: SIG_DFL installs no handler. The call fails harmlessly for invalid signals and for those that libc
        // reserves.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    // SAFETY: sigemptyset initializes the set before it is read, and the set outlives both calls.
    unsafe {
        let mut none = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
    }
}

/// Blocks SIGTERM, SIGHUP and SIGINT. The mask is inherited across exec. Safe to call between fork and exec.
pub fn block_termination_signals() {
    // SAFETY: sigemptyset initializes the set before it is used, and all calls are async-signal-safe
    // (signal-safety(7)).
    unsafe {
        let mut signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        for signal in [libc::SIGTERM, libc::SIGHUP, libc::SIGINT] {
            libc::sigaddset(&raw mut signals, signal);
        }
        libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut());
    }
}

/// Resets the CPU scheduling policy, I/O priority, NUMA policy, transparent huge page setting and personality.
fn reset_scheduling() {
    const IOPRIO_WHO_PROCESS: libc::c_long = 1;
    let ordinary = libc::sched_param { sched_priority: 0 };
    // SAFETY: each call takes integers or a pointer to a value that outlives it, and none writes to this process's
    // memory.
    unsafe {
        libc::sched_setscheduler(0, libc::SCHED_OTHER, &raw const ordinary);
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0 as libc::c_long, 0 as libc::c_long);
        libc::syscall(
            libc::SYS_set_mempolicy,
            libc::MPOL_DEFAULT as libc::c_long,
            0 as libc::c_long,
            0 as libc::c_long,
        );
        libc::prctl(libc::PR_SET_THP_DISABLE, 0, 0, 0, 0);
        libc::personality(0);
    }
}

/// Joins a new session keyring, which drops access to the keys of the caller's session.
fn new_session_keyring() {
    const KEYCTL_JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: with a null name, the call reads no memory and creates an anonymous keyring.
    unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, 0 as libc::c_long) };
}
