//! Tests of the documentation: the generated references, links, command lines, quoted messages and tutorials.

mod cli_reference;
mod command_lines;
mod file_reference;
mod generated;
mod links;
mod markdown;
mod messages;
mod released_manual;
mod repository;
mod shell_syntax;
mod transcript;
mod tutorials;
