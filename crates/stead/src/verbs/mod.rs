//! The verbs: a file holds the arguments of one and what it does, from what was typed to the library and back to the
//! screen. They are listed in [`crate::cli`].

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

/// `KEY=VALUE`, for clap.
fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("not of the form KEY=VALUE".to_owned()),
    }
}
