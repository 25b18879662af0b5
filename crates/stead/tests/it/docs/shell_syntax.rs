//! Splits shell text into commands and words. It knows as much of the syntax as the documentation uses, and expands
//! nothing.

use std::{iter::Peekable, str::Chars};

/// A command of a code block, with the output that is shown below it.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    /// The line in the block, starting at 1.
    pub line: usize,
    pub command: String,
    pub output: Vec<String>,
}

/// Splits a code block into commands. With `has_prompts`, only lines that start with `$ ` are commands.
pub fn entries(block: &str, has_prompts: bool) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for (text, line) in block.lines().zip(1..) {
        let command = if has_prompts { text.strip_prefix("$ ") } else { Some(text) };
        match (entries.last_mut(), command) {
            (Some(last), _) if last.command.ends_with('\\') => last.command += &format!("\n{text}"),
            _ if text.trim().is_empty() => {}
            (_, Some(command)) => {
                entries.push(Entry { line, command: command.to_owned(), output: Vec::new() })
            }
            (Some(last), None) => last.output.push(text.to_owned()),
            (None, None) => {}
        }
    }
    entries
}

/// Returns the words of each simple command, including those in `$(…)`. Quotes, comments and redirections are removed.
/// A command substitution is replaced by `$OUTPUT`.
pub fn simple_commands(text: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    read_list(&mut text.chars().peekable(), &mut commands);
    commands.retain(|words| !words.is_empty());
    commands
}

/// Reads commands up to the end of the text or a closing parenthesis.
fn read_list(chars: &mut Peekable<Chars<'_>>, commands: &mut Vec<Vec<String>>) {
    let mut words = Vec::new();
    while let Some(&c) = chars.peek() {
        if !is_separator(c) && c != '#' {
            let word = read_word(chars, commands);
            let is_descriptor = matches!(word.as_str(), "1" | "2") && chars.peek() == Some(&'>');
            words.extend((!is_descriptor && !word.is_empty()).then_some(word));
            continue;
        }
        chars.next();
        match c {
            ' ' | '\t' => {}
            '#' => while chars.next_if(|c| *c != '\n').is_some() {},
            '<' | '>' => {
                while chars.next_if(|c| matches!(c, '<' | '>' | '&' | ' ')).is_some() {}
                read_word(chars, commands);
            }
            '(' => read_list(chars, commands),
            ')' => break,
            _ => commands.push(std::mem::take(&mut words)),
        }
    }
    commands.push(words);
}

fn is_separator(c: char) -> bool {
    " \t\n|&;()<>".contains(c)
}

fn read_word(chars: &mut Peekable<Chars<'_>>, commands: &mut Vec<Vec<String>>) -> String {
    let mut word = String::new();
    let mut quote = None;
    while let Some(c) = chars.next_if(|c| quote.is_some() || !is_separator(*c)) {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some('\''), _) => word.push(c),
            (None, '\'' | '"') => quote = Some(c),
            (_, '\\') => word.extend(chars.next().filter(|c| *c != '\n')),
            (_, '$') if chars.next_if_eq(&'(').is_some() => {
                read_list(chars, commands);
                word.push_str("$OUTPUT");
            }
            _ => word.push(c),
        }
    }
    word
}

#[test]
fn commands_are_split_into_words() {
    let commands = simple_commands("eval \"$(a 'b | c')\" && d \\\n  e#f 2>&1 >g | h; i # j");
    let joined: Vec<String> = commands.iter().map(|words| words.join(",")).collect();
    assert_eq!(joined, ["a,b | c", "eval,$OUTPUT", "d,e#f", "h", "i"]);
}

#[test]
fn output_belongs_to_the_command_above_it() {
    let entry = |line, command: &str, output: &[&str]| Entry {
        line,
        command: command.to_owned(),
        output: output.iter().map(ToString::to_string).collect(),
    };
    assert_eq!(
        entries("$ a \\\n  b\nc\n\nd\n$ e\n", true),
        [entry(1, "a \\\n  b", &["c", "d"]), entry(6, "e", &[])]
    );
}
