//! Hidden aliases of commands.
//!
//! They are replaced before parsing, because clap has no aliases across groups, and would offer hidden commands in
//! shell completions.

use super::command_words;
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

/// Replaces a hidden alias with the name that the help shows. The first argument is the program name.
pub fn expand(arguments: &[OsString]) -> Vec<OsString> {
    let typed = Vec::from_iter(command_words(arguments).skip_while(|word| word.text == "help").take(2));
    let words = Vec::from_iter(typed.iter().map(|word| word.text));
    let mut expanded = arguments.to_vec();
    if let Some((synonym, name)) = SYNONYMS.iter().find(|(synonym, _)| words.starts_with(synonym)) {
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
            ("--state-dir list --verbose list", "--state-dir list --verbose ls"),
            ("help ssh", "help shell"),
            ("image --state-dir=list list", "image --state-dir=list ls"),
            ("machine stop list", "machine stop list"),
            ("exec list ssh", "exec list ssh"),
        ] {
            let arguments: Vec<OsString> = format!("stead {typed}").split(' ').map(OsString::from).collect();
            assert_eq!(expand_aliases(&arguments)[1..].join(" ".as_ref()), expected);
        }
    }
}
