//! Splits a command line into options and operands, so that [`crate::naming`] can put the cluster's name into it.
//!
//! This has to happen before clap parses the line. The meaning of the first operand decides which argument each later
//! word is, and so how clap must check it. For `exec`, it even decides where Stead's options end: `--json` is Stead's in
//! `exec dev node1 --json id`, but the program's in `exec node1 id --json`. Nothing is validated here, and the words are
//! kept as they were typed, so that all usage errors are clap's.

use super::{CLUSTER, cluster_positional};
use clap::{Arg, Command};
use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    path::Path,
};

const SEPARATOR: &str = "--";
/// The option of `exec` that takes the place of its node.
const ALL: &str = "all";

/// A command line that names a command, and may be invalid.
#[derive(Debug, Clone)]
pub struct Line<'a> {
    command: &'a Command,
    /// Everything up to and including the command's name.
    head: Vec<Part<'a>>,
    /// The command's arguments.
    parts: Vec<Part<'a>>,
}

/// An operand, or an option with its value.
#[derive(Debug, Clone)]
struct Part<'a> {
    kind: Kind<'a>,
    words: Vec<OsString>,
}

#[derive(Debug, Clone)]
enum Kind<'a> {
    Long(LongOption<'a>),
    /// One or more short options, such as `-Te A=b`.
    Short,
    Operand,
    /// `--`, after which every word is an operand.
    Separator,
    /// An unknown option and all later words, which cannot be split without knowing whether it takes a value.
    Unknown,
}

#[derive(Debug, Clone)]
pub struct LongOption<'a> {
    pub definition: &'a Arg,
    pub value: Option<OsString>,
}

impl<'a> Line<'a> {
    /// `command` must include the global options. Its arguments begin at the index `start`.
    pub fn split(command: &'a Command, arguments: &[OsString], start: usize) -> Self {
        Self {
            command,
            head: split(command, &arguments[..start]),
            parts: split(command, &arguments[start..]),
        }
    }

    /// Returns the words for clap, with `--` where clap would read on into a program's arguments.
    pub fn to_arguments(&self) -> Vec<OsString> {
        let end = self.end_of_options();
        let mut arguments = Vec::from_iter(self.head.iter().flat_map(|part| part.words.clone()));
        for (index, part) in self.parts.iter().enumerate() {
            if index == end.index && end.needs_separator {
                arguments.push(SEPARATOR.into());
            }
            arguments.extend(part.words.clone());
        }
        arguments
    }

    pub fn operands(&self) -> impl Iterator<Item = &OsStr> {
        self.parts.iter().filter_map(Part::operand)
    }

    pub fn operands_before_separator(&self) -> impl Iterator<Item = &OsStr> {
        self.parts.iter().take_while(|part| !matches!(part.kind, Kind::Separator)).filter_map(Part::operand)
    }

    /// Returns whether the first operand is certainly a program's name, as in `exec --all -- PROGRAM`.
    pub fn starts_with_program(&self) -> bool {
        self.runs_program() && self.has_option(ALL) && self.operands_before_separator().next().is_none()
    }

    pub fn has_option(&self, name: &str) -> bool {
        self.position_of(name).is_some()
    }

    /// Returns the value of `--state-dir`. As in clap, the last one applies.
    pub fn state_dir(&self) -> Option<&Path> {
        let parts = self.head.iter().chain(&self.parts[..self.end_of_options().index]);
        let option = parts.rev().find_map(|part| part.option("state-dir"))?;
        option.value.as_ref().map(Path::new)
    }

    /// Returns the line with one more operand in front of the others.
    pub fn with_cluster(&self, cluster: impl Into<OsString>) -> Self {
        let mut line = self.clone();
        line.parts.insert(0, Part { kind: Kind::Operand, words: vec![cluster.into()] });
        line
    }

    pub fn replace_first_operand(&mut self, word: &str) {
        if let Some(part) = self.parts.iter_mut().find(|part| part.operand().is_some()) {
            part.words = vec![word.into()];
        }
    }

    /// Removes the first option of this name.
    pub fn take_option(&mut self, name: &str) -> Option<LongOption<'a>> {
        let index = self.position_of(name)?;
        self.parts.remove(index).option(name).cloned()
    }

    /// Replaces the value of each long option for which `replacement` returns one.
    pub fn replace_values<E>(
        &mut self,
        replacement: impl Fn(&LongOption<'a>) -> Result<Option<String>, E>,
    ) -> Result<(), E> {
        for part in &mut self.parts {
            if let Kind::Long(option) = &mut part.kind
                && let Some(name) = option.definition.get_long()
                && let Some(value) = replacement(option)?
            {
                part.words = vec![format!("--{name}={value}").into()];
                option.value = Some(value.into());
            }
        }
        Ok(())
    }

    fn position_of(&self, name: &str) -> Option<usize> {
        self.parts[..self.end_of_options().index].iter().position(|part| part.option(name).is_some())
    }

    /// Returns whether the command has the operands of `exec`: a cluster, nodes, and a program with its arguments.
    fn runs_program(&self) -> bool {
        cluster_positional(self.command).is_some()
            && self.command.get_positionals().any(Arg::is_trailing_var_arg_set)
    }

    /// Finds where a program's words begin, assuming that the first operand is the cluster.
    fn end_of_options(&self) -> End {
        let end_of_line = End { index: self.parts.len(), needs_separator: false };
        if !self.runs_program() {
            return end_of_line;
        }
        let mut operands = 0;
        let mut has_all = false;
        for (index, part) in self.parts.iter().enumerate() {
            let is_operand = part.operand().is_some();
            let needs_separator = match operands {
                _ if matches!(part.kind, Kind::Separator) => Some(false),
                // `exec dev --all PROGRAM`: clap takes the program's name as the node, and would stop a word too late.
                1 if has_all && is_operand => Some(true),
                // `exec dev PROGRAM --all ARGUMENT`
                2 if has_all => Some(true),
                // `exec dev node1 --cluster other`: the line has a cluster already.
                2 if part.option(CLUSTER).is_some() => Some(true),
                // `exec dev node1 PROGRAM`
                2 if is_operand => Some(false),
                _ => None,
            };
            if let Some(needs_separator) = needs_separator {
                return End { index, needs_separator };
            }
            operands += usize::from(is_operand);
            has_all |= part.option(ALL).is_some();
        }
        end_of_line
    }
}

/// The place in a command line where Stead's options end.
struct End {
    /// The first part that is not Stead's.
    index: usize,
    /// Whether clap stops there only if `--` is inserted.
    needs_separator: bool,
}

impl<'a> Part<'a> {
    fn operand(&self) -> Option<&OsStr> {
        matches!(self.kind, Kind::Operand).then(|| self.words[0].as_os_str())
    }

    /// Returns the long option if it has this name.
    fn option(&self, name: &str) -> Option<&LongOption<'a>> {
        match &self.kind {
            Kind::Long(option) if option.definition.get_long() == Some(name) => Some(option),
            _ => None,
        }
    }
}

fn split<'a>(command: &'a Command, mut words: &[OsString]) -> Vec<Part<'a>> {
    let mut parts = Vec::new();
    let mut follows_separator = false;
    while let [word, rest @ ..] = words {
        let single = |kind| Some(Part { kind, words: vec![word.clone()] });
        let part = match word.as_bytes() {
            _ if follows_separator => single(Kind::Operand),
            b"--" => single(Kind::Separator),
            [b'-', b'-', ..] => long_option(command, word, rest.first()),
            [b'-', _, ..] => short_options(command, word, rest.first()),
            _ => single(Kind::Operand),
        };
        let part = part.unwrap_or_else(|| Part { kind: Kind::Unknown, words: words.to_vec() });
        follows_separator |= matches!(part.kind, Kind::Separator);
        words = &words[part.words.len()..];
        parts.push(part);
    }
    parts
}

/// Returns `None` if the option is unknown.
fn long_option<'a>(command: &'a Command, word: &OsString, next: Option<&OsString>) -> Option<Part<'a>> {
    let mut pieces = word.as_bytes()[2..].splitn(2, |byte| *byte == b'=');
    let name = str::from_utf8(pieces.next()?).ok()?;
    let definition = command.get_arguments().find(|option| {
        option.get_long() == Some(name) || option.get_all_aliases().is_some_and(|all| all.contains(&name))
    })?;
    let mut words = vec![word.clone()];
    let mut value = pieces.next().map(|attached| OsStr::from_bytes(attached).to_owned());
    if value.is_none() {
        value = separate_value(definition, next);
        words.extend(value.clone());
    }
    Some(Part { kind: Kind::Long(LongOption { definition, value }), words })
}

/// Returns `None` if an option is unknown.
fn short_options<'a>(command: &Command, word: &OsString, next: Option<&OsString>) -> Option<Part<'a>> {
    let mut words = vec![word.clone()];
    let mut letters = word.as_bytes()[1..].iter().map(|letter| char::from(*letter)).peekable();
    while let Some(letter) = letters.next() {
        let option = command.get_arguments().find(|option| option.get_short() == Some(letter))?;
        if option.get_action().takes_values() {
            // Any remaining letters are the value.
            if letters.peek().is_none() {
                words.extend(separate_value(option, next));
            }
            break;
        }
    }
    Some(Part { kind: Kind::Short, words })
}

/// Returns the word after an option if it is the option's value.
fn separate_value(option: &Arg, next: Option<&OsString>) -> Option<OsString> {
    let next = next?;
    let looks_like_option = matches!(next.as_bytes(), [b'-', _, ..]);
    let is_value = option.get_action().takes_values()
        && !option.is_require_equals_set()
        && (option.is_allow_hyphen_values_set() || !looks_like_option);
    is_value.then(|| next.clone())
}
