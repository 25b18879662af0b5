//! Generates docs/reference/cli/ from the clap definition: an index, and a page for each top-level command.

use super::{
    generated::{Pages, assert_current},
    markdown::{anchor, sentence, table},
    repository::assert_no_problems,
};
use clap::{Arg, ArgAction, Command};
use stead_testkit::binaries;

fn built() -> Command {
    let mut command = stead::command();
    command.build();
    command
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// Returns a command and all its visible descendants, in help order.
fn tree(command: &Command) -> Vec<&Command> {
    [command].into_iter().chain(subcommands(command).flat_map(tree)).collect()
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn summary(command: &Command) -> String {
    sentence(&command.get_about().map(ToString::to_string).unwrap_or_default())
}

/// Returns the visible arguments, without the global options and `--help`, which only the index lists.
fn own_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_shared = |arg: &Arg| arg.is_global_set() || matches!(arg.get_id().as_str(), "help" | "version");
    command.get_arguments().filter(move |arg| !arg.is_hide_set() && !is_shared(arg))
}

/// Renders help text. Examples and indented lists become code blocks.
fn prose(help: &str) -> String {
    let render = |paragraph: &str| {
        if let Some((label @ ("Example" | "Examples"), commands)) = paragraph.split_once(':') {
            let commands: Vec<&str> = commands.trim().lines().map(str::trim).collect();
            format!("\n{label}:\n\n```sh\n{}\n```\n", commands.join("\n"))
        } else if paragraph.lines().any(|line| line.starts_with("  ")) {
            format!("\n```text\n{paragraph}\n```\n")
        } else {
            format!("\n{}\n", sentence(paragraph))
        }
    };
    help.trim_end().split("\n\n").filter(|paragraph| !paragraph.is_empty()).map(render).collect()
}

fn argument_row(arg: &Arg) -> [String; 2] {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let name = format!("{}`{arg}`", short.map(|short| format!("`-{short}`, ")).unwrap_or_default());
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    // A default that is computed at run time is part of the help text.
    let (help, described_default) = match help.trim_end_matches('.').rsplit_once("[default: ") {
        Some((help, default)) if default.ends_with(']') => (help, default.strip_suffix(']')),
        _ => (help.as_str(), None),
    };
    let mut lines: Vec<String> = help.split("\n\n").map(sentence).collect();
    let code = |values: Vec<&str>| values.iter().map(|v| format!("`{v}`")).collect::<Vec<_>>().join(", ");
    if arg.get_action().takes_values() {
        let mut values = arg.get_possible_values();
        values.retain(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set());
        if values.iter().any(|value| value.get_help().is_some()) {
            lines.extend(values.iter().map(|value| {
                let help = value.get_help().map(ToString::to_string).unwrap_or_default();
                format!("`{}`: {}", value.get_name(), sentence(&help))
            }));
        } else if !values.is_empty() {
            lines.push(format!("Values: {}.", code(values.iter().map(|value| value.get_name()).collect())));
        }
        let defaults: Vec<&str> =
            arg.get_default_values().iter().filter_map(|value| value.to_str()).collect();
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            lines.push(format!("Default: {}.", code(defaults)));
        }
    }
    lines.extend(described_default.map(|default| format!("Default: {}", sentence(default))));
    if matches!(arg.get_action(), ArgAction::Append) && !arg.is_positional() && !help.contains("repeat") {
        lines.push("May be repeated.".to_owned());
    }
    lines.extend(arg.get_env().map(|name| format!("Environment variable: `{}`.", name.display())));
    lines.extend(
        arg.get_visible_aliases()
            .filter(|names| !names.is_empty())
            .map(|names| format!("Alias: `--{}`.", names.join("`, `--"))),
    );
    [name, lines.join("<br>")]
}

fn description(command: &Command) -> String {
    prose(&command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default())
}

fn section(command: &Command, level: &str) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let mut text = format!("{level} {}\n\n```text\n{}\n```\n", full_name(command), usage.join("\n"));
    text += &description(command);
    let aliases: Vec<&str> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        text += &format!("\nAlias: `{}`.\n", aliases.join("`, `"));
    }
    let link = |sub: &Command| [format!("[`{}`](#{})", sub.get_name(), anchor(full_name(sub))), summary(sub)];
    text += &table(["Command", "Description"], &subcommands(command).map(link).collect::<Vec<_>>());
    for (title, is_positional) in [("Argument", true), ("Option", false)] {
        let arguments = own_arguments(command).filter(|arg| arg.is_positional() == is_positional);
        text += &table([title, "Description"], &arguments.map(argument_row).collect::<Vec<_>>());
    }
    let after = command.get_after_long_help().or(command.get_after_help());
    text + &prose(&after.map(ToString::to_string).unwrap_or_default())
}

fn page(command: &Command) -> String {
    let mut text = section(command, "#");
    text +=
        "\nSee also the [global options](README.md#global-options) and the [other commands](README.md).\n";
    for descendant in &tree(command)[1..] {
        text += &format!("\n{}", section(descendant, "##"));
    }
    text
}

/// Renders the index. It takes the groups of commands from `stead --help`, because clap does not store them.
fn index(root: &Command) -> String {
    let mut text = format!("# Command-line reference\n{}", description(root));
    text += "\n`stead COMMAND --help` prints the same information as these pages.\n";
    let help = std::process::Command::new(binaries::stead()).arg("--help").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    let mut listed = 0;
    for (heading, list) in help.split("\n\n").filter_map(|group| group.split_once(":\n")) {
        let names = list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let commands = names.filter_map(|name| subcommands(root).find(|command| command.get_name() == name));
        let row = |c: &Command| [format!("[`{}`]({}.md)", full_name(c), c.get_name()), summary(c)];
        let rows: Vec<_> = commands.map(row).collect();
        if !rows.is_empty() {
            text += &format!("\n## {heading}\n{}", table(["Command", "Description"], &rows));
        }
        listed += rows.len();
    }
    assert_eq!(listed, subcommands(root).count(), "{help}");
    let options: Vec<_> = root.get_arguments().filter(|arg| !arg.is_hide_set()).map(argument_row).collect();
    text + "\n## Global options\n\nEvery command accepts these options.\n"
        + &table(["Option", "Description"], &options)
}

#[test]
fn cli_reference_is_current() {
    let root = built();
    let mut pages = Pages::from([("README.md".to_owned(), index(&root))]);
    pages.extend(subcommands(&root).map(|command| (format!("{}.md", command.get_name()), page(command))));
    assert_current("docs/reference/cli", pages);
}

#[test]
fn every_command_and_flag_has_a_description() {
    let root = built();
    let mut problems = Vec::new();
    for command in tree(&root) {
        let name = full_name(command);
        problems.extend(command.get_about().is_none().then(|| format!("`{name}` has no description")));
        let undescribed = own_arguments(command).filter(|arg| arg.get_help().is_none());
        problems.extend(undescribed.map(|arg| format!("`{name} {arg}` has no description")));
    }
    assert_no_problems(&problems);
}
