//! Tests a switch on real sockets, with plain sockets in place of machines. Does not need root.

mod frontend;
mod vhost_user;

use std::{
    fs,
    io::{Read, Write},
    net::Shutdown,
    os::unix::{
        fs::PermissionsExt,
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::{mpsc, mpsc::Receiver},
    thread,
    thread::JoinHandle,
    time::{Duration, Instant},
};
use stead_core::Failure;
use stead_switch::{
    Options, Server, Stopper, SwitchError, control,
    control::{Status, control_path},
    fault::Change,
    frame::{MAX_FRAME_BYTES, length_prefix},
    server::Event,
    switch::Direction,
};
use stead_testkit::wait::{SOON, eventually};

/// A running switch. It stops on drop.
struct Running {
    dir: tempfile::TempDir,
    stop: Stopper,
    thread: Option<JoinHandle<Result<(), SwitchError>>>,
    events: Receiver<Event>,
}

impl Running {
    fn new(size: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::bind(&dir.path().join("lan"), Options { size, seed: Some(7) }).unwrap();
        let (stop, (sender, events)) = (server.stopper(), mpsc::channel());
        let thread = Some(thread::spawn(move || server.run(|event| sender.send(event).unwrap())));
        Self { dir, stop, thread, events }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("lan")
    }

    /// Connects a new machine.
    fn machine(&self) -> Machine {
        let stream = UnixStream::connect(self.socket()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let event = self.events.recv_timeout(SOON).unwrap();
        assert!(matches!(event, Event::Connected { .. }), "{event:?}");
        Machine(stream)
    }

    fn status(&self) -> Status {
        control::status(&self.socket()).unwrap()
    }

    fn fault(&self, port: usize, directions: &[Direction], change: Change) {
        control::fault(&self.socket(), port.to_string(), directions.to_vec(), change).unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.stop();
        self.thread.take().unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(self.dir.path()).unwrap().count(), 0, "the switch left files behind");
    }
}

struct Machine(UnixStream);

impl Machine {
    fn send(&mut self, frame: &[u8]) {
        self.0.write_all(&[&length_prefix(frame)[..], frame].concat()).unwrap();
    }

    #[track_caller]
    fn receive(&mut self) -> Vec<u8> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut frame).unwrap();
        frame
    }
}

/// Builds a frame between the machines with the given numbers. 0 is the broadcast address.
fn frame(from: u8, to: u8, content: &[u8]) -> Vec<u8> {
    let address = |n| if n == 0 { [0xff; 6] } else { [2, 0, 0, 0, 0, n] };
    [&address(to)[..], &address(from), &[0x08, 0x00], content].concat()
}

#[test]
fn frames_of_all_sizes_are_forwarded() {
    let switch = Running::new(4);
    let [mut a, mut b, mut c] = [(); 3].map(|()| switch.machine());
    let hello = frame(1, 0, b"hello");
    a.send(&hello);
    assert_eq!([b.receive(), c.receive()], [hello.clone(), hello]);
    // Send a maximum-size frame in arbitrary chunks.
    let long = frame(2, 1, &vec![7; MAX_FRAME_BYTES - 14]);
    let stream = [&length_prefix(&long)[..], &long].concat();
    for piece in stream.chunks(9973) {
        b.0.write_all(piece).unwrap();
    }
    assert_eq!(a.receive(), long);
    // The third machine did not receive the unicast frame, so the next frame that it receives is the one sent here.
    let tagged =
        [&[0xff; 6][..], &[2, 0, 0, 0, 0, 1], &[0x81, 0x00, 0x00, 0x2a, 0x08, 0x00], b"in VLAN 42"].concat();
    a.send(&tagged);
    assert_eq!([b.receive(), c.receive()], [tagged.clone(), tagged]);
    let status = switch.status();
    assert_eq!((status.seed, status.size, status.ports.len()), (7, 4, 3));
    assert_eq!((status.ports[0].from.frames, status.ports[0].to.frames), (2, 1));
    assert_eq!(status.ports[0].to.bytes, MAX_FRAME_BYTES as u64);
    assert_eq!(
        status.addresses.iter().map(|a| (a.vlan, a.port)).collect::<Vec<_>>(),
        [(0, 1), (42, 1), (0, 2)]
    );
}

#[test]
fn malformed_stream_disconnects_only_its_sender() {
    let switch = Running::new(3);
    let [mut a, mut b, mut bad] = [(); 3].map(|()| switch.machine());
    // Frames before the malformed data are still delivered.
    bad.send(&frame(3, 0, b"last words"));
    bad.0.write_all(&[0xff; 8]).unwrap();
    assert_eq!(a.receive(), frame(3, 0, b"last words"));
    assert_eq!(bad.0.read(&mut [0]).unwrap_or(0), 0);
    let event = switch.events.recv_timeout(SOON).unwrap();
    assert!(event.to_string().starts_with("port 3: disconnected: frame length 4294967295"), "{event}");
    a.send(&frame(1, 0, b"still here"));
    assert_eq!([b.receive(), b.receive()], [frame(3, 0, b"last words"), frame(1, 0, b"still here")]);
    // The port is free again. Once another machine takes it, the switch is full.
    let _third = switch.machine();
    let mut fourth = UnixStream::connect(switch.socket()).unwrap();
    assert!(matches!(switch.events.recv_timeout(SOON).unwrap(), Event::NoFreePort(_)));
    assert_eq!(fourth.read(&mut [0]).unwrap(), 0);
}

#[test]
fn stalled_reader_does_not_block_other_ports() {
    let switch = Running::new(3);
    let [mut a, mut b, mut stalled] = [(); 3].map(|()| switch.machine());
    let content = [0; 1486];
    for _ in 0..3000 {
        a.send(&frame(1, 0, &content));
        b.receive();
    }
    let to = &switch.status().ports[2].to;
    assert!(to.dropped > 0 && to.frames + to.dropped == 3000, "{to:?}");
    // The queued frames are intact.
    for _ in 0..to.frames {
        assert_eq!(stalled.receive().len(), 1500);
    }
    a.send(&frame(1, 0, b"now"));
    assert_eq!(stalled.receive(), frame(1, 0, b"now"));
}

#[test]
fn faults_can_change_during_traffic() {
    let switch = Running::new(2);
    let [mut a, mut b] = [(); 2].map(|()| switch.machine());
    let mut round_trip = || {
        let started = Instant::now();
        a.send(&frame(1, 0, b"ping"));
        b.receive();
        b.send(&frame(2, 0, b"pong"));
        a.receive();
        started.elapsed()
    };
    round_trip();
    let delay = Change { delay_us: Some(30_000), ..Change::default() };
    switch.fault(1, &[], delay);
    assert!(round_trip() >= Duration::from_millis(60));
    switch.fault(1, &[Direction::To], Change { clear: true, ..Change::default() });
    let one_way = round_trip();
    assert!(one_way >= Duration::from_millis(30), "{one_way:?}");
    let ports = switch.status().ports;
    assert_eq!((ports[0].from.faults.delay_us, ports[0].to.faults.delay_us), (30_000, 0));
    // Taking a link down does not disconnect the machine.
    switch.fault(1, &[], Change { clear: true, down: Some(true), ..Change::default() });
    a.send(&frame(1, 0, b"lost"));
    eventually("the frame is lost", || switch.status().ports[0].from.lost == 1);
    switch.fault(1, &[], Change { clear: true, ..Change::default() });
    a.send(&frame(1, 0, b"arrives"));
    assert_eq!(b.receive(), frame(1, 0, b"arrives"));
}

#[test]
fn the_same_seed_loses_the_same_frames() {
    let survivors = || {
        let switch = Running::new(2);
        let [mut a, mut b] = [(); 2].map(|()| switch.machine());
        switch.fault(2, &[Direction::To], Change { loss_percent: Some(50.0), ..Change::default() });
        (0..100).for_each(|n| a.send(&frame(1, 0, &[n])));
        eventually("all frames are received", || switch.status().ports[0].from.frames == 100);
        (0..switch.status().ports[1].to.frames).map(|_| b.receive()[14]).collect::<Vec<u8>>()
    };
    let first = survivors();
    assert!((25..75).contains(&first.len()), "{first:?}");
    assert_eq!(first, survivors());
}

#[test]
fn only_stale_sockets_are_replaced() {
    let switch = Running::new(2);
    let bind = |path: &Path| Server::bind(path, Options { size: 2, seed: None }).map(|_| ()).unwrap_err();
    for path in [switch.socket(), control_path(&switch.socket())] {
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
    let error = bind(&switch.socket());
    assert!(matches!(error, SwitchError::AlreadyRunning(_)) && error.is_bad_input(), "{error:?}");
    switch.status();
    // A killed switch leaves sockets without a listener and an unlocked lock file.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lan");
    drop((UnixListener::bind(&path).unwrap(), UnixListener::bind(control_path(&path)).unwrap()));
    fs::write(dir.path().join("lan.lock"), "").unwrap();
    drop(Server::bind(&path, Options { size: 2, seed: None }).unwrap());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    // Another process's socket and a regular file are left alone.
    let other = UnixListener::bind(&path).unwrap();
    assert!(matches!(bind(&path), SwitchError::PathExists(_)));
    let file = dir.path().join("file");
    fs::write(&file, "text").unwrap();
    assert!(matches!(bind(&file), SwitchError::PathExists(_)));
    assert_eq!(fs::read(&file).unwrap(), b"text");
    drop(other);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    let long = bind(&dir.path().join("l".repeat(120)));
    assert!(long.hint().is_some_and(|hint| hint.contains("107 bytes")), "{long:?}");
    assert!(bind(&dir.path().join("no/lan")).is_bad_input());
}

#[test]
fn oversized_requests_and_unread_responses_do_not_block_the_switch() {
    let switch = Running::new(2);
    let mut endless = UnixStream::connect(control_path(&switch.socket())).unwrap();
    let _ = endless.write_all(&[b'x'; 10_000]);
    assert_eq!(endless.read(&mut [0]).unwrap_or(0), 0);
    let mut many = UnixStream::connect(control_path(&switch.socket())).unwrap();
    many.write_all(&b"{\"status\":{}}\n".repeat(1000)).unwrap();
    switch.status();
    many.shutdown(Shutdown::Write).unwrap();
    let mut answers = String::new();
    many.read_to_string(&mut answers).unwrap();
    assert_eq!(answers.lines().count(), 1000);
    let error = control::status(&switch.dir.path().join("other")).unwrap_err();
    assert!(error.is_bad_input() && error.hint().is_some(), "{error:?}");
}
