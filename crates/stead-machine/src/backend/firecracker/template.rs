//! Creates Firecracker's boot snapshots.
//!
//! A snapshot names its drives and its vsock socket by paths that are relative to the machine's directory, so each fork
//! gets its own. Forks map the memory file copy-on-write.

use super::{
    api,
    api::{Body, RUN, Request},
    error::FirecrackerError,
    network, process,
    process::{Launch, Process},
    version::Version,
};
use crate::{
    MachineError, backend,
    backend::templates,
    machine::{Extras, Link, Machine, Nic, NodeFiles},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::PathContext;
use tokio::{
    net::unix::pipe::Receiver,
    time::{sleep, timeout},
};

/// The files of a template.
const STATE: &str = "state";
const MEMORY: &str = "memory";
/// Time for the node to finish its line on the console. Before Firecracker 1.16, a serial port that is saved while it
/// transmits stays blocked.
const CONSOLE_DELAY: Duration = Duration::from_millis(50);

/// A template that exists.
#[derive(Debug)]
pub(super) struct Template(PathBuf);

impl Template {
    /// Returns the template in `store` that matches `vm`, and creates it if necessary. Cancel-safe.
    pub(super) async fn ensure(vm: &Machine, store: &Path, version: Version) -> Result<Self, MachineError> {
        api::require(vm, "fork", Version::NETWORK_OVERRIDES, version)?;
        let template = machine(vm, Path::new("/"));
        let requests = serde_json::to_string(&requests(&template, version)?).unwrap_or_default();
        let settings = [requests, api::argv(&template).join(" ")];
        let settings = settings.iter().map(String::as_bytes);
        let dir = templates::locate(store, vm, &template, &process::program()?, settings)?;
        templates::ensure(&dir, async |new| create(vm, &machine(vm, new), version).await).await?;
        Ok(Self(dir))
    }

    /// Returns the requests that restore `vm` from the template.
    pub(super) fn restore(&self, vm: &Machine, version: Version) -> Result<Vec<Request>, MachineError> {
        api::fork(vm, version, &self.0.join(STATE), &self.0.join(MEMORY))
    }

    /// Deletes the template. Running forks are not affected, because they keep its memory mapped.
    pub(super) fn remove(self) {
        let _ = fs::remove_dir_all(self.0);
    }
}

/// Returns the machine that becomes the template of `vm`. Its NICs are unconnected private taps.
fn machine(vm: &Machine, dir: &Path) -> Machine {
    let template = vm.template(dir, vm.node.as_ref().is_some_and(NodeFiles::root_is_in_memory));
    let unconnected = |nic: &Nic| match &nic.link {
        Link::Management(_) => nic.clone(),
        link => {
            let mtu = if let Link::Bridge(port) = link { Some(port.mtu) } else { nic.mtu };
            Nic { link: Link::User { publish: Vec::new() }, mtu, ..nic.clone() }
        }
    };
    Machine {
        nics: template.nics.iter().map(unconnected).collect(),
        // These two give the template the kernel arguments and the relative paths of a fork.
        node: vm.node.clone(),
        templates: vm.templates.clone(),
        extras: Extras { vsock: None, ..vm.extras.clone() },
        ..template
    }
}

/// Returns the requests that boot a template. The metadata stays out, because it belongs to one machine.
fn requests(template: &Machine, version: Version) -> Result<Vec<Request>, MachineError> {
    let mut template = template.clone();
    if version < Version::MTU {
        // An MTU that the user requested has already been rejected, so this is only a bridge's hint.
        template.nics.iter_mut().for_each(|nic| nic.mtu = None);
    }
    let mut requests = api::boot(&template, version)?;
    requests.retain(|request| !matches!(request.body, Body::BodyFile(_)));
    requests.extend([Request::track_dirty_pages(&template), Request::start()]);
    Ok(requests)
}

/// Boots the template machine, waits until its node is ready for the snapshot, and saves it.
async fn create(vm: &Machine, template: &Machine, version: Version) -> Result<(), MachineError> {
    let (dir, failed) = (&template.dir, MachineError::start(&template.name));
    templates::create_blank_drives(vm, template)?;
    let (netns, _taps) = network::private(template)?;
    let (input, _keyboard) = io::pipe().map_err(failed)?;
    let (console, output) = io::pipe().map_err(failed)?;
    let mut console = Receiver::from_owned_fd(console.into()).map_err(failed)?;
    let mut process = Process::start(template, Launch { input, output, netns, jail: None }).await?;
    process.configure(&requests(template, version)?).await?;
    let limit = backend::startup_timeouts(vm.backend, vm.accelerator).agent;
    let failure = timeout(limit, templates::startup_failure(&mut console)).await;
    if let Some(console) = failure.unwrap_or_else(|_| Some(format!("timed out after {} s", limit.as_secs())))
    {
        return Err(FirecrackerError::TemplateNotReady { console, log: process.log_tail() }.into());
    }
    sleep(CONSOLE_DELAY).await;
    process.configure(&api::save_template(STATE, MEMORY)).await?;
    drop(process);
    let _ = fs::remove_dir_all(dir.join(RUN));
    for entry in fs::read_dir(dir).at("read", dir)?.flatten() {
        if entry.file_name() != STATE && entry.file_name() != MEMORY {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Accelerator, stored};

    #[test]
    fn machines_that_differ_only_in_identity_share_a_template() {
        let one = Machine { templates: Some("/t".into()), ..stored::tests::machine(Accelerator::Kvm) };
        let mut other = Machine { name: "other".into(), dir: "/other".into(), ..one.clone() };
        other.nics[0].mac = Nic::default_mac("other", 0);
        other.drives[3].path = "/other/data.img".into();
        other.extras.vsock = Some("/other.sock".into());
        let requests = |vm: &Machine| requests(&machine(vm, Path::new("/")), Version::NEWEST).unwrap();
        assert_eq!(requests(&one), requests(&other));
        let text = serde_json::to_string(&requests(&one)).unwrap();
        for expected in
            ["stead.drives=", "stead.template=", "\"run/drive3\"", "\"run/vsock.sock\"", "\"vm0\""]
        {
            assert!(text.contains(expected), "{expected} in {text}");
        }
        assert_ne!(requests(&one), requests(&Machine { cpus: Some(1), ..other }));
    }
}
