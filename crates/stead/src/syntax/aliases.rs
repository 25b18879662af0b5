//! Hidden aliases of commands.
//!
//! They are replaced before parsing, because clap has no aliases across groups, and would offer hidden commands in
//! shell completions.

use super::command_words;
use std::ffi::OsString;

/// Each group's subcommands that earlier releases had at the top level. Scripts and stored command lines use them there.
const MOVED: [(&str, &[&str]); 7] = [
    ("cluster", &["inventory", "save", "scale", "serve", "support-bundle", "wait"]),
    ("fleet", &["provision"]),
    ("image", &["kernel"]),
    ("kubernetes", &["kubeconfig", "token"]),
    ("net", &["capture", "graph", "switch"]),
    ("node", &["console", "cp", "reboot", "reset", "start", "stop"]),
    ("tool", &["completions", "man", "schema"]),
];

/// Words of other tools, and the replacement for the last word. Only commands that change nothing have a synonym.
const SYNONYMS: [(&[&str], &str); 6] = [
    (&["list"], "ls"),
    (&["ssh"], "shell"),
    (&["version"], "--version"),
    (&["image", "list"], "ls"),
    (&["machine", "list"], "ls"),
    (&["snapshot", "list"], "ls"),
];

/// Returns the group and the name of each subcommand that also works at the top level.
pub fn moved() -> impl Iterator<Item = (&'static str, &'static str)> {
    MOVED.into_iter().flat_map(|(group, names)| names.iter().map(move |name| (group, *name)))
}

pub fn group_of(word: &str) -> Option<&'static str> {
    moved().find(|(_, name)| *name == word).map(|(group, _)| group)
}

/// Replaces a hidden alias with the name that the help shows. The first argument is the program name.
pub fn expand_aliases(arguments: &[OsString]) -> Vec<OsString> {
    let (indices, words): (Vec<usize>, Vec<&str>) =
        command_words(arguments).skip_while(|(_, word)| *word == "help").take(2).unzip();
    let mut expanded = arguments.to_vec();
    if let Some(group) = words.first().and_then(|word| group_of(word)) {
        expanded.insert(indices[0], group.into());
    } else if let Some((typed, name)) = SYNONYMS.iter().find(|(typed, _)| words.starts_with(typed)) {
        expanded[indices[typed.len() - 1]] = name.into();
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_is_replaced() {
        for (typed, expected) in [
            ("stop stop stop", "node stop stop stop"),
            ("--state-dir stop --verbose scale 3", "--state-dir stop --verbose cluster scale 3"),
            ("help kernel build", "help image kernel build"),
            ("image --state-dir=list list", "image --state-dir=list ls"),
            ("machine stop list", "machine stop list"),
            ("exec list ssh", "exec list ssh"),
        ] {
            let arguments: Vec<OsString> = format!("stead {typed}").split(' ').map(OsString::from).collect();
            assert_eq!(expand_aliases(&arguments)[1..].join(" ".as_ref()), expected);
        }
    }
}
