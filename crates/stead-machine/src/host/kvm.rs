//! Queries KVM's capabilities. All `unsafe` code in this crate is in this module.
#![allow(unsafe_code)]

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl};
use std::{ffi::c_void, fs::File, io, os::fd::AsFd};

/// Queries a KVM capability (linux/kvm.h). Returns 0 if it is unsupported.
pub(super) fn capability(kvm: &File, capability: usize) -> io::Result<i32> {
    // SAFETY: KVM_CHECK_EXTENSION takes and returns an integer.
    Ok(unsafe { ioctl(kvm.as_fd(), KvmCapability(capability)) }?)
}

struct KvmCapability(usize);

// SAFETY: KVM_CHECK_EXTENSION takes an integer argument and returns its result as the value of ioctl(2).
unsafe impl Ioctl for KvmCapability {
    type Output = i32;
    const IS_MUTATING: bool = false;
    fn opcode(&self) -> Opcode {
        0xAE03
    }
    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::without_provenance_mut(self.0)
    }
    unsafe fn output_from_ptr(answer: IoctlOutput, _: *mut c_void) -> rustix::io::Result<i32> {
        Ok(answer)
    }
}
