//! Property tests: a command line that a recorded release accepted still means the same.
//!
//! The lines are generated from `releases/flags.txt` with a fixed seed, and are resolved like a user's, but not run. That
//! record has no positional arguments and no rules between flags. `exec` and `up` have a model of those, and the lines of
//! other commands are compared only if the current rules accept them.

mod exec;
mod flags;
mod up;

use crate::{
    Context, cli,
    commands::{Cli, Subcommand},
    expand_aliases, naming,
};
use clap::{ArgMatches, CommandFactory, error::ErrorKind};
use std::{collections::BTreeMap, ffi::OsString};
use stead_cluster::{Host, Record};
use stead_model::ClusterSpec;
use stead_testkit::random::Random;
use stead_testkit::released::lists;

/// The only cluster. Its nodes are node1 and node2.
const CLUSTER: &str = "dev";
const SEED: u64 = 0x5eed;

/// A command of one release.
#[derive(Debug)]
struct ReleasedCommand {
    commit: String,
    /// Such as `net heal`.
    name: String,
    flags: Vec<Flag>,
}

#[derive(Debug, Clone)]
struct Flag {
    /// With its hyphens.
    name: String,
    takes_value: bool,
}

impl ReleasedCommand {
    fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own.name == flag)
    }
}

fn released_commands() -> Vec<ReleasedCommand> {
    let mut commands = BTreeMap::<(String, String), Vec<Flag>>::new();
    for lists::Released { commit, entry } in lists::recorded("flags") {
        let Some(line) = entry.strip_prefix("stead ").filter(|line| !line.starts_with('-')) else { continue };
        let flag_start = line.find(" -").unwrap_or(line.len());
        let flags = commands.entry((commit, line[..flag_start].to_owned())).or_default();
        let flag = line[flag_start..].trim_start();
        if !flag.is_empty() {
            flags
                .push(Flag { name: flag.trim_end_matches('=').to_owned(), takes_value: flag.ends_with('=') });
        }
    }
    commands.into_iter().map(|((commit, name), flags)| ReleasedCommand { commit, name, flags }).collect()
}

fn releases_of(name: &str) -> Vec<ReleasedCommand> {
    let mut commands = released_commands();
    commands.retain(|command| command.name == name);
    assert!(!commands.is_empty(), "no release has the command {name}");
    commands
}

fn pick<'a, T>(random: &mut Random, items: &'a [T]) -> &'a T {
    &items[random.below(items.len() as u64) as usize]
}

/// Why a line was not resolved.
#[derive(Debug)]
struct Refusal {
    /// `None` if the line did not reach the parser.
    kind: Option<ErrorKind>,
    message: String,
}

/// Resolves command lines on a host that has one cluster.
struct Resolver {
    context: Context,
    host: Host,
    _state: tempfile::TempDir,
}

impl Resolver {
    fn new() -> Self {
        let state = tempfile::tempdir().unwrap();
        let context = Context { directory: state.path().to_owned(), ..Context::from_process().unwrap() };
        let host = cli::host(state.path().to_owned(), state.path(), &context);
        let spec = ClusterSpec::from_yaml("", &format!("name: {CLUSTER}\nimage: base\nnodes: 2\n")).unwrap();
        let record = serde_json::json!({
            "schema": 1, "spec": spec, "base_dir": "/", "image": format!("sha256:{:064}", 0), "engine": "none",
        });
        serde_json::from_value::<Record>(record).unwrap().save(&host.layout(&spec.name)).unwrap();
        Self { context, host, _state: state }
    }

    /// `line` has no program name, and single spaces between its words.
    fn resolve(&self, line: &str) -> Result<ArgMatches, Refusal> {
        let typed = Vec::from_iter(format!("stead {line}").split(' ').map(OsString::from));
        let resolver = naming::Resolver {
            context: &self.context,
            entries: Subcommand::ENTRIES,
            definition: &Cli::command,
            host_of: &|_| self.host.clone(),
        };
        let parsed = resolver.parse(&expand_aliases(&typed));
        let parsed = parsed.map_err(|e| Refusal { kind: None, message: e.message() })?;
        parsed.matches.map_err(|e| Refusal { kind: Some(e.kind()), message: e.to_string() })
    }
}

/// Returns the words that an argument has received.
fn values(matches: &ArgMatches, id: &str) -> Vec<String> {
    matches.get_raw(id).into_iter().flatten().map(|word| word.to_string_lossy().into_owned()).collect()
}
