//! Benchmarks a switch that connects two sockets in one process, and compares it with a direct socket pair.
//!
//! Measures round-trip time, and one-way throughput of 1500-byte frames written singly and in batches.
//!
//! Run with `cargo run --profile release -p stead-switch --example throughput`.

use std::{
    error::Error,
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    thread,
    time::{Duration, Instant},
};
use stead_switch::{Options, Server, control, frame::length_prefix};

const FRAME_BYTES: usize = 1500;
const ONE_WAY: Duration = Duration::from_secs(2);
/// The numbers of frames per write to test. QEMU writes one frame at a time. The larger batch fills the socket buffer
/// and shows the switch's peak throughput.
const BATCH_SIZES: [usize; 2] = [1, 64];
const ROUND_TRIPS: u32 = 20_000;

/// Returns a length-prefixed frame from machine `from` to machine `to`.
fn frame(from: u8, to: u8) -> Vec<u8> {
    let mut frame = vec![0; FRAME_BYTES];
    frame[..12].copy_from_slice(&[2, 0, 0, 0, 0, to, 2, 0, 0, 0, 0, from]);
    [&length_prefix(&frame)[..], &frame].concat()
}

fn measure(what: &str, mut a: UnixStream, mut b: UnixStream) -> Result<(), Box<dyn Error>> {
    let (to_b, to_a, mut got) = (frame(1, 2), frame(2, 1), vec![0; FRAME_BYTES + 4]);
    let mut round_trip = || {
        a.write_all(&to_b)?;
        b.read_exact(&mut got)?;
        b.write_all(&to_a)?;
        a.read_exact(&mut got)
    };
    // Warm up, so that the switch learns both MAC addresses.
    round_trip()?;
    let started = Instant::now();
    (0..ROUND_TRIPS).try_for_each(|_| round_trip())?;
    let round_trip_us = started.elapsed().as_secs_f64() * 1e6 / f64::from(ROUND_TRIPS);

    print!("{what}: round trip {round_trip_us:.1} µs");

    b.set_read_timeout(Some(Duration::from_millis(500)))?;
    for batch_size in BATCH_SIZES {
        let (mut a, frames) = (a.try_clone()?, to_b.repeat(batch_size));
        let sender = thread::spawn(move || -> io::Result<()> {
            let until = Instant::now() + ONE_WAY;
            while Instant::now() < until {
                a.write_all(&frames)?;
            }
            Ok(())
        });
        let (mut buffer, mut bytes, started) = (vec![0; 256 << 10], 0, Instant::now());
        let mut last = started;
        while let Ok(n @ 1..) = b.read(&mut buffer) {
            bytes += n;
            last = Instant::now();
        }
        sender.join().map_err(|_| "the sender failed")??;
        let frames_per_s = bytes as f64 / (FRAME_BYTES + 4) as f64 / (last - started).as_secs_f64();
        let gbit_per_s = frames_per_s * FRAME_BYTES as f64 * 8.0 / 1e9;
        print!("; batches of {batch_size}: {frames_per_s:.0} frames/s, {gbit_per_s:.2} Gbit/s");
    }
    println!();
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let (a, b) = UnixStream::pair()?;
    measure("no switch", a, b)?;
    let path = std::env::temp_dir().join(format!("stead-throughput-{}", std::process::id()));
    let server = Server::bind(&path, Options { size: 2, seed: Some(1) })?;
    let stop = server.stopper();
    let switch = thread::spawn(move || server.run(|_| {}));
    measure("switch", UnixStream::connect(&path)?, UnixStream::connect(&path)?)?;
    println!("{} frames dropped", control::status(&path)?.ports[1].to.dropped);
    stop.stop();
    switch.join().map_err(|_| "the switch failed")??;
    Ok(())
}
