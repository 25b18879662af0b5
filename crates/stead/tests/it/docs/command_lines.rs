//! Parses every `stead` command in the code blocks of all pages, so that no page shows a flag that does not exist.

use super::{
    markdown::Page,
    repository::{assert_no_problems, markdown_files, read},
    shell_syntax::{entries, simple_commands},
};
use clap::{
    Command,
    builder::ValueParser,
    error::{ContextKind, ErrorKind},
};

const SHELL_LANGUAGES: [&str; 5] = ["", "sh", "bash", "shell", "console"];

/// Words that may come before the program in a command.
const PREFIXES: [&str; 10] = ["sudo", "env", "exec", "time", "if", "then", "do", "until", "while", "!"];

struct Parser {
    strict: Command,
    /// Accepts any text as a value.
    lenient: Command,
}

impl Parser {
    fn new() -> Self {
        fn accept_any_value(command: Command) -> Command {
            command
                .mut_args(|arg| match arg.get_action().takes_values() {
                    true => arg.value_parser(ValueParser::string()),
                    false => arg,
                })
                .mut_subcommands(accept_any_value)
        }
        let mut strict = stead::command();
        strict.build();
        Self { lenient: accept_any_value(strict.clone()), strict }
    }

    /// Checks the arguments of `stead`, which may omit an optional cluster name.
    fn check(&mut self, arguments: &[String]) -> Result<(), String> {
        let typed = Vec::from_iter(["stead".into()].into_iter().chain(arguments.iter().map(Into::into)));
        let expanded = stead::expand_aliases(&typed).into_iter().skip(1);
        let arguments = &Vec::from_iter(expanded.map(|word| word.into_string().unwrap()));
        self.parse(arguments).or_else(|error| match self.with_cluster_name(arguments) {
            Some(completed) => self.parse(&completed).map_err(|_| error),
            None => Err(error),
        })
    }

    /// Inserts a cluster name, as `stead` does: clap cannot skip an optional argument before other arguments.
    fn with_cluster_name(&self, arguments: &[String]) -> Option<Vec<String>> {
        let (mut command, mut position) = (&self.strict, 0);
        for (word, after) in arguments.iter().zip(1..) {
            if let Some(subcommand) = command.find_subcommand(word) {
                (command, position) = (subcommand, after);
            }
        }
        let name = command.get_positionals().next()?;
        (name.get_id() == "cluster" && !name.is_required_set())
            .then(|| [&arguments[..position], &["dev".to_owned()], &arguments[position..]].concat())
    }

    /// An ellipsis stands for arguments that the page omits.
    fn parse(&mut self, arguments: &[String]) -> Result<(), String> {
        let is_ellipsis = |word: &str| matches!(word, "…" | "...");
        let words = || ["stead"].into_iter().chain(arguments.iter().map(String::as_str));
        let mut result = self.strict.try_get_matches_from_mut(words().filter(|word| !is_ellipsis(word)));
        let rejected = result.as_ref().err().and_then(|error| error.get(ContextKind::InvalidValue));
        let argument = result.as_ref().err().and_then(|error| error.get(ContextKind::InvalidArg));
        let is_cluster = argument.is_some_and(|argument| argument.to_string().contains("CLUSTER"));
        if rejected
            .map(ToString::to_string)
            .is_some_and(|value| is_placeholder(&value) || (is_cluster && value.ends_with(".yaml")))
        {
            result = self.lenient.try_get_matches_from_mut(words().filter(|word| !is_ellipsis(word)));
        }
        let Err(error) = result else { return Ok(()) };
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
            ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand if arguments.is_empty() => Ok(()),
            ErrorKind::MissingRequiredArgument | ErrorKind::MissingSubcommand if words().any(is_ellipsis) => {
                Ok(())
            }
            _ => Err(error.to_string().split("\n\n").next().unwrap_or_default().to_owned()),
        }
    }
}

/// Returns whether a value contains a variable, an ellipsis, or a word in upper case such as `NAME`.
fn is_placeholder(value: &str) -> bool {
    let is_upper_case = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_uppercase());
    value.contains(['$', '…']) || value.split(|c: char| !c.is_ascii_alphanumeric()).any(is_upper_case)
}

/// Returns the arguments of each `stead` command on a page, with its line number.
fn invocations(source: &str) -> Vec<(usize, Vec<String>)> {
    let mut found = Vec::new();
    for block in Page::parse(source).blocks.iter().filter(|block| SHELL_LANGUAGES.contains(&&*block.language))
    {
        for entry in entries(&block.text, block.text.lines().any(|line| line.starts_with("$ "))) {
            for words in simple_commands(&entry.command) {
                let is_prefix = |word: &String| {
                    PREFIXES.contains(&&**word) || word.contains('=') || word.starts_with('-')
                };
                let mut words = words.into_iter().skip_while(is_prefix);
                if words.next().is_some_and(|program| program.rsplit('/').next() == Some("stead")) {
                    found.push((block.line + entry.line, words.collect()));
                }
            }
        }
    }
    found
}

/// Checks the commands of pages, which are given with their names.
pub fn assert_commands_parse(pages: impl IntoIterator<Item = (String, String)>) {
    let mut parser = Parser::new();
    let mut problems = Vec::new();
    let mut count = 0;
    for (path, source) in pages {
        for (line, arguments) in invocations(&source) {
            count += 1;
            if let Err(error) = parser.check(&arguments) {
                problems.push(format!("{path}:{line}: stead {}: {error}", arguments.join(" ")));
            }
        }
    }
    assert!(count > 100, "only {count} commands were found");
    assert_no_problems(&problems);
}

#[test]
fn command_lines_in_code_blocks_parse() {
    assert_commands_parse(markdown_files().into_iter().map(|path| (path.to_string(), read(&path))));
}

#[test]
fn wrong_command_lines_are_found() {
    let mut parser = Parser::new();
    for (line, is_valid) in [
        ("sudo A=b build/stead ls --json", true),
        ("sudo A=b build/stead ls --jsno", false),
        ("x=$(stead lss)", false),
        ("stead fleet rebalance --parallel N", true),
        ("stead fleet rebalance --parallel many", false),
        ("stead fleet rebalance --parallel N --fast", false),
        ("stead down lab.yaml", true),
        ("stead create lab.yaml", false),
        ("stead exec --cluster dev node1 id", true),
        ("stead cluster scale 4", true),
        ("stead cluster scale 4", true),
        ("stead cluster scale dev 4 5", false),
        ("stead fleet evacuate …", true),
        ("stead fleet evacuate", false),
    ] {
        let found = invocations(&format!("```sh\n{line}\n```"));
        assert_eq!(parser.check(&found[0].1).is_ok(), is_valid, "{line}");
    }
}
