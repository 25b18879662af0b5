//! The driver scripts that `one_vmm_exec` calls. Each script is one function in a submodule and one row in [`SCRIPTS`].
//!
//! That table determines which files are installed, what `stead one run` accepts, and how each script uses stdin. Each
//! submodule defines the order of its script's steps and how a failure is rolled back. The steps themselves are
//! implemented in [`crate::instance`], [`crate::disks`] and [`crate::engine`].

mod args;
mod call;
mod cleanup;
mod context_disk;
mod deploy;
mod error;
mod hotplug;
mod migrate;
mod peer;
mod poll;
mod ports;
mod poweroff;
mod protect;
mod resize;
mod restart;
mod save;
mod snapshot;
mod stop;
mod unresponsive;
mod upkeep;
mod vlans;

pub use args::{CallError, ScriptArgs};
pub use error::ScriptError;

use crate::{
    context::Context,
    document,
    ids::InstanceName,
    log::{Log, ScriptStatus},
    lxdrc, monitor,
    monitor::Probe,
    payload,
};
use call::{Call, Job};
use std::{
    fmt,
    fmt::Write as _,
    io::{IsTerminal as _, Read, Write},
    pin::Pin,
    time::Duration,
};

/// The lock timeout for scripts that another host calls. The caller holds the VM's lock on its own host, so two hosts
/// calling each other would deadlock without a timeout.
const PEER_LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// How a script uses standard input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stdin {
    /// Does not read stdin. OpenNebula 5.8 sends these scripts no input, so reading stdin would consume the commands
    /// that follow on the same SSH connection.
    Ignored,
    /// Parses the VM document from stdin.
    Document,
    /// Reads the document and forwards it to another host without parsing it.
    Passthrough,
}

/// A script in `vmm/<driver>`.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    /// The script's file name.
    pub name: &'static str,
    /// A one-line description for `--help`.
    pub about: &'static str,
    /// The names of the arguments that precede `<vmid> <host>`.
    pub arguments: &'static [&'static str],
    pub stdin: Stdin,
    /// True if the script runs on the frontend. Other scripts run as root on the VM's host.
    pub on_frontend: bool,
    /// True if the script is called by the driver on other hosts, not by OpenNebula.
    pub peer_only: bool,
    parse: fn(&ScriptArgs<'_>) -> ParseResult,
    /// The action to run if the script is called without arguments, or with `-t` only.
    all: Option<fn(bool) -> Box<dyn Action>>,
}

impl Script {
    const fn new(
        name: &'static str,
        about: &'static str,
        arguments: &'static [&'static str],
        stdin: Stdin,
        parse: fn(&ScriptArgs<'_>) -> ParseResult,
    ) -> Self {
        Self { name, about, arguments, stdin, on_frontend: false, peer_only: false, parse, all: None }
    }
    const fn on_frontend(mut self) -> Self {
        self.on_frontend = true;
        self
    }
    const fn peer_only(mut self) -> Self {
        self.peer_only = true;
        self
    }
    const fn or_all(mut self, all: fn(bool) -> Box<dyn Action>) -> Self {
        self.all = Some(all);
        self
    }

    /// Looks up a script by name.
    pub fn find(name: &str) -> Option<&'static Self> {
        SCRIPTS.iter().find(|s| s.name == name)
    }

    /// Parses the script's arguments, which exclude its own name.
    fn parse_arguments(
        &self,
        arguments: &[&str],
    ) -> Result<(Option<crate::ids::VmId>, Box<dyn Action>), CallError> {
        if let Some(all) = self.all
            && matches!(arguments, [] | ["-t"])
        {
            return Ok((None, all(!arguments.is_empty())));
        }
        let args = ScriptArgs::new(self, arguments)?;
        Ok((Some(args.vm()?), (self.parse)(&args)?))
    }

    /// Validates the arguments and returns a description of the action that they select.
    pub fn describe(&self, arguments: &[&str]) -> Result<String, CallError> {
        self.parse_arguments(arguments).map(|(vm, work)| match vm {
            Some(vm) => format!("{} of VM {vm}: {work:?}", self.name),
            None => format!("{}: {work:?}", self.name),
        })
    }
}

/// All driver scripts, in the order of OpenNebula's documentation.
pub const SCRIPTS: &[Script] = &[
    Script::new(
        "deploy",
        "Create and start an instance",
        &["deployment file", "host"],
        Stdin::Document,
        deploy::parse,
    ),
    Script::new(
        "shutdown",
        "Shut down an instance and free its host resources",
        &["deploy id", "host"],
        Stdin::Ignored,
        |w| stop::parse(w, false),
    ),
    Script::new(
        "cancel",
        "Force-stop an instance and free its host resources",
        &["deploy id", "host"],
        Stdin::Ignored,
        |w| stop::parse(w, true),
    ),
    Script::new("reboot", "Restart an instance cleanly", &["deploy id", "host"], Stdin::Ignored, |w| {
        restart::parse(w, false)
    }),
    Script::new("reset", "Force-restart an instance", &["deploy id", "host"], Stdin::Ignored, |w| {
        restart::parse(w, true)
    }),
    Script::new(
        "save",
        "Stop an instance and write a checkpoint",
        &["deploy id", "checkpoint file", "host"],
        Stdin::Ignored,
        save::save,
    ),
    Script::new(
        "restore",
        "Start an instance from a checkpoint",
        &["checkpoint file", "host", "deploy id"],
        Stdin::Document,
        save::restore,
    ),
    Script::new(
        "migrate",
        "Move an instance to another host",
        &["deploy id", "destination host", "host"],
        Stdin::Document,
        migrate::parse,
    ),
    Script::new(
        "migrate_local",
        "Run migrate on the VM's host (called on the frontend)",
        &["deploy id", "destination host", "host"],
        Stdin::Passthrough,
        migrate::parse_local,
    )
    .on_frontend(),
    Script::new(
        "ready",
        "Check that this host can receive a migration (called by other hosts)",
        &["deploy id", "host"],
        Stdin::Document,
        peer::ready,
    )
    .peer_only(),
    Script::new(
        "release",
        "Remove a stopped instance so that another host can deploy it (called by that host)",
        &["deploy id", "member", "host"],
        Stdin::Ignored,
        peer::release,
    )
    .peer_only(),
    Script::new(
        "attach_disk",
        "Hotplug a disk",
        &["deploy id", "path", "target", "index", "document"],
        Stdin::Document,
        hotplug::attach_disk,
    ),
    Script::new(
        "detach_disk",
        "Hot-unplug a disk",
        &["deploy id", "path", "target", "index"],
        Stdin::Document,
        hotplug::detach_disk,
    ),
    Script::new(
        "attach_nic",
        "Hotplug a network interface",
        &["deploy id", "MAC", "bridge", "model", "VN_MAD", "target"],
        Stdin::Document,
        hotplug::attach_nic,
    ),
    Script::new(
        "detach_nic",
        "Hot-unplug a network interface",
        &["deploy id", "MAC"],
        Stdin::Document,
        hotplug::detach_nic,
    ),
    Script::new(
        "prereconfigure",
        "Detach the context disk before OpenNebula replaces it",
        &["deploy id", "context target"],
        Stdin::Document,
        context_disk::prereconfigure,
    ),
    Script::new(
        "reconfigure",
        "Attach the new context disk",
        &["deploy id", "context target", "context path"],
        Stdin::Document,
        context_disk::reconfigure,
    ),
    Script::new(
        "snapshot_create",
        "Create a snapshot",
        &["deploy id", "snapshot id"],
        Stdin::Ignored,
        snapshot::create,
    ),
    Script::new(
        "snapshot_revert",
        "Revert to a snapshot",
        &["deploy id", "snapshot name"],
        Stdin::Ignored,
        snapshot::revert,
    ),
    Script::new(
        "snapshot_delete",
        "Delete a snapshot",
        &["deploy id", "snapshot name"],
        Stdin::Ignored,
        snapshot::delete,
    ),
    Script::new(
        "resize_disk",
        "Grow a disk and its filesystem",
        &["deploy id", "disk id", "size in MB", "document", "host"],
        Stdin::Document,
        resize::resize_disk,
    ),
    Script::new(
        "resize",
        "Change the CPU and memory limits",
        &["deploy id"],
        Stdin::Document,
        resize::resize,
    ),
    Script::new(
        "poll",
        "Report instance states and usage (OpenNebula 5.8 and 5.10)",
        &["deploy id", "host"],
        Stdin::Ignored,
        poll::parse,
    )
    .or_all(poll::all),
];

/// A script's result. On success it holds the text for stdout, which is often empty.
type ScriptResult = Result<String, ScriptError>;
type ScriptFuture<'c> = Pin<Box<dyn Future<Output = ScriptResult> + 'c>>;
/// The result of parsing a script's arguments.
type ParseResult = Result<Box<dyn Action>, CallError>;

/// A script whose arguments have been parsed. Most scripts start by locking the instance named in their arguments, and
/// build their action with [`local_action`]. Only the other scripts need their own type.
trait Action: fmt::Debug {
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> ScriptFuture<'c>;
}

/// An action on one instance. `args` holds the script's remaining arguments.
struct InstanceAction<A, W> {
    name: InstanceName,
    args: A,
    work: W,
    /// True if the action also handles an instance on another cluster member.
    any_member: bool,
}

impl<A: fmt::Debug, W> fmt::Debug for InstanceAction<A, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.name, self.args)
    }
}

impl<A, W> Action for InstanceAction<A, W>
where
    A: fmt::Debug + 'static,
    W: AsyncFnOnce(&mut Job<'_, '_>, A) -> ScriptResult + 'static,
{
    fn run<'c, 'l: 'c>(self: Box<Self>, call: Call<'c, 'l>) -> ScriptFuture<'c> {
        Box::pin(async move {
            let Self { name, args, work, any_member } = *self;
            let work = async |job: &mut Job<'_, '_>| work(job, args).await;
            if any_member {
                call.with_instance(name, work).await
            } else {
                call.with_local_instance(name, work).await
            }
        })
    }
}

/// Builds an action that requires its instance to be on this host.
fn local_action<A, W>(name: InstanceName, args: A, work: W) -> ParseResult
where
    A: fmt::Debug + 'static,
    W: AsyncFnOnce(&mut Job<'_, '_>, A) -> ScriptResult + 'static,
{
    Ok(Box::new(InstanceAction { name, args, work, any_member: false }))
}

/// Like [`local_action`], for an action that changes the devices or limits of a running guest.
fn hotplug_action<A, W>(name: InstanceName, args: A, work: W) -> ParseResult
where
    A: fmt::Debug + 'static,
    W: AsyncFnOnce(&mut Job<'_, '_>, A) -> ScriptResult + 'static,
{
    local_action(name, args, async move |job, args| {
        job.require_responsive().await?;
        work(job, args).await
    })
}

/// Builds an action whose instance may be on any cluster member. The action must check the location itself.
fn cluster_action<A, W>(name: InstanceName, args: A, work: W) -> ParseResult
where
    A: fmt::Debug + 'static,
    W: AsyncFnOnce(&mut Job<'_, '_>, A) -> ScriptResult + 'static,
{
    Ok(Box::new(InstanceAction { name, args, work, any_member: true }))
}

/// Converts `()` into the empty output of a script that prints nothing.
fn no_output((): ()) -> String {
    String::new()
}

/// Returns true if `name` is a script or a probe.
pub fn is_known(name: &str) -> bool {
    Script::find(name).is_some() || Probe::find(name).is_some()
}

/// Returns the list of scripts and probes for `stead one --help`.
pub fn help() -> String {
    let mut text = "Scripts that OpenNebula calls:\n".to_owned();
    let scripts = SCRIPTS.iter().map(|s| (s.name, s.about));
    let probes = Probe::ALL.iter().map(|(_, dir, name)| (*name, *dir));
    for (name, about) in scripts {
        let _ = writeln!(text, "  {name:<16} {about}");
    }
    text.push_str("Monitoring probes and their install directories:\n");
    for (name, directory) in probes {
        let _ = writeln!(text, "  {name:<16} {directory}");
    }
    text
}

/// Runs the script or probe called `name`. This is the entry point for the installed stubs.
pub fn run_named(
    name: &str,
    arguments: &[String],
    context: &Context,
    stdin: impl Read,
    stdout: impl Write,
    stderr: impl Write,
) -> ScriptStatus {
    if let Some(probe) = Probe::find(name) {
        return run_probe(probe, context, stdin, stdout, stderr);
    }
    match Script::find(name) {
        Some(script) => run(script, arguments, context, stdin, stdout, stderr),
        None => {
            let error = CallError::UnknownScript(name.chars().take(80).collect());
            Log::new("stead one", stderr).failure(&error);
            ScriptStatus::Failure
        }
    }
}

fn block_on<T, E: Into<ScriptError>>(work: impl Future<Output = Result<T, E>>) -> Result<T, ScriptError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(ScriptError::Runtime)?.block_on(work).map_err(Into::into)
}

/// Runs the status probe. Without OpenNebula's monitoring configuration on stdin, it reports every instance.
fn report_states(context: &Context, rc: &lxdrc::Lxdrc, stdin: impl Read, log: &mut Log<'_>) -> ScriptResult {
    let configuration = if std::io::stdin().is_terminal() { None } else { payload::read(stdin).ok() };
    let report = block_on(upkeep::run_and_report(context, rc, log))?;
    Ok(match configuration.as_deref().and_then(document::sync_period_s) {
        Some(period_s) => monitor::due_states(context, &report, period_s),
        None => report,
    })
}

fn run_probe(
    probe: Probe,
    context: &Context,
    stdin: impl Read,
    mut stdout: impl Write,
    stderr: impl Write,
) -> ScriptStatus {
    let mut log = Log::new(probe.name(), stderr);
    let result = lxdrc::load(&context.lxdrc()).map_err(ScriptError::from).and_then(|(rc, _)| match probe {
        Probe::Cleanup => block_on(cleanup::remove_terminated(context, &rc, &mut log)).map(no_output),
        Probe::Status => report_states(context, &rc, stdin, &mut log),
        _ => block_on(monitor::probe(probe, context, &rc)),
    });
    match result {
        Ok(text) if stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).is_ok() => {
            ScriptStatus::Success
        }
        Ok(_) => ScriptStatus::Failure,
        Err(error) => {
            log.error(stead_os::chain(&error));
            ScriptStatus::Failure
        }
    }
}

/// Runs a script and writes its output and log.
pub fn run(
    script: &Script,
    arguments: &[String],
    context: &Context,
    stdin: impl Read,
    mut stdout: impl Write,
    stderr: impl Write,
) -> ScriptStatus {
    let mut log = Log::new(script.name, stderr);
    log.failure_format = context.failure_format();
    match execute(script, arguments, context, stdin, &mut log) {
        Ok(output) => {
            if !output.is_empty() && writeln!(stdout, "{output}").and_then(|()| stdout.flush()).is_err() {
                log.error("cannot write the script's result to stdout");
                return ScriptStatus::Failure;
            }
            ScriptStatus::Success
        }
        Err(error) => {
            log.failure(&error);
            ScriptStatus::Failure
        }
    }
}

fn execute(
    script: &Script,
    arguments: &[String],
    context: &Context,
    stdin: impl Read,
    log: &mut Log<'_>,
) -> ScriptResult {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (vm, work) = script.parse_arguments(&arguments)?;
    let lock_timeout = script.peer_only.then_some(PEER_LOCK_TIMEOUT);
    let mut call = Call { context, log, vm, passthrough: String::new(), document: None, lock_timeout };
    match script.stdin {
        Stdin::Ignored => {}
        Stdin::Passthrough => call.passthrough = payload::read(stdin)?,
        Stdin::Document => {
            let read = document::read(&payload::read(stdin)?)?;
            if let Some(called) = vm.filter(|called| read.0.id != *called) {
                let (called, document) = (format!("VM {called}"), format!("VM {}", read.0.id));
                return Err(ScriptError::VmMismatch { called, document });
            }
            call.document = Some(read);
        }
    }
    block_on(work.run(call))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn describe(line: &str) -> Result<String, CallError> {
        let mut words: Vec<&str> = line.split(' ').map(|w| if w == "''" { "" } else { w }).collect();
        let name = words.remove(0);
        let script = Script::find(name).ok_or_else(|| CallError::UnknownScript(name.to_owned()))?;
        script.describe(&words)
    }

    /// An example invocation of each script, as `one_vmm_exec` makes it.
    const CALLS: &[&str] = &[
        "deploy /var/lib/one//datastores/0/7/deployment.0 host1 7 host1",
        "shutdown one-7 host1 7 host1",
        "cancel one-7 host1 7 host1",
        "reboot one-7 host1 7 host1",
        "reset one-7 host1 7 host1",
        "save one-7 /var/lib/one//datastores/0/7/checkpoint host1 7 host1",
        "restore /var/lib/one//datastores/0/7/checkpoint host1 one-7 7 host1",
        "migrate one-7 host2 host1 7 host1",
        "migrate_local one-7 host2 host1 7 host1",
        "ready one-7 host2 7 host2",
        "release one-7 node1 host1 7 host1",
        "attach_disk one-7 /var/lib/one//datastores/0/7/disk.3 vdd 3 PFZNLz4= 7 host1",
        "detach_disk one-7 /var/lib/one//datastores/0/7/disk.3 vdd 3 7 host1",
        "attach_nic one-7 02:00:c0:a8:00:01 br0 - fw one-7-1 7 host1",
        "detach_nic one-7 02:00:c0:a8:00:01 7 host1",
        "prereconfigure one-7 hda 7 host1",
        "prereconfigure one-7 '' 7 host1",
        "reconfigure one-7 hda /var/lib/one//datastores/0/7/disk.1 7 host1",
        "reconfigure one-7 '' '' 7 host1",
        "snapshot_create one-7 0 7 host1",
        "snapshot_revert one-7 snap-0 7 host1",
        "snapshot_delete one-7 snap-0 7 host1",
        "resize_disk one-7 2 4096 PFZNLz4= host1 7 host1",
        "resize one-7 7 host1",
        "poll one-7 host1 7 host1",
        "poll -t",
        "poll",
    ];

    #[test]
    fn every_row_is_called_as_one_vmm_exec_does() {
        let means: Vec<String> =
            CALLS.iter().map(|line| describe(line).unwrap_or_else(|e| panic!("{line}: {e}"))).collect();
        insta::assert_snapshot!(means.join("\n"));
        let called: BTreeSet<&str> = CALLS.iter().filter_map(|line| line.split(' ').next()).collect();
        let rows: BTreeSet<&str> = SCRIPTS.iter().map(|s| s.name).collect();
        assert_eq!(called, rows, "every script must have an example call");
        assert_eq!(rows.len(), SCRIPTS.len(), "script names must be unique");
        assert!(rows.iter().all(|name| Probe::find(name).is_none()), "a probe has the same name as a script");
    }

    #[test]
    fn calls_outside_the_protocol_are_refused() {
        for bad in [
            "deploy",
            "deploy x host 7",
            "shutdown one-7 host1 7 host1 more",
            "shutdown ../x host1 7 host1",
            "shutdown one-7 host1 seven host1",
            "save one-7 relative host1 7 host1",
            "save one-7 /var/../etc/shadow host1 7 host1",
            "migrate one-7 -oProxyCommand=x host1 7 host1",
            "migrate one-7 a;b host1 7 host1",
            "snapshot_revert one-7 ../other 7 host1",
            "resize_disk one-7 0 -1 x host1 7 host1",
            "resize_disk one-7 0/.. 1 x host1 7 host1",
            "format one-7",
        ] {
            assert!(describe(bad).is_err(), "{bad}");
        }
        insta::assert_snapshot!(
            describe("shutdown one-7").unwrap_err(),
            @"shutdown expects 4 arguments (deploy id, host, vm id, host), but got 1"
        );
    }

    #[test]
    fn scripts_without_input_in_5_8_do_not_read_stdin() {
        for name in ["poll", "reboot", "reset", "snapshot_create", "snapshot_revert", "snapshot_delete"] {
            assert_eq!(Script::find(name).unwrap().stdin, Stdin::Ignored, "{name}");
        }
        assert_eq!(Script::find("deploy").unwrap().stdin, Stdin::Document);
        let on_frontend: Vec<&str> = SCRIPTS.iter().filter(|s| s.on_frontend).map(|s| s.name).collect();
        assert_eq!(on_frontend, ["migrate_local"]);
    }

    #[test]
    fn help_is_the_table() {
        insta::assert_snapshot!(help());
    }

    /// Contributors rely on this documentation page, so it must match the code.
    #[test]
    fn docs_explain_how_to_add_a_script() {
        let page = include_str!("../../../../docs/contributing/extending.md");
        let (_, part) = page
            .split_once("\n## An OpenNebula script\n")
            .expect("docs/contributing/extending.md must have a section on scripts");
        let part = part.split("\n## ").next().unwrap_or_default();
        for place in ["crates/stead-one/src/scripts/", "SCRIPTS", "CALLS", "Action"] {
            assert!(part.contains(place), "docs/contributing/extending.md does not mention {place}");
        }
    }

    proptest! {
        #[test]
        fn argument_parser_never_panics(which in 0..SCRIPTS.len(), arguments: Vec<String>) {
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let _ = SCRIPTS[which].describe(&arguments);
        }
    }
}
