//! `stead exec`, and the code it shares with `stead shell`: runs a command on a node and forwards its streams, signals
//! and exit code.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    naming::NodeList,
    node_lines::NodeLines,
    output::Stream,
};
use clap::Args;
use futures_util::{StreamExt as _, stream};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use std::{
    io,
    io::{Write, stdin, stdout},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use stead_agent::{Client, Event, ExecInput};
use stead_cluster::{Record, access::remote};
use stead_core::{ClusterName, NodeName};
use stead_spec::agent::{ExecRequest, TerminalSize};
use tokio::{
    io::AsyncReadExt,
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::sleep,
};

/// 128 + SIGPIPE: the reader of our stdout has exited.
const BROKEN_PIPE: i32 = 141;
/// The exit code of a command that does not exist.
const NOT_FOUND: u8 = 127;
/// The exit code to use if the connection closes before the node has sent one.
const NO_EXIT_CODE: i32 = 255;
/// Maximum number of nodes that a command runs on concurrently.
const MAX_CONCURRENT: usize = 50;

/// Run a command on nodes and return its exit code
///
/// On several nodes, the command runs in parallel and without stdin. Output lines are prefixed with the
/// node name, and the first failing node sets the exit code. Give Stead's options before the command,
/// because everything after its name is passed to it.
///
/// Examples:
///   stead exec demo node1 -- incus list
///   stead exec demo node1,node2 -- uptime
///   stead exec demo --all -- uname -r
///   stead exec node1 -- id
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
#[command(override_usage = "stead exec [OPTIONS] [CLUSTER] <NODE|--all> [--] <COMMAND>...")]
pub struct Exec {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Node names, separated by commas.
    // With `--all`, this is the first word of the command.
    node: NodeList,
    /// Run the command on all nodes in parallel, without stdin.
    #[arg(long, conflicts_with = "tty")]
    all: bool,
    #[command(flatten)]
    how: ExecOptions,
    /// The command and its arguments.
    #[arg(required_unless_present = "all", trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// A command and its options.
#[derive(Debug, Args)]
pub struct Command {
    #[command(flatten)]
    how: ExecOptions,
    /// The command and its arguments.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Options for running a command.
#[derive(Debug, Args)]
pub struct ExecOptions {
    /// Allocate a terminal (the default if stdin and stdout are terminals).
    #[arg(long, short, overrides_with = "no_tty")]
    tty: bool,
    /// Do not allocate a terminal.
    #[arg(long, short = 'T', overrides_with = "tty")]
    no_tty: bool,
    /// Set an environment variable; can be repeated.
    #[arg(long = "env", short = 'e', value_name = "NAME=VALUE", value_parser = super::parse_key_value)]
    environment: Vec<(String, String)>,
    /// Working directory of the command.
    #[arg(long, value_name = "DIR")]
    cwd: Option<String>,
}

/// Runs a command on a node and returns its stdout, ignoring its exit code.
pub async fn capture_stdout(agent: &Client, command: &[&str]) -> Result<Vec<u8>> {
    let mut stdout = Vec::new();
    agent.exec(&ExecRequest::new(command)).await?.output_to(&[], &mut stdout).await?;
    Ok(stdout)
}

impl Run for Exec {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let program = if self.all { self.node.names().next() } else { self.command.first().cloned() };
        let cluster = self.cluster.clone();
        let exit = self.on_nodes(app)?;
        if exit.0 == NOT_FOUND
            && let Some(node) = program.and_then(|word| remote::require_node(&app.host, &cluster, &word).ok())
        {
            app.output.print_err(format_args!(
                "hint: {node} was taken as the command; either separate nodes with commas, or give --all"
            ));
        }
        Ok(exit)
    }
}

impl Exec {
    fn on_nodes(self, app: &App) -> Result<Exit> {
        if self.all {
            let command = [vec![self.node.into_text()], self.command].concat();
            let nodes = Record::require(&app.host.any_layout(&self.cluster))?.spec.node_names();
            return app.block_on(on_all(app, &self.cluster, &nodes, self.how.request(app, command)));
        }
        let nodes = self.node.resolve(&app.host, &self.cluster)?;
        let [node] = &nodes[..] else {
            if self.how.tty {
                return Err(Error::bad_input("--tty requires a single node"));
            }
            return app.block_on(on_all(app, &self.cluster, &nodes, self.how.request(app, self.command)));
        };
        let agent = remote::connect(&app.host, &self.cluster, node.as_str())?;
        if let Some(fault) = stead_faults::cutting_off(&app.host.layout(&self.cluster), node.as_str()) {
            app.output.print_err(format_args!("warning: {node} is cut off by an injected fault ({fault})"));
        }
        run_to_exit(app, &agent, &self.how.request(app, self.command))
    }
}

impl Command {
    /// Converts the arguments into an agent request.
    pub fn request(self, app: &App) -> ExecRequest {
        self.how.request(app, self.command)
    }
}

impl ExecOptions {
    /// Builds the agent request for a command with these options.
    fn request(self, app: &App, command: Vec<String>) -> ExecRequest {
        let tty = self.tty || (!self.no_tty && is_interactive(app));
        ExecRequest {
            command,
            environment: self.environment.into_iter().collect(),
            cwd: self.cwd,
            tty: tty.then(terminal_size),
        }
    }
}

/// Runs a command on several nodes, without a terminal.
async fn on_all(app: &App, cluster: &ClusterName, nodes: &[NodeName], request: ExecRequest) -> Result<Exit> {
    stead_os::process_state::raise_open_file_limit();
    let request = &ExecRequest { tty: None, ..request };
    let runs = nodes.iter().map(|node| async move {
        let lines = NodeLines::prefixed(node, nodes);
        let ended = on_one(app, cluster, node, &lines, request).await;
        ended.unwrap_or_else(|e| {
            app.output.print_err(format_args!("{}error: {}", lines.prefix(), e.message()));
            NO_EXIT_CODE
        })
    });
    let codes: Vec<i32> = stream::iter(runs).buffered(MAX_CONCURRENT).collect().await;
    let failed = codes.into_iter().find(|code| *code != 0).unwrap_or(0);
    Ok(Exit((failed & 0xff) as u8))
}

/// Runs a command on one node and prints its output with each line prefixed.
async fn on_one(
    app: &App,
    cluster: &ClusterName,
    node: &NodeName,
    lines: &NodeLines,
    request: &ExecRequest,
) -> Result<i32> {
    let agent = remote::connect(&app.host, cluster, node.as_str())?;
    let (mut input, mut events) = agent.exec(request).await?.split();
    // This fails harmlessly if the command has already exited.
    let _ = input.close_stdin().await;
    let mut streams = [app.output.out(), app.output.err()].map(|stream| (stream, lines.clone()));
    let code = loop {
        let (which, bytes) = match events.next().await? {
            Some(Event::Stdout(bytes)) => (0, bytes),
            Some(Event::Stderr(bytes)) => (1, bytes),
            Some(Event::Exit(exit)) => {
                if let Some(reason) = exit.error {
                    app.output.print_err(format_args!("{}{reason}", lines.prefix()));
                }
                break exit.code;
            }
            None => break NO_EXIT_CODE,
        };
        let (stream, lines) = &mut streams[which];
        if !print(stream, &lines.push(&bytes))? {
            return Ok(BROKEN_PIPE);
        }
    };
    for (mut stream, lines) in streams {
        print(&mut stream, &lines.finish())?;
    }
    Ok(code)
}

/// Prints a command's output, and returns whether the stream still has a reader.
fn print(to: &mut Stream, bytes: &[u8]) -> Result<bool> {
    match to.write_all(bytes).and_then(|()| to.flush()) {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true).context("cannot write the command's output"),
    }
}

/// Builds the request for an interactive command, with a terminal if this process has one.
pub fn interactive_request(app: &App, command: Vec<String>) -> ExecRequest {
    let terminal_type = app.context.terminal_type.clone();
    ExecRequest {
        command,
        environment: terminal_type.map(|t| ("TERM".to_owned(), t)).into_iter().collect(),
        cwd: None,
        tty: is_interactive(app).then(terminal_size),
    }
}

/// Returns whether both stdin and stdout are terminals.
pub fn is_interactive(app: &App) -> bool {
    app.context.terminals.stdin && app.context.terminals.stdout
}

/// Returns the terminal's size, or 80x24 if it is unknown.
pub fn terminal_size() -> TerminalSize {
    tcgetwinsize(stdout()).map_or(TerminalSize { rows: 24, columns: 80 }, |w| TerminalSize {
        rows: w.ws_row,
        columns: w.ws_col,
    })
}

/// Runs a command on a node and returns its exit code.
pub fn run_to_exit(app: &App, agent: &Client, request: &ExecRequest) -> Result<Exit> {
    let code = app.block_on_detached(session(app, agent, request))?;
    // Keep the low 8 bits, as wait(2) does.
    Ok(Exit((code & 0xff) as u8))
}

/// Puts the terminal in raw mode, and restores it on drop.
pub struct RawMode(Termios);

impl RawMode {
    pub fn enter() -> Result<Self> {
        let before =
            tcgetattr(stdin()).map_err(io::Error::from).context("cannot read the terminal settings")?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw)
            .map_err(io::Error::from)
            .context("cannot put the terminal in raw mode")?;
        Ok(Self(before))
    }
}
impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

/// After this many signals, exit without waiting for the remote command.
const MAX_SIGNALS: u32 = 3;
/// How long to wait for the command to exit after SIGTERM or SIGHUP. There is no timeout after SIGINT, because the
/// command may handle that signal without exiting.
const GRACE: Duration = Duration::from_secs(30);
const INTERRUPT: u8 = 2;
/// Signals that are forwarded to a command without a terminal.
const FORWARDED: [(SignalKind, u8); 3] =
    [(SignalKind::interrupt(), INTERRUPT), (SignalKind::terminate(), 15), (SignalKind::hangup(), 1)];

/// Runs a command on a node, connected to the standard streams, and returns its exit code.
pub async fn session(app: &App, agent: &Client, request: &ExecRequest) -> Result<i32> {
    let tty = request.tty.is_some();
    let session = agent.exec(request).await?;
    let (input, mut events) = session.split();
    let _raw = if tty && app.context.terminals.stdin { Some(RawMode::enter()?) } else { None };
    let (give_up, mut given_up) = mpsc::channel(1);
    let forwarder = tokio::spawn(forward_input(input, tty, give_up));
    let code = loop {
        let event = tokio::select! {
            event = events.next() => event,
            Some(signal) = given_up.recv() => break 128 + i32::from(signal),
        };
        match event.context("lost the connection to the node")? {
            Some(Event::Stdout(bytes)) => {
                // Dropping the session kills the remote command.
                if !print(&mut app.output.out(), &bytes)? {
                    break BROKEN_PIPE;
                }
            }
            Some(Event::Stderr(bytes)) => {
                let _ = print(&mut app.output.err(), &bytes);
            }
            Some(Event::Exit(exit)) => {
                if let Some(reason) = exit.error {
                    app.output.print_err(format_args!("stead: {reason}"));
                }
                break exit.code;
            }
            None => break NO_EXIT_CODE,
        }
    };
    forwarder.abort();
    Ok(code)
}

enum Input {
    Data(Vec<u8>),
    End,
    Resize,
    Signal(u8),
}

/// Forwards stdin, terminal resizes and signals to the remote command.
async fn forward_input(mut input: ExecInput, tty: bool, give_up: mpsc::Sender<u8>) {
    let (sender, mut inputs) = mpsc::channel::<Input>(4);
    let typed = sender.clone();
    tokio::spawn(async move {
        let mut stdin = tokio::io::stdin();
        let mut buffer = vec![0; 32 << 10];
        loop {
            let message = match stdin.read(&mut buffer).await {
                Ok(n) if n > 0 => Input::Data(buffer[..n].to_vec()),
                _ => Input::End,
            };
            let end = matches!(message, Input::End);
            if typed.send(message).await.is_err() || end {
                break;
            }
        }
    });
    if tty && let Ok(mut resized) = signal(SignalKind::window_change()) {
        let sender = sender.clone();
        tokio::spawn(async move {
            while resized.recv().await.is_some() && sender.send(Input::Resize).await.is_ok() {}
        });
    }
    let times = Arc::new(AtomicU32::new(0));
    for (kind, number) in FORWARDED {
        if let Ok(mut signals) = signal(kind) {
            let (sender, give_up, times) = (sender.clone(), give_up.clone(), Arc::clone(&times));
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    // Do not block: the signal must be counted even if the node has stopped reading.
                    let _ = sender.try_send(Input::Signal(number));
                    let is_last = times.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_SIGNALS;
                    // An interactive shell ignores SIGTERM and SIGHUP, so end the session directly, as the signal's
                    // sender intends.
                    if is_last || tty && number != INTERRUPT {
                        let _ = give_up.send(number).await;
                    } else if number != INTERRUPT {
                        let late = give_up.clone();
                        tokio::spawn(async move {
                            sleep(GRACE).await;
                            let _ = late.send(number).await;
                        });
                    }
                }
            });
        }
    }
    let mut is_within_line = false;
    while let Some(message) = inputs.recv().await {
        let sent = match message {
            Input::Data(bytes) => {
                is_within_line = !bytes.ends_with(b"\n");
                input.stdin(bytes).await
            }
            // On a terminal, the first Ctrl-D only delivers the unfinished line.
            Input::End if tty && is_within_line => input.close_stdin().await.and(input.close_stdin().await),
            Input::End => input.close_stdin().await,
            Input::Resize => input.resize(terminal_size()).await,
            Input::Signal(number) => input.signal(number).await,
        };
        if sent.is_err() {
            return;
        }
    }
}
