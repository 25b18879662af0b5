//! Identifies instances, in the API and on a member's host.

use stead_core::engine_names::InstanceId;
use stead_incus::types::Instance;

pub fn id_of(instance: &Instance) -> InstanceId {
    InstanceId { project: project_of(instance).to_owned(), name: instance.name.clone() }
}

pub fn uuid_of(instance: &Instance) -> Option<String> {
    instance.config.get("volatile.uuid").cloned()
}

/// Parses the name that the engines use on a host: `NAME` in the default project, and otherwise `PROJECT_NAME`. Only
/// a project's name can contain an underscore.
pub fn id_from_host_name(name: &str) -> InstanceId {
    let (project, name) = name.rsplit_once('_').unwrap_or(("default", name));
    InstanceId { project: project.to_owned(), name: name.to_owned() }
}

/// Returns an instance's project, which old servers omit for the default project.
pub fn project_of(instance: &Instance) -> &str {
    project_or_default(&instance.project)
}

/// Returns `project`, or the default project if it is empty. Old servers omit the project of a volume.
pub fn project_or_default(project: &str) -> &str {
    if project.is_empty() { "default" } else { project }
}

/// Returns the path of an instance's volume on its member: `<directory>/storage-pools/POOL/containers/NAME`. Outside
/// the default project, the name is prefixed with the project. Returns `None` if a name is not a safe path component.
pub fn volume_path(directory: &str, pool: &str, instance: &Instance) -> Option<String> {
    let project = project_of(instance);
    let plain = |name: &str| !name.is_empty() && !name.contains('/') && !name.starts_with('.');
    if ![pool, project, &instance.name].into_iter().all(plain) {
        return None;
    }
    let kind = if instance.kind == "virtual-machine" { "virtual-machines" } else { "containers" };
    let name = match project {
        "default" => instance.name.clone(),
        project => format!("{project}_{}", instance.name),
    };
    Some(format!("{directory}/storage-pools/{pool}/{kind}/{name}"))
}
