//! Checks that no released command or flag disappears. Each line is `COMMAND`, `COMMAND --FLAG`, or `COMMAND --FLAG=`
//! for a flag that takes a value.

use super::lists::assert_only_grows;
use std::collections::BTreeSet;
use stead_testkit::released::Recording;

/// Collects commands and flags from the clap definition, including hidden aliases.
fn defined(command: &clap::Command, words: &str, all: &mut BTreeSet<String>) {
    all.insert(words.to_owned());
    for argument in command.get_arguments() {
        let long = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let short =
            argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
        let values = argument.get_num_args().expect("the command is built");
        for flag in long.map(|name| format!("--{name}")).chain(short.map(|name| format!("-{name}"))) {
            all.extend((values.min_values() == 0).then(|| format!("{words} {flag}")));
            all.extend(values.takes_values().then(|| format!("{words} {flag}=")));
        }
    }
    for subcommand in command.get_subcommands() {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            let path = format!("{words} {name}");
            defined(subcommand, &path, all);
            if words != "stead"
                && stead::expand_aliases(&["stead".into(), name.into()]).join(" ".as_ref()) == *path
            {
                defined(subcommand, &format!("stead {name}"), all);
            }
        }
    }
}

/// Collects commands and flags from a released binary's help.
fn documented(words: &str, all: &mut BTreeSet<String>) {
    all.insert(words.to_owned());
    let help = super::stead().args(words.split(' ').skip(1)).arg("--help").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    for line in help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --")) {
        let usage = line.trim_start().split("  ").next().unwrap();
        let value = if usage.contains('<') { "=" } else { "" };
        let names = usage.split([' ', ',', '[', '=']).filter(|word| word.starts_with('-'));
        let names = names.map(|flag| flag.trim_end_matches('.'));
        // Skip the global flags, which every command repeats.
        let own = names.filter(|flag| {
            words == "stead"
                || !["-h", "--help", "-V", "--version", "--state-dir", "--verbose"].contains(flag)
        });
        all.extend(own.map(|flag| format!("{words} {flag}{value}")));
    }
    // The top-level help groups its commands under several headings.
    let lists_commands = |heading: &str| heading == "Commands" || (words == "stead" && heading != "Options");
    let sections = help.split("\n\n").filter_map(|section| section.split_once(":\n"));
    for line in sections.filter(|(heading, _)| lists_commands(heading)).flat_map(|(_, list)| list.lines()) {
        let name = line[2..].split(' ').next().unwrap();
        if !name.is_empty() && name != "help" {
            documented(&format!("{words} {name}"), all);
        }
    }
}

#[test]
fn commands_and_flags_only_grow() {
    let mut all = BTreeSet::new();
    if Recording::requested().is_some() {
        documented("stead", &mut all);
    } else {
        let mut command = stead::command();
        command.build();
        defined(&command, "stead", &mut all);
    }
    assert_only_grows("flags", &all);
}
