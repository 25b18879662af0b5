//! Programs that the kubelet and the container runtime run in place of the image's own on a namespace node.
//!
//! Each shim is a link to this binary in [`DIRECTORY`]. It handles the few invocations that would otherwise fail or
//! change the host, and passes all others to the real program.

mod crio;
mod losetup;
mod oci_runtime;

pub use oci_runtime::{HOOK, run_hook};

use std::{
    ffi::OsString,
    fs, io,
    os::unix::{fs::symlink, process::CommandExt as _},
    path::Path,
    process::{Command, ExitCode},
};
use stead_os::{PathContext as _, PathError, command::PATH};
use stead_spec::node::NODE_PROGRAM;

const DIRECTORY: &str = "/run/stead/shims";
const LOSETUP: &str = "losetup";
const NAMES: [&str; 3] = [LOSETUP, "runc", "crun"];

/// Returns the `PATH` variable for a service that uses the shims. It also works on a node without them.
pub fn path_variable() -> (String, String) {
    ("PATH".to_owned(), format!("{DIRECTORY}:{PATH}"))
}

/// Creates the links. Blocks on I/O.
pub fn install() -> Result<(), PathError> {
    fs::create_dir_all(DIRECTORY).at("create directory", DIRECTORY)?;
    let links = NAMES.iter().map(|name| Path::new(DIRECTORY).join(name));
    links
        .filter(|link| !link.is_symlink())
        .try_for_each(|link| symlink(NODE_PROGRAM, &link).at("create", &link))
}

/// Runs a shim if this process was started under the name of one.
pub fn run() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    let program = arguments.next()?;
    let name = NAMES.into_iter().find(|name| Path::new(&program).ends_with(name))?;
    let arguments: Vec<OsString> = arguments.collect();
    let is_handled = match name {
        LOSETUP => losetup::handle(&arguments),
        _ => oci_runtime::edit_inputs(&arguments).map(|()| false),
    };
    let error = match is_handled {
        Ok(true) => return Some(ExitCode::SUCCESS),
        Ok(false) => Command::new(name).args(arguments).env("PATH", PATH).exec(),
        Err(e) => e,
    };
    Some(fail(name, &error))
}

fn fail(name: &str, error: &io::Error) -> ExitCode {
    eprintln!("{name}: {}", stead_os::chain(error));
    ExitCode::FAILURE
}
