//! The `stead` binary. All logic is in the library of the same name.

use std::process::ExitCode;

fn main() -> ExitCode {
    stead_http::nss::forbid_modules();
    stead::main()
}
