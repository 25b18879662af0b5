//! Rules for the whole command tree, which every new command must keep.

use super::{Sandbox, stead};
use clap::{Arg, Command};
use std::any::TypeId;
use stead_core::ClusterName;

/// Returns all commands and groups, including hidden ones, with their full names.
fn commands() -> Vec<(String, Command)> {
    let mut all = Vec::new();
    let mut pending = vec![(String::new(), stead::command())];
    while let Some((path, command)) = pending.pop() {
        for child in command.get_subcommands().filter(|child| child.get_name() != "help") {
            let entry = (format!("{path} {}", child.get_name()).trim().to_owned(), child.clone());
            all.push(entry.clone());
            pending.push(entry);
        }
    }
    all
}

fn value_name(argument: &Arg) -> &str {
    argument.get_value_names().map_or("", |names| names[0].as_str())
}

/// Returns the tips of a usage error.
fn tips(line: &str) -> String {
    let output = Sandbox::new().line(line);
    assert_eq!(output.code, 2, "{line}");
    output.stderr.lines().filter(|line| line.contains("tip:")).collect()
}

#[test]
fn the_help_lists_at_most_25_commands() {
    let help = stead(&["--help"]).stdout;
    let (commands, _) = help.split_once("\nOptions:").unwrap();
    assert!((1..=25).contains(&commands.lines().filter(|line| line.starts_with("  ")).count()), "{help}");
}

#[test]
fn every_cluster_argument_takes_the_option_and_a_file() {
    let sandbox = Sandbox::new();
    let mut new_names = Vec::new();
    for (path, command) in commands() {
        for argument in command.get_arguments() {
            if !value_name(argument).contains("CLUSTER") {
                let is_name = argument.get_value_parser().type_id() == TypeId::of::<ClusterName>();
                new_names.extend((is_name || argument.get_id() == "cluster").then(|| path.clone()));
                continue;
            }
            let has_option = command.get_arguments().any(|option| option.get_long() == Some("cluster"));
            assert!(has_option || path == "init", "`{path}` lacks --cluster");
            let line = match argument.get_long() {
                Some(option) => format!("{path} --{option} no.yaml"),
                None if command.get_positionals().count() > 1 => format!("{path} no.yaml more"),
                None => format!("{path} no.yaml"),
            };
            sandbox.refuses(&line, "cannot read no.yaml");
        }
    }
    new_names.sort();
    assert_eq!(new_names, ["create", "init", "pod authority", "up"], "only these name a new cluster");
}

#[test]
fn every_node_argument_takes_a_list() {
    let all = commands();
    let nodes = |command: &Command| {
        let is_node =
            |a: &&Arg| value_name(a).starts_with("NODE") && (a.is_positional() || a.get_id() == "node");
        Vec::from_iter(command.get_arguments().filter(is_node).map(|a| a.get_value_parser().type_id()))
    };
    let list = nodes(&all.iter().find(|(path, _)| path == "exec").unwrap().1)[0];
    assert!(list != TypeId::of::<String>());
    let single = all.iter().filter(|(_, command)| nodes(command).iter().any(|kind| *kind != list));
    assert_eq!(Vec::from_iter(single.map(|(path, _)| path.as_str())), ["shell"]);
}

#[test]
fn a_typo_never_suggests_a_hidden_or_destructive_command() {
    const VERBS: [&str; 9] =
        ["delete", "remove", "reset", "restore", "replace", "reboot", "stop", "hard-reset", "kill"];
    let mut suggested = Vec::new();
    for (path, command) in commands() {
        let about = command.get_about().unwrap().to_string().to_lowercase();
        let destroys =
            !command.has_subcommands() && about.split([' ', ',']).take(5).any(|word| VERBS.contains(&word));
        if (destroys || command.is_hide_set())
            && tips(&format!("{path}x")).contains(&format!("{}'", command.get_name()))
        {
            suggested.push(path);
        }
    }
    assert_eq!(suggested, [""; 0], "set IS_DESTRUCTIVE for these");
    for typo in ["dwon", "node rest", "help dwon", "image rmm"] {
        assert_eq!(tips(typo), "", "{typo}");
    }
    for (typo, command) in
        [("stauts", "'status'"), ("scale 3", "'cluster scale'"), ("image biuld", "'build'")]
    {
        assert!(tips(typo).contains(command), "{typo}");
    }
}

#[test]
fn familiar_words_work_or_lead_to_the_command() {
    let sandbox = Sandbox::new();
    sandbox.cluster("demo", 2);
    for (line, tip) in [
        ("delete cluster --name demo", "`stead down CLUSTER` deletes"),
        ("destroy demo", "`stead down CLUSTER` deletes"),
        ("restart demo node1", "`stead node reboot"),
        ("stop demo", "--keep-disks"),
        ("start demo", "`stead up CLUSTER`"),
        ("node stop demo --all", "--keep-disks"),
        ("down --name demo", "as the first argument"),
        ("create --config lab.yaml", "`stead up FILE`"),
        ("validate lab.yaml", "--dry-run"),
        ("get clusters", "`stead ls`"),
        ("create cluster --name demo", "`stead create NAME`"),
        ("create lab.yaml", "`stead up FILE`"),
    ] {
        sandbox.refuses(line, tip);
    }
    for (alias, command) in [
        ("list", "ls"),
        ("image list", "image ls"),
        ("ssh demo node1", "shell demo node1"),
        ("version", "--version"),
    ] {
        assert_eq!(sandbox.line(alias), sandbox.line(command));
    }
    assert!(sandbox.line("ls").stdout.contains("demo"));
}
