//! The properties of every command, for code that knows a command only by its name.
//!
//! Each command declares its properties when it implements `cli::Run`, which also documents them. The `subcommands!`
//! macro copies them into these entries.

use clap::Command;

/// A command, or a group of commands.
#[derive(Debug)]
pub struct Entry {
    /// The name of the enum variant, such as `SupportBundle`.
    pub variant: &'static str,
    /// Adds the command's arguments to an empty clap definition.
    pub define: fn(Command) -> Command,
    pub is_destructive: bool,
    pub streams: bool,
    pub needs_session: bool,
    pub after_cluster: Operand,
    pub subcommands: &'static [Entry],
}

/// The kind of positional argument that follows a command's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operand {
    Nothing,
    Node,
    Link,
    /// Nodes or roles, separated by commas.
    Group,
    Count,
    File,
    Snapshot,
}

impl Entry {
    /// Returns the name that clap derives from the variant, such as `support-bundle`.
    pub fn name(&self) -> String {
        let mut name = String::new();
        for letter in self.variant.chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}

pub fn find(entries: &'static [Entry], name: &str) -> Option<&'static Entry> {
    entries.iter().find(|entry| entry.name() == name)
}

/// Returns the entries that the leading words name, from the outermost group to the command.
pub fn path<'a>(
    mut entries: &'static [Entry],
    words: impl IntoIterator<Item = &'a str>,
) -> Vec<&'static Entry> {
    let mut path = Vec::new();
    for word in words {
        let Some(entry) = find(entries, word) else { break };
        path.push(entry);
        entries = entry.subcommands;
    }
    path
}
