//! The commands, one per file. Each file defines a command's arguments, calls the library that does the work, and
//! renders the result. [`crate::cli`] lists them.

pub mod capture;
pub mod completions;
pub mod console;
pub mod cp;
pub mod doctor;
pub mod down;
pub mod env;
pub mod exec;
pub mod fleet;
pub mod graph;
pub mod image;
pub mod inventory;
pub mod kernel;
pub mod kubeconfig;
pub mod kubernetes;
pub mod logs;
pub mod ls;
pub mod machine;
pub mod man;
pub mod net;
pub mod network;
pub mod one;
pub mod pod;
pub mod provision;
pub mod reboot;
pub mod reset;
pub mod save;
pub mod scale;
pub mod schema;
pub mod serve;
pub mod session;
pub mod shell;
pub mod start;
pub mod status;
pub mod stop;
pub mod switch;
pub mod token;
pub mod up;

use crate::input::{read_spec, read_text};

/// Parses a `KEY=VALUE` argument.
fn parse_key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}
