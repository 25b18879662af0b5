//! Rebuilds instances from their channel's current image, one at a time.
//!
//! Only instances that set `user.stead.rebuild` are rebuilt. A copy of each instance is kept until the instance is
//! running again. Progress is stored in the instance's configuration ([`RebuildRecord`]), so an interrupted rebuild can
//! be resumed from any host.

mod copy;

use super::{
    ChannelError, ChannelName, Channels, encode, may_be_rebuilt, read_setting, request_failed, short,
};
use crate::deletion::{self, Evidence};
use crate::instance::{id_of, operations::is_busy, own, power};
use copy::name_of_probe;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use stead_core::{
    format::{Format, Stored},
    instance::CHANNEL,
};
use stead_incus::{
    Client, Error, Feature,
    requests::instances::{InstanceSource, StateAction},
    types::{Image, Instance},
};
use stead_instance::service::{self, Outages};
use stead_os::{chain, poll::Poller};
use stead_placement::snapshot::InstanceId;
use tokio::sync::watch;

/// The instance configuration key that holds the [`RebuildRecord`].
const RECORD_KEY: &str = "user.stead.rebuilding";
/// Additional time to wait for a shutdown after its timeout has expired.
const STOP_GRACE: Duration = Duration::from_secs(20);
/// The configuration key that marks a helper instance. Its value is the name of the instance that is being rebuilt.
pub(super) const COPY_OF: &str = "user.stead.copy-of";
const MAX_NAME_LEN: usize = 63;
/// Time to wait for operations started by an interrupted run. They may be copying a large root disk.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time allowed for an instance to start. If the instance had an IP address before the rebuild, it must also get an
/// address within this time.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// After an instance's init process exits, the engine may fail to report the instance's state for this long.
const EXIT_GRACE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The progress of one instance's rebuild.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RebuildRecord {
    /// Fingerprint of the image before the rebuild.
    from: String,
    channel: String,
    /// Whether the instance was running before the rebuild.
    #[serde(rename = "ran")]
    was_running: bool,
    had_address: bool,
    /// Whether the copy is complete and the root disk may be damaged. While this is set, the copy is never replaced.
    copied: bool,
}

impl Stored for RebuildRecord {
    const FORMAT: Format = Format::implicit("rebuild record");
}

impl RebuildRecord {
    fn read(instance: &Instance) -> Result<Option<Self>, ChannelError> {
        read_setting(&instance.config, RECORD_KEY, &instance.name)
    }
}

/// The instances to rebuild and the image to rebuild them from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub channel: ChannelName,
    /// Fingerprint of the channel's current image.
    pub image: String,
    /// The instances, in rebuild order.
    pub instances: Vec<InstanceId>,
    /// Outdated instances that will not be rebuilt, each with the reason.
    #[serde(rename = "staying")]
    pub skipped: Vec<(InstanceId, String)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Time allowed for an instance to shut down.
    pub stop_timeout: Duration,
    /// Time for which a rebuilt instance must keep running to count as healthy.
    pub settle: Duration,
}

/// Progress of a rebuild.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Started(InstanceId),
    /// The instance is being restored from its copy after a failed or interrupted rebuild.
    Restoring(InstanceId),
    /// The instance has the new image and is back in its original power state.
    Done(InstanceId),
}

/// Returns the reason why the root disk of `instance` must not be replaced, if there is one.
fn data_blocker(instance: &Instance) -> Option<String> {
    let snapshots = instance.snapshots.as_ref().map_or(0, Vec::len);
    if instance.is_opennebula_vm() {
        Some("it is an OpenNebula VM, and its root disk belongs to OpenNebula".to_owned())
    } else if !may_be_rebuilt(instance) {
        Some("its root disk may hold data; set user.stead.rebuild=true if the disk is disposable".to_owned())
    } else if instance.ephemeral {
        Some("it is ephemeral, so stopping it would delete it".to_owned())
    } else if stead_core::instance::protects(instance.setting("security.protection.delete")) {
        Some("it has security.protection.delete set".to_owned())
    } else if snapshots > 0 {
        Some(format!(
            "it has {snapshots} snapshots, and the engine cannot rebuild an instance with snapshots"
        ))
    } else {
        lost_by_deletion(instance)
    }
}

/// Returns the reason why `instance` cannot be rebuilt from `image`, if there is one.
fn rebuild_blocker(instance: &Instance, image: &Image) -> Option<String> {
    let differs = |actual: &str, images: &str| !images.is_empty() && actual != images;
    if let Some(reason) = data_blocker(instance) {
        Some(reason)
    } else if differs(&instance.kind, &image.kind) {
        Some(format!("it is a {}, but the image is for a {}", instance.kind, image.kind))
    } else if differs(&instance.architecture, &image.architecture) {
        Some(format!(
            "its architecture is {}, but the image is for {}",
            instance.architecture, image.architecture
        ))
    } else {
        None
    }
}

/// Describes any data that the instance's copy would not preserve. A rollback would lose this data, because it deletes
/// the instance.
fn lost_by_deletion(instance: &Instance) -> Option<String> {
    let is_dependent = |(_, device): &(_, &stead_incus::types::Config)| {
        device
            .get("dependent")
            .is_some_and(|value| !["", "false", "0", "no", "off"].contains(&value.as_str()))
    };
    let snapshots = instance.snapshots.iter().flatten().map(|snapshot| format!("snapshot {}", snapshot.name));
    let backups = instance.backups.iter().flatten().map(|backup| format!("backup {}", backup.name));
    let volumes = instance
        .expanded_devices
        .iter()
        .filter(is_dependent)
        .map(|(name, _)| format!("dependent disk {name}"));
    let all: Vec<String> = snapshots.chain(backups).chain(volumes).collect();
    (!all.is_empty()).then(|| format!("rolling back a failed rebuild would delete its {}", all.join(", ")))
}

fn name_of_copy(name: &str) -> String {
    helper_name(name, "-before")
}

fn helper_name(name: &str, suffix: &str) -> String {
    let start: String = name.chars().take(MAX_NAME_LEN - suffix.len()).collect();
    format!("{}{suffix}", start.trim_end_matches('-'))
}

impl Channels<'_> {
    /// Plans a rebuild of the named instances. If `names` is empty, plans a rebuild of all outdated instances that
    /// follow the channel.
    ///
    /// # Errors
    /// Fails if the channel does not exist or a named instance cannot be rebuilt.
    pub async fn plan_rebuild(&self, channel: &ChannelName, names: &[String]) -> Result<Plan, ChannelError> {
        let image = self.find(&self.target(channel).await?).await?;
        let followers = self.status().await?.followers;
        let mut plan = Plan {
            channel: channel.clone(),
            image: image.fingerprint.clone(),
            instances: Vec::new(),
            skipped: Vec::new(),
        };
        let all = self.instances().await?;
        let images =
            self.client.images(self.image_project).await.map_err(request_failed("list the images"))?;
        let exists = |name: &String| all.iter().any(|i| i.name == *name);
        // An interrupted restore may have deleted the instance without recreating it yet.
        for copy in &all {
            let Some((name, record)) = copy::restore_in_progress(copy)?.filter(|(name, _)| !exists(name))
            else {
                continue;
            };
            let in_channel = record.channel == channel.to_string();
            if names.contains(name) || names.is_empty() && in_channel {
                plan.instances.push(InstanceId { project: self.project.to_owned(), name: name.clone() });
            }
        }
        let missing =
            names.iter().find(|name| !exists(name) && !plan.instances.iter().any(|id| id.name == **name));
        if let Some(name) = missing {
            let instance = InstanceId { project: self.project.to_owned(), name: name.clone() };
            return Err(ChannelError::NotRebuildable {
                instance,
                reason: "the instance does not exist".to_owned(),
            });
        }
        let own = own::find(self.client, &all).await;
        for i in &all {
            let (id, is_named) = (id_of(i), names.contains(&i.name));
            let record = RebuildRecord::read(i)?;
            let in_progress = record.is_some();
            let in_channel = record.is_some_and(|record| record.channel == channel.to_string());
            let base = i.config.get("volatile.base_image");
            let is_current = base == Some(&image.fingerprint);
            let follower = followers.iter().find(|f| f.instance == id && f.candidates.contains(channel));
            if !(is_named || names.is_empty() && (follower.is_some() || in_channel))
                || is_current && !in_progress
            {
                continue;
            }
            // Never overwrite a copy left by a failed rebuild: it may hold the only remaining data.
            let is_taken = |other: &&Instance| {
                let is_helper = other.config.get(COPY_OF) == Some(&i.name);
                other.name == name_of_copy(&i.name) && !(in_progress && is_helper)
                    || other.name == name_of_probe(&i.name) && !is_helper
            };
            let reason =
                rebuild_blocker(i, &image).or_else(|| own.contains(&id).then(|| own::REASON.to_owned()));
            let reason = reason.or_else(|| {
                let other = &all.iter().find(is_taken)?.name;
                Some(format!(
                    "the rebuild needs the name {other}, which another instance uses; rename that instance"
                ))
            });
            let reason = reason.or_else(|| {
                let other = follower?.candidates.iter().find(|other| *other != channel)?;
                (!is_named && !in_channel).then(|| {
                    format!(
                        "it may follow {other}, which has had the same image; set {CHANNEL} on it, or name it"
                    )
                })
            });
            let can_roll_back = images.iter().any(|image| Some(&image.fingerprint) == base);
            let reason = reason.or_else(|| {
                (power::is_running(i) && !in_progress && !can_roll_back).then(|| {
                    "its original image was deleted, so a failed rebuild could not be rolled back; stop \
                     the instance to rebuild it anyway"
                        .to_owned()
                })
            });
            match reason {
                None => plan.instances.push(id),
                Some(reason) if is_named => {
                    return Err(ChannelError::NotRebuildable { instance: id, reason });
                }
                Some(reason) => plan.skipped.push((id, reason)),
            }
        }
        Ok(plan)
    }

    /// Rebuilds the planned instances in order and aborts at the first failure. Running the same plan again resumes it.
    ///
    /// `stop` is checked between instances. Returns the instances that were skipped because `stop` was set.
    pub async fn rebuild(
        &self,
        plan: &Plan,
        timing: Timing,
        outages: &Outages,
        stop: watch::Receiver<bool>,
        emit: &dyn Fn(Event),
    ) -> Result<Vec<InstanceId>, ChannelError> {
        for (n, instance) in plan.instances.iter().enumerate() {
            if *stop.borrow() {
                return Ok(plan.instances[n..].to_vec());
            }
            emit(Event::Started(instance.clone()));
            let rebuild =
                InstanceRebuild { client: self.client, id: instance, timing, outages, on_event: emit };
            rebuild.rebuild(plan).await?;
            emit(Event::Done(instance.clone()));
        }
        Ok(Vec::new())
    }
}

/// The reason why an instance is not running after a rebuild or a rollback.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("it stopped right after starting")]
    Stopped,
    #[error("it has no address after {} s", START_TIMEOUT.as_secs())]
    NoAddress,
    #[error("{0}")]
    NotServing(String),
    #[error(transparent)]
    Engine(#[from] Error),
    #[error(transparent)]
    Channel(#[from] ChannelError),
}

struct InstanceRebuild<'a> {
    client: &'a Client,
    id: &'a InstanceId,
    timing: Timing,
    outages: &'a Outages,
    on_event: &'a dyn Fn(Event),
}

impl InstanceRebuild<'_> {
    async fn rebuild(&self, Plan { channel, image, .. }: &Plan) -> Result<(), ChannelError> {
        self.wait_until_idle().await?;
        self.remove_helper(&name_of_probe(&self.id.name)).await?;
        let resumed = self.resume().await?;
        let now = self.fetch().await?;
        if resumed.is_none() {
            self.check_disposable(&now)?;
        }
        let mut record = resumed.unwrap_or_else(|| RebuildRecord {
            from: now.config.get("volatile.base_image").cloned().unwrap_or_default(),
            channel: channel.to_string(),
            was_running: power::is_running(&now),
            had_address: !now.global_addresses().is_empty(),
            copied: false,
        });
        self.save_record(Some(&record)).await?;
        if now.config.get("volatile.base_image").is_none_or(|base| base != image)
            && let Err(error) = self.replace_root(&now, image, &mut record).await
        {
            return Err(self.undo(&mut record, error).await);
        }
        if record.was_running
            && let Err(error) = self.start(&record).await
        {
            let reason = chain(&error);
            let now = match self.roll_back(&mut record).await {
                Ok(()) => format!("it is running on {} again", short(&record.from)),
                Err(e) => format!(
                    "it also fails to run on its previous image {}: {}",
                    short(&record.from),
                    chain(&e)
                ),
            };
            let now = format!("{now}; its original state is preserved in {}", name_of_copy(&self.id.name));
            return Err(ChannelError::Unhealthy { instance: self.id.clone(), reason, outcome: now });
        }
        self.finish(&mut record).await
    }

    /// Repeats the plan's check, because users may have changed the instance since.
    fn check_disposable(&self, now: &Instance) -> Result<(), ChannelError> {
        data_blocker(now)
            .map_or(Ok(()), |reason| Err(ChannelError::NotRebuildable { instance: self.id.clone(), reason }))
    }

    /// Returns the record of an interrupted rebuild. If that rebuild may have damaged the root disk, the instance is
    /// first restored from its copy. This is necessary because the API does not report whether a stopped instance's
    /// disk is complete.
    async fn resume(&self) -> Result<Option<RebuildRecord>, ChannelError> {
        let copy = self.find_helper(&name_of_copy(&self.id.name)).await?;
        let now = self.find(&self.id.name).await?;
        let record = match (&now, &copy) {
            (Some(now), _) => RebuildRecord::read(now)?,
            (None, Some(copy)) => copy::restore_in_progress(copy)?.map(|(_, record)| record),
            (None, None) => None,
        };
        let Some(mut record) = record else { return Ok(None) };
        record.copied &= copy.is_some();
        let is_intact = now.is_some_and(|now| power::is_running(&now) && !now.config.contains_key(COPY_OF));
        if record.copied && !is_intact {
            (self.on_event)(Event::Restoring(self.id.clone()));
            self.restore(&mut record).await?;
        }
        Ok(Some(record))
    }

    /// Tests the image, stops and copies the instance, and only then replaces its root disk.
    async fn replace_root(
        &self,
        now: &Instance,
        image: &str,
        record: &mut RebuildRecord,
    ) -> Result<(), ChannelError> {
        self.client.require(Feature::Rebuild).await.map_err(request_failed("rebuild the instance"))?;
        self.probe(now, image).await?;
        if power::is_running(now) {
            self.stop(now).await?;
        }
        if !record.copied {
            self.copy(now).await?;
            self.check_disposable(&self.fetch().await?)?;
            let copied = RebuildRecord { copied: true, ..record.clone() };
            self.save_record(Some(&copied)).await?;
            *record = copied;
        }
        Ok(self.rebuild_from(image).await.map_err(request_failed("rebuild the instance"))?)
    }

    /// Shuts the instance down. The guest continues to shut down after the request times out, so this function waits a
    /// little longer before it fails. That allows [`InstanceRebuild::undo`] to start the instance again.
    async fn stop(&self, now: &Instance) -> Result<(), ChannelError> {
        let InstanceId { project, name } = self.id;
        if let Some(reason) =
            self.outages.obstacle(self.client, now).await.map_err(request_failed("check its group"))?
        {
            return Err(ChannelError::NotRebuildable { instance: self.id.clone(), reason });
        }
        let set = |action| self.client.set_instance_state(project, name, action, self.timing.stop_timeout);
        if now.status == "Frozen" {
            set(StateAction::Unfreeze).await.map_err(request_failed("unfreeze the instance"))?;
        }
        let Err(error) = set(StateAction::Stop).await else { return Ok(()) };
        let poller = Poller::new(STOP_GRACE, POLL_INTERVAL);
        while power::is_running(&self.fetch().await?) && poller.wait().await {}
        Err(request_failed("stop the instance")(error).into())
    }

    /// Rolls the instance back after `error` and returns the error to report.
    async fn undo(&self, record: &mut RebuildRecord, error: ChannelError) -> ChannelError {
        let undone = async {
            // The server may still be working on a request whose connection failed.
            self.wait_until_idle().await?;
            let is_running = power::is_running(&self.fetch().await?);
            if record.copied && !is_running {
                (self.on_event)(Event::Restoring(self.id.clone()));
                self.restore(record).await?;
            }
            if record.was_running && !is_running {
                self.start(record).await?;
            }
            Ok::<_, StartError>(self.finish(record).await?)
        };
        match undone.await {
            Ok(()) => error,
            Err(e) => ChannelError::NotRestored {
                instance: self.id.clone(),
                reason: chain(&e),
                source: Box::new(error),
            },
        }
    }

    /// Deletes the copy of an intact instance. The record is updated first, so that a partly deleted copy is never
    /// restored.
    async fn finish(&self, record: &mut RebuildRecord) -> Result<(), ChannelError> {
        record.copied = false;
        self.save_record(Some(record)).await?;
        self.remove_helper(&name_of_copy(&self.id.name)).await?;
        self.save_record(None).await
    }

    /// Waits for operations that an interrupted run started on the instance or its helpers.
    async fn wait_until_idle(&self) -> Result<(), ChannelError> {
        let InstanceId { project, name } = self.id;
        let poller = Poller::new(BUSY_TIMEOUT, POLL_INTERVAL);
        let any_busy = async || {
            for name in [name.clone(), name_of_copy(name), name_of_probe(name)] {
                if is_busy(self.client, project, &name).await? {
                    return Ok(true);
                }
            }
            Ok::<_, Error>(false)
        };
        while any_busy().await.map_err(request_failed("list the server's operations"))? {
            if !poller.wait().await {
                return Err(ChannelError::Busy(self.id.clone()));
            }
        }
        Ok(())
    }

    async fn fetch(&self) -> Result<Instance, ChannelError> {
        let fetch = || self.client.instance_full(&self.id.project, &self.id.name);
        // The engines report "Invalid PID" while a container is exiting.
        let is_exiting = |e: &Error| e.code() == Some(500);
        let found = Poller::new(EXIT_GRACE, POLL_INTERVAL).retry(fetch, is_exiting).await;
        Ok(found.map_err(request_failed("get the instance"))?)
    }

    async fn kill(&self) -> Result<(), Error> {
        self.client
            .set_instance_state(&self.id.project, &self.id.name, StateAction::Kill, START_TIMEOUT)
            .await
    }

    async fn rebuild_from(&self, image: &str) -> Result<(), Error> {
        let InstanceId { project, name } = self.id;
        let source = InstanceSource::Fingerprint(image.to_owned());
        deletion::root_disk(self.client, project, name, &source, Evidence::Named).await
    }

    /// Starts the instance and waits until it is healthy.
    async fn start(&self, record: &RebuildRecord) -> Result<(), StartError> {
        let InstanceId { project, name } = self.id;
        let state = async || {
            let now = self.fetch().await?;
            Ok::<_, StartError>((power::is_running(&now), !now.global_addresses().is_empty()))
        };
        if !state().await?.0 {
            self.client.set_instance_state(project, name, StateAction::Start, START_TIMEOUT).await?;
        }
        let poller = Poller::new(START_TIMEOUT + self.timing.settle, POLL_INTERVAL);
        loop {
            let (is_running, has_address) = state().await?;
            if !is_running {
                return Err(StartError::Stopped);
            }
            let is_ready = has_address || !record.had_address;
            if is_ready && poller.elapsed() >= self.timing.settle {
                return service::wait(self.client, &self.fetch().await?, drop)
                    .await
                    .map_err(StartError::NotServing);
            }
            if (!is_ready && poller.elapsed() >= START_TIMEOUT) || !poller.wait().await {
                return Err(StartError::NoAddress);
            }
        }
    }

    /// Starts the instance from its old image, or from its copy if that fails. The copy is kept.
    async fn roll_back(&self, record: &mut RebuildRecord) -> Result<(), StartError> {
        let now = self.fetch().await?;
        if power::is_running(&now) {
            self.kill().await?;
        }
        // Rebuild from the old image only if a current copy exists. Otherwise the rebuild could destroy the only root
        // disk.
        if record.copied && self.rebuild_from(&record.from).await.is_err() {
            (self.on_event)(Event::Restoring(self.id.clone()));
            self.wait_until_idle().await?;
            self.restore(record).await?;
        }
        self.start(record).await?;
        Ok(self.save_record(None).await?)
    }

    /// Stores the rebuild record in the instance's configuration, or removes it if `None`.
    async fn save_record(&self, record: Option<&RebuildRecord>) -> Result<(), ChannelError> {
        let written = self.set_key(&self.id.name, RECORD_KEY, record.map(encode)).await;
        Ok(written.map_err(request_failed("save the rebuild record in the instance's configuration"))?)
    }

    /// Sets or removes one setting of an instance in the project.
    async fn set_key(&self, name: &str, key: &str, value: Option<String>) -> Result<(), Error> {
        let changed = |now: &Instance| {
            let mut new = now.writable();
            match &value {
                Some(value) => new.config.insert(key.to_owned(), value.clone()),
                None => new.config.remove(key),
            };
            new
        };
        self.client.change_instance(&self.id.project, name, changed).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disposable_instances_are_rebuilt() {
        let image = Image { kind: "container".into(), architecture: "x86_64".into(), ..Image::default() };
        let instance = |setting: &str| {
            let mut i =
                Instance { kind: "container".into(), architecture: "x86_64".into(), ..Instance::default() };
            i.expanded_config.insert("user.stead.rebuild".into(), setting.into());
            i
        };
        assert_eq!(rebuild_blocker(&instance("true"), &image), None);
        for setting in ["", "false", "perhaps"] {
            assert!(
                rebuild_blocker(&instance(setting), &image).unwrap().contains("may hold data"),
                "{setting}"
            );
        }
        let reason = |change: fn(&mut Instance)| {
            let mut i = instance("true");
            change(&mut i);
            rebuild_blocker(&i, &image).unwrap()
        };
        assert!(reason(|i| i.ephemeral = true).contains("delete it"));
        assert!(reason(|i| i.snapshots = Some(vec![Default::default()])).contains("1 snapshots"));
        assert!(reason(|i| i.backups = Some(vec![Default::default()])).contains("would delete its backup"));
        assert!(reason(|i| i.kind = "virtual-machine".into()).contains("the image is for a container"));
        assert!(reason(|i| i.architecture = "aarch64".into()).contains("its architecture is aarch64"));
    }

    #[test]
    fn copy_names_fit_the_length_limit() {
        assert_eq!(name_of_copy("web1"), "web1-before");
        let long = name_of_copy(&"a".repeat(63));
        assert_eq!((long.len(), long.ends_with("a-before")), (63, true));
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<RebuildRecord>("rebuild.");
    }
}
