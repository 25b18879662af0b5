//! Every released command is still selected by its words, and each flag and positional argument keeps its value, in any
//! order and spelling.

use super::{CLUSTER, Flag, ReleasedCommand, Resolver, SEED, pick, released_commands, values};
use crate::{commands::Cli, expand_aliases, syntax};
use clap::{Arg, Command, CommandFactory, error::ErrorKind, parser::ValueSource};
use std::{collections::BTreeMap, ffi::OsString};
use stead_testkit::random::Random;

const LINES_PER_COMMAND: usize = 4;
const MAX_FLAGS: u64 = 3;
/// An argument gets the first of these values that it accepts. Flags that accept none are left out.
const SAMPLES: [&str; 9] =
    [CLUSTER, "2", "1GiB", "5s", "a=b", "5%", "10.0.0.1", "10.0.0.0/24", "127.0.0.1:80"];

/// A generated line and its meaning.
struct Case {
    line: String,
    /// The values of the given arguments, by their IDs. A switch has none.
    arguments: BTreeMap<String, Option<String>>,
}

fn sample(argument: &Arg) -> Option<String> {
    let parser =
        Command::new("sample").arg(Arg::new("value").value_parser(argument.get_value_parser().clone()));
    let possible = argument.get_possible_values();
    let mut candidates = possible.iter().map(|value| value.get_name()).chain(SAMPLES);
    candidates
        .find(|value| parser.clone().try_get_matches_from(["sample", *value]).is_ok())
        .map(str::to_owned)
}

fn definition<'a>(command: &'a Command, flag: &Flag) -> Option<&'a Arg> {
    command.get_arguments().find(|argument| {
        let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let shorts =
            argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
        let mut names = longs.map(|name| format!("--{name}")).chain(shorts.map(|name| format!("-{name}")));
        names.any(|name| name == flag.name)
    })
}

/// Returns the words that give a flag its value, such that the next word cannot be taken as another value.
fn spell(random: &mut Random, flag: &Flag, argument: &Arg, value: &str) -> String {
    let takes_one = argument.get_num_args().is_some_and(|count| count.max_values() == 1);
    let may_be_separate = takes_one && !argument.is_require_equals_set();
    let separator = if may_be_separate && random.below(2) == 0 { ' ' } else { '=' };
    format!("{}{separator}{value}", flag.name)
}

/// Returns `None` if a required positional argument accepts no sample.
fn generate(random: &mut Random, release: &ReleasedCommand, command: &Command) -> Option<Case> {
    let mut arguments = BTreeMap::new();
    let mut parts = Vec::new();
    for positional in command.get_positionals().filter(|argument| argument.is_required_set()) {
        let value = sample(positional)?;
        arguments.insert(positional.get_id().to_string(), Some(value.clone()));
        parts.push(value);
    }
    let flag_count = if release.flags.is_empty() { 0 } else { random.below(MAX_FLAGS + 1) };
    let mut flags: Vec<(&str, String)> = Vec::new();
    for _ in 0..flag_count {
        let flag = pick(random, &release.flags);
        let argument = definition(command, flag).unwrap_or_else(|| panic!("{release:?} lost {}", flag.name));
        let value = if flag.takes_value { sample(argument) } else { None };
        let replaces_positional = flag.name == "--cluster" && syntax::cluster_positional(command).is_some();
        let id = if replaces_positional { syntax::CLUSTER } else { argument.get_id().as_str() };
        let has_optional_value = !flag.takes_value && argument.get_action().takes_values();
        let is_repeated = flags.iter().any(|(other, _)| *other == id);
        if is_repeated || has_optional_value || flag.takes_value && value.is_none() {
            continue;
        }
        flags.push((
            id,
            value.as_ref().map_or(flag.name.clone(), |value| spell(random, flag, argument, value)),
        ));
        if arguments.insert(id.to_owned(), value).is_some() {
            parts.remove(0);
        }
    }
    // No release accepted a flag between a list and the argument that follows it, as in `cp`.
    let is_list = |argument: &Arg| argument.get_num_args().is_some_and(|count| count.max_values() > 1);
    if command.get_positionals().any(is_list) && !parts.is_empty() {
        parts = vec![parts.join(" ")];
    }
    for (_, words) in flags {
        parts.insert(random.below(parts.len() as u64 + 1) as usize, words);
    }
    parts.insert(0, release.name.clone());
    Some(Case { line: parts.join(" "), arguments })
}

#[test]
fn released_lines_keep_their_command_and_values() {
    let mut root = Cli::command();
    root.build();
    let resolver = Resolver::new();
    let mut random = Random::seeded(SEED);
    let mut generated = 0;
    let mut compared = 0;
    for release in released_commands() {
        let typed = Vec::from_iter(format!("stead {}", release.name).split(' ').map(OsString::from));
        let path = &expand_aliases(&typed)[1..];
        let command = path.iter().try_fold(&root, |group, word| group.find_subcommand(word));
        let command = command.unwrap_or_else(|| panic!("{release:?} is lost"));
        // A program's arguments are left to the test of `exec`.
        if command.has_subcommands() || command.get_positionals().any(Arg::is_trailing_var_arg_set) {
            continue;
        }
        for _ in 0..LINES_PER_COMMAND {
            let Some(Case { line, arguments }) = generate(&mut random, &release, command) else { continue };
            generated += 1;
            let matches = match resolver.resolve(&line) {
                Ok(matches) => matches,
                Err(refusal) => {
                    let rules = [ErrorKind::ArgumentConflict, ErrorKind::MissingRequiredArgument];
                    let breaks_rule = refusal.kind.is_some_and(|kind| rules.contains(&kind));
                    assert!(breaks_rule, "release {}: {line}: {}", release.commit, refusal.message);
                    continue;
                }
            };
            let syntax::Selected { names, matches } = syntax::selected(&matches);
            let name = names.join(" ");
            assert!(name.ends_with(command.get_name()), "release {}: {line} selects {name}", release.commit);
            let given = command.get_arguments().filter_map(|argument| {
                let id = argument.get_id().as_str();
                let value = argument.get_action().takes_values().then(|| values(matches, id).join(" "));
                (matches.value_source(id) == Some(ValueSource::CommandLine)).then(|| (id.to_owned(), value))
            });
            assert_eq!(BTreeMap::from_iter(given), arguments, "release {}: {line}", release.commit);
            compared += 1;
        }
    }
    assert!(compared * 2 > generated, "only {compared} of {generated} lines were accepted");
}
