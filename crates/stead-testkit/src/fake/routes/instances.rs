//! Routes for instances, their state and their snapshots.

use super::{
    ParsedRequest, Reply, begin, images,
    moves::{relocate, resolve},
    on_instance, refuse, tagged, writable,
};
use crate::fake::{
    Shared, config_of, devices_of,
    model::{
        Instance, NEVER, Snapshot, TEMPLATE, Usage, Volume, VolumeKind, World, instance_path, instance_state,
    },
    texts,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};
use stead_incus::types::Config;

const MISSING: &str = "Instance not found";

pub(super) fn handle(shared: &Arc<Shared>, request: &ParsedRequest, segments: &[&str]) -> Reply {
    let project = request.project().to_owned();
    match (request.method.as_str(), &segments[1..]) {
        ("GET", []) => list(&shared.lock().world, request),
        ("POST", []) => create(shared, request, &project),
        (_, [name, rest @ ..]) => {
            let exists =
                shared.lock().world.projects.get(&project).is_some_and(|p| p.instances.contains_key(*name));
            if !exists {
                return refuse(404, MISSING);
            }
            if let ["snapshots", rest @ ..] = rest {
                return snapshots(shared, request, &project, name, rest);
            }
            one(shared, request, &project, name, rest)
        }
        _ => refuse(404, "not found"),
    }
}

fn list(world: &World, request: &ParsedRequest) -> Reply {
    let mut found = Vec::new();
    for (project, name, instance) in world.instances() {
        if !request.all_projects() && project != request.project() {
            continue;
        }
        if !request.query.get("filter").is_none_or(|f| matches_filter(f, name, instance)) {
            continue;
        }
        found.push(match request.recursion() {
            0 => instance_path(project, name).into(),
            recursion => world.instance(project, name, recursion > 1).unwrap_or_default(),
        });
    }
    Reply::Done(found.into())
}

/// Evaluates `key eq value` clauses joined by `and`, the subset of the servers' filter language that Stead uses.
fn matches_filter(filter: &str, name: &str, instance: &Instance) -> bool {
    filter.split(" and ").all(|clause| {
        let mut words = clause.split_whitespace();
        let (Some(key), Some("eq"), Some(value)) = (words.next(), words.next(), words.next()) else {
            return false;
        };
        match key {
            "name" => name == value,
            "status" => instance.status.eq_ignore_ascii_case(value),
            "location" => instance.location == value,
            _ => key
                .strip_prefix("config.")
                .is_some_and(|key| instance.config.get(key).is_some_and(|v| v == value)),
        }
    })
}

fn create(shared: &Arc<Shared>, request: &ParsedRequest, project: &str) -> Reply {
    let inner = shared.lock();
    let world = &inner.world;
    if !world.projects.contains_key(project) {
        return refuse(404, "Project not found");
    }
    let name = request.text("name");
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if name.is_empty() || !name.chars().all(is_valid) {
        return refuse(
            400,
            "Invalid instance name: Name can only contain alphanumeric and hyphen characters",
        );
    }
    let target = match request.target() {
        None if !world.clustered() => String::new(),
        None => match world.emptiest(None, None) {
            Some(member) => member,
            None => return refuse(400, "Couldn't find a cluster member for the instance"),
        },
        Some(target) => match resolve(world, target) {
            Ok(member) => member,
            Err(refused) => return refused,
        },
    };
    let source = &request.body["source"];
    let home = world.home(project, "images");
    let mut config = config_of(&request.body);
    let mut copied = None;
    match source["type"].as_str().unwrap_or_default() {
        "none" => {}
        "image" => {
            let alias = source["alias"].as_str().and_then(|a| world.projects.get(home)?.aliases.get(a));
            let prefix = match alias {
                Some(alias) => alias.target.as_str(),
                None => source["fingerprint"].as_str().unwrap_or_default(),
            };
            let Some(fingerprint) = images::find(world, home, prefix) else {
                let alias = source["alias"].as_str();
                return match alias {
                    // Real servers return this same error.
                    Some(_) => refuse(500, "No fingerprint prefix specified for the image"),
                    None => refuse(404, format!("Image {prefix:?} not found")),
                };
            };
            config.insert("volatile.base_image".into(), fingerprint);
        }
        "copy" => {
            let from = source["project"].as_str().unwrap_or(project);
            let (parent, snapshot) = match source["source"].as_str().unwrap_or_default().split_once('/') {
                Some((parent, snapshot)) => (parent, Some(snapshot)),
                None => (source["source"].as_str().unwrap_or_default(), None),
            };
            let original = world.projects.get(from).and_then(|p| p.instances.get(parent));
            let has_snapshot = |i: &&Instance| snapshot.is_none_or(|s| i.snapshots.contains_key(s));
            let Some(original) = original.filter(has_snapshot) else { return refuse(404, MISSING) };
            copied = Some((original.clone(), source["instance_only"] == true || snapshot.is_some()));
        }
        "migration" if source["secrets"].is_null() => {
            return refuse(
                500,
                r#"Expected "control" connection secret missing from migration sink target request"#,
            );
        }
        other => return refuse(400, format!("Unknown source type {other:?}")),
    }
    let refresh = source["refresh"] == true;
    let start = request.body["start"] == true;
    let body = request.body.clone();
    let owner = project.to_owned();
    drop(inner);
    let path = instance_path(project, &name);
    let mut events = vec![("instance-created", path.clone())];
    if start {
        events.push(("instance-started", path));
    }
    let new_name = name.clone();
    begin(
        shared,
        on_instance("Creating instance", project, &name, events, move |world| {
            let created_at = world.now();
            let has_snapshot =
                world.projects.get(&owner).is_some_and(|p| p.instances.contains_key(&new_name));
            if has_snapshot && !refresh {
                return Err(format!("Failed creating instance record: Instance {new_name:?} already exists"));
            }
            // Refreshing an existing copy keeps its settings.
            let existing = world.projects.get_mut(&owner).and_then(|p| p.instances.get_mut(&new_name));
            if let (Some(copy), Some((original, without_snapshots))) = (existing, &copied) {
                copy.usage = original.usage;
                // Delete the copy's snapshots that the source does not send.
                copy.snapshots =
                    if *without_snapshots { BTreeMap::new() } else { original.snapshots.clone() };
                copy.config.insert(TEMPLATE.into(), "copy".into());
                return Ok(json!({}));
            }
            let mut config = config;
            world.identify(&mut config);
            let mut instance = Instance {
                kind: body["type"].as_str().unwrap_or("container").to_owned(),
                architecture: world
                    .members
                    .get(&target)
                    .map_or_else(|| "x86_64".to_owned(), |m| m.architecture.clone()),
                location: target,
                status: if start { "Running" } else { "Stopped" },
                description: body["description"].as_str().unwrap_or_default().to_owned(),
                ephemeral: body["ephemeral"] == true,
                stateful: false,
                config,
                devices: devices_of(&body),
                profiles: texts(&body["profiles"]),
                created_at,
                last_used_at: NEVER.into(),
                snapshots: BTreeMap::new(),
                usage: Usage::default(),
            };
            if let Some((original, without_snapshots)) = copied {
                instance.usage = original.usage;
                instance.config.insert(TEMPLATE.into(), "copy".into());
                if !without_snapshots {
                    instance.snapshots = original.snapshots;
                }
            }
            world.projects.entry(owner).or_default().instances.insert(new_name, instance);
            Ok(json!({}))
        }),
    )
}

/// Returns an operation effect that modifies one instance.
fn change(
    project: &str,
    name: &str,
    change: impl FnOnce(&mut Instance) -> Result<(), String> + Send + 'static,
) -> impl FnOnce(&mut World) -> Result<Value, String> + Send + 'static {
    let (project, name) = (project.to_owned(), name.to_owned());
    move |world| {
        let found = world.projects.get_mut(&project).and_then(|p| p.instances.get_mut(&name));
        change(found.ok_or(MISSING)?)?;
        Ok(json!({}))
    }
}

fn one(shared: &Arc<Shared>, request: &ParsedRequest, project: &str, name: &str, rest: &[&str]) -> Reply {
    let inner = shared.lock();
    let world = &inner.world;
    let instance = &world.projects[project].instances[name];
    let offline = world.members.get(&instance.location).is_some_and(|m| m.status == "Offline");
    let path = instance_path(project, name);
    match (request.method.as_str(), rest) {
        ("GET", []) if !offline => {
            tagged(world.instance(project, name, request.recursion() > 0), writable::INSTANCE, MISSING)
        }
        ("GET", ["state"]) if !offline => Reply::Done(instance_state(instance)),
        ("GET", ["files"]) if !offline => Reply::Done(json!([])),
        (_, _) if offline && request.body["migration"] != true => {
            refuse(503, format!("Failed to connect to cluster member {:?}: no answer", instance.location))
        }
        ("PUT", []) if request.body["restore"].is_string() => {
            let snapshot = request.text("restore");
            let restored = change(project, name, move |i| {
                let s = i.snapshots.get(&snapshot).ok_or(format!("Snapshot {snapshot} does not exist"))?;
                (i.config, i.devices) = (s.config.clone(), s.devices.clone());
                i.profiles.clone_from(&s.profiles);
                Ok(())
            });
            let now = world.instance(project, name, false).unwrap_or_default();
            if let Err(refused) = request.check_etag(&now, writable::INSTANCE) {
                return refused;
            }
            drop(inner);
            begin(
                shared,
                on_instance("Restoring snapshot", project, name, vec![("instance-restored", path)], restored),
            )
        }
        ("PUT" | "PATCH", []) => {
            let now = world.instance(project, name, false).unwrap_or_default();
            if let Err(refused) = request.check_etag(&now, writable::INSTANCE) {
                return refused;
            }
            let body = request.body.clone();
            let events = vec![("instance-updated", path)];
            drop(inner);
            if request.method == "PATCH" {
                let mut inner = shared.lock();
                let patched = change(project, name, move |i| {
                    // As on the real servers, omitting the description clears it.
                    i.description = body["description"].as_str().unwrap_or_default().to_owned();
                    i.config.extend(config_of(&body));
                    i.devices.extend(devices_of(&body));
                    Ok(())
                })(&mut inner.world);
                return match patched {
                    Ok(_) => super::done(),
                    Err(e) => refuse(500, e),
                };
            }
            let effect = change(project, name, move |i| {
                i.config = config_of(&body);
                i.devices = devices_of(&body);
                i.profiles = texts(&body["profiles"]);
                i.ephemeral = body["ephemeral"] == true;
                i.description = body["description"].as_str().unwrap_or_default().to_owned();
                Ok(())
            });
            begin(shared, on_instance("Updating instance", project, name, events, effect))
        }
        ("PUT", ["state"]) => {
            drop(inner);
            state(shared, request, project, name)
        }
        ("POST", []) if request.body["migration"] == true => {
            drop(inner);
            relocate(shared, request, project, name)
        }
        ("POST", []) => {
            let new_name = request.text("name");
            if world.projects[project].instances.contains_key(&new_name) {
                return refuse(409, format!("Name {new_name:?} already in use"));
            }
            let (owner, old) = (project.to_owned(), name.to_owned());
            let events = vec![("instance-renamed", instance_path(project, &new_name))];
            drop(inner);
            begin(
                shared,
                on_instance("Renaming instance", project, name, events, move |world| {
                    let id = world.uuid();
                    let here = world.projects[&owner].instances.get(&old).map(|i| i.location.clone());
                    let on_disk = |v: &&Volume| v.name == new_name && Some(&v.member) == here.as_ref();
                    if world.volumes.iter().filter(on_disk).any(|v| v.kind != VolumeKind::Custom) {
                        return Err(format!("Rename instance: rename {old} {new_name}: file exists"));
                    }
                    let instances = &mut world.projects.entry(owner).or_default().instances;
                    if instances.get(&old).is_some_and(|i| i.status != "Stopped") {
                        return Err("Renaming of running instance not allowed".into());
                    }
                    let mut instance = instances.remove(&old).ok_or(MISSING)?;
                    instance.config.insert(TEMPLATE.into(), "rename".into());
                    instance.config.insert("volatile.cloud-init.instance-id".into(), id);
                    instances.insert(new_name, instance);
                    Ok(json!({}))
                }),
            )
        }
        ("POST", ["rebuild"]) => {
            if instance.status != "Stopped" {
                return refuse(400, "Instance must be stopped to be rebuilt");
            }
            let prefix = request.body["source"]["fingerprint"].as_str().unwrap_or_default();
            let image = images::find(world, world.home(project, "images"), prefix);
            drop(inner);
            let effect = change(project, name, |i| {
                i.config.extend(image.map(|fingerprint| ("volatile.base_image".to_owned(), fingerprint)));
                Ok(())
            });
            begin(shared, on_instance("Rebuilding instance", project, name, Vec::new(), effect))
        }
        ("DELETE", []) => {
            if instance.status != "Stopped" {
                return refuse(400, "Instance is running");
            }
            let (owner, name) = (project.to_owned(), name.to_owned());
            drop(inner);
            begin(
                shared,
                on_instance(
                    "Deleting instance",
                    project,
                    &name.clone(),
                    vec![("instance-deleted", path)],
                    move |world| {
                        world.projects.entry(owner).or_default().instances.remove(&name).ok_or(MISSING)?;
                        Ok(json!({}))
                    },
                ),
            )
        }
        _ => refuse(404, "not found"),
    }
}

fn state(shared: &Arc<Shared>, request: &ParsedRequest, project: &str, name: &str) -> Reply {
    let path = instance_path(project, name);
    let (description, action) = match request.text("action").as_str() {
        "start" => ("Starting instance", "instance-started"),
        "stop" => ("Stopping instance", "instance-shutdown"),
        "restart" => ("Restarting instance", "instance-restarted"),
        "freeze" => ("Freezing instance", "instance-paused"),
        "unfreeze" => ("Unfreezing instance", "instance-resumed"),
        other => return refuse(400, format!("Unknown action: '{other}'")),
    };
    let stateful = request.body["stateful"] == true;
    let (owner, instance_name) = (project.to_owned(), name.to_owned());
    let changed = change(project, name, move |i| {
        let (allowed, becomes): (&[&str], _) = match action {
            "instance-started" => (&["Stopped"], "Running"),
            "instance-shutdown" => (&["Running", "Frozen"], "Stopped"),
            "instance-paused" => (&["Running"], "Frozen"),
            "instance-resumed" => (&["Frozen"], "Running"),
            _ => (&["Running"], "Running"),
        };
        if !allowed.contains(&i.status) {
            return Err(match (action, i.status) {
                ("instance-started", _) => "The instance is already running".into(),
                (_, "Stopped") => "The instance is already stopped".into(),
                (_, status) => format!("The instance is {}", status.to_lowercase()),
            });
        }
        i.status = becomes;
        i.stateful = stateful;
        Ok(())
    });
    if action == "instance-started" {
        shared.lock().world.note_use(project, name);
    }
    let effect = move |world: &mut World| {
        if action == "instance-started" {
            world.address_is_free(&owner, &instance_name)?;
        }
        changed(world)?;
        match action {
            "instance-started" | "instance-restarted" => world.started(&owner, &instance_name),
            "instance-shutdown" => {
                let stopped =
                    world.projects.get_mut(&owner).and_then(|p| p.instances.get_mut(&instance_name));
                if let Some(i) = stopped {
                    i.config.insert("volatile.last_state.power".into(), "STOPPED".into());
                }
            }
            _ => {}
        }
        // An ephemeral instance is deleted when it stops.
        if let Some(p) = world.projects.get_mut(&owner) {
            p.instances.retain(|name, i| *name != instance_name || !(i.ephemeral && i.status == "Stopped"));
        }
        Ok(json!({}))
    };
    begin(shared, on_instance(description, project, name, vec![(action, path)], effect))
}

fn snapshots(
    shared: &Arc<Shared>,
    request: &ParsedRequest,
    project: &str,
    name: &str,
    rest: &[&str],
) -> Reply {
    let mut inner = shared.lock();
    let world = &mut inner.world;
    let path = |snapshot: &str| format!("{}/snapshots/{snapshot}", instance_path(project, name));
    let missing = |s: &str| {
        format!(
            "Failed to fetch snapshot {s:?} of instance {name:?} in project {project:?}: Instance_snapshot not found"
        )
    };
    match (request.method.as_str(), rest) {
        ("GET", []) => {
            let instance = &world.projects[project].instances[name];
            super::listed(
                request.recursion(),
                instance.snapshots.keys().map(|s| (path(s), world.snapshot(project, name, s))),
            )
        }
        ("POST", []) => {
            let snapshot = match request.text("name") {
                n if n.is_empty() => "snap0".to_owned(),
                n => n,
            };
            let created_at = world.now();
            let stateful = request.body["stateful"] == true;
            let expires_at = request.body["expires_at"].as_str().unwrap_or(NEVER).to_owned();
            let events = vec![("instance-snapshot-created", path(&snapshot))];
            drop(inner);
            let effect = change(project, name, move |i| {
                if i.snapshots.contains_key(&snapshot) {
                    return Err(format!(
                        "Failed creating instance snapshot record {snapshot:?}: UNIQUE constraint failed"
                    ));
                }
                let own = |(k, _): &(&String, &String)| !k.starts_with("volatile.evacuate");
                let config: Config =
                    i.config.iter().filter(own).map(|(k, v)| (k.clone(), v.clone())).collect();
                let (devices, profiles) = (i.devices.clone(), i.profiles.clone());
                i.snapshots.insert(
                    snapshot,
                    Snapshot { created_at, expires_at, stateful, config, devices, profiles },
                );
                Ok(())
            });
            begin(shared, on_instance("Snapshotting instance", project, name, events, effect))
        }
        (_, [snapshot]) if world.snapshot(project, name, snapshot).is_none() => {
            refuse(404, missing(snapshot))
        }
        ("GET", [snapshot]) => {
            tagged(world.snapshot(project, name, snapshot), writable::SNAPSHOT, &missing(snapshot))
        }
        ("PUT", [snapshot]) => {
            let now = world.snapshot(project, name, snapshot).unwrap_or_default();
            if let Err(refused) = request.check_etag(&now, writable::SNAPSHOT) {
                return refused;
            }
            let (old, expires_at) = ((*snapshot).to_owned(), request.text("expires_at"));
            drop(inner);
            let effect = change(project, name, move |i| {
                i.snapshots.get_mut(&old).ok_or("Instance_snapshot not found")?.expires_at = expires_at;
                Ok(())
            });
            begin(shared, on_instance("Updating snapshot", project, name, Vec::new(), effect))
        }
        ("POST", [snapshot]) => {
            let (old, new) = ((*snapshot).to_owned(), request.text("name"));
            let events = vec![("instance-snapshot-renamed", path(&new))];
            drop(inner);
            let effect = change(project, name, move |i| {
                let s = i.snapshots.remove(&old).ok_or("Instance_snapshot not found")?;
                i.snapshots.insert(new, s);
                Ok(())
            });
            begin(shared, on_instance("Renaming snapshot", project, name, events, effect))
        }
        ("DELETE", [snapshot]) => {
            let old = (*snapshot).to_owned();
            let events = vec![("instance-snapshot-deleted", path(&old))];
            drop(inner);
            let effect = change(project, name, move |i| {
                i.snapshots.remove(&old).ok_or("Instance_snapshot not found")?;
                Ok(())
            });
            begin(shared, on_instance("Deleting snapshot", project, name, events, effect))
        }
        _ => refuse(404, "not found"),
    }
}
