//! Restricts this process, and everything that it executes, as a container runtime does.

use libc::{c_long, seccomp_data};
use rustix::{
    io::Errno,
    thread::{
        CapabilitySet, capabilities, remove_capability_from_bounding_set, set_capabilities, set_no_new_privs,
    },
};
use seccompy::{
    FilterAction, FilterFlags,
    bpf::{
        Architecture, BpfInstruction,
        instruction::Instruction,
        primitive::{Condition, Operand, Size},
        statement::load_input,
    },
    seccomp_bpf::statement::{load_architecture, load_syscall, return_action},
};
use std::{io, mem::offset_of};
use stead_spec::privileges::Privileges;

/// The calls that Docker's default profile refuses unless the container has one of these capabilities. From number 424
/// on, calls have the same number on all architectures.
const RESTRICTED: &[(CapabilitySet, &[c_long])] = &[
    (
        CapabilitySet::empty(),
        &[
            libc::SYS_add_key,
            libc::SYS_keyctl,
            libc::SYS_request_key,
            libc::SYS_io_uring_setup,
            libc::SYS_io_uring_enter,
            libc::SYS_io_uring_register,
            libc::SYS_kexec_load,
            KEXEC_FILE_LOAD,
            libc::SYS_migrate_pages,
            libc::SYS_move_pages,
            libc::SYS_pivot_root,
            libc::SYS_swapon,
            libc::SYS_swapoff,
            libc::SYS_userfaultfd,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_sysfs,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_uselib,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_ustat,
        ],
    ),
    (
        CapabilitySet::SYS_ADMIN,
        &[
            libc::SYS_fanotify_init,
            libc::SYS_fsconfig,
            libc::SYS_fsmount,
            libc::SYS_fsopen,
            libc::SYS_fspick,
            libc::SYS_mount,
            libc::SYS_mount_setattr,
            libc::SYS_move_mount,
            libc::SYS_open_tree,
            libc::SYS_quotactl,
            QUOTACTL_FD,
            libc::SYS_setdomainname,
            libc::SYS_sethostname,
            libc::SYS_setns,
            libc::SYS_umount2,
            libc::SYS_unshare,
        ],
    ),
    (CapabilitySet::SYS_ADMIN.union(CapabilitySet::BPF), &[libc::SYS_bpf]),
    (CapabilitySet::SYS_ADMIN.union(CapabilitySet::PERFMON), &[libc::SYS_perf_event_open]),
    (CapabilitySet::SYS_ADMIN.union(CapabilitySet::SYSLOG), &[libc::SYS_syslog]),
    (CapabilitySet::DAC_READ_SEARCH, &[libc::SYS_open_by_handle_at]),
    (CapabilitySet::SYS_BOOT, &[libc::SYS_reboot]),
    (CapabilitySet::SYS_CHROOT, &[libc::SYS_chroot]),
    (CapabilitySet::SYS_MODULE, &[libc::SYS_init_module, libc::SYS_finit_module, libc::SYS_delete_module]),
    (CapabilitySet::SYS_NICE, &[libc::SYS_get_mempolicy, libc::SYS_set_mempolicy, libc::SYS_mbind]),
    (CapabilitySet::SYS_PACCT, &[libc::SYS_acct]),
    (CapabilitySet::SYS_PTRACE, &[libc::SYS_kcmp, libc::SYS_pidfd_getfd, libc::SYS_process_madvise]),
    #[cfg(target_arch = "x86_64")]
    (CapabilitySet::SYS_RAWIO, &[libc::SYS_iopl, libc::SYS_ioperm]),
    (CapabilitySet::SYS_TIME, &[libc::SYS_settimeofday, libc::SYS_clock_settime]),
    (CapabilitySet::SYS_TTY_CONFIG, &[libc::SYS_vhangup]),
];
const KEXEC_FILE_LOAD: c_long = if cfg!(target_arch = "aarch64") { 294 } else { 320 };
const QUOTACTL_FD: c_long = 443;
/// `removexattrat` of Linux 6.13. Later calls have not been reviewed, and those of the x32 ABI also have higher numbers.
const LAST_KNOWN_CALL: u32 = 466;
const NEW_NAMESPACES: i32 = libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET;

/// The calls that create devices, each with the index of its mode argument. Docker lets a container create any device, and
/// has a cgroup refuse to open it.
const MKNOD_CALLS: &[(c_long, usize)] = &[
    (libc::SYS_mknodat, 2),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mknod, 1),
];
/// The character devices that a container may create: a whiteout, null, zero, full, random, urandom, tty, ptmx and tun.
const HARMLESS_DEVICES: [(u32, u32); 9] =
    [(0, 0), (1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2), (10, 200)];

/// Call this as root, before switching to the program's user.
pub(super) fn restrict(privileges: Privileges) -> io::Result<()> {
    if privileges == Privileges::UNRESTRICTED {
        return Ok(());
    }
    let mut allowed = CapabilitySet::from_bits_retain(privileges.capabilities.0);
    if !privileges.has_seccomp_filter && !allowed.contains(CapabilitySet::SYS_ADMIN) {
        // Only the filter keeps this capability from reaching the host's disks.
        allowed.remove(CapabilitySet::MKNOD);
    }
    if privileges.no_new_privileges {
        set_no_new_privs(true)?;
    }
    if privileges.has_seccomp_filter {
        // As with runc, the filter does not switch on the CPU's slow mitigations.
        let flags = FilterFlags { spec_allow: true, ..FilterFlags::default() };
        seccompy::set_filter(flags, &filter(allowed)).map_err(io::Error::other)?;
    }
    let all = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in all.filter(|capability| !allowed.contains(*capability)) {
        match remove_capability_from_bounding_set(capability) {
            // This kernel has no further capabilities.
            Err(Errno::INVAL) => break,
            result => result?,
        }
    }
    // After execve, root has the union of the bounding and the inheritable set.
    let mut sets = capabilities(None)?;
    sets.inheritable = CapabilitySet::empty();
    Ok(set_capabilities(None, sets)?)
}

fn filter(allowed: CapabilitySet) -> Vec<BpfInstruction> {
    let fail = |errno: i32| return_action(FilterAction::Errno { errno: errno as u16 });
    // Runs the next `length` instructions only if the condition holds.
    let when = |condition, data, length| jump(condition, data, 0, length);
    let mut program = vec![
        load_architecture(),
        // The calls of a 32-bit program have other numbers.
        jump(Condition::Equal, Architecture::compile_time_arch() as u32, 1, 0),
        fail(libc::ENOSYS),
        load_syscall(),
        when(Condition::Greater, LAST_KNOWN_CALL, 1),
        fail(libc::ENOSYS),
    ];
    let refused = RESTRICTED.iter().filter(|(needed, _)| !allowed.intersects(*needed));
    for call in refused.flat_map(|(_, calls)| *calls) {
        program.extend([when(Condition::Equal, *call as u32, 1), fail(libc::EPERM)]);
    }
    let mut by_first_argument = vec![(libc::SYS_socket, Condition::Equal, libc::AF_VSOCK)];
    if !allowed.contains(CapabilitySet::SYS_ADMIN) {
        // A filter cannot read the flags of clone3. After this error, programs use clone.
        program.extend([when(Condition::Equal, libc::SYS_clone3 as u32, 1), fail(libc::ENOSYS)]);
        by_first_argument.push((libc::SYS_clone, Condition::BitSet, NEW_NAMESPACES));
    }
    for (call, condition, value) in by_first_argument {
        program.extend([
            load_syscall(),
            when(Condition::Equal, call as u32, 3),
            load_argument(0),
            when(condition, value as u32, 1),
            fail(libc::EPERM),
        ]);
    }
    if rustix::process::getpid() == rustix::process::Pid::INIT {
        // The kernel drops the SIGABRT that process 1 sends to itself, and abort(3) then causes a segmentation fault. A test
        // must tell the two apart, so the filter ends the process, and the launcher reports its SIGSYS as SIGABRT.
        for (call, signal) in [(libc::SYS_tgkill, 2), (libc::SYS_tkill, 1)] {
            program.extend([
                load_syscall(),
                when(Condition::Equal, call as u32, 5),
                load_argument(0),
                when(Condition::Equal, 1, 3),
                load_argument(signal),
                when(Condition::Equal, libc::SIGABRT as u32, 1),
                return_action(FilterAction::KillProcess),
            ]);
        }
    }
    for (call, mode) in MKNOD_CALLS {
        let checks = check_device(*mode);
        program.extend([load_syscall(), when(Condition::Equal, *call as u32, checks.len() as u8)]);
        program.extend(checks);
    }
    program.push(return_action(FilterAction::Allow));
    program.into_iter().map(BpfInstruction::from).collect()
}

/// Decides on a call that creates a file. The argument `mode` has its type, and the next one its device number.
fn check_device(mode: usize) -> Vec<Instruction> {
    let (allow, refuse) = (
        || return_action(FilterAction::Allow),
        || return_action(FilterAction::Errno { errno: libc::EPERM as u16 }),
    );
    let mut checks = vec![
        load_argument(mode),
        // Both types of device have this bit.
        jump(Condition::BitSet, libc::S_IFCHR, 1, 0),
        allow(),
        jump(Condition::BitSet, libc::S_IFBLK & !libc::S_IFCHR, 0, 1),
        refuse(),
        load_argument(mode + 1),
    ];
    for (major, minor) in HARMLESS_DEVICES {
        checks.extend([jump(Condition::Equal, libc::makedev(major, minor) as u32, 0, 1), allow()]);
    }
    checks.push(refuse());
    checks
}

/// Both architectures are little-endian, so this loads the lower half.
fn load_argument(index: usize) -> Instruction {
    load_input(Size::Word, (offset_of!(seccomp_data, args) + index * size_of::<u64>()) as u32)
}

fn jump(condition: Condition, data: u32, jump_offset_if_true: u8, jump_offset_if_false: u8) -> Instruction {
    Instruction::Jump {
        condition,
        operand: Operand::Immediate,
        data,
        jump_offset_if_true,
        jump_offset_if_false,
    }
}
