//! Hidden aliases of commands.
//!
//! They are replaced before parsing, because clap has no aliases across groups, and would offer hidden commands in
//! shell completions.

use super::command_words;
use crate::catalogue::{self, Entry};
use std::ffi::OsString;

/// Words of other tools, and the replacement for the last word. Only commands that change nothing have a synonym.
const SYNONYMS: [(&[&str], &str); 6] = [
    (&["list"], "ls"),
    (&["ssh"], "shell"),
    (&["version"], "--version"),
    (&["image", "list"], "ls"),
    (&["machine", "list"], "ls"),
    (&["snapshot", "list"], "ls"),
];

/// Returns the subcommands that also work at the top level.
pub fn moved(entries: &'static [Entry]) -> impl Iterator<Item = &'static Entry> {
    entries.iter().flat_map(|group| group.subcommands).filter(|entry| entry.was_top_level)
}

/// Returns the group into which a top-level command has moved.
pub fn group_of(entries: &'static [Entry], name: &str) -> Option<&'static Entry> {
    entries
        .iter()
        .find(|group| catalogue::find(group.subcommands, name).is_some_and(|entry| entry.was_top_level))
}

/// Replaces a hidden alias with the name that the help shows. The first argument is the program name.
pub fn expand(entries: &'static [Entry], arguments: &[OsString]) -> Vec<OsString> {
    let typed = Vec::from_iter(command_words(arguments).skip_while(|word| word.text == "help").take(2));
    let words = Vec::from_iter(typed.iter().map(|word| word.text));
    let mut expanded = arguments.to_vec();
    if let Some(group) = words.first().and_then(|word| group_of(entries, word)) {
        expanded.insert(typed[0].index, group.name().into());
    } else if let Some((synonym, name)) = SYNONYMS.iter().find(|(synonym, _)| words.starts_with(synonym)) {
        expanded[typed[synonym.len() - 1].index] = name.into();
    }
    expanded
}

#[cfg(test)]
mod tests {
    use crate::expand_aliases;
    use std::ffi::OsString;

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
