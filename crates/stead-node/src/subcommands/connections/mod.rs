//! `stead-node connections`: opens connections for `stead net connect`, `stead net trace` and the workload `connect`.

mod client;
mod trace;

use client::Client;
use futures_util::{StreamExt as _, future::join_all, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    io::{self, BufWriter, Stdout, Write as _},
    iter,
    net::UdpSocket,
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};
use stead_spec::connections::{Event, Mode, Request, State};
use tokio::{
    sync::Semaphore,
    time::{MissedTickBehavior, interval_at, sleep},
};

/// How many connections are being opened at the same time. More would overflow the backlog of many servers.
const PARALLEL: usize = 100;
/// How many threads open the connections of a count. Over virtual links, the kernel does the work of routers and of the server's
/// network stack in the client's calls, so one thread limits the rate.
const THREADS: usize = 2;
/// The pause between two requests on a held connection.
const HOLD_INTERVAL: Duration = Duration::from_millis(250);
/// The pause before a workload's next new connection.
const NEW_INTERVAL: Duration = Duration::from_millis(100);
/// The most new connections of a workload that wait for their answers at the same time.
const MAX_LANES: u64 = 600;

struct Run {
    request: Request,
    began: Instant,
    output: Mutex<BufWriter<Stdout>>,
    /// The number of the next connection of a count.
    next: AtomicU32,
    /// Limits the held connections that are being opened.
    opening: Semaphore,
}

pub fn main(request: &str) -> io::Result<ExitCode> {
    let request: Request = serde_json::from_str(request)?;
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })?;
    let run = Run {
        request,
        began: Instant::now(),
        output: Mutex::new(BufWriter::new(io::stdout())),
        next: AtomicU32::new(1),
        opening: Semaphore::new(PARALLEL),
    };
    let perform = || -> io::Result<bool> {
        Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run.perform()))
    };
    let succeeded = thread::scope(|scope| {
        if matches!(run.request.mode, Mode::Count { .. }) {
            for _ in 1..THREADS {
                // If a thread cannot start, the others open its connections.
                let _ = thread::Builder::new().spawn_scoped(scope, perform);
            }
        }
        perform()
    })?;
    run.output.into_inner().unwrap_or_else(PoisonError::into_inner).flush()?;
    Ok(if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Run {
    async fn perform(&self) -> bool {
        match &self.request.mode {
            Mode::Count { count } => {
                let open = async |number| drop(self.open(number).await);
                let numbers = iter::repeat_with(|| self.next.fetch_add(1, Ordering::Relaxed));
                let numbers = numbers.take_while(|number| number <= count);
                stream::iter(numbers).for_each_concurrent(PARALLEL / THREADS, open).await;
            }
            Mode::Hold { count, for_us } => {
                join_all((1..=*count).map(|number| self.hold(number, Some(Duration::from_micros(*for_us)))))
                    .await;
            }
            Mode::Workload { count } => {
                let held = join_all((1..=*count).map(async |number| {
                    loop {
                        self.hold(number, None).await;
                        sleep(HOLD_INTERVAL * 4).await;
                    }
                }));
                // Enough lanes take turns that waiting for a timeout delays no new connection.
                let lanes =
                    (self.request.timeout_us / NEW_INTERVAL.as_micros() as u64 + 1).min(MAX_LANES) as u32;
                let new = join_all((0..lanes).map(async |lane| {
                    let mut ticks =
                        interval_at((self.began + NEW_INTERVAL * lane).into(), NEW_INTERVAL * lanes);
                    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                    loop {
                        ticks.tick().await;
                        self.open(count + 1 + lane).await;
                    }
                }));
                tokio::join!(held, new);
            }
            Mode::Trace { count, mark } => {
                let send = async |number| {
                    if let Err(error) =
                        trace::send(&self.request, mark, number, |state| self.report(number, state)).await
                    {
                        self.report(number, State::Failed(error.to_string()));
                    }
                };
                join_all((1..=*count).map(send)).await;
            }
            Mode::IsLocal => {
                // A socket can bind to a broadcast address too, but cannot connect to one.
                let to = self.request.to;
                return UdpSocket::bind((to.ip(), 0)).and_then(|socket| socket.connect(to)).is_ok();
            }
        }
        true
    }

    fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Opens a connection, and reports its first answer or its failure.
    async fn open(&self, number: u32) -> Option<Client> {
        if matches!(self.request.mode, Mode::Workload { .. }) {
            self.report(number, State::Started);
        }
        match Client::open(&self.request).await {
            Ok((client, answer)) => {
                self.report(number, State::Answered(answer));
                Some(client)
            }
            Err(error) => {
                self.report(number, State::Failed(error.to_string()));
                None
            }
        }
    }

    /// Opens a connection, and uses it until it breaks or `length` has passed.
    async fn hold(&self, number: u32, length: Option<Duration>) {
        let permit = self.opening.acquire().await;
        let Some(mut client) = self.open(number).await else { return };
        drop(permit);
        let opened = Instant::now();
        while length.is_none_or(|length| opened.elapsed() < length) {
            let last_answer_us = self.now_us();
            sleep(HOLD_INTERVAL).await;
            if let Err(error) = client.repeat(&self.request).await {
                return self.report(number, State::Broken { error: error.to_string(), last_answer_us });
            }
        }
    }

    fn report(&self, number: u32, state: State) {
        let mut output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        let event = Event { number, at_us: self.now_us(), state };
        let written = serde_json::to_writer(&mut *output, &event).map_err(io::Error::from).and_then(|()| {
            output.write_all(b"\n")?;
            if matches!(self.request.mode, Mode::Count { .. }) { Ok(()) } else { output.flush() }
        });
        if written.is_err() {
            // The host has stopped reading.
            std::process::exit(1);
        }
    }
}
