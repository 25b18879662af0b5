//! The `stead-node` binary. All logic is in the library of the same name.

fn main() -> std::process::ExitCode {
    stead_node::cli::main()
}
