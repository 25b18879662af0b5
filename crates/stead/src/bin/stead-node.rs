//! The `stead-node` binary. All logic is in the library of the same name.

fn main() -> std::process::ExitCode {
    stead_http::nss::forbid_modules();
    stead_node::cli::main()
}
