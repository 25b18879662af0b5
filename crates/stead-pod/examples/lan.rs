//! Benchmarks the LAN between two pods against plain TCP, with sockets in place of machines.
//!
//! Measures round-trip time, and one-way throughput of 1500-byte frames with at most 0.5 MB in flight. Also prints each
//! thread's CPU time per megabyte. The thread named `lan` is the receiver.
//!
//! Run with `cargo run --profile release -p stead-pod --example lan`.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::mpsc::{channel, sync_channel},
    thread::Builder,
    time::{Duration, Instant},
};
use stead_agent::pki::{ClusterCa, OffsetDateTime};
use stead_model::{ClusterName, NodeName};
use stead_pod::{
    lan,
    lan::{Event, Options},
};
use stead_switch::{Server, frame::length_prefix};
use tokio::sync::watch;

const FRAME_BYTES: usize = 1500;
/// Frames per write, and the number of such batches in flight.
const BATCH_FRAMES: usize = 64;
const BATCHES: usize = 5;
const ONE_WAY: Duration = Duration::from_secs(3);
const ROUND_TRIPS: u32 = 10_000;

type BoxError = Box<dyn Error + Send + Sync>;

/// Returns a length-prefixed frame from machine `from` to machine `to`.
fn frame(from: u8, to: u8) -> Vec<u8> {
    let mut frame = vec![0; FRAME_BYTES];
    frame[..12].copy_from_slice(&[2, 0, 0, 0, 0, to, 2, 0, 0, 0, 0, from]);
    [&length_prefix(&frame)[..], &frame].concat()
}

/// Returns CPU time in nanoseconds by thread name.
fn busy_ns() -> Result<BTreeMap<String, f64>, BoxError> {
    let mut busy = BTreeMap::new();
    for task in fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        // The thread may have exited since the directory was listed.
        let (Ok(times), Ok(name)) =
            (fs::read_to_string(task.join("schedstat")), fs::read_to_string(task.join("comm")))
        else {
            continue;
        };
        let ns: f64 = times.split(' ').next().unwrap_or_default().parse()?;
        *busy.entry(name.trim().to_owned()).or_default() += ns;
    }
    Ok(busy)
}

fn measure<S: Read + Write + Send + 'static>(what: &str, mut a: S, mut b: S) -> Result<(), BoxError> {
    let (to_b, to_a, mut got) = (frame(1, 2), frame(2, 1), vec![0; FRAME_BYTES + 4]);
    let mut round_trip = || {
        a.write_all(&to_b)?;
        b.read_exact(&mut got)?;
        b.write_all(&to_a)?;
        a.read_exact(&mut got)
    };
    // Warm up, so that the switches learn both MAC addresses.
    round_trip()?;
    let start_time = Instant::now();
    (0..ROUND_TRIPS).try_for_each(|_| round_trip())?;
    let round_trip_us = start_time.elapsed().as_secs_f64() * 1e6 / f64::from(ROUND_TRIPS);

    let (before, start_time) = (busy_ns()?, Instant::now());
    let (arrived, may_send) = sync_channel(BATCHES);
    (0..BATCHES).try_for_each(|_| arrived.send(()))?;
    let sender = Builder::new().name("sender".to_owned()).spawn(move || {
        let batch = to_b.repeat(BATCH_FRAMES);
        // Runs until the receiver drops the channel.
        may_send.iter().try_for_each(|()| a.write_all(&batch))
    })?;
    let mut batch = vec![0; (FRAME_BYTES + 4) * BATCH_FRAMES];
    let mut bytes = 0;
    loop {
        b.read_exact(&mut batch)?;
        bytes += FRAME_BYTES * BATCH_FRAMES;
        if arrived.send(()).is_err() || start_time.elapsed() >= ONE_WAY {
            break;
        }
    }
    let took = start_time.elapsed().as_secs_f64();
    let busy = busy_ns()?;
    println!("{what}: round trip {round_trip_us:.0} µs; {:.2} Gbit/s", bytes as f64 * 8.0 / 1e9 / took);
    for (thread, ns) in busy {
        let us = (ns - before.get(&thread).copied().unwrap_or_default()) / bytes as f64 * 1e3;
        if us >= 1.0 {
            println!("    {thread}: {us:.0} µs per megabyte");
        }
    }
    drop(arrived);
    sender.join().map_err(|_| "the sender failed")??;
    Ok(())
}

/// Simulates a pod with one thread for its switch and one for its tunnels.
fn start(
    ca: &ClusterCa,
    name: &str,
    dir: &Path,
    listen: SocketAddr,
    peers: watch::Receiver<BTreeSet<SocketAddr>>,
    on_event: impl Fn(Event) + Send + Sync + 'static,
) -> Result<PathBuf, BoxError> {
    let (node, now, switch) = (NodeName::new(name)?, OffsetDateTime::now_utc(), dir.join(name));
    let server = Server::bind(&switch, stead_switch::Options { size: 4, seed: Some(1) })?;
    Builder::new().name(format!("switch {name}")).spawn(move || server.run(|_| {}))?;
    let options = Options {
        switch: switch.clone(),
        listen,
        server: ca.issue_node(&node, &[], now)?,
        client: ca.issue_client(name, now)?,
        name: node,
    };
    Builder::new().name(format!("tunnel {name}")).spawn(move || -> Result<(), BoxError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(lan::run(options, peers, on_event))?)
    })?;
    Ok(switch)
}

fn main() -> Result<(), BoxError> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let a = TcpStream::connect(listener.local_addr()?)?;
    let b = listener.accept()?.0;
    a.set_nodelay(true)?;
    b.set_nodelay(true)?;
    measure("plain TCP", a, b)?;

    let dir = tempfile::tempdir()?;
    let ca = ClusterCa::create(&ClusterName::new("demo")?, OffsetDateTime::now_utc())?;
    let free = || TcpListener::bind("127.0.0.1:0")?.local_addr();
    let addresses = [free()?, free()?];
    let (_peers, set) = watch::channel(BTreeSet::from(addresses));
    let (sender, connected) = channel();
    let mut switches = Vec::new();
    for (name, listen) in ["n1", "n2"].into_iter().zip(addresses) {
        let sender = sender.clone();
        let on_event = move |event: Event| {
            if let Event::Connected { .. } = event {
                let _ = sender.send(());
            }
        };
        switches.push(start(&ca, name, dir.path(), listen, set.clone(), on_event)?);
    }
    (0..2).try_for_each(|_| connected.recv())?;
    measure("LAN", UnixStream::connect(&switches[0])?, UnixStream::connect(&switches[1])?)?;
    Ok(())
}
