//! Implements `stead one`, the entry point of the OpenNebula driver.

use crate::{
    Context, Output,
    catalogue::Entry,
    cli::{App, Exit, Run, entry},
    error::{Error, Result, ResultExt, report},
    json_flag::WithJson,
    output,
};
use clap::{Args, Subcommand, ValueEnum, ValueHint};
use std::{
    ffi::OsString,
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};
use stead_one::{
    Context as Caller, check, console, install, install::Change, log::Log, lxdrc, scripts, scripts::Script,
};

/// The driver's runtime directory. It tracks mounts and consoles, so it must not survive a reboot.
const RUN: &str = "/run/stead-one";

/// Install, check and run the OpenNebula driver.
#[derive(Debug, Args)]
#[command(after_help = scripts::help())]
pub struct One {
    #[command(subcommand)]
    subcommand: OneCommand,
}

#[derive(Debug, Subcommand)]
enum OneCommand {
    /// Install the driver's scripts and probes into OpenNebula's remotes directory. It is safe to run again.
    ///
    /// Example: stead one install --remotes /var/lib/one/remotes --program /usr/local/bin/stead
    Install(WithJson<Install>),
    /// Remove the driver's scripts and probes, and restore the files that they replaced.
    Uninstall(WithJson<Uninstall>),
    /// Check that this host meets the driver's requirements.
    Check(Check),
    /// Run a driver script or monitoring probe. `stead one NAME ARGUMENTS…` is a shorthand for this.
    Run(WithJson<Call>),
    /// Run the driver script with the given name.
    #[command(external_subcommand)]
    Named(Vec<OsString>),
    /// Run a VM's VNC console server (started automatically by deploy).
    #[command(hide = true)]
    Console {
        /// The directory that contains the console's configuration.
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
struct Install {
    /// OpenNebula's remotes directory: /var/lib/one/remotes on the frontend, or /var/tmp/one on a host.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    remotes: PathBuf,
    /// Path of the stead binary on the hosts [default: the path of this binary]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    program: Option<PathBuf>,
    /// Use the probe layout of OpenNebula 5.8 and 5.10 (deprecated: the layout is detected automatically).
    #[arg(long)]
    old: bool,
}

#[derive(Debug, Args)]
struct Uninstall {
    /// OpenNebula's remotes directory.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    remotes: PathBuf,
    /// Deprecated and ignored: scripts are removed regardless of the binary that they run.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    program: Option<PathBuf>,
    /// Deprecated and ignored: probes are removed from both layouts.
    #[arg(long)]
    old: bool,
}

#[derive(Debug, Args)]
struct Check {
    /// OpenNebula's remotes directory on this host.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp/one", value_hint = ValueHint::DirPath)]
    remotes: PathBuf,
    /// The driver name that OpenNebula uses for this host.
    #[arg(long, value_enum, ignore_case = true, default_value = "lxd")]
    driver: Driver,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Driver {
    Lxd,
    Incus,
}

impl Driver {
    fn name(self) -> &'static str {
        match self {
            Self::Lxd => "lxd",
            Self::Incus => "incus",
        }
    }
}

#[derive(Debug, Args)]
struct Call {
    /// The path through which the script was invoked. It selects the driver and its configuration.
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// The socket of the SSH agent that OpenNebula forwards. It is needed because sudo drops SSH_AUTH_SOCK.
    #[arg(long, value_name = "SOCKET")]
    ssh_agent: Option<PathBuf>,
    /// The name of the script or probe, such as deploy or shutdown.
    name: String,
    /// The arguments to pass to the script.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// If the binary was invoked through a symlink that is named after a driver script, returns that script.
pub fn called_as(argument: &Path) -> Option<&'static Script> {
    Script::find(argument.file_name()?.to_str()?)
}

/// Runs the driver script under whose name the binary was invoked, and returns the exit code.
pub fn run_as(
    script: &Script,
    path: PathBuf,
    arguments: &[OsString],
    context: Context,
    output: Output,
) -> u8 {
    let (name, arguments) = (script.name.to_owned(), arguments.to_vec());
    let call = Call { script: Some(path), ssh_agent: None, name, arguments };
    run_script(&context, &output, call).map_or_else(|e| report(&e, &output, false), |exit| exit.0)
}

impl Run for One {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;
    // `subcommands!` cannot declare the shorthand for scripts. That and the console have the properties above.
    const SUBCOMMANDS: &'static [Entry] = &[
        entry::<Install>("Install"),
        entry::<Uninstall>("Uninstall"),
        entry::<Check>("Check"),
        entry::<Call>("Run"),
    ];

    fn run(self, app: &App) -> Result<Exit> {
        let context = &app.context;
        match self.subcommand {
            OneCommand::Run(WithJson(call)) => call.run(app),
            OneCommand::Named(words) => {
                let mut words = words.into_iter();
                let name = words.next().unwrap_or_default().to_string_lossy().into_owned();
                if !scripts::is_known(&name) {
                    return Err(Error::bad_input_hint(
                        format!("unknown script {name:?}"),
                        "run `stead one --help` to list the scripts",
                    ));
                }
                let call = Call { script: None, ssh_agent: None, name, arguments: words.collect() };
                call.run(app)
            }
            OneCommand::Console { directory } => {
                console::serve(&context.absolute(&directory)).context("cannot run the console")?;
                Ok(Exit::SUCCESS)
            }
            OneCommand::Install(WithJson(install)) => install.run(app),
            OneCommand::Uninstall(WithJson(uninstall)) => uninstall.run(app),
            OneCommand::Check(check) => check.run(app),
        }
    }
}

impl Run for Install {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let context = &app.context;
        let remotes = remotes(context, &self.remotes)?;
        let program = self.program.unwrap_or_else(|| context.exe.clone());
        if program.to_str().is_none_or(|path| path.starts_with('-') || path.contains(char::is_control)) {
            return Err(Error::bad_input(format!(
                "invalid --program {program:?}: the path must be UTF-8, must not contain control \
                         characters, and must not start with a dash"
            )));
        }
        let found = match self.old {
            true => install::inspect_with_layout(&remotes, install::Layout::Flat),
            false => install::inspect(&remotes)?,
        };
        found.warnings.iter().for_each(|warning| app.output.print_err(format_args!("warning: {warning}")));
        let steps = install::plan(&program, &found);
        let changed = install::install(&remotes, &steps)?;
        let lines = changed.iter().map(|change| match change {
            Change::Installed(path) => format!("installed {}\n", path.display()),
            Change::BackedUp { from, to } => {
                format!("backed up {} to {}\n", from.display(), to.display())
            }
        });
        print_changes(app, lines.collect(), "the driver is already installed and up to date")
    }
}

impl Run for Uninstall {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        if self.old || self.program.is_some() {
            app.output.print_err(
                "warning: --old and --program are deprecated and ignored; all installed driver \
                         files are removed",
            );
        }
        let removed = install::uninstall(&remotes(&app.context, &self.remotes)?)?;
        let lines = removed.iter().map(|path| format!("removed {}\n", path.display()));
        print_changes(app, lines.collect(), "the driver is not installed")
    }
}

impl Run for Check {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        check_host(app, &self)
    }
}

impl Run for Call {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        run_script(&app.context, &app.output, self)
    }
}

fn print_changes(app: &App, mut text: String, fallback: &str) -> Result<Exit> {
    if text.is_empty() {
        text = format!("{fallback}\n");
    }
    app.output.print(text)?;
    Ok(Exit::SUCCESS)
}

/// Resolves the remotes directory, which must already exist. OpenNebula creates the directory, so if it is missing, the
/// path probably contains a typo.
fn remotes(context: &Context, given: &Path) -> Result<PathBuf> {
    let remotes = context.absolute(given);
    match remotes.is_dir() {
        true => Ok(remotes),
        false => Err(Error::bad_input(format!("remotes directory {} not found", given.display()))),
    }
}

fn caller(context: &Context, script_path: Option<PathBuf>) -> Caller {
    Caller {
        script_path,
        program: context.exe.clone(),
        run: PathBuf::from(RUN),
        sys: PathBuf::from("/sys"),
        user: context.sudo_user.clone(),
        ssh_agent: context.ssh_agent.clone(),
    }
}

fn run_script(context: &Context, output: &Output, call: Call) -> Result<Exit> {
    let mut caller = caller(context, call.script.map(|path| context.absolute(&path)));
    caller.ssh_agent = call.ssh_agent.or(caller.ssh_agent);
    let script = Script::find(&call.name);
    let needs_root = !script.is_some_and(|s| s.on_frontend);
    if needs_root && !context.is_root {
        tracing::debug!("running {} again through sudo", call.name);
        let error = Command::new("sudo").args(sudo_arguments(&caller, &call.name, &call.arguments)).exec();
        // Report the failure in OpenNebula's log format, like any other script error.
        Log::new(script.map_or("stead one", |s| s.name), output.err()).failure(&NoSudo(error));
        return Ok(Exit::FAILURE);
    }
    // A lossy conversion is safe. Valid arguments are always UTF-8, so the script rejects any argument that the
    // conversion changes.
    let arguments: Vec<String> = call.arguments.iter().map(|a| a.to_string_lossy().into_owned()).collect();
    let status = scripts::run_named(&call.name, &arguments, &caller, io::stdin(), output.out(), output.err());
    Ok(Exit(status.code()))
}

/// Builds the sudo arguments that rerun this call as root. sudo drops some environment variables, so their values are
/// passed as options.
fn sudo_arguments(caller: &Caller, name: &str, arguments: &[OsString]) -> Vec<OsString> {
    let mut words: Vec<OsString> = vec!["-n".into(), "--".into(), caller.program.clone().into()];
    words.extend(["one", "run"].map(OsString::from));
    for (option, path) in [("--script", &caller.script_path), ("--ssh-agent", &caller.ssh_agent)] {
        words.extend(path.iter().flat_map(|path| [OsString::from(option), path.clone().into()]));
    }
    words.push(name.into());
    words.extend(arguments.iter().cloned());
    words
}

/// The scripts require root, and sudo could not be executed.
#[derive(Debug, thiserror::Error)]
#[error("cannot run sudo")]
struct NoSudo(#[source] io::Error);

fn check_host(app: &App, args: &Check) -> Result<Exit> {
    let remotes = app.context.absolute(&args.remotes);
    let script = remotes.join("vmm").join(args.driver.name()).join("deploy");
    let caller = caller(&app.context, Some(script));
    let (rc, unknown) = lxdrc::load(&caller.lxdrc())?;
    for key in unknown {
        app.output.print_err(format_args!("note: {}: ignoring unknown key {key}", caller.lxdrc().display()));
    }
    let found = app.block_on(async { Ok(check::check(&caller, &rc).await) })?;
    if args.json {
        app.output.json(&found)?;
    } else {
        let rows: Vec<Vec<String>> = found
            .iter()
            .map(|f| {
                let verdict = match f.verdict {
                    check::CheckStatus::Good => "good",
                    check::CheckStatus::Limited => "limited",
                    check::CheckStatus::Bad => "bad",
                };
                vec![f.name.to_owned(), verdict.to_owned(), f.text.clone()]
            })
            .collect();
        app.output.print(output::table(&["CHECK", "STATUS", "DETAILS"], &rows))?;
    }
    Ok(Exit::success_if(found.iter().all(|f| f.verdict != check::CheckStatus::Bad)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_agent_is_passed_through_sudo() {
        let caller = Caller {
            script_path: Some("/var/tmp/one/vmm/incus/migrate".into()),
            program: "/usr/local/bin/stead".into(),
            run: RUN.into(),
            sys: "/sys".into(),
            user: None,
            ssh_agent: Some("/tmp/ssh-x/agent.7".into()),
        };
        let words = sudo_arguments(&caller, "migrate", &["one-7".into(), "host2".into()]);
        insta::assert_snapshot!(
            words.join(" ".as_ref()).to_string_lossy(),
            @"-n -- /usr/local/bin/stead one run --script /var/tmp/one/vmm/incus/migrate --ssh-agent /tmp/ssh-x/agent.7 migrate one-7 host2"
        );
    }
}
