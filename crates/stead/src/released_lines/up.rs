//! `up` accepts every combination of arguments that a release accepted.
//!
//! clap waives a requirement if the required argument conflicts with one that is given, so removing a conflict can refuse
//! a line. The test therefore rebuilds each release's parser from its rules, and lets clap decide.

use super::{ReleasedCommand, Resolver, releases_of};
use clap::{Arg, ArgAction, Command};

const FILE: &str = "lab.yaml";

/// Adds a release's rules to one of its arguments, as they are in its source.
fn with_rules(argument: Arg, commit: &str) -> Arg {
    let id = argument.get_id().to_string();
    match (commit, id.as_str()) {
        ("0b7e180", "file") => argument.required(true),
        ("074dd69", "file") => argument.required_unless_present_any(["--from", "--all"]),
        ("074dd69" | "ad4f6de", "--all") => argument.conflicts_with_all(["file", "--dry-run", "--json"]),
        ("ad4f6de", "--unit") => argument.requires("--all").conflicts_with_all(["file", "--from"]),
        ("074dd69" | "46d31eb", "--unit") => argument.requires("--all"),
        // The remaining rules are those of 0.4.0. Add an arm above for a release that changes one.
        (_, "--all") => argument.conflicts_with_all(["file", "--json"]),
        (_, "--from") => argument.conflicts_with_all(["file", "--all", "--dry-run"]),
        (_, "--name") => argument.requires("file").conflicts_with("--all"),
        (_, "--set") => argument.requires("file").conflicts_with_all(["--all", "--from"]),
        _ => argument,
    }
}

/// Returns the release's parser, and the words that give each of its arguments.
fn model(release: &'static ReleasedCommand) -> (Command, Vec<String>) {
    let mut parser = Command::new("up").arg(with_rules(Arg::new("file"), &release.commit));
    let mut arguments = vec![FILE.to_owned()];
    // `--cluster` is another spelling of the file.
    for flag in release.flags.iter().filter(|flag| flag.name != "--cluster") {
        let action = if flag.takes_value { ArgAction::Set } else { ArgAction::SetTrue };
        let argument = Arg::new(flag.name.as_str()).long(flag.name.trim_start_matches('-')).action(action);
        parser = parser.arg(with_rules(argument, &release.commit));
        let value = if flag.name == "--set" { "size=3" } else { "other" };
        arguments.push(if flag.takes_value { format!("{}={value}", flag.name) } else { flag.name.clone() });
    }
    (parser, arguments)
}

#[test]
fn released_combinations_are_accepted() {
    let resolver = Resolver::new();
    // clap takes only static names.
    for release in &*releases_of("up").leak() {
        let (parser, arguments) = model(release);
        for subset in 0..1u32 << arguments.len() {
            let chosen = arguments.iter().enumerate().filter(|(bit, _)| subset & (1u32 << *bit) != 0);
            let words = Vec::from_iter(["up"].into_iter().chain(chosen.map(|(_, word)| word.as_str())));
            if parser.clone().try_get_matches_from(&words).is_ok()
                && let Err(refusal) = resolver.resolve(&words.join(" "))
            {
                panic!("release {} accepted `{}`: {}", release.commit, words.join(" "), refusal.message);
            }
        }
    }
}
