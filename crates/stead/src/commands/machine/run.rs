//! `stead machine run`.

use super::{source, start::wait};
use crate::{
    cli::{App, Exit, Run},
    commands::{
        exec,
        exec::RawMode,
        image::{build::with_spinner, missing},
        read_text,
        shell::LOGIN_SHELL,
    },
    console_socket::ConsoleSocket,
    error::{Error, Result},
    input::warn_no_effect,
    output::Stream,
};
use clap::{Args, ValueHint, builder::NonEmptyStringValueParser};
use rustix::{
    process::{Signal, getpid, kill_process},
    termios::tcgetwinsize,
};
use serde::Serialize;
use std::{
    fs::File,
    io,
    io::{Read, Write},
    path::{Path, PathBuf},
    thread,
};
use stead_core::{Bytes, Memory, NodeName};
use stead_machine::{
    Machine, MachineError, Terminal, backend, backend::LaunchPlan, host::HostFacts, supervise,
    supervise::StopSignals,
};
use stead_os::{PathContext, chain};
use stead_spec::{
    Backend, BackendChoice, MachineFile,
    agent::ExecRequest,
    machine::{ConsoleRate, Cpus, DiskArg, JailArg, MachineType, NicArg, PublishArg, RngArg},
    mounts::MountArg,
};
use stead_standalone::{
    BootSource, Completion, Detached, MachineParams, MachineRecord, Program, ResolvedMachine, Startup,
    TempMachineDir, TerminalSize, check_no_pipes, may_drop_connections,
};

/// Exit code for a guest kernel panic.
const PANICKED: Exit = Exit(3);
/// Ctrl-], which stops the machine.
const ESCAPE: u8 = 0x1d;

/// Run an image, a container image, a disk or a kernel as a machine.
///
/// By default the serial console is attached to this terminal. Ctrl-] or SIGTERM shuts the machine
/// down cleanly; a second Ctrl-] or SIGTERM kills it. With -d the machine runs in the background and
/// its root disk persists. VM backends do not need root.
///
/// Exit codes: 0 if the machine powered off or was stopped, 1 if it could not be run, 2 for invalid
/// arguments, 3 if its kernel panicked.
///
/// Examples:
///   stead machine run base
///   stead machine run alpine.tar -- uname -a
///   stead machine run -d base --name web --publish 8080:80
///   stead machine run cloud.qcow2 --user-data user.yaml --publish 2222:22
///   stead machine run vmlinux --disk root.img --memory 1GiB --publish 8080:80
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Start {
    /// An image name, a bootable disk, a kernel file (vmlinux or bzImage), or a container image. The machine writes to
    /// the disk. A container image is an OCI layout (directory or tar) or the output of `docker save`; append `:TAG` if
    /// it holds several images. Use `-` to read it from stdin. `REGISTRY/NAME:TAG` is pulled on first use.
    #[arg(value_name = "IMAGE|CONTAINER|DISK|KERNEL", required_unless_present = "spec", value_parser = NonEmptyStringValueParser::new())]
    what: Option<String>,
    /// Read settings from a machine file. Command-line options override it, except that --disk, --mount,
    /// --env and --publish add to it.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    spec: Option<PathBuf>,
    /// Run in the background, and print the machine's name once its services are running.
    #[arg(long, short, conflicts_with = "console")]
    detach: bool,
    /// Name and hostname of the machine [default: generated]
    #[arg(long)]
    name: Option<NodeName>,
    /// Backend: qemu, firecracker, namespace, or auto, which means qemu. The namespace backend needs root and
    /// starts in under a second, without VM isolation [default: auto]
    #[arg(long, value_parser = backend_choice)]
    backend: Option<BackendChoice>,
    /// Number of CPUs, or a percentage of the host's CPUs, such as 50% [default: 1]
    #[arg(long, value_name = "N|P%")]
    cpus: Option<Cpus>,
    /// Memory size, or a percentage of the host's memory; at least 96MiB for an image [default: 512MiB]
    #[arg(long, value_name = "SIZE|P%")]
    memory: Option<Memory>,
    /// Attach a disk image or block device; may be repeated. The format is raw, or qcow2 if the name ends in .qcow2.
    ///
    /// On a VM backend, append `:bytes=10MiB/s` or `:ops=500/s` to set a rate limit, or `:async` for
    /// asynchronous I/O.
    #[arg(long = "disk", value_name = "PATH[:ro][:OPTION]", value_hint = ValueHint::FilePath)]
    disks: Vec<DiskArg>,
    /// Store changes to the root file system in this disk file, which is created if missing [default: with -d, a file
    /// that Stead manages; otherwise changes are kept in memory]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    keep: Option<PathBuf>,
    /// Size of a new root disk; the file is sparse [default: 20GiB]
    #[arg(long, value_name = "SIZE")]
    keep_size: Option<Bytes>,
    /// Add a NIC: `user` for internet access, `switch:SOCKET`, the name of a tap device, or `none`; may be repeated
    /// [default: user]
    ///
    /// On a VM backend, append `:mtu=1400` to set the MTU. On Firecracker, `:rx=10MiB/s`, `:tx=10MiB/s`,
    /// `:rx-ops=500/s` and `:tx-ops=500/s` set rate limits.
    #[arg(long = "nic", value_name = "WORD[/MAC][:OPTION]")]
    nics: Vec<String>,
    /// Share a host directory or file with an image or container; may be repeated.
    #[arg(long = "mount", value_name = "SOURCE:TARGET[:ro]")]
    mounts: Vec<MountArg>,
    /// Set an environment variable for the command; may be repeated. Put secrets into a machine file instead.
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = variable)]
    environment: Vec<(String, String)>,
    /// Give this cloud-init user data to a disk or kernel, on a NoCloud drive.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    user_data: Option<PathBuf>,
    /// Forward a host port to the machine; may be repeated. ADDRESS defaults to 127.0.0.1.
    #[arg(long, value_name = "[ADDRESS:]PORT:PORT[/udp]")]
    publish: Vec<PublishArg>,
    /// Serve this JSON object to the guest at 169.254.169.254; it may contain secrets.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    metadata: Option<PathBuf>,
    /// Entropy device: `none`, or a rate limit such as 64KiB/s [default: unlimited]
    #[arg(long, value_name = "none|RATE")]
    rng: Option<RngArg>,
    /// Add a balloon device that reclaims this much memory unless the guest needs it.
    #[arg(long, value_name = "SIZE")]
    balloon: Option<Bytes>,
    /// Create a Unix socket that connects to the guest's vsock ports (Firecracker only)
    #[arg(long, value_name = "SOCKET", value_hint = ValueHint::FilePath)]
    vsock: Option<PathBuf>,
    /// QEMU machine type [default: q35 with KVM, pc under emulation, virt on arm64]
    #[arg(long, value_name = "pc|q35|virt")]
    machine_type: Option<MachineType>,
    /// Add a display, which `stead machine screenshot` can capture (QEMU only)
    #[arg(long)]
    screen: bool,
    /// Rate limit for console output, such as 1MiB/s; excess output is dropped (Firecracker only)
    #[arg(long, value_name = "RATE")]
    console_rate: Option<ConsoleRate>,
    /// Run the VMM in a chroot jail as a dedicated user, or as the given user (Firecracker only; needs root)
    #[arg(long, value_name = "UID:GID", num_args = 0..=1, require_equals = true, default_missing_value = "auto")]
    jail: Option<JailArg>,
    /// The initrd to boot the kernel with.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    initrd: Option<PathBuf>,
    /// Kernel command line. Without `root=` or an initrd, the first disk is the root file system.
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true)]
    cmdline: Option<String>,
    /// Append console output to this file instead of printing it, or serve the console on a Unix socket with
    /// `socket:PATH`.
    #[arg(long, value_name = "FILE|socket:PATH", value_hint = ValueHint::FilePath)]
    console: Option<PathBuf>,
    /// Seconds to wait for a clean shutdown before killing the machine [default: 30]
    #[arg(long, value_name = "SECONDS")]
    grace: Option<u32>,
    /// Restore from a boot snapshot instead of booting. The snapshot is created on first use.
    #[arg(long)]
    fork: bool,
    /// A command to run in the machine. For a container image, it replaces the image's default command. Standard
    /// streams, signals and the exit code are passed through.
    #[arg(last = true, value_name = "PROGRAM")]
    command: Vec<String>,
    /// Print JSON with the machine's resolved settings and the commands that would run it. The machine is not started.
    #[arg(long)]
    dry_run: bool,
}

/// Parses the value of `--env`.
fn variable(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses the value of `--backend`.
fn backend_choice(word: &str) -> serde_json::Result<BackendChoice> {
    serde_json::from_value(word.into())
}

/// The output of `--dry-run`.
#[derive(Serialize)]
struct DryRun<'a> {
    backend: Backend,
    machine: &'a Machine,
    #[serde(flatten)]
    script: LaunchPlan,
}

impl Run for Start {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let console = self.console.clone();
        let (dry_run, detach) = (self.dry_run, self.detach);
        let (mut file, base) = self.file(app)?;
        if let Some(image) = BootSource::required_image(&app.standalone_host(), &file)?.filter(|_| !dry_run) {
            missing::ensure(app, &image)?;
        }
        let temp_dir = TempMachineDir::new(&app.context.temp_dir)?;
        let name = temp_dir.machine_name(&file)?;
        let facts = backend::observe(&app.host.state_dir);
        let terminal = (app.context.terminals.stdout && console.is_none()).then(io::stdout);
        let size = terminal.and_then(|terminal| tcgetwinsize(terminal).ok()).filter(|size| size.ws_row > 0);
        let size = size.map(|size| TerminalSize { rows: size.ws_row, columns: size.ws_col });
        let find =
            |progress: &mut dyn FnMut(_)| BootSource::find(&app.standalone_host(), &file, &base, progress);
        // A program that captures stderr expects only the output of the machine's command.
        let mut origin =
            if app.context.terminals.stderr { with_spinner(app, find) } else { find(&mut drop) }?;
        if may_drop_connections(&file) {
            app.output.print_err(
                "warning: this version of passt drops published connections after 80 s; the version in \
                 Debian 13 fixes this",
            );
        }
        let is_namespace =
            matches!(file.backend, BackendChoice::Fixed(backend) if !backend.has_kernel()) && !dry_run;
        let is_shell = is_namespace && origin.program.is_none();
        if is_namespace && !detach {
            // A namespace machine has no serial console, so run a shell through the agent.
            origin.program.get_or_insert_with(|| Program {
                command: LOGIN_SHELL.map(str::to_owned).to_vec(),
                environment: app
                    .context
                    .terminal_type
                    .iter()
                    .map(|t| ("TERM".to_owned(), t.clone()))
                    .collect(),
                directory: "/root".to_owned(),
                ..Program::default()
            });
        }
        if detach && !dry_run {
            drop(temp_dir);
            return run_detached(app, &facts, &name, &MachineRecord::new(file, base, origin));
        }
        // A detached machine gets here only in a dry run, which must show its default root disk.
        if detach && origin.image.is_some() {
            file.keep.get_or_insert_with(|| Detached::planned_root_disk(&app.standalone_host(), &name));
        }
        if let Some(program) = origin.program.take().filter(|_| !dry_run) {
            if console.is_some() {
                return Err(Error::bad_input_hint(
                    "--console cannot be used with a command, whose output goes to standard output",
                    "redirect the output with `> FILE`, or omit the command",
                ));
            }
            drop(temp_dir);
            return run_command(
                app,
                &facts,
                &name,
                MachineRecord::new(file, base, origin),
                program,
                is_shell,
            );
        }
        let params = MachineParams {
            file: &file,
            base: &base,
            name: &name,
            dir: temp_dir.path(),
            image: origin.image.as_ref(),
            console: stead_standalone::Console::Shell(size),
            agent: None,
            member: None,
            serials: None,
        };
        let machine = ResolvedMachine::resolve(&app.standalone_host(), &facts, params)?;
        if dry_run {
            let script = backend::launch_plan(&machine.spec)?;
            app.output.json(&DryRun { backend: machine.spec.backend, machine: &machine.spec, script })?;
            return Ok(Exit::SUCCESS);
        }
        machine.check_host(&facts)?;
        let console = Console::open(app, &machine, console.as_deref())?;
        machine.write()?;
        match run(app, &machine, &console) {
            Err(MachineError::Panicked { name }) => Ok(report_panic(app, &name)),
            ended => Ok(ended.map(|()| Exit::SUCCESS)?),
        }
    }
}

/// Creates and starts a background machine, and waits until it is ready.
fn run_detached(app: &App, facts: &HostFacts, name: &NodeName, record: &MachineRecord) -> Result<Exit> {
    let host = app.standalone_host();
    match Detached::launch(&host, facts, name, record, |machine| app.block_on(wait(app, machine)))? {
        Startup::Ready => {
            crate::logout_note::print_once(app);
            app.output.print(format!("{name}\n"))?;
            Ok(Exit::SUCCESS)
        }
        Startup::Interrupted => Err(Error::interrupted(format!("interrupted; removed machine {name}"))),
        Startup::Failed(error) => Err(error),
        // Drop the hint, because it refers to a machine that no longer exists.
        Startup::NeverRan(error) => Err(error.without_hint()),
    }
}

/// Runs `program` in a temporary machine, connected to this process's standard streams.
///
/// If `is_shell` is set, the program stands in for a serial console. A signal then stops the machine, as it stops a VM.
/// Otherwise signals are passed to the program.
fn run_command(
    app: &App,
    facts: &HostFacts,
    name: &NodeName,
    record: MachineRecord,
    program: Program,
    is_shell: bool,
) -> Result<Exit> {
    let execute = |machine: &Detached| {
        if !app.block_on(wait(app, machine)).map_err(Error::without_hint)? {
            return if is_shell { Ok(Exit::SUCCESS) } else { Err(Error::interrupted("interrupted")) };
        }
        let request = ExecRequest {
            command: program.launch_command("as"),
            environment: program.environment,
            cwd: None,
            tty: exec::is_interactive(app).then(exec::terminal_size),
        };
        let agent = machine.agent()?;
        if !is_shell {
            return exec::run_to_exit(app, &agent, &request);
        }
        app.block_on_detached(async {
            let mut signals = StopSignals::listen()?;
            tokio::select! {
                biased;
                _ = signals.next() => Ok(Exit::SUCCESS),
                code = exec::session(app, &agent, &request) => Ok(Exit((code? & 0xff) as u8)),
            }
        })
    };
    match Detached::run_temporary(&app.standalone_host(), facts, name, record, execute)? {
        Completion::Finished(exit) => Ok(exit),
        Completion::Panicked => Ok(report_panic(app, name.as_str())),
    }
}

fn report_panic(app: &App, name: &str) -> Exit {
    app.output.print_err(format_args!("stead: the kernel of machine {name} panicked"));
    PANICKED
}

impl Start {
    /// Merges the machine file and the command-line options. Also returns the base directory for relative paths.
    fn file(self, app: &App) -> Result<(MachineFile, PathBuf)> {
        let mut base = app.context.directory.clone();
        let mut file = MachineFile::default();
        if let Some(path) = &self.spec {
            let (name, text) = read_text(app, path)?;
            file = MachineFile::from_yaml(&name, &text)?;
            if let Some(dir) = app.context.absolute(path).parent().filter(|_| name != "-") {
                base = dir.to_owned();
            }
            if let Some(home) = app.context.tilde(&base) {
                file.expand_home(home);
            }
        }
        // Paths on the command line are relative to the current directory, not to the machine file.
        let here = |path: &Path| app.context.absolute(path);
        if let Some(what) = self.what {
            source::select(app, &what, self.dry_run, &mut file)?;
        }
        let flags = [
            ("cmdline", "--cmdline", self.cmdline.is_some()),
            ("keep_size", "--keep-size", self.keep_size.is_some()),
            ("metadata", "--metadata", self.metadata.is_some()),
            ("nics", "--nic", !self.nics.is_empty()),
            ("rng", "--rng", self.rng.is_some()),
        ];
        file.backend = self.backend.unwrap_or(file.backend);
        if !self.command.is_empty() {
            file.command = self.command;
        }
        file.name = self.name.or(file.name);
        file.cpus = self.cpus.or(file.cpus);
        file.memory = self.memory.or(file.memory);
        file.initrd = self.initrd.map(|path| here(&path)).or(file.initrd);
        file.cmdline = self.cmdline.or(file.cmdline);
        file.keep = self.keep.map(|path| here(&path)).or(file.keep);
        file.keep_size = self.keep_size.or(file.keep_size);
        file.grace = self.grace.or(file.grace);
        if self.fork {
            file.fork = Some(true);
        }
        file.metadata = self.metadata.map(|path| here(&path)).or(file.metadata);
        file.rng = self.rng.or(file.rng);
        file.balloon = self.balloon.or(file.balloon);
        file.vsock = self.vsock.map(|path| here(&path)).or(file.vsock);
        file.machine_type = self.machine_type.or(file.machine_type);
        file.screen |= self.screen;
        file.console_rate = self.console_rate.or(file.console_rate);
        file.jail = self.jail.or(file.jail);
        file.disks.extend(self.disks.into_iter().map(|disk| DiskArg { path: here(&disk.path), ..disk }));
        file.publish.extend(self.publish);
        file.mounts
            .extend(self.mounts.into_iter().map(|mount| MountArg { source: here(&mount.source), ..mount }));
        file.user_data = self.user_data.map(|path| here(&path)).or(file.user_data);
        file.environment.extend(self.environment);
        if matches!(&self.nics[..], [only] if only.eq_ignore_ascii_case("none")) {
            file.nics = Some(Vec::new());
        } else if !self.nics.is_empty() {
            let nics: Result<Vec<NicArg>, _> = self.nics.iter().map(|word| word.parse()).collect();
            let nics = nics.map_err(|e| Error::bad_input(format!("--nic {e}")))?;
            file.nics = Some(nics.into_iter().map(|nic| super::attach::expand_nic(app, nic)).collect());
        }
        check_no_pipes(&file, &base)?;
        // Skip these warnings if the file is invalid. The validation error is reported later and is more important.
        for unused in file.unused_keys(self.detach).into_iter().filter(|_| file.check().is_ok()) {
            match flags.iter().find(|(key, _, is_given)| *is_given && *key == unused.key) {
                Some((_, flag, _)) => warn_no_effect(app, flag, unused.reason),
                None => app.output.print_err(format_args!("warning: {unused}")),
            }
        }
        Ok((file, base))
    }
}

/// Where the serial console of a foreground machine is connected.
enum Console {
    /// To this process's standard streams.
    Stdio,
    /// Output is appended to a file.
    File(PathBuf),
    /// To a Unix socket.
    Socket(ConsoleSocket),
}

impl Console {
    fn open(app: &App, machine: &ResolvedMachine, word: Option<&Path>) -> Result<Self> {
        let Some(word) = word else { return Ok(Self::Stdio) };
        if let Some(socket) = word.to_str().and_then(|word| word.strip_prefix("socket:")) {
            let served = ConsoleSocket::listen(&app.context.absolute(Path::new(socket)));
            return Ok(Self::Socket(served.map_err(|e| Error::bad_input(chain(&e)))?));
        }
        let path = app.context.absolute(word);
        machine.check_log(&path)?;
        Ok(Self::File(path))
    }
}

/// Runs the machine in the foreground until it exits.
fn run(app: &App, machine: &ResolvedMachine, console: &Console) -> Result<(), MachineError> {
    let name = &machine.spec.name;
    let failed = |source| MachineError::Start { name: name.clone(), source };
    let terminal = match console {
        Console::File(path) => {
            Terminal::new(File::options().append(true).create(true).open(path).at("write", path)?)
        }
        Console::Socket(served) => Terminal::new(served.screen()),
        Console::Stdio => Terminal::new(Screen(app.output.out())),
    }
    .map_err(failed)?;
    let is_interactive = app.context.terminals.stdin && matches!(console, Console::Stdio);
    match console {
        Console::Stdio if is_interactive => {
            app.output.print_err(format_args!("stead: starting machine {name}; press Ctrl-] to stop it"));
        }
        Console::File(path) if app.context.terminals.stdin => {
            app.output.print_err(format_args!(
                "stead: starting machine {name}, logging its console to {}; press Ctrl-C to stop it",
                path.display()
            ));
        }
        Console::Socket(served) if app.context.terminals.stdin => {
            app.output.print_err(format_args!(
                "stead: starting machine {name}, serving its console at {}; press Ctrl-C to stop it",
                served.path().display()
            ));
        }
        _ => {}
    }
    let raw = if is_interactive { RawMode::enter().ok() } else { None };
    match console {
        Console::File(_) => {}
        Console::Socket(served) => {
            served.forward_input(terminal.keyboard().map_err(failed)?).map_err(failed)?
        }
        Console::Stdio => {
            let keyboard = terminal.keyboard().map_err(failed)?;
            // The thread is never joined, because a read from stdin can block forever.
            thread::Builder::new()
                .name("keyboard".to_owned())
                .spawn(move || forward_stdin(keyboard, is_interactive))
                .map_err(failed)?;
        }
    }
    let ended = supervise::run_foreground(&machine.spec, &terminal);
    terminal.finish();
    drop(raw);
    ended
}

/// Standard output, wrapped to stop the machine if a write fails.
struct Screen(Stream);

impl Screen {
    fn or_stop<T>(result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|_| {
            let _ = kill_process(getpid(), Signal::TERM);
        })
    }
}

impl Write for Screen {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Self::or_stop(self.0.write(bytes))
    }
    fn flush(&mut self) -> io::Result<()> {
        Self::or_stop(self.0.flush())
    }
}

/// Copies stdin to the console. On a terminal, Ctrl-] stops the machine.
fn forward_stdin(mut keyboard: impl Write, is_interactive: bool) {
    let mut buffer = [0; 4096];
    while let Ok(n @ 1..) = io::stdin().read(&mut buffer) {
        let mut typed = &buffer[..n];
        if let Some(at) = typed.iter().position(|byte| is_interactive && *byte == ESCAPE) {
            let _ = kill_process(getpid(), Signal::INT);
            typed = &typed[..at];
        }
        if keyboard.write_all(typed).is_err() {
            return;
        }
    }
}
