//! Runs a scenario's commands, on this host or on a node.

use super::{
    Journal,
    process::{Process, ProcessError},
    quote::{self, Quote},
};
use crate::{Experiment, file::Command};
use std::{
    cell::{Cell, OnceCell},
    collections::BTreeMap,
    ffi::OsString,
    fmt, fs, io,
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
};
use stead_agent::Event;
use stead_cluster::{
    ClusterError, Host, Record,
    access::{client_env::client_env, remote},
};
use stead_core::ClusterName;
use stead_http::{
    proxy::{self, OnFailure},
    server::accept_loop,
};
use stead_network::netns;
use stead_os::{Tail, separate_opens::SeparateOpens};
use stead_spec::{agent::ExecRequest, faults::Watch};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

const MAX_API_CONNECTIONS: usize = 1024;
const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];
/// The exit codes with which a shell reports a program that is not executable or is missing.
const NOT_RUN_CODES: [i32; 2] = [126, 127];
/// A command that starts with one of these words cannot follow `exec`.
const SHELL_WORDS: [&str; 9] = ["!", ".", ":", "cd", "command", "eval", "exec", "exit", "type"];

/// The environment of the commands for one cluster.
pub(crate) struct Shell<'a> {
    pub host: &'a Host,
    pub experiment: &'a Experiment,
    pub cluster: ClusterName,
    /// The variables of all commands.
    variables: BTreeMap<String, String>,
    /// The variables that point the engine's client at the cluster.
    client_variables: BTreeMap<String, String>,
    /// The saved history, for the commands that check it on this host.
    history: Option<PathBuf>,
    /// How many commands have started, which numbers their files of assertions.
    started: Cell<usize>,
    /// The SDKs truncate their file of assertions when they start.
    opens: OnceCell<io::Result<SeparateOpens>>,
    api: Option<SocketAddr>,
    /// The cluster's network namespace, once commands on this host run there.
    network: Option<OwnedFd>,
    relay: JoinSet<std::convert::Infallible>,
}

/// A command did not succeed.
#[derive(Debug)]
pub(crate) struct CommandFailure {
    /// False if it could not be started, or its result is unknown.
    pub has_run: bool,
    pub reason: String,
}

/// The ends of a command's output.
struct Output {
    stdout: Tail,
    /// Standard output and standard error, in the order of their arrival.
    combined: Tail,
}

impl Output {
    fn new() -> Self {
        Self { stdout: quote::buffer(), combined: quote::buffer() }
    }

    fn failure(&self, has_run: bool, reason: impl fmt::Display) -> CommandFailure {
        CommandFailure { has_run, reason: format!("{reason}{}", Quote::of(&self.combined)) }
    }
}

impl<'a> Shell<'a> {
    pub async fn new(
        host: &'a Host,
        experiment: &'a Experiment,
        cluster: &ClusterName,
        seed: u64,
    ) -> Result<Self, ClusterError> {
        let record = Record::require(&host.layout(cluster))?;
        let mut client_variables = BTreeMap::new();
        let mut api = None;
        if !record.engine.is_none() {
            let client = client_env(host, cluster).await?;
            api = client.url.trim_start_matches("https://").parse().ok();
            client_variables = client.environment;
        }
        Ok(Self {
            host,
            experiment,
            cluster: cluster.clone(),
            variables: common_variables(experiment, cluster, seed),
            client_variables,
            history: None,
            started: Cell::new(0),
            opens: OnceCell::new(),
            api,
            network: None,
            relay: JoinSet::new(),
        })
    }

    pub fn set_history(&mut self, path: &Path) {
        self.history = Some(path.to_owned());
    }

    /// Returns the directory for the assertions of the commands on this host. It is removed with the cluster.
    pub fn assertions_directory(&self) -> PathBuf {
        self.host.layout(&self.cluster).dir().join("assertions")
    }

    /// Returns a new file in `directory` for a command's assertions, if the scenario checks them.
    fn assertions_file(&self, directory: &Path) -> Option<PathBuf> {
        self.experiment.scenario.checks.assertions?;
        let number = self.started.get();
        self.started.set(number + 1);
        Some(directory.join(format!("command.{number}.log")))
    }

    pub fn netns(&self) -> String {
        self.host.layout(&self.cluster).last_network().netns()
    }

    /// Makes later commands on this host run in the cluster's network, where the nodes' addresses are reachable. The
    /// engine's API keeps its address.
    pub fn enter_network(&mut self) -> io::Result<()> {
        let network = netns::open(&self.netns())?;
        if let Some(api) = self.api {
            let listener = netns::inside(network.as_fd(), || std::net::TcpListener::bind(api))?;
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            let forward = move |client, _| async move {
                proxy::forward(client, TcpStream::connect(api).await, OnFailure::Reset).await;
            };
            self.relay.spawn(async move { accept_loop(&listener, MAX_API_CONNECTIONS, forward).await });
        }
        self.network = Some(network);
        Ok(())
    }

    pub async fn start(&self, command: &Command) -> Result<Process, ProcessError> {
        let mut script = script(&command.run);
        let Some(node) = &command.node else {
            return self.start_here(&script).map_err(ProcessError::Spawn);
        };
        let mut environment = self.experiment.container_environment(node);
        environment.extend(self.variables.clone());
        if let Some(file) = self.assertions_file(Path::new(Watch::ASSERTIONS_DIRECTORY)) {
            script = format!("mkdir -p {}\n{script}", Watch::ASSERTIONS_DIRECTORY);
            environment.insert(Watch::ASSERTIONS_VARIABLE.to_owned(), file.display().to_string());
        }
        let request = ExecRequest { environment, ..ExecRequest::new(["sh", "-c", &script]) };
        let agent = remote::connect(self.host, &self.cluster, node.as_str())?;
        let mut session = agent.exec(&request).await?;
        // A command that has already exited may have closed the connection.
        let _ = session.input().close_stdin().await;
        Ok(Process::OnNode(Box::new(session)))
    }

    fn start_here(&self, script: &str) -> io::Result<Process> {
        let mut command = Process::shell(script);
        command.current_dir(&self.experiment.directory);
        command
            .envs(&self.variables)
            .envs(&self.client_variables)
            .env("STEAD_STATE_DIR", &self.host.user_dir);
        command.envs(self.history.as_ref().map(|path| ("STEAD_HISTORY", path)));
        if let Some(file) = self.assertions_file(&self.assertions_directory()) {
            fs::create_dir_all(self.assertions_directory())?;
            self.opens.get_or_init(SeparateOpens::start).as_ref().map_err(io::Error::kind)?.protect(&file);
            command.env(Watch::ASSERTIONS_VARIABLE, file);
        }
        command.env("PATH", self.search_path());
        let child = match &self.network {
            None => command.spawn()?,
            Some(network) => {
                // The host's proxy is not reachable from the cluster's network.
                for name in PROXY_VARIABLES {
                    command.env_remove(name).env_remove(name.to_uppercase());
                }
                // The closure runs on another thread, which needs this runtime to register the child.
                let runtime = tokio::runtime::Handle::current();
                netns::inside(network.as_fd(), || {
                    let _context = runtime.enter();
                    command.spawn()
                })?
            }
        };
        Ok(Process::here(child))
    }

    /// Returns `PATH` with Stead's directory at the end, so that a command can call `stead`.
    fn search_path(&self) -> OsString {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let stead_directory = self.host.exe.parent().map(PathBuf::from);
        let directories = std::env::split_paths(&path).chain(stead_directory);
        std::env::join_paths(directories).unwrap_or(path)
    }

    /// Runs a command to its end, and returns the end of its standard output.
    pub async fn run(&self, command: &Command, journal: &Journal<'_>) -> Result<String, CommandFailure> {
        let limit = self.experiment.scenario.timeout();
        let mut output = Output::new();
        journal.output(format!("$ {}\n", command.run).as_bytes());
        let Ok(result) = timeout(limit, self.run_to_exit(command, journal, &mut output)).await else {
            return Err(output.failure(true, format!("not done after {} s", limit.as_secs())));
        };
        let code = result.map_err(|error| output.failure(false, error))?;
        if code != 0 {
            let has_run = !NOT_RUN_CODES.contains(&code);
            return Err(output.failure(has_run, format!("exit code {code}")));
        }
        Ok(output.stdout.text())
    }

    /// Returns the exit code. The caller owns `output`, so that it survives a timeout.
    async fn run_to_exit(
        &self,
        command: &Command,
        journal: &Journal<'_>,
        output: &mut Output,
    ) -> Result<i32, ProcessError> {
        let mut process = self.start(command).await?;
        loop {
            let data = match process.next().await? {
                Event::Stdout(data) => {
                    output.stdout.push(&data);
                    data
                }
                Event::Stderr(data) => data,
                Event::Exit(exit) => return Ok(exit.code),
            };
            journal.output(&data);
            output.combined.push(&data);
        }
    }
}

/// Returns the variables that commands get both on this host and on nodes.
fn common_variables(experiment: &Experiment, cluster: &ClusterName, seed: u64) -> BTreeMap<String, String> {
    let mut nodes = Vec::new();
    let mut addresses = Vec::new();
    for node in experiment.members() {
        if let Some(address) = experiment.address_of(&node) {
            nodes.push(node.to_string());
            addresses.push(address.to_string());
        }
    }
    BTreeMap::from([
        ("STEAD_CLUSTER".to_owned(), cluster.to_string()),
        ("STEAD_SEED".to_owned(), seed.to_string()),
        ("STEAD_NODES".to_owned(), nodes.join(" ")),
        ("STEAD_ADDRESSES".to_owned(), addresses.join(" ")),
    ])
}

/// Lets a simple command replace the shell, which SIGTERM would end at once.
fn script(command: &str) -> String {
    let command = command.trim();
    let is_simple = !command.contains(['\n', ';', '&', '|', '(', '`', '{']);
    let first_word = command.split_whitespace().next();
    let is_program = first_word.is_some_and(|word| !word.contains('=') && !SHELL_WORDS.contains(&word));
    if is_simple && is_program { format!("exec {command}") } else { command.to_owned() }
}
