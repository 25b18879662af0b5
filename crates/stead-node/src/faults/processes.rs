//! Finds and signals the processes of a service, pod or instance. It reads only local files, so it also works while the
//! engine has no quorum.

use rustix::process::{Pid, Signal, kill_process};
use std::{collections::BTreeSet, fs, path::Path};
use stead_core::EngineFacts;
use stead_init::{
    handle::Handle,
    sys::{blocking::blocking, cgroups},
};
use stead_os::cgroup::{processes_below, subtree};
use stead_spec::faults::Process;

/// The kubelet has a directory `NAMESPACE_NAME_UID` here for each pod.
const POD_LOGS: &str = "/var/log/pods";
/// containerd has a directory here for each pod's sandbox. The cgroup of its pause process has the same name.
const SANDBOXES: &str = "/run/containerd/io.containerd.grpc.v1.cri/sandboxes";
/// How often the processes are listed again at most, to catch those that were being forked.
const MAX_ROUNDS: usize = 16;

/// Returns whether the node has the target. A service or pod also counts while it waits for its restart.
pub(super) async fn exists(handle: &Handle, process: &Process) -> bool {
    let handle = handle.clone();
    match process.clone() {
        Process::Service(name) => handle.service(&name).is_some(),
        Process::Pod(name) => blocking(move || !cgroups_named(&pod_cgroup_names(&name)).is_empty()).await,
        instance @ Process::Instance(_) => {
            blocking(move || !find(&handle, &instance, Signal::KILL).is_empty()).await
        }
    }
}

/// Returns the processes of a pod. Blocks on I/O.
pub(super) fn of_pod(name: &str) -> Vec<Pid> {
    cgroups_named(&pod_cgroup_names(name)).iter().flat_map(|dir| processes_below(dir)).collect()
}

/// Returns the processes of a pod without that of its sandbox. A crash never ends that one, so the pod keeps its address.
fn of_containers(name: &str) -> Vec<Pid> {
    let is_sandbox = |dir: &Path| dir.file_name().is_some_and(|id| Path::new(SANDBOXES).join(id).exists());
    let cgroups = cgroups_named(&pod_cgroup_names(name)).into_iter().flat_map(|pod| subtree(&pod));
    let sandboxes =
        Vec::from_iter(cgroups.filter(|dir| is_sandbox(dir)).flat_map(|dir| processes_below(&dir)));
    of_pod(name).into_iter().filter(|pid| !sandboxes.contains(pid)).collect()
}

/// Sends a signal to all processes of the target. Returns whether there were any.
pub(super) async fn signal(handle: &Handle, process: &Process, signal: Signal) -> bool {
    // This reads nothing from a disk, and starting a thread would delay it behind the faults that start with it.
    let is_instant = matches!(process, Process::Service(_)) && signal == Signal::KILL;
    let handle = handle.clone();
    let process = process.clone();
    let send = move || {
        let mut signalled = BTreeSet::new();
        for _ in 0..MAX_ROUNDS {
            let mut new = find(&handle, &process, signal);
            new.retain(|pid| signalled.insert(pid.as_raw_nonzero()));
            if new.is_empty() {
                break;
            }
            for pid in new {
                // The process may have exited in the meantime.
                let _ = kill_process(pid, signal);
            }
        }
        !signalled.is_empty()
    };
    if is_instant { send() } else { blocking(send).await }
}

fn find(handle: &Handle, process: &Process, signal: Signal) -> Vec<Pid> {
    let in_cgroups =
        |names: &[String]| Vec::from_iter(cgroups_named(names).iter().flat_map(|dir| processes_below(dir)));
    match process {
        Process::Service(name) => {
            let main = handle.service(name).and_then(|service| Pid::from_raw(service.pid?.try_into().ok()?));
            // After a kill, the supervisor decides what happens to the children, as it does after a crash.
            main.map(
                |main| if signal == Signal::KILL { main_processes(handle, main) } else { family_of(main) },
            )
            .unwrap_or_default()
        }
        Process::Pod(name) if signal == Signal::KILL => of_containers(name),
        Process::Pod(name) => of_pod(name),
        Process::Instance(name) => {
            let name = name.replace('/', "_");
            let mut pids = in_cgroups(&[format!("lxc.payload.{name}")]);
            pids.extend(
                handle.spec().engine.as_ref().and_then(|engine| qemu_of(engine.kind.facts()?, &name)),
            );
            pids
        }
    }
}

/// Returns the process that the node has started, and before it the container's main process, if it stands in for that.
pub(super) fn main_processes(handle: &Handle, started: Pid) -> Vec<Pid> {
    let inner = handle.spec().container.as_ref().and_then(|_| stead_init::container::main_process());
    let inner = inner.filter(|inner| parent_of(*inner) == Some(started.as_raw_nonzero().get()));
    inner.into_iter().chain([started]).collect()
}

/// Returns a service's main process and its descendants. Containers are not among them, because their runtimes detach them.
fn family_of(main: Pid) -> Vec<Pid> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = all.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let parents: Vec<(Pid, i32)> = pids.filter_map(|pid| Some((pid, parent_of(pid)?))).collect();
    let mut family = vec![main];
    let mut next = 0;
    while let Some(parent) = family.get(next).map(|pid| pid.as_raw_nonzero().get()) {
        let children = parents.iter().filter(|(pid, parent_id)| *parent_id == parent && *pid != main);
        family.extend(children.map(|(pid, _)| *pid));
        next += 1;
    }
    family
}

fn parent_of(pid: Pid) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the possible names of a pod's cgroup. A pod that was recreated under its name has had several UIDs.
fn pod_cgroup_names(name: &str) -> Vec<String> {
    let prefix = format!("{}_", name.replace('/', "_"));
    let entries = fs::read_dir(POD_LOGS).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some(format!("pod{}", entry.file_name().to_str()?.strip_prefix(&prefix)?)))
        .collect()
}

fn cgroups_named(names: &[String]) -> Vec<std::path::PathBuf> {
    if names.is_empty() {
        return Vec::new();
    }
    // With cgroup v1, every container is in the `pids` hierarchy.
    let root = Path::new(cgroups::ROOT);
    let root = if root.join("cgroup.procs").exists() { root.to_owned() } else { root.join("pids") };
    subtree(&root).into_iter().filter(|dir| names.iter().any(|name| dir.ends_with(name))).collect()
}

/// Returns the VMM of a running VM instance.
fn qemu_of(engine: &EngineFacts, name: &str) -> Option<Pid> {
    ["/run", "/var/log"].iter().find_map(|top| {
        let dir = Path::new(top).join(engine.kind.to_string()).join(name);
        let pid: i32 = fs::read_to_string(dir.join("qemu.pid")).ok()?.trim().parse().ok()?;
        // The file outlives the process, whose ID may have been reused.
        let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Pid::from_raw(pid).filter(|_| arguments.contains(&format!("/{name}/qemu.pid")))
    })
}
