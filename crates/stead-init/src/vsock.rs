//! Loads the vsock driver, and accepts vsock connections from the host. [`stead_agent::vsock`] defines the services.
#![allow(unsafe_code)]

use crate::{
    modules::{self, Module},
    sys::async_fd,
};
use rustix::net::{
    AddressFamily, SocketAddrAny, SocketFlags, SocketType, acceptfrom_with, bind, listen, socket_with,
};
use std::{fs, io, os::fd::OwnedFd, time::Duration};
use stead_agent::vsock::Service;
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::UnixStream,
};

/// The file in the initrd that lists the driver's modules, in the format of [`modules::ORDER`].
const MODULES: &str = "/modules.vsock.stead";
const DRIVER: &str = "vmw_vsock_virtio_transport";
/// `VMADDR_CID_ANY` and `VMADDR_CID_HOST` in vsock(7).
const CID_ANY: u32 = u32::MAX;
const CID_HOST: u32 = 2;
const BACKLOG: i32 = 64;
/// The delay after a failed accept, which usually means that the node is out of file descriptors.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// `struct sockaddr_vm` in vsock(7).
#[derive(Clone, Copy)]
#[repr(C)]
struct Address {
    family: u16,
    reserved: u16,
    port: u32,
    cid: u32,
    zero: [u8; 4],
}

/// Returns whether the host has requested a service.
pub fn is_requested(service: Service) -> bool {
    fs::read_to_string("/proc/cmdline").is_ok_and(|command_line| service.is_requested(&command_line))
}

/// Loads the driver from the initrd if the host has requested any service. Returns the errors.
pub fn load_driver() -> Vec<String> {
    if !(is_requested(Service::Agent) || is_requested(Service::Clock)) {
        return Vec::new();
    }
    let order = fs::read_to_string(MODULES).unwrap_or_default();
    modules::load(&Vec::from_iter(modules::parse_order(&order).into_iter().map(Module::new)))
}

/// A listening vsock port.
#[derive(Debug)]
pub struct Listener(AsyncFd<OwnedFd>);

impl Listener {
    pub fn bind(service: Service) -> io::Result<Self> {
        // The initrd of an image from before 0.2.0 lacks the driver.
        if !std::path::Path::new("/sys/bus/virtio/drivers").join(DRIVER).exists() {
            let _ = stead_os::Program::new("modprobe").args(["-q", DRIVER]).run();
        }
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::VSOCK, SocketType::STREAM, flags, None)?;
        let family = AddressFamily::VSOCK.as_raw();
        let address = Address { family, reserved: 0, port: service.port(), cid: CID_ANY, zero: [0; 4] };
        // SAFETY: the pointer refers to a complete socket address of the given length.
        let address = unsafe { SocketAddrAny::read((&raw const address).cast(), size_of::<Address>() as _) };
        bind(&socket, &address)?;
        listen(&socket, BACKLOG)?;
        Ok(Self(async_fd::register(socket, Interest::READABLE)?))
    }

    /// Returns the next connection from the host. Other connections are closed, because network namespaces do not
    /// isolate vsock: the node's containers and VMs can connect too.
    ///
    /// Tokio has no vsock stream. A `UnixStream` reads, writes and shuts down any stream socket.
    pub async fn accept(&self) -> UnixStream {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        loop {
            match self.0.async_io(Interest::READABLE, |socket| Ok(acceptfrom_with(socket, flags)?)).await {
                Ok((socket, peer)) => {
                    if peer.as_ref().is_some_and(is_host)
                        && let Ok(stream) = UnixStream::from_std(socket.into())
                    {
                        return stream;
                    }
                }
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

fn is_host(peer: &SocketAddrAny) -> bool {
    // SAFETY: the first condition ensures that enough bytes are initialised, and any bytes are a valid `Address`.
    peer.addr_len() as usize >= size_of::<Address>()
        && unsafe { peer.as_ptr().cast::<Address>().read_unaligned() }.cid == CID_HOST
}
