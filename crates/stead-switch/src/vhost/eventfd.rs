//! The eventfds that signal new virtqueue entries. A kick eventfd notifies the switch, and a call eventfd notifies the
//! guest driver.

use super::VhostError;
use rustix::{
    event::epoll,
    io::{ioctl_fionbio, write},
};
use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    sync::Arc,
};

#[derive(Debug)]
pub struct EventFd(OwnedFd);

impl EventFd {
    /// Wraps `file` after checking that it is an eventfd. Writes to any other kind of file could block.
    pub fn new(file: OwnedFd) -> Result<Self, VhostError> {
        let what = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        if what.as_os_str() != "anon_inode:[eventfd]" {
            return Err(VhostError::NotEventFd);
        }
        ioctl_fionbio(&file, true).map_err(io::Error::from)?;
        Ok(Self(file))
    }

    pub fn signal(&self) {
        // The write fails only if the counter is full, in which case the reader is already notified.
        let _ = write(&self.0, &1u64.to_ne_bytes());
    }
}

/// An eventfd registered with epoll until it is dropped. It is edge-triggered, so it never needs to be read.
#[derive(Debug)]
pub struct WatchedEventFd {
    event: EventFd,
    epoll: Arc<OwnedFd>,
}

impl WatchedEventFd {
    pub fn new(event: EventFd, epoll: &Arc<OwnedFd>, data: u64) -> io::Result<Self> {
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(epoll, event.0.as_fd(), epoll::EventData::new_u64(data), flags)?;
        Ok(Self { event, epoll: Arc::clone(epoll) })
    }

    /// Makes epoll report this eventfd again.
    pub fn retrigger(&self) {
        self.event.signal();
    }
}

impl Drop for WatchedEventFd {
    /// Deregisters the eventfd explicitly. Closing the descriptor would not remove it from epoll, because QEMU also has
    /// the eventfd open.
    fn drop(&mut self) {
        let _ = epoll::delete(&self.epoll, self.event.0.as_fd());
    }
}
