//! Reseeds the kernel's random number generator, whose state is the same in all machines that resume from one snapshot.
#![allow(unsafe_code)]

use rustix::ioctl::{NoArg, Opcode, ioctl};
use std::{
    fs::OpenOptions,
    io::{self, Write},
};

/// Reseeds the CRNG from the entropy pool immediately instead of within a minute (linux/random.h).
const RNDRESEEDCRNG: Opcode = 0x5207;

pub fn reseed(seed: &[u8]) -> io::Result<()> {
    let mut random = OpenOptions::new().write(true).open("/dev/urandom")?;
    random.write_all(seed)?;
    // SAFETY: the ioctl takes no argument.
    Ok(unsafe { ioctl(&random, NoArg::<RNDRESEEDCRNG>::new()) }?)
}
