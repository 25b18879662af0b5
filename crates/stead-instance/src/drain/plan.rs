//! Checks that every instance of a leaving member can move, and chooses each one's target.

use super::{DrainError, failed};
use crate::{
    id_of,
    mover::Move,
    project_of,
    protection::{Access, Storage},
    temporary::belongs_to,
    unit::names::is_auxiliary,
};
use stead_core::instance::{GROUP, PIN, protects};
use stead_incus::{
    Client, Error,
    mobility::MoveRules,
    types::{Instance, Member, Project},
};

/// Returns the moves that empty `member`. This does not check that they can be protected; see [`check_protection`].
pub async fn plan(client: &Client, member: &str) -> Result<Vec<Move>, DrainError> {
    let projects = client.projects().await.map_err(failed("list projects"))?;
    let volumes = custom_volumes(client, member, &projects).await.map_err(failed("list volumes"))?;
    if !volumes.is_empty() {
        return Err(DrainError::HoldsVolumes { member: member.to_owned(), volumes: volumes.join(", ") });
    }
    let mut instances = client.instances().await.map_err(failed("list instances"))?;
    instances.retain(|instance| belongs_to(instance).is_none());
    let own = Vec::from_iter(instances.iter().filter(|i| i.location == member));
    if own.is_empty() {
        return Ok(Vec::new());
    }
    let ephemeral =
        Vec::from_iter(own.iter().filter(|i| i.ephemeral && i.status != "Stopped").map(|i| i.name.as_str()));
    if !ephemeral.is_empty() {
        return Err(DrainError::Ephemeral { member: member.to_owned(), instances: ephemeral.join(", ") });
    }
    let reasons = ties(client, &own).await?;
    if !reasons.is_empty() {
        return Err(DrainError::Tied { member: member.to_owned(), reasons: reasons.join("; ") });
    }
    let members = client.members().await.map_err(failed("list members"))?;
    choose_targets(member, &members, &instances, &projects)
}

/// Fails if a power cut could destroy an instance during one of `moves`. `has_shell` tests a member.
pub async fn check_protection(
    client: &Client,
    has_shell: impl Fn(&str) -> bool,
    moves: &[Move],
) -> Result<(), DrainError> {
    let mut reasons = Vec::new();
    for Move { instance: id, from, to, .. } in moves {
        let instance =
            client.instance(&id.project, &id.name).await.map_err(failed("read an instance"))?.value;
        let storage = Storage::fetch(client, &id.project).await.map_err(failed("list storage pools"))?;
        let access = Access { has_shell: has_shell(&from.0) && has_shell(&to.0), ..Access::default() };
        reasons.extend(storage.protection(&instance, access).err().map(|refusal| format!("{id}: {refusal}")));
    }
    match moves.first().filter(|_| !reasons.is_empty()) {
        Some(first) => {
            Err(DrainError::Unprotected { member: first.from.0.clone(), reasons: reasons.join("; ") })
        }
        None => Ok(()),
    }
}

/// Returns why a move would change or lose part of an instance, such as a host directory or its backups, for each one that
/// must stay. A pin counts too, because it may be what keeps Terraform from destroying the instance.
pub(super) async fn ties(client: &Client, own: &[&Instance]) -> Result<Vec<String>, DrainError> {
    let pools = client.storage_pools().await.map_err(failed("list storage pools"))?;
    let networks = client.networks("default").await.map_err(failed("list networks"))?;
    let rules = MoveRules::fetch(client, &pools, &networks).await;
    let rules = rules.map_err(failed("list storage drivers and network forwards"))?;
    let mut reasons = Vec::new();
    for instance in own {
        let name = &instance.name;
        // Only the full representation includes backups and addresses.
        let full =
            client.instance_full(project_of(instance), name).await.map_err(failed("read an instance"))?;
        let pin = || protects(full.setting(PIN)).then(|| format!("it is pinned by {PIN}"));
        let copy =
            || is_auxiliary(name).then(|| "it is a copy of another instance; delete it first".to_owned());
        let tie = rules.blocker(&full).map(|blocker| blocker.to_string()).or_else(pin).or_else(copy);
        reasons.extend(tie.map(|tie| format!("{name} cannot run on another member: {tie}")));
    }
    Ok(reasons)
}

/// Lists the custom volumes that exist only on this member. The engine refuses to remove a member that has any.
async fn custom_volumes(client: &Client, member: &str, projects: &[Project]) -> Result<Vec<String>, Error> {
    let mut found = Vec::new();
    for pool in client.storage_pools().await?.iter().filter(|p| !p.is_shared()) {
        let all = client.all_volumes(&pool.name, projects).await?;
        let own = all.iter().filter(|v| v.kind == "custom" && v.location == member && !v.name.contains('/'));
        found.extend(own.map(|v| match v.project.as_str() {
            "" | "default" => format!("{}/{}", pool.name, v.name),
            project => format!("{}/{} in project {project}", pool.name, v.name),
        }));
    }
    Ok(found)
}

/// Chooses like the engine's scheduler: the eligible member with the fewest instances. Members that the scheduler avoids,
/// and those with another instance of the same placement group, come last.
fn choose_targets(
    member: &str,
    members: &[Member],
    instances: &[Instance],
    projects: &[Project],
) -> Result<Vec<Move>, DrainError> {
    let mut locations = Vec::from_iter(instances.iter().map(|instance| instance.location.as_str()));
    let mut moves = Vec::new();
    for (index, instance) in instances.iter().enumerate().filter(|(_, i)| i.location == member) {
        let is_eligible = |other: &&Member| {
            other.server_name != member
                && other.status == "Online"
                && !projects
                    .iter()
                    .any(|project| project.name == project_of(instance) && project.excludes(other))
        };
        let group = instance.setting(GROUP).filter(|group| !group.is_empty());
        let is_sibling =
            |i: &&Instance| group.is_some() && i.setting(GROUP) == group && i.project == instance.project;
        let cluster_group = Instance::cluster_group_of(&instance.expanded_config);
        let rank = |other: &&Member| {
            let there = || {
                instances.iter().zip(&locations).filter(|(_, at)| **at == other.server_name).map(|(i, _)| i)
            };
            let is_avoided = match cluster_group {
                Some(name) => !other.groups.iter().any(|group| group == name),
                None => other
                    .config
                    .get("scheduler.instance")
                    .is_some_and(|value| !["", "all"].contains(&value.as_str())),
            };
            (
                other.architecture != instance.architecture,
                is_avoided,
                there().filter(is_sibling).count(),
                there().count(),
            )
        };
        let Some(to) = members.iter().filter(is_eligible).min_by_key(rank) else {
            return Err(DrainError::NoEligibleMember {
                instance: instance.name.clone(),
                project: project_of(instance).to_owned(),
                member: member.to_owned(),
            });
        };
        locations[index] = &to.server_name;
        moves.push(Move::new(id_of(instance), member, &to.server_name));
    }
    Ok(moves)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::Config;

    fn config(pairs: &[(&str, &str)]) -> Config {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn targets_follow_projects_groups_and_load() {
        let member = |name: &str, status: &str, group: &str| Member {
            server_name: name.into(),
            status: status.into(),
            groups: vec!["default".into(), group.into()],
            ..Member::default()
        };
        let instance = |name: &str, project: &str, location: &str, group: &str| Instance {
            name: name.into(),
            project: project.into(),
            location: location.into(),
            expanded_config: config(&[(GROUP, group)]),
            ..Instance::default()
        };
        let east = config(&[("restricted", "true"), ("restricted.cluster.groups", "east")]);
        let projects = [Project { name: "p".into(), config: east, ..Project::default() }];
        let instances = [
            instance("web1", "default", "b", "web"),
            instance("bound", "p", "a", ""),
            instance("web2", "default", "a", "web"),
            instance("free", "default", "a", ""),
        ];
        let members = [
            member("b", "Online", "west"),
            member("a", "Online", "east"),
            member("c", "Online", "east"),
            member("d", "Offline", "east"),
        ];
        let moves = choose_targets("a", &members, &instances, &projects).unwrap();
        let lines = Vec::from_iter(moves.iter().map(|m| format!("{} to {}", m.instance, m.to)));
        assert_eq!(lines, ["p/bound to c", "web2 to c", "free to b"]);
        let error = choose_targets("a", &members[..2], &instances, &projects).unwrap_err();
        assert!(error.to_string().contains("bound"), "{error}");
    }
}
