//! Watches the power button of QEMU's `virt` machine on arm64.
//!
//! Without firmware, that machine has no ACPI, and its power button is a GPIO line. Debian's cloud kernel has the driver
//! for the GPIO controller but lacks `gpio_keys`, so the line is read through the GPIO character device.
#![allow(unsafe_code)]

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::{
    fs,
    fs::File,
    io,
    io::Read,
    os::fd::{FromRawFd, RawFd},
};
use tokio::io::unix::AsyncFd;

/// The button's device tree property: the controller's handle, the line and its flags, as big-endian 32-bit numbers.
const BUTTON: &str = "/sys/firmware/devicetree/base/gpio-keys/poweroff/gpios";
/// The machine has only one GPIO controller.
const CONTROLLER: &str = "/dev/gpiochip0";

const GPIO_V2_GET_LINE_IOCTL: Opcode = opcode::read_write::<LineRequest>(0xb4, 0x07);
const GPIO_V2_LINE_FLAG_INPUT: u64 = 1 << 2;
const GPIO_V2_LINE_FLAG_EDGE_RISING: u64 = 1 << 4;
/// The size of `struct gpio_v2_line_event`.
const EVENT_BYTES: usize = 48;

/// `struct gpio_v2_line_request` of linux/gpio.h.
#[repr(C)]
struct LineRequest {
    offsets: [u32; 64],
    consumer: [u8; 32],
    flags: u64,
    /// The rest of `struct gpio_v2_line_config`, which holds no attributes.
    attributes: [u64; 33],
    num_lines: u32,
    event_buffer_size: u32,
    padding: [u32; 5],
    fd: RawFd,
}
const _: () = assert!(size_of::<LineRequest>() == 592);

/// Calls `on_press` at the first press of the button. Does nothing on other machines, or if the kernel's own driver has
/// claimed the line, because that driver reports the button as an input device.
pub fn watch(on_press: impl FnOnce() + Send + 'static) {
    let Ok(line) = open() else { return };
    tokio::spawn(async move {
        let mut event = [0; EVENT_BYTES];
        while let Ok(mut guard) = line.readable().await {
            match guard.try_io(|line| line.get_ref().read(&mut event)) {
                Ok(Ok(EVENT_BYTES)) => return on_press(),
                Ok(_) => return,
                Err(_would_block) => {}
            }
        }
    });
}

fn open() -> io::Result<AsyncFd<File>> {
    let property = fs::read(BUTTON)?;
    let cell = property.get(4..8).and_then(|cell| cell.try_into().ok()).ok_or(io::ErrorKind::InvalidData)?;
    let mut request = LineRequest {
        offsets: [0; 64],
        consumer: [0; 32],
        flags: GPIO_V2_LINE_FLAG_INPUT | GPIO_V2_LINE_FLAG_EDGE_RISING,
        attributes: [0; 33],
        num_lines: 1,
        event_buffer_size: 0,
        padding: [0; 5],
        fd: -1,
    };
    request.offsets[0] = u32::from_be_bytes(cell);
    let controller = File::open(CONTROLLER)?;
    // SAFETY: `LineRequest` has the layout that the ioctl reads and writes.
    unsafe { ioctl(&controller, Updater::<GPIO_V2_GET_LINE_IOCTL, LineRequest>::new(&mut request)) }?;
    // SAFETY: the ioctl has returned a new descriptor, which nothing else owns.
    let line = unsafe { File::from_raw_fd(request.fd) };
    rustix::io::ioctl_fionbio(&line, true)?;
    // SAFETY: a `File` keeps the same descriptor until it is dropped, and the `AsyncFd` owns it.
    Ok(unsafe { AsyncFd::register(line) }?)
}
