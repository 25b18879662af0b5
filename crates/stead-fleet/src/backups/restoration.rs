//! Plans the restore of one backup. Nothing that exists is overwritten. This module does no I/O.

use super::{
    Context, Selection, Stored,
    manifest::{Manifest, Settings, Volume},
};
use crate::{instance::uuid_of, observe::Facts, plan::copies::Places};
use jiff::Timestamp;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::instance::{BACKUP_COPY, CHECK, CHECK_TIMEOUT, HOME, PAUSED, RETURNS_TO, UNIT, is_true};
use stead_incus::{
    mobility::volume_of,
    types::{Config, Instance, Network, Profile},
};
use stead_instance::unit::{copies, names::Role, schedule::backup_mark};
use stead_placement::snapshot::{Constraint, InstanceId, MemberName};

#[derive(Debug, Clone, Default)]
pub struct RestoreOptions {
    pub selection: Selection,
    pub member: Option<MemberName>,
    /// Whether to start an isolated copy, run its check, and delete it.
    pub is_trial: bool,
    pub dry_run: bool,
}

/// The plan for one backup.
#[derive(Debug, Clone, Serialize)]
pub struct Restoration {
    #[serde(flatten)]
    pub backup: Stored,
    pub taken: Timestamp,
    pub member: MemberName,
    pub bytes: u64,
    /// The project, profiles and networks that the cluster lacks.
    pub creates: Vec<String>,
    /// The shared volumes that exist, and are used as they are.
    pub keeps: Vec<String>,
    pub has_check: bool,
    /// The instance's name until it is complete.
    #[serde(skip)]
    pub(super) copy: String,
    #[serde(skip)]
    pub(super) settings: Settings,
    #[serde(skip)]
    pub(super) has_project: bool,
    #[serde(skip)]
    pub(super) profiles: Vec<Profile>,
    #[serde(skip)]
    pub(super) networks: Vec<Network>,
}

pub(super) struct Planner<'a> {
    pub context: Context<'a>,
    pub options: &'a RestoreOptions,
    pub facts: &'a Facts,
    pub manifest: &'a Manifest,
    /// The profiles that the instance's project has now.
    pub profiles: &'a [Profile],
}

impl Planner<'_> {
    /// `receiver` is the member that answers requests. The error continues a sentence about the instance.
    pub fn plan(
        &self,
        backup: Stored,
        placed: &[(Manifest, MemberName)],
        receiver: &str,
    ) -> Result<Restoration, String> {
        let (manifest, resources, is_trial) = (self.manifest, &self.facts.resources, self.options.is_trial);
        let InstanceId { project, name } = &manifest.instance;
        let instance = manifest.to_instance();
        let mut pools =
            instance.root_pool().into_iter().chain(manifest.volumes.iter().map(|volume| &*volume.pool));
        if let Some(pool) = pools.find(|pool| !resources.pools.iter().any(|known| known.name == *pool)) {
            return Err(format!("it needs a pool named {pool}, with any driver"));
        }
        let is_missing = |network: &&Network| {
            !is_trial && !resources.networks.iter().any(|known| known.name == network.name)
        };
        let networks = Vec::from_iter(manifest.networks.iter().filter(is_missing).cloned());
        if let Some(network) = networks.iter().find(|network| network.kind != "bridge") {
            return Err(format!("it needs the {} network {}", network.kind, network.name));
        }
        let has_project = resources.projects.iter().any(|known| known.name == *project);
        // A new project with its own profiles starts with an empty `default`.
        let fills_default =
            !has_project && is_true(manifest.project_config.get("features.profiles").map(String::as_str));
        let is_new = |profile: &&Profile| {
            !is_trial
                && (profile.name != "default" || fills_default)
                && !self.profiles.iter().any(|p| p.name == profile.name)
        };
        let profiles = Vec::from_iter(manifest.profiles.iter().filter(is_new).cloned());
        let mut creates = Vec::from_iter((!has_project && !is_trial).then(|| format!("project {project}")));
        creates.extend(networks.iter().map(|network| format!("network {}", network.name)));
        creates.extend(profiles.iter().map(|profile| format!("profile {}", profile.name)));
        let is_left = |volume: &&Volume| {
            let found = resources.custom_volume(project, &manifest.member, &volume.pool, &volume.name);
            !volume.is_shared && found.is_some_and(|found| found.used_by.is_empty())
        };
        if let Some(left) =
            manifest.volumes.iter().find(is_left).filter(|_| !is_trial && self.options.member.is_none())
        {
            return Err(format!(
                "its volume {} is still on {}, and may have newer data; rename or delete it, or choose another member with --to",
                left.name, manifest.member
            ));
        }
        let member = self.choose_member(&networks, placed, receiver)?;
        let exists = |v: &&Volume| resources.custom_volume(project, &member.0, &v.pool, &v.name).is_some();
        let role = if is_trial { Role::Trial } else { Role::Restore };
        let copy = role.free_name(project, name, &self.facts.instances);
        Ok(Restoration {
            backup,
            taken: manifest.taken,
            keeps: manifest
                .volumes
                .iter()
                .filter(|_| !is_trial)
                .filter(exists)
                .map(|volume| volume.name.clone())
                .collect(),
            member,
            bytes: manifest.export_bytes.iter().sum(),
            creates,
            has_check: stead_instance::service::check_of(&instance).is_some(),
            settings: if is_trial { self.isolated(&copy) } else { self.settings(&profiles) },
            copy,
            has_project,
            profiles,
            networks,
        })
    }

    fn choose_member(
        &self,
        created: &[Network],
        placed: &[(Manifest, MemberName)],
        receiver: &str,
    ) -> Result<MemberName, String> {
        let (manifest, facts, options) = (self.manifest, self.facts, self.options);
        let mut places = Places::new(facts, self.context.policy);
        placed.iter().for_each(|(earlier, member)| places.reserve(&earlier.to_instance(), member));
        // The rules for these devices are below.
        let mut instance = manifest.to_instance();
        instance.expanded_devices.retain(|_, device| {
            let is_new = created.iter().any(|network| device.get("network") == Some(&network.name));
            let is_own =
                |found| manifest.volumes.iter().any(|volume| (&*volume.pool, &*volume.name) == found);
            copies::is_root(device) || !options.is_trial && !is_new && !volume_of(device).is_some_and(is_own)
        });
        if options.is_trial {
            instance.name.insert_str(0, "a trial of ");
        }
        let mut barred = BTreeMap::<MemberName, _>::new();
        for member in facts.members.iter().map(|m| m.member.server_name.as_str()) {
            let has = |member: &str, v: &Volume| {
                facts.resources.custom_volume(&manifest.instance.project, member, &v.pool, &v.name).is_some()
            };
            let of_volume = |v: &Volume| {
                let (pool, name) = (v.pool.as_str().into(), v.name.clone());
                let is_anywhere = facts.members.iter().any(|m| has(&m.member.server_name, v));
                match (v.is_shared, has(member, v)) {
                    (false, true) => Some(Constraint::VolumeTaken { pool, name }),
                    (true, false) if is_anywhere => Some(Constraint::Volume { pool, name }),
                    _ => None,
                }
            };
            let unfit = |text: &str| Constraint::Unfit(text.to_owned());
            let reason = (options
                .member
                .as_ref()
                .is_some_and(|chosen| chosen.0 != member)
                .then(|| unfit("was not chosen")))
            .or_else(|| (!self.context.shell.reaches(member)).then(|| unfit("has no shell access")))
            .or_else(|| manifest.volumes.iter().filter(|_| !options.is_trial).find_map(of_volume));
            barred.extend(reason.map(|reason| (member.into(), reason)));
        }
        let beside = placed
            .iter()
            .find(|(earlier, _)| earlier.member == manifest.member)
            .map(|(_, member)| &*member.0);
        // A root disk arrives on the receiver. Instances that shared a member may need its bridges.
        let preferred = if options.is_trial { receiver } else { beside.unwrap_or(&manifest.member) };
        match options.member.as_ref().filter(|chosen| !barred.contains_key(*chosen)) {
            Some(chosen) => Ok(chosen.clone()),
            None => places.choose(&instance, barred, Some(preferred)),
        }
    }

    /// Returns the instance's settings, with what its profiles no longer provide.
    fn settings(&self, created: &[Profile]) -> Settings {
        let manifest = self.manifest;
        let mut settings = manifest.settings.clone();
        let applied = Vec::from_iter(
            self.profiles.iter().chain(created).filter(|p| settings.profiles.contains(&p.name)),
        );
        for (key, value) in manifest
            .expanded_config
            .iter()
            .filter(|(key, _)| !applied.iter().any(|p| p.config.contains_key(*key)))
        {
            settings.config.entry(key.clone()).or_insert_with(|| value.clone());
        }
        for (name, device) in &manifest.expanded_devices {
            let inherited = applied.iter().rev().find_map(|profile| profile.devices.get(name));
            if inherited.is_none_or(|now| copies::is_root(device) && now.get("pool") != device.get("pool")) {
                settings.devices.entry(name.clone()).or_insert_with(|| device.clone());
            }
        }
        // A renamed original still has this identity.
        let uuids = BTreeSet::from_iter(self.facts.instances.iter().filter_map(uuid_of));
        let is_taken = settings.config.get("volatile.uuid").is_some_and(|uuid| uuids.contains(uuid));
        settings.config.retain(|key, _| {
            let is_identity =
                key.starts_with("volatile.uuid") || key.starts_with("volatile.") && key.ends_with(".hwaddr");
            let is_state = key.starts_with("volatile.")
                && (key.ends_with(".host_name") || key.contains(".last_state."))
                || [BACKUP_COPY, HOME, PAUSED, RETURNS_TO, UNIT, "volatile.evacuate.origin"]
                    .contains(&key.as_str());
            !(is_state || is_identity && is_taken)
        });
        settings.config.insert(Instance::LAST_POWER.to_owned(), "STOPPED".to_owned());
        settings.config.extend([backup_mark(&manifest.instance, manifest.taken)]);
        settings
    }

    /// Returns settings with which the trial `copy` reaches only its own volumes.
    fn isolated(&self, copy: &str) -> Settings {
        let manifest = self.manifest;
        let is_kept = |key: &str| {
            let is_dropped = ["user.stead.", "volatile.", "security.protection.", "snapshots."]
                .iter()
                .any(|p| key.starts_with(p));
            !is_dropped || [CHECK, CHECK_TIMEOUT, "volatile.cloud-init.instance-id"].contains(&key)
        };
        let own = manifest.expanded_config.clone().into_iter().filter(|(key, _)| is_kept(key));
        let config = Config::from_iter(own.chain(copies::inert()).filter(|(_, value)| !value.is_empty()));
        let has_copy =
            |pool: &str, name: &str| manifest.volumes.iter().any(|v| v.pool == pool && v.name == name);
        let devices = copies::isolated(&manifest.expanded_devices, copy, has_copy);
        Settings { profiles: Vec::new(), config, devices, ..manifest.settings.clone() }
    }
}
