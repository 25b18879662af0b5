//! What can be typed. Here: the options of every verb, and the list of verbs; each verb's own arguments are in its file.

use crate::{
    Context, Output, Terminals,
    error::{self, Error, Result},
    verbs,
};
use clap::{CommandFactory, FromArgMatches, Parser, ValueHint, error::ErrorKind};
use std::{
    ffi::OsString,
    future::Future,
    path::{Path, PathBuf},
};
use stead_cluster::{Host, Layout};
use stead_machine::session;
use stead_model::text::excerpt;

/// Where images and clusters are kept when nobody says otherwise.
const STATE_DIR: &str = "/var/lib/stead";
/// Where an ordinary user's machines without a cluster are kept, below their home directory.
const STATE_AT_HOME: &str = ".local/state/stead";

/// A verb: its arguments, and what it does with them.
pub trait Run: Sized {
    /// Does it.
    fn run(self, app: &App) -> Result<Exit>;
}

/// For verbs with many arguments, which would make the list of verbs as large.
impl<T: Run> Run for Box<T> {
    fn run(self, app: &App) -> Result<Exit> {
        (*self).run(app)
    }
}

/// The exit code of a verb that was carried out. Failures have their own: [`stead_model::FailureKind::exit_code`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit(pub u8);

impl Exit {
    pub const SUCCESS: Self = Self(0);
    /// The answer is no: a check failed, something was left undone.
    pub const FAILURE: Self = Self(1);

    /// Success if it holds.
    pub fn success_if(it_holds: bool) -> Self {
        if it_holds { Self::SUCCESS } else { Self::FAILURE }
    }
}

/// Lists verbs: the enum of them and the call of the one that was typed. A verb is a type with clap's `Args` and [`Run`].
macro_rules! verb_list {
    ($($verb:ident($arguments:ty)),+ $(,)?) => {
        #[derive(Debug, clap::Subcommand)]
        // Only what is typed is looked at: all of it takes longer than most verbs.
        #[command(defer = true)]
        pub enum Verb { $($verb($arguments),)+ }

        impl $crate::cli::Run for Verb {
            fn run(self, app: &$crate::cli::App) -> $crate::error::Result<$crate::cli::Exit> {
                match self { $(Self::$verb(verb) => verb.run(app),)+ }
            }
        }
    };
}
pub(crate) use verb_list;

// In the order of the help. How to add one: docs/extending.md.
verb_list! {
    Image(verbs::image::Image),
    Up(verbs::up::Up),
    Down(verbs::down::Down),
    Status(verbs::status::Status),
    Ls(verbs::ls::Ls),
    Scale(verbs::scale::Scale),
    Stop(verbs::stop::Stop),
    Start(verbs::start::Start),
    Reboot(verbs::reboot::Reboot),
    Reset(verbs::reset::Reset),
    Save(verbs::save::Save),
    Kubernetes(verbs::kubernetes::Kubernetes),
    Exec(verbs::exec::Exec),
    Shell(verbs::shell::Shell),
    Logs(verbs::logs::Logs),
    Cp(verbs::cp::Cp),
    Console(verbs::console::Console),
    Env(verbs::env::Env),
    Kubeconfig(verbs::kubeconfig::Kubeconfig),
    Token(verbs::token::Token),
    Inventory(verbs::inventory::Inventory),
    Graph(verbs::graph::Graph),
    Net(verbs::net::Net),
    Capture(verbs::capture::Capture),
    Machine(verbs::machine::Machine),
    Switch(verbs::switch::Switch),
    Pod(verbs::pod::Pod),
    Serve(verbs::serve::Serve),
    Fleet(verbs::fleet::Fleet),
    Provision(Box<verbs::provision::Provision>),
    One(verbs::one::One),
    Doctor(verbs::doctor::Doctor),
    Kernel(verbs::kernel::Kernel),
    Schema(verbs::schema::Schema),
    Completions(verbs::completions::Completions),
    Man(verbs::man::Man),
    Network(verbs::network::Network),
    Session(verbs::session::Session),
}

impl Verb {
    /// Whether this may deal with nodes of clusters: an ordinary user does that in a session, where networks can be made.
    fn in_session(&self) -> bool {
        if let Self::Image(image) = self {
            return image.is_for_cluster();
        }
        !matches!(
            self,
            Self::Ls(_)
                | Self::Console(_)
                | Self::Machine(_)
                | Self::One(_)
                | Self::Doctor(_)
                | Self::Schema(_)
                | Self::Completions(_)
                | Self::Man(_)
                | Self::Network(_)
                | Self::Session(_)
                | Self::Switch(_)
                | Self::Pod(_)
                | Self::Serve(_)
        )
    }
}

/// Small immutable Linux nodes, and clusters of them, by one command.
///
/// A recipe becomes an image (`stead image build`), an image boots as machines in namespaces or QEMU, machines become
/// a cluster with a real Incus, LXD or Kubernetes on it (`stead up`).
#[derive(Debug, Parser)]
#[command(name = "stead", version, propagate_version = true, max_term_width = 110)]
pub struct Cli {
    /// Where images and clusters are kept [default: $STEAD_STATE_DIR, else /var/lib/stead]
    #[arg(long, global = true, display_order = 900, value_hint = ValueHint::DirPath, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Log the commands that Stead runs and the requests that it sends (see also $STEAD_LOG)
    #[arg(long, global = true, display_order = 901)]
    verbose: bool,
    #[command(subcommand)]
    verb: Verb,
}

/// Everything a verb works with besides its arguments.
#[derive(Debug)]
pub struct App {
    pub context: Context,
    pub output: Output,
    pub host: Host,
}

impl App {
    /// Runs a future to its end. One thread: everything here waits, nothing computes.
    pub fn wait<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        runtime()?.block_on(future)
    }

    /// As [`App::wait`], without waiting for what the future leaves behind: a read of standard input may never end.
    pub fn wait_and_leave<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let runtime = runtime()?;
        let result = runtime.block_on(future);
        runtime.shutdown_background();
        result
    }
}

/// Joins the session of an ordinary user, whose own directory this is. It is made for a new cluster, and when there are clusters
/// already: after a reboot, they have none.
pub fn join_session(context: &Context, own: &Path, is_new: bool) -> Result<()> {
    let has_clusters = || Layout::list(own).is_ok_and(|clusters| !clusters.is_empty());
    if context.is_root || !(is_new || has_clusters()) {
        return Ok(());
    }
    session::join(&context.exe, &own.join("session")).map_err(|e| {
        let why = format!("cannot make networks as an ordinary user: {e}");
        Error::failed_hint(
            why,
            "run it as root, or allow user namespaces (`sysctl user.max_user_namespaces`)",
        )
    })
}

/// The host, with what is this user's own below `own`.
pub fn host(state_dir: PathBuf, own: &Path, context: &Context) -> Host {
    Host { state_dir, exe: context.exe.clone(), own: own.to_owned() }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    use error::Doing;
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the runtime")
}

/// Parses and runs; gives the exit code.
pub fn run(arguments: &[OsString], context: Context, output: Output) -> u8 {
    let command = || match context.columns {
        Some(columns) => Cli::command().term_width(columns),
        None => Cli::command(),
    };
    let matches = command().try_get_matches_from(arguments).or_else(|_| {
        // Help and hints have words of all verbs, which are made only now.
        let mut all = command();
        all.build();
        crate::help::with_groups(all).try_get_matches_from(arguments)
    });
    let parsed = matches.and_then(|mut m| {
        let json = wants_json(&m);
        Cli::from_arg_matches_mut(&mut m).map(|cli| (cli, json))
    });
    let (cli, json) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return usage(&error, arguments, context.terminals, &output),
    };
    // `status --verbose` predates the global flag and only adds details to the table.
    let verbose = cli.verbose && !matches!(cli.verb, Verb::Status(_));
    if let Err(e) = crate::logging::init(verbose, context.log_filter.as_deref(), &output) {
        return error::report(&e, &output, json);
    }
    let state_dir = cli.state_dir.as_ref().or(context.state_dir.as_ref());
    let state_dir = context.absolute(state_dir.map_or(STATE_DIR.as_ref(), PathBuf::as_path));
    let own = match &context.home {
        // Who may not write to the usual place keeps what is theirs at home.
        Some(home) if !context.is_root && state_dir == Path::new(STATE_DIR) => home.join(STATE_AT_HOME),
        _ => state_dir.clone(),
    };
    if cli.verb.in_session()
        && let Err(e) = join_session(&context, &own, matches!(cli.verb, Verb::Up(_)))
    {
        return error::report(&e, &output, json);
    }
    let host = host(state_dir, &own, &context);
    let app = App { host, context, output };
    match cli.verb.run(&app) {
        Ok(exit) => exit.0,
        Err(error) => error::report(&error, &app.output, json),
    }
}

/// Whether the verb that was typed has the flag `--json`, and it was given.
fn wants_json(matches: &clap::ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, verb)) => wants_json(verb),
        None => matches.try_get_one::<bool>("json").ok().flatten().is_some_and(|json| *json),
    }
}

/// Prints what the parser says: help and versions on standard output, complaints on standard error.
fn usage(error: &clap::Error, arguments: &[OsString], terminals: Terminals, output: &Output) -> u8 {
    let text = error.render();
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        let text = if terminals.stdout { text.ansi().to_string() } else { text.to_string() };
        return output.print_raw(text).map_or(1, |()| 0);
    }
    let text = match error.kind() {
        // The text is the help, and quotes no argument.
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => text.to_string(),
        _ => in_our_words(&excerpt(&text.to_string(), error::MAX_INPUT_MESSAGE_BYTES)),
    };
    // What comes after `--` is another program's.
    if arguments.iter().take_while(|a| *a != "--").any(|a| a == "--json") {
        return error::report_usage(&text, output);
    }
    output.note(text.trim_end());
    2
}

/// Rust's messages about numbers, which the parser quotes, in the words of a user.
fn in_our_words(text: &str) -> String {
    [
        ("invalid digit found in string", "not a whole number"),
        ("cannot parse integer from empty string", "empty, not a whole number"),
        ("number too large to fit in target type", "too large"),
        ("number too small to fit in target type", "too small"),
        ("invalid float literal", "not a number"),
        ("cannot parse float from empty string", "empty, not a number"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (theirs, ours)| text.replace(theirs, ours))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn numbers_are_refused_in_our_words() {
        let refused = |count: &str| {
            let error = Cli::command().try_get_matches_from(["stead", "scale", "demo", count]).unwrap_err();
            in_our_words(&error.render().to_string()).lines().next().unwrap_or_default().to_owned()
        };
        for (count, why) in [
            ("many", "not a whole number"),
            ("", "empty, not a whole number"),
            ("1.5", "not a whole number"),
            ("99999999999999999999", "too large"),
        ] {
            assert_eq!(refused(count), format!("error: invalid value '{count}' for '<COUNT>': {why}"));
        }
    }
}
