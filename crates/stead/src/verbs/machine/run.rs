//! `stead machine run`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    output::Stream,
    served_console::Served,
    verbs::{
        exec::{self, Raw},
        image::build::shown,
        read_text,
        shell::LOGIN_SHELL,
    },
};
use clap::{Args, ValueHint, builder::NonEmptyStringValueParser};
use rustix::{
    process::{Signal, getpid, kill_process},
    termios::tcgetwinsize,
};
use serde::Serialize;
use std::{
    fs::File,
    io::{self, Read, Write},
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    thread,
};
use stead_cluster::alone::{
    self, Alone, Size, Wanted,
    container::{self, Origin, Program},
    detached::{Detached, Request},
};
use stead_machine::{
    MachineError, Terminal,
    backend::{self, Script},
    host::HostFacts,
    supervise, uplink,
    vm::{Vm, VmSpec},
};
use stead_model::{
    Bytes, ImageName, MachineFile, Memory, NodeName,
    agent::ExecRequest,
    cluster::{Backend, BackendChoice},
    machine::{ConsoleRate, Cpus, DiskWord, JailWord, MachineType, NicWord, PublishWord, RngWord},
    recipe::OciBase,
};
use stead_os::{PathContext, chain};

/// The exit code when the machine's kernel has panicked.
const PANICKED: Exit = Exit(3);
/// What is typed to stop the machine: Ctrl-].
const ESCAPE: u8 = 0x1d;

/// Run a machine: an image, a container image with a kernel of its own, or a kernel with disks.
///
/// Its serial console is this terminal. Ctrl-] stops it cleanly, as SIGTERM does; a second one stops it at once. With -d it runs
/// in the background, keeps an image's changes, and `stead machine` has verbs for it. Needs no root.
///
/// Exit codes: 0 when it has powered off or was stopped, 3 when its kernel panicked, 1 when it could not be run, 2 for a wrong
/// request.
///
/// Examples:
///   stead machine run base
///   stead machine run alpine.tar -- uname -a
///   stead machine run -d base --name web --publish 8080:80
///   stead machine run vmlinux --disk root.img --memory 1GiB --publish 8080:80
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Start {
    /// An image of the store; a container image: the folder or tar of an OCI layout, or what `docker save` wrote, with `:TAG` when
    /// there are several in it; or a kernel: a file, vmlinux or bzImage.
    #[arg(value_name = "IMAGE|CONTAINER|KERNEL", required_unless_present = "spec", value_parser = NonEmptyStringValueParser::new())]
    what: Option<String>,
    /// A machine file: the same words under the same names. Options add to it, or take precedence.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    spec: Option<PathBuf>,
    /// Run it in the background, and print its name when its services run.
    #[arg(long, short, conflicts_with = "console")]
    detach: bool,
    /// Its name, also its hostname [default: made up]
    #[arg(long)]
    name: Option<NodeName>,
    /// What runs it: auto, qemu, firecracker; or namespace, on this host's own kernel, within a second and without another one's walls
    /// around it (root)
    #[arg(long, value_parser = backend_choice)]
    backend: Option<BackendChoice>,
    /// CPUs: a number, or a share of those that may be used here, as 50% [default: 1]
    #[arg(long, value_name = "N|P%")]
    cpus: Option<Cpus>,
    /// Memory: an amount, or a share of what may be used here, at least 64MiB [default: 512MiB]
    #[arg(long, value_name = "SIZE|P%")]
    memory: Option<Memory>,
    /// A file or block device as a disk; may be repeated. Raw, or qcow2 if its name ends so.
    ///
    /// `:bytes=10MiB/s` and `:ops=500/s` after it limit it, `:async` does its work in the background.
    #[arg(long = "disk", value_name = "PATH[:ro][:OPTION]", value_hint = ValueHint::FilePath)]
    disks: Vec<DiskWord>,
    /// A file that keeps an image's changes, made when missing [default: with -d one of its own, else memory]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    keep: Option<PathBuf>,
    /// The size that such a file is made with; it takes only what is used [default: 20GiB]
    #[arg(long, value_name = "SIZE")]
    keep_size: Option<Bytes>,
    /// An interface: `user` has a way out, `switch:SOCKET` and the name of a tap lead there; `none` for none; may be repeated
    /// [default: user]
    ///
    /// `:mtu=1400` after it sets its MTU; `:rx=10MiB/s`, `:tx=10MiB/s`, `:rx-ops=500/s` and `:tx-ops=500/s` limit what it receives and
    /// sends, on Firecracker.
    #[arg(long = "nic", value_name = "WORD[/MAC][:OPTION]")]
    nics: Vec<String>,
    /// A port of this host that leads to the machine; may be repeated.
    #[arg(long, value_name = "[ADDRESS:]PORT:PORT[/udp]")]
    publish: Vec<PublishWord>,
    /// A JSON object for the guest to read at 169.254.169.254; may hold secrets.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    metadata: Option<PathBuf>,
    /// Its source of random numbers: `none`, or how much it gives, as 64KiB/s [default: as much as it asks for]
    #[arg(long, value_name = "none|RATE")]
    rng: Option<RngWord>,
    /// Memory that this host takes back for as long as the guest can do without it.
    #[arg(long, value_name = "SIZE")]
    balloon: Option<Bytes>,
    /// A socket to be made, which leads to the guest's vsock ports (Firecracker)
    #[arg(long, value_name = "SOCKET", value_hint = ValueHint::FilePath)]
    vsock: Option<PathBuf>,
    /// Its chipset (QEMU) [default: q35 under KVM, pc by emulation]
    #[arg(long, value_name = "pc|q35")]
    machine_type: Option<MachineType>,
    /// A graphics card: `stead machine screenshot` shows what is on its screen (QEMU)
    #[arg(long)]
    screen: bool,
    /// What its console may print, as 1MiB/s; the rest is lost (Firecracker)
    #[arg(long, value_name = "RATE")]
    console_rate: Option<ConsoleRate>,
    /// Lock the process that runs it into a directory, as a user of its own, or as this one (Firecracker, root)
    #[arg(long, value_name = "UID:GID", num_args = 0..=1, require_equals = true, default_missing_value = "auto")]
    jail: Option<JailWord>,
    /// The kernel's initrd.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    initrd: Option<PathBuf>,
    /// Arguments for the kernel. Without `root=` and an initrd, the first disk is its root.
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true)]
    cmdline: Option<String>,
    /// Append the console's text to this file instead of showing it; with `socket:PATH`, make a socket that leads to the console.
    #[arg(long, value_name = "FILE|socket:PATH", value_hint = ValueHint::FilePath)]
    console: Option<PathBuf>,
    /// Seconds it has for a clean shutdown [default: 30]
    #[arg(long, value_name = "SECONDS")]
    grace: Option<u32>,
    /// Go on from a saved start of the image instead of starting its kernel. It is made when it is first needed.
    #[arg(long)]
    fork: bool,
    /// A program to run in an image, instead of a container's own. Its streams, signals and exit code are this command's.
    #[arg(last = true, value_name = "PROGRAM")]
    command: Vec<String>,
    /// Only print the machine and the commands that would run it, as JSON.
    #[arg(long)]
    dry_run: bool,
}

/// For clap.
fn backend_choice(word: &str) -> Result<BackendChoice, String> {
    serde_json::from_value(word.into()).map_err(|e| e.to_string())
}

/// What `--dry-run` prints.
#[derive(Serialize)]
struct DryRun<'a> {
    backend: Backend,
    machine: &'a Vm,
    #[serde(flatten)]
    script: Script,
}

impl Run for Start {
    fn run(self, app: &App) -> Result<Exit> {
        let console = self.console.clone();
        let (dry_run, detach) = (self.dry_run, self.detach);
        let (file, base) = self.file(app)?;
        let place = alone::Place::new(&app.context.temp_dir)?;
        let name = match &file.name {
            Some(name) => name.clone(),
            // Whose disk is kept goes by its name: it is the same machine the next time.
            None => match file.keep.as_deref().and_then(named_after) {
                Some(name) => name,
                None => place.name()?,
            },
        };
        let facts = backend::observe(&app.host.state_dir);
        let terminal = Some(io::stdout()).filter(|_| app.context.terminals.stdout && console.is_none());
        let size = terminal.and_then(|terminal| tcgetwinsize(terminal).ok()).filter(|size| size.ws_row > 0);
        let size = size.map(|size| Size { rows: size.ws_row, columns: size.ws_col });
        let mut origin = shown(app, |progress| Origin::find(&app.host, &file, &base, progress))?;
        let leads_by_passt =
            |port: &PublishWord| !port.udp && (file.kernel.is_some() || !port.listen.ip().is_loopback());
        if file.publish.iter().any(leads_by_passt) && !uplink::keeps_connections() {
            app.output.note(
                "warning: this host's passt ends published connections after 80 s; that of Debian 13 does not",
            );
        }
        let on_this_kernel =
            matches!(file.backend, BackendChoice::Fixed(backend) if !backend.has_kernel()) && !dry_run;
        if on_this_kernel && !detach {
            // It has no serial console: a shell comes by its agent.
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
            drop(place);
            return detached(app, &facts, &name, &Request::new(file, base, origin));
        }
        if let Some(program) = origin.program.take().filter(|_| !dry_run) {
            if console.is_some() {
                return Err(Error::bad_input_hint(
                    "--console is for the console, and a program's text is this command's",
                    "write it to a file by `> FILE`, or leave out the program",
                ));
            }
            drop(place);
            let request = Request { attended: true, ..Request::new(file, base, origin) };
            let machine = Detached::create(&app.host, &facts, &name, &request)?;
            return attended(app, &facts, machine, program);
        }
        let wanted = Wanted {
            file: &file,
            base: &base,
            name: &name,
            dir: place.path(),
            image: origin.image.as_ref(),
            console: alone::Console::Shell(size),
            door: None,
            member: None,
            serials: None,
        };
        let machine = Alone::resolve(&app.host, &facts, wanted)?;
        if dry_run {
            let VmSpec { backend, vm } = &machine.spec;
            let script = backend::script(*backend, vm)?;
            app.output.json(&DryRun { backend: *backend, machine: vm, script })?;
            return Ok(Exit::SUCCESS);
        }
        machine.check(&facts)?;
        let console = Console::open(app, &machine, console.as_deref())?;
        if machine.keeps_others() {
            app.output.note(
                "warning: the kept changes were begun with another build of the image: what they replaced stays as it was",
            );
        }
        machine.write()?;
        match run(app, &machine, &console) {
            Err(MachineError::Panicked { name }) => {
                app.output.note(format_args!("stead: the kernel of machine {name} panicked"));
                Ok(PANICKED)
            }
            ended => Ok(ended.map(|()| Exit::SUCCESS)?),
        }
    }
}

/// Makes a machine in the background, and waits until it is up.
fn detached(app: &App, facts: &HostFacts, name: &NodeName, request: &Request) -> Result<Exit> {
    let machine = Detached::create(&app.host, facts, name, request)?;
    let started = machine.start(&app.host, facts);
    if let Err(e) = started {
        // There is nothing in it yet.
        machine.remove(true)?;
        return Err(e.into());
    }
    let up = match app.wait(super::start::wait(app, &machine)) {
        Err(e) if !machine.has_spoken() => {
            // Nothing ever ran in it: the next attempt may have its name.
            machine.clone().remove(true)?;
            Err(e.without_hint())
        }
        up => up,
    };
    match up? {
        true => {
            app.output.print(format!("{name}\n"))?;
            Ok(Exit::SUCCESS)
        }
        false => {
            machine.remove(true)?;
            Err(Error::interrupted(format!("interrupted: machine {name} is removed")))
        }
    }
}

/// Runs a program in a machine that is there for nothing else.
fn attended(app: &App, facts: &HostFacts, machine: Detached, program: Program) -> Result<Exit> {
    let ended = machine.start(&app.host, facts).map_err(Error::from).and_then(|()| {
        if !app.wait(super::start::wait(app, &machine)).map_err(Error::without_hint)? {
            return Err(Error::interrupted("interrupted"));
        }
        let request = ExecRequest {
            command: program.started("as"),
            environment: program.environment,
            cwd: None,
            tty: exec::is_interactive(app).then(exec::terminal_size),
        };
        exec::to_end(app, &machine.agent()?, &request)
    });
    let has_panicked = ended.is_err() && machine.has_panicked();
    // Cleanly: it may write to files that stay.
    let stopped = machine.stop(has_panicked);
    let name = machine.name().clone();
    machine.remove(true)?;
    stopped?;
    if has_panicked {
        app.output.note(format_args!("stead: the kernel of machine {name} panicked"));
        return Ok(PANICKED);
    }
    ended
}

/// A machine's name from that of its file.
fn named_after(file: &Path) -> Option<NodeName> {
    NodeName::new(file.file_stem()?.to_str()?.to_lowercase()).ok()
}

impl Start {
    /// Everything that was asked for, and what its paths are relative to.
    fn file(self, app: &App) -> Result<(MachineFile, PathBuf)> {
        let mut base = app.context.directory.clone();
        let mut file = MachineFile::default();
        if let Some(path) = &self.spec {
            let (name, text) = read_text(app, path)?;
            file = MachineFile::from_yaml(&name, &text)?;
            if let Some(folder) = app.context.absolute(path).parent().filter(|_| name != "-") {
                base = folder.to_owned();
            }
            if let Some(home) = app.context.tilde(&base) {
                home.machine(&mut file);
            }
        }
        // What was typed is relative to where it was typed.
        let here = |path: &Path| app.context.absolute(path);
        if let Some(what) = self.what {
            (file.image, file.container, file.kernel) = (None, None, None);
            if let Some(archive) = archive(app, &what) {
                file.container = Some(archive);
            } else if is_image(app, &what) {
                file.image = what.parse().ok();
            } else if let Some(container) = container::typed(&what, here) {
                file.container = Some(container);
            } else if here(what.as_ref()).exists() {
                file.kernel = Some(here(what.as_ref()));
            } else {
                return Err(Error::bad_input_hint(
                    format!("there is neither an image nor a container image or kernel {what}"),
                    "`stead image ls` lists the images; the others are paths of files",
                ));
            }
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
        file.disks.extend(self.disks.into_iter().map(|disk| DiskWord { path: here(&disk.path), ..disk }));
        file.publish.extend(self.publish);
        if matches!(&self.nics[..], [only] if only.eq_ignore_ascii_case("none")) {
            file.nics = Some(Vec::new());
        } else if !self.nics.is_empty() {
            let nics: Result<Vec<NicWord>, _> = self.nics.iter().map(|word| word.parse()).collect();
            let nics = nics.map_err(|e| Error::bad_input(format!("--nic {e}")))?;
            file.nics = Some(nics.into_iter().map(|nic| super::attach::expand_nic(app, nic)).collect());
        }
        // Opening a named pipe would block.
        let disks = file.disks.iter().map(|disk| &disk.path);
        for path in
            disks.chain(&file.kernel).chain(&file.initrd).chain(&file.keep).map(|path| base.join(path))
        {
            if path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
                return Err(Error::bad_input(format!("{} is a named pipe, not a file", path.display())));
            }
        }
        // Errors in the file itself are reported later, and matter more.
        for unused in file.unused_keys(self.detach).into_iter().filter(|_| file.check().is_ok()) {
            match flags.iter().find(|(key, _, is_given)| *is_given && *key == unused.key) {
                Some((_, flag, _)) => {
                    return Err(Error::bad_input(format!("{flag} has no effect: {}", unused.reason)));
                }
                None => app.output.note(format_args!("warning: {unused}")),
            }
        }
        Ok((file, base))
    }
}

/// The archive of a container image that is in the store.
fn archive(app: &App, what: &str) -> Option<OciBase> {
    let store = app.host.store().ok()?;
    let (_, manifest) = store.manifest(&what.parse().ok()?).ok()?;
    let path = store.blob(&manifest.container?.archive.digest);
    Some(OciBase { path: path.display().to_string(), reference: None })
}

/// Whether the store has an image of this name.
fn is_image(app: &App, what: &str) -> bool {
    let Ok(name) = what.parse::<ImageName>() else { return false };
    app.host.store().is_ok_and(|store| store.manifest(&name).is_ok())
}

/// Where the serial console of a machine in the foreground is.
enum Console {
    /// Here.
    Here,
    /// Its text is added to this file.
    File(PathBuf),
    /// Behind a socket.
    Socket(Served),
}

impl Console {
    fn open(app: &App, machine: &Alone, word: Option<&Path>) -> Result<Self> {
        let Some(word) = word else { return Ok(Self::Here) };
        if let Some(socket) = word.to_str().and_then(|word| word.strip_prefix("socket:")) {
            let served = Served::listen(&app.context.absolute(Path::new(socket)));
            return Ok(Self::Socket(served.map_err(|e| Error::bad_input(chain(&e)))?));
        }
        let path = app.context.absolute(word);
        machine.check_log(&path)?;
        Ok(Self::File(path))
    }
}

/// Runs it to its end.
fn run(app: &App, machine: &Alone, console: &Console) -> Result<(), MachineError> {
    let name = &machine.spec.vm.name;
    let failed = |source| MachineError::Start { name: name.clone(), source };
    let terminal = match console {
        Console::File(path) => {
            Terminal::new(File::options().append(true).create(true).open(path).at("write", path)?)
        }
        Console::Socket(served) => Terminal::new(served.screen()),
        Console::Here => Terminal::new(Screen(app.output.out())),
    }
    .map_err(failed)?;
    let is_typed = app.context.terminals.stdin && matches!(console, Console::Here);
    match console {
        Console::Here if is_typed => {
            app.output.note(format_args!("stead: machine {name} starts; Ctrl-] stops it"));
        }
        Console::File(path) if app.context.terminals.stdin => {
            app.output.note(format_args!(
                "stead: machine {name} starts, with its console in {}; Ctrl-C stops it",
                path.display()
            ));
        }
        Console::Socket(served) if app.context.terminals.stdin => {
            app.output.note(format_args!(
                "stead: machine {name} starts, with its console at {}; Ctrl-C stops it",
                served.path().display()
            ));
        }
        _ => {}
    }
    let raw = if is_typed { Raw::enter().ok() } else { None };
    match console {
        Console::File(_) => {}
        Console::Socket(served) => served.speak(terminal.keyboard().map_err(failed)?).map_err(failed)?,
        Console::Here => {
            let keyboard = terminal.keyboard().map_err(failed)?;
            // It ends with the process: a read of standard input may never end.
            thread::Builder::new()
                .name("keyboard".to_owned())
                .spawn(move || speak(keyboard, is_typed))
                .map_err(failed)?;
        }
    }
    let ended = supervise::run_here(&machine.spec, &terminal);
    terminal.finish();
    drop(raw);
    ended
}

/// Standard output. A machine whose console nobody can see any more is stopped.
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

/// Passes on what is typed.
fn speak(mut keyboard: impl Write, is_typed: bool) {
    let mut buffer = [0; 4096];
    while let Ok(n @ 1..) = io::stdin().read(&mut buffer) {
        let mut typed = &buffer[..n];
        if let Some(at) = typed.iter().position(|byte| is_typed && *byte == ESCAPE) {
            let _ = kill_process(getpid(), Signal::INT);
            typed = &typed[..at];
        }
        if keyboard.write_all(typed).is_err() {
            return;
        }
    }
}
