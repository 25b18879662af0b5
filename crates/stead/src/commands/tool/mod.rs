//! `stead tool`: commands that generate files for shells and editors.

mod completions;
mod man;
mod schema;

use crate::cli::command_group;

command_group! {
    /// Generate shell completions, man pages and JSON Schemas.
    Tool {
        Completions(completions::Completions),
        Man(man::Man),
        Schema(schema::Schema),
    }
}
