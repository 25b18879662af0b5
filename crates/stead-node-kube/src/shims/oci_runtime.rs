//! Keeps privileged containers from changing the host's sysctls.
//!
//! Each container mounts its own /proc, which lacks the node's protections, and runc refuses mounts below it. This shim
//! therefore adds a `createContainer` hook (OCI runtime specification, config.md) that repeats them.

use super::crio;
use serde_json::{Value, json};
use std::{ffi::OsString, fs, io, path::Path, process::ExitCode};
use stead_init::boot::protect_container;
use stead_spec::node::NODE_PROGRAM;

/// The subcommand that the hook runs.
pub const HOOK: &str = "protect-container";

/// Edits the file that describes the new container or process, if the arguments start one.
pub fn edit_inputs(arguments: &[OsString]) -> io::Result<()> {
    let path_after = |command: &str, option: &str| {
        let from_command = arguments.iter().skip_while(|word| *word != command);
        from_command.skip_while(|word| *word != option).nth(1).map(Path::new)
    };
    path_after("create", "--bundle").map_or(Ok(()), edit_bundle)?;
    path_after("exec", "--process").map_or(Ok(()), edit_process)
}

/// CRI-O repeats the container's unedited settings for each exec.
fn edit_process(path: &Path) -> io::Result<()> {
    let original: Value = serde_json::from_slice(&fs::read(path)?)?;
    let mut process = original.clone();
    crio::Restrictions::detect()?.apply_to_process(&mut process);
    if process == original { Ok(()) } else { fs::write(path, process.to_string()) }
}

/// Adds the hook and applies [`crio::Restrictions`] where they are needed.
fn edit_bundle(bundle: &Path) -> io::Result<()> {
    let path = bundle.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path)?)?;
    if config["annotations"][crio::CONTAINER_TYPE].is_string() {
        crio::Restrictions::detect()?.apply(&mut config);
        fs::write(&path, config.to_string())?;
    }
    with_hook(config, bundle).map_or(Ok(()), |config| fs::write(path, config.to_string()))
}

/// Returns `None` if the container cannot write to the host's sysctls anyway.
fn with_hook(mut config: Value, bundle: &Path) -> Option<Value> {
    let list = |key: &str| config["linux"][key].as_array().into_iter().flatten();
    let is_confined = list("readonlyPaths").any(|path| path == "/proc/sys")
        || list("namespaces").any(|namespace| namespace["type"] == "user")
        || config["annotations"]["io.kubernetes.cri.container-type"] == "sandbox"
        || config["annotations"][crio::CONTAINER_TYPE] == "sandbox";
    if is_confined {
        return None;
    }
    let root = bundle.join(config["root"]["path"].as_str()?);
    let hook = json!({ "path": NODE_PROGRAM, "args": ["stead-node", HOOK, root.to_str()?] });
    let hooks = &mut config["hooks"]["createContainer"];
    *hooks = hooks.as_array().into_iter().flatten().cloned().chain([hook]).collect();
    Some(config)
}

/// Runs in the container's namespaces, before it switches to `root`.
pub fn run_hook(root: &str) -> ExitCode {
    match protect_container(Path::new(root)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => super::fail(HOOK, &e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_that_can_write_sysctls_get_the_hook() {
        let config = |linux: Value| json!({ "root": { "path": "rootfs" }, "linux": linux, "hooks": { "createContainer": [{ "path": "/own" }] } });
        let hooks =
            |linux| Some(with_hook(config(linux), Path::new("/b"))?["hooks"]["createContainer"].take());
        let ours = json!({ "path": NODE_PROGRAM, "args": ["stead-node", HOOK, "/b/rootfs"] });
        assert_eq!(hooks(json!({})), Some(json!([{ "path": "/own" }, ours])));
        assert_eq!(hooks(json!({ "readonlyPaths": ["/proc/bus", "/proc/sys"] })), None);
        assert_eq!(hooks(json!({ "namespaces": [{ "type": "user" }] })), None);
    }
}
