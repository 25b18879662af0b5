//! Planned changes to another firewall, as values that can be printed and applied.

use super::{FirewallError, Manager};
use serde::Serialize;
use std::{
    fmt, fs,
    path::{Path, PathBuf},
};
use stead_files::Durability;
use stead_os::{PathContext, Program};

/// The changes to one firewall, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ChangeSet {
    pub firewall: Manager,
    pub changes: Vec<Change>,
    /// A side effect or a limit of the changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "do", rename_all = "lowercase")]
pub enum Change {
    Write { path: PathBuf, content: String },
    Remove { path: PathBuf },
    Run { command: Vec<String> },
}

impl Change {
    /// Splits `line` at spaces. No argument may contain one.
    pub(super) fn run(line: &str) -> Self {
        Self::Run { command: line.split(' ').map(str::to_owned).collect() }
    }

    /// Makes the change. Blocks.
    pub fn apply(&self) -> Result<(), FirewallError> {
        match self {
            Self::Write { path, content } => {
                let dir = path.parent().unwrap_or(Path::new("/"));
                fs::create_dir_all(dir).at("create", dir)?;
                stead_files::write_via(dir, path, content.as_bytes(), 0o644, Durability::Durable)
                    .at("write", path)?;
            }
            Self::Remove { path } => {
                stead_os::ignore_missing(fs::remove_file(path)).at("remove", path)?;
                if let Some(drop_ins) = path.parent().filter(|dir| dir.extension().is_some_and(|e| e == "d"))
                {
                    // This fails if the directory has other files.
                    let _ = fs::remove_dir(drop_ins);
                }
            }
            Self::Run { command } => {
                if let Some((program, arguments)) = command.split_first() {
                    Program::new(program).args(arguments).run()?;
                }
            }
        }
        Ok(())
    }
}

/// Commands are quoted so that they can be pasted into a shell.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { path, .. } => write!(f, "write {}", path.display()),
            Self::Remove { path } => write!(f, "remove {}", path.display()),
            Self::Run { command } => {
                f.write_str("run")?;
                let is_plain = |c: char| c.is_ascii_alphanumeric() || "-+_,.".contains(c);
                command.iter().try_for_each(|word| match word.chars().all(is_plain) {
                    true => write!(f, " {word}"),
                    false => write!(f, " '{}'", word.replace('\'', r"'\''")),
                })
            }
        }
    }
}
