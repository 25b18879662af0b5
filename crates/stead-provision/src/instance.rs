//! Provisions an instance: places it, starts it, runs a bootstrap script once, and prepares it for Ansible.
//!
//! [`steps`] derives the steps from the instance's state ([`InstanceState`]) and the options ([`ProvisionOptions`]). A
//! second run repeats only the idempotent steps. Completed scripts are recorded inside the instance, in
//! [`MARKER_FILE`], so copies and snapshots inherit the record and a rebuilt instance starts from scratch.
//!
//! This module runs the steps that go through the engine. The ssh and Ansible steps are in the plan, but the caller
//! runs them.

use serde::Serialize;
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeSet,
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{Failure, FailureKind};
use stead_files::Lock;
use stead_fleet::{
    RequestError,
    instance::{name_of_original, power},
    lock,
    lock::{Claim, LockError},
    observe,
    observe::{FactsError, GatherOptions, snapshot::Rejections},
    plan,
    plan::{
        ObserveOptions, PlanError,
        goal::Goal,
        new_instances,
        new_instances::{LaunchOptions, NewInstanceError},
    },
    rebalance,
    rebalance::{Clock, Event, Limits, OutsideWindow, RebalanceError, Request, journal::JournalError},
    request_failed,
    shell::Shell,
};
use stead_incus::{
    Client, Error, ExecChunk, Source,
    client::{FileKind, FileStat, image_fingerprint},
    requests::{
        exec::Command,
        files::{Attributes, NewFile},
        instances::{InstanceSource, StateAction},
    },
    types::{Instance, InstancePut},
};
use stead_os::{PathContext, PathError, poll::Poller};
use stead_placement::{
    Policy,
    snapshot::{InstanceId, MemberName},
};
use tokio::sync::watch;

/// Stead's directory inside an instance.
const STATE_DIR: &str = "/var/lib/stead";
/// Marks an instance as provisioned. It lists the SHA-256 digest of each completed script, one per line.
pub const MARKER_FILE: &str = "/var/lib/stead/provisioned";
/// Path of the bootstrap script while it runs.
const SCRIPT: &str = "/var/lib/stead/bootstrap";
/// Directory of the SSH host keys.
const HOST_KEYS: &str = "/etc/ssh";
/// The directory and path of root's authorized keys.
const AUTHORIZED_KEYS: (&str, &str) = ("/root/.ssh", "/root/.ssh/authorized_keys");
/// Size limit for files read from an instance.
const MAX_BYTES: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time to wait for an IP address before running the script anyway, since the script may be what configures the
/// network.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long after its creation an instance may be moved. An older one may be in use, although Stead never provisioned it.
const NEW_FOR: jiff::SignedDuration = jiff::SignedDuration::from_hours(1);
/// Timeout for a no-op command in the instance.
const EXEC_TIMEOUT: Duration = Duration::from_secs(10);

/// A bootstrap script. Its contents may include secrets and are left out of `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Script {
    contents: Vec<u8>,
    digest: String,
}

impl Script {
    /// Creates a script. Without a `#!` line it runs under `/bin/sh`.
    pub fn new(contents: Vec<u8>) -> Self {
        let digest = stead_os::hex(&Sha256::digest(&contents));
        Self { contents, digest }
    }
}

impl fmt::Debug for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Script").field("digest", &self.digest).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProvisionOptions {
    /// The image to create the instance from if it does not exist.
    pub image: Option<String>,
    /// Never move the instance. By default, a new instance that has not been provisioned yet may be moved.
    pub no_move: bool,
    pub script: Option<Script>,
    /// Run the script even if it has already succeeded.
    pub rerun: bool,
    /// A public key to authorize for root.
    pub key: Option<String>,
    /// Wait until the SSH server accepts connections.
    pub ssh: bool,
    /// An Ansible playbook to run.
    pub playbook: Option<PathBuf>,
    /// Ansible runs in check mode, so nothing may change.
    pub check: bool,
}

/// The current state of an existing instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceState {
    pub member: MemberName,
    pub running: bool,
    /// Whether the instance was created so recently that nothing can depend on it yet.
    pub is_new: bool,
    /// Digests of the completed scripts, or `None` if the instance has never been provisioned.
    pub completed_scripts: Option<BTreeSet<String>>,
    /// The configuration keys, devices and profiles that differ from the launch options. Empty without an image.
    pub outdated: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "step", rename_all = "kebab-case")]
pub enum Step {
    Create {
        image: String,
        /// `None` on a server that is not clustered.
        #[serde(skip_serializing_if = "Option::is_none")]
        member: Option<MemberName>,
    },
    /// Move the instance. This is done only before it is first provisioned, when nothing depends on its location yet.
    Move {
        from: MemberName,
        to: MemberName,
    },
    /// Apply the launch options to the existing instance.
    Configure {
        /// The names of what changes. The values may be secrets.
        settings: Vec<String>,
    },
    Start,
    /// Run the bootstrap script.
    Bootstrap {
        /// The script's digest in hexadecimal.
        sha256: String,
    },
    /// Add the public key to root's authorized keys.
    Authorise,
    AwaitSsh,
    Ansible {
        playbook: PathBuf,
    },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { image, member: Some(member) } => write!(f, "create it from {image} on {member}"),
            Self::Create { image, member: None } => write!(f, "create it from {image}"),
            Self::Move { from, to } => write!(f, "move it from {from} to {to}"),
            Self::Configure { settings } => write!(f, "change {}", settings.join(", ")),
            Self::Start => f.write_str("start it"),
            Self::Bootstrap { .. } => f.write_str("run the bootstrap script in it"),
            Self::Authorise => f.write_str("authorize the SSH key"),
            Self::AwaitSsh => f.write_str("wait for SSH"),
            Self::Ansible { playbook } => write!(f, "run the playbook {}", playbook.display()),
        }
    }
}

/// Returns the provisioning steps in order. `best` is the member that placement chose for the instance.
pub fn steps(
    found: Option<&InstanceState>,
    best: Option<&MemberName>,
    options: &ProvisionOptions,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let outdated = found.map(|found| found.outdated.clone()).filter(|outdated| !outdated.is_empty());
    steps.extend(outdated.map(|settings| Step::Configure { settings }));
    match (found, &options.image, best) {
        (None, image, member) => {
            let image = image.clone().unwrap_or_default();
            steps.push(Step::Create { image, member: member.cloned() });
        }
        (Some(found), _, Some(to)) if *to != found.member => {
            steps.push(Step::Move { from: found.member.clone(), to: to.clone() });
        }
        _ => {}
    }
    if !found.is_some_and(|found| found.running) {
        steps.push(Step::Start);
    }
    if let Some(script) = &options.script {
        let has_run = found
            .and_then(|found| found.completed_scripts.as_ref())
            .is_some_and(|scripts| scripts.contains(&script.digest));
        if options.rerun || !has_run {
            steps.push(Step::Bootstrap { sha256: script.digest.clone() });
        }
    }
    steps.extend(options.key.is_some().then_some(Step::Authorise));
    steps.extend(options.ssh.then_some(Step::AwaitSsh));
    steps.extend(options.playbook.clone().map(|playbook| Step::Ansible { playbook }));
    steps
}

/// Returns the names of the configuration keys, devices and profiles that differ.
fn differences(is: &InstancePut, should: &InstancePut) -> Vec<String> {
    let keys = BTreeSet::from_iter(is.config.keys().chain(should.config.keys()));
    let keys = keys.into_iter().filter(|key| is.config.get(*key) != should.config.get(*key)).cloned();
    let devices = should.devices.iter().filter(|(name, device)| is.devices.get(*name) != Some(device));
    let profiles = (is.profiles != should.profiles).then(|| "its profiles".to_owned());
    keys.chain(devices.map(|(name, _)| format!("device {name}"))).chain(profiles).collect()
}

#[derive(Debug, thiserror::Error)]
pub enum ProvisionError {
    #[error("cannot check {0}, because it does not exist or is not running")]
    NothingToCheck(InstanceId),
    #[error("instance {0} not found")]
    NoInstance(InstanceId),
    #[error("image {0} not found in the cluster")]
    NoImage(String),
    #[error("the cluster's image {name} differs from the local image of that name")]
    TwoImages {
        name: String,
        /// The fingerprint of the cluster's image.
        in_cluster: String,
    },
    #[error("cannot place {instance}: {reason}")]
    NoMember { instance: InstanceId, reason: String },
    /// The instance is running but does not execute commands.
    #[error("{instance} did not accept commands within {} s of starting", timeout.as_secs())]
    NotResponding { instance: InstanceId, timeout: Duration },
    #[error("the bootstrap script exited with status {code} in {instance}")]
    Script { instance: InstanceId, code: i32 },
    /// The instance has a temporary name because a move is in progress.
    #[error("{0} is being moved")]
    MoveInProgress(InstanceId),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error(transparent)]
    NewInstance(#[from] NewInstanceError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Rebalance(#[from] RebalanceError),
    /// The placement lock file cannot be taken.
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for ProvisionError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NothingToCheck(_) | Self::NoInstance(_) | Self::NoImage(_) | Self::TwoImages { .. } => {
                FailureKind::BadInput
            }
            Self::Facts(source) => source.failure_kind(),
            Self::NewInstance(source) => source.failure_kind(),
            Self::Plan(source) => source.failure_kind(),
            Self::Rebalance(source) => source.failure_kind(),
            Self::Request(e) => e.source.failure_kind(),
            Self::Lock(source) => source.failure_kind(),
            Self::MoveInProgress(_)
            | Self::NoMember { .. }
            | Self::NotResponding { .. }
            | Self::Script { .. }
            | Self::File(_) => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NothingToCheck(_) => {
                Some("run the command without --check, or list its steps with --dry-run".into())
            }
            Self::NoInstance(_) => Some("pass --create IMAGE to create it".into()),
            Self::NoImage(_) => Some(
                "list the cluster's images with `incus image list` or `lxc image list`, and local images \
                 with `stead image ls`"
                    .into(),
            ),
            Self::TwoImages { name, in_cluster } => Some(format!(
                "to use the cluster's image, pass --create {in_cluster}; to upload the local one, first run `incus \
                 image alias delete {name}` or `lxc image alias delete {name}`"
            )),
            Self::MoveInProgress(_) => {
                Some("if the move was interrupted, run `stead fleet rebalance` to finish it".into())
            }
            Self::Lock(source) => source.hint(),
            Self::Script { .. } => Some("rerun the command to retry the script".into()),
            Self::Facts(source) => source.hint(),
            Self::Plan(source) => source.hint(),
            Self::Rebalance(source) => source.hint(),
            Self::Request(e) => e.source.hint(),
            _ => None,
        }
    }
}

/// The provisioning of one instance.
#[derive(Clone, Copy)]
pub struct Task<'a> {
    /// A client for a cluster or a standalone server.
    pub client: &'a Client,
    pub instance: &'a InstanceId,
    pub options: &'a ProvisionOptions,
    /// Used only if the instance has to be created.
    pub launch: &'a LaunchOptions,
    /// The image's metadata and root filesystem archives, uploaded if the cluster has no image with that name.
    pub files: Option<&'a (PathBuf, PathBuf)>,
    pub policy: &'a Policy,
    pub shell: &'a dyn Shell,
    /// The directory that holds journals and cached member lists.
    pub journals: &'a Path,
    /// `user@host`, recorded in the cluster lock.
    pub by: &'a str,
    /// Time allowed for the instance to start.
    pub timeout: Duration,
}

impl fmt::Debug for Task<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("instance", &self.instance).finish_non_exhaustive()
    }
}

impl Task<'_> {
    /// Returns the steps that provisioning would take now, without changing anything.
    pub async fn plan(&self, emit: &dyn Fn(String)) -> Result<Vec<Step>, ProvisionError> {
        let found = self.find().await?;
        let original = name_of_original(&self.instance.name);
        if found.is_none() && self.client.instance(&self.instance.project, &original).await.is_ok() {
            return Err(ProvisionError::MoveInProgress(self.instance.clone()));
        }
        if found.is_none() && self.options.image.is_none() {
            return Err(ProvisionError::NoInstance(self.instance.clone()));
        }
        if self.options.check {
            let found = found.filter(|found| found.running);
            let found = found.ok_or_else(|| ProvisionError::NothingToCheck(self.instance.clone()))?;
            let (kept, omitted): (Vec<_>, Vec<_>) = steps(Some(&found), None, self.options)
                .into_iter()
                .partition(|step| matches!(step, Step::AwaitSsh | Step::Ansible { .. }));
            omitted.iter().for_each(|step| emit(format!("without --check, Stead would first {step}")));
            return Ok(kept);
        }
        let best = self.best_member(found.as_ref(), emit).await?;
        Ok(steps(found.as_ref(), best.as_ref(), self.options))
    }

    async fn find(&self) -> Result<Option<InstanceState>, ProvisionError> {
        let instance = match self.client.instance(&self.instance.project, &self.instance.name).await {
            Ok(instance) => instance.value,
            Err(e) if e.is_not_found() => return Ok(None),
            Err(e) => return Err(request_failed("get the instance")(e).into()),
        };
        let running = power::is_running(&instance);
        let memory = if is_virtual_machine(&instance) && !running {
            // A stopped VM's files cannot be read, so assume that a VM that has ever run was provisioned.
            (!instance.last_used_at.starts_with("1970")).then(BTreeSet::new)
        } else {
            if is_virtual_machine(&instance) {
                self.wait_for_exec().await?;
            }
            read_marker(self.client, self.instance).await?
        };
        let outdated = match self.options.image {
            Some(_) => differences(&instance.writable(), &self.reconfigured(&instance).await?),
            None => Vec::new(),
        };
        let age = instance.created_at.parse().map(|created| jiff::Timestamp::now().duration_since(created));
        let is_new = age.is_ok_and(|age| age < NEW_FOR);
        let member = MemberName(instance.location);
        Ok(Some(InstanceState { member, running, is_new, completed_scripts: memory, outdated }))
    }

    async fn reconfigured(&self, instance: &Instance) -> Result<InstancePut, ProvisionError> {
        Ok(new_instances::reconfigured(self.client, instance, self.launch).await?)
    }

    async fn reconfigure(&self) -> Result<(), ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let failed = request_failed("change the instance's settings");
        let current = self.client.instance(project, name).await.map_err(&failed)?;
        let new = self.reconfigured(&current.value).await?;
        Ok(self.client.update_instance(project, name, &new, current.etag).await.map_err(&failed)?)
    }

    /// Returns the member that placement chooses, or `None` if the instance should not be placed.
    async fn best_member(
        &self,
        found: Option<&InstanceState>,
        emit: &dyn Fn(String),
    ) -> Result<Option<MemberName>, ProvisionError> {
        let server =
            self.client.server_info().await.map_err(request_failed("get the server's information"))?;
        let is_settled = found
            .is_some_and(|found| self.options.no_move || !found.is_new || found.completed_scripts.is_some());
        if !server.environment.server_clustered || is_settled {
            return Ok(None);
        }
        let gather = GatherOptions { cache_dir: Some(self.journals), on_wait: emit };
        if found.is_some() {
            let observe = ObserveOptions { gather, shell: self.shell, rejections: &Rejections::new() };
            let goal = Goal::Place(self.instance.clone());
            let planned = plan::for_cluster(self.client, self.policy, &goal, observe).await?;
            return Ok(planned.plan.moves.into_iter().next().map(|m| m.to));
        }
        let facts = observe::gather(self.client, gather).await?;
        let names = [self.instance.name.clone()];
        let placement = new_instances::place(
            self.client,
            facts,
            self.policy,
            &names,
            self.launch,
            self.journals,
            self.shell,
        )
        .await?;
        match (placement.placed.into_iter().next(), placement.refused.into_iter().next()) {
            (Some(placed), _) => Ok(Some(placed.member)),
            (None, refused) => Err(ProvisionError::NoMember {
                instance: self.instance.clone(),
                reason: refused.map(|r| r.why).unwrap_or_default(),
            }),
        }
    }

    /// Creates or moves the instance and starts it. Returns all provisioning steps. The caller runs the steps that
    /// follow the start.
    ///
    /// Concurrent runs on this host place their instances one at a time, so that each run takes the instances of the
    /// other runs into account. An instance that cannot be moved stays where it is.
    pub async fn place(
        &self,
        clock: Clock<'_>,
        stop: watch::Receiver<bool>,
        emit: &dyn Fn(Event),
    ) -> Result<Vec<Step>, ProvisionError> {
        let placement_lock = self.lock_placement().await?;
        let mut steps = self.plan(&|message| emit(Event::Waiting(message))).await?;
        let reconfigures = matches!(steps.first(), Some(Step::Configure { .. }));
        if reconfigures {
            emit(Event::Waiting(format!("{}: {}", self.instance, steps[0])));
            self.reconfigure().await?;
        }
        match steps.get(usize::from(reconfigures)) {
            Some(Step::Create { image, member }) => self.create(image, member.as_ref()).await?,
            Some(Step::Move { .. }) => match self.lock(clock).await {
                Ok(lock) => {
                    let moved = self.relocate(clock, stop, emit).await;
                    let released = lock.release(self.client).await;
                    moved.and(released.map_err(Into::into))?;
                }
                Err(taken @ (LockError::Held(_) | LockError::HeldLocally(_))) => {
                    emit(Event::Waiting(format!("{} stays on its member: {taken}", self.instance)));
                    steps.remove(usize::from(reconfigures));
                }
                Err(e) => return Err(e.into()),
            },
            _ => {}
        }
        drop(placement_lock);
        if steps.contains(&Step::Start) {
            let InstanceId { project, name } = self.instance;
            let start = self.client.set_instance_state(project, name, StateAction::Start, self.timeout);
            start.await.map_err(request_failed("start the instance"))?;
        }
        Ok(steps)
    }

    async fn lock(&self, clock: Clock<'_>) -> Result<lock::Lock, LockError> {
        let (directory, now) = (self.journals, clock().timestamp());
        lock::Lock::acquire(
            self.client,
            Claim { directory, by: self.by, operation: "provision", now, take_over: false },
        )
        .await
    }

    async fn lock_placement(&self) -> Result<Lock, ProvisionError> {
        let server =
            self.client.server_info().await.map_err(request_failed("get the server's information"))?;
        let path = self.journals.join(format!("{}.placing", server.environment.certificate_fingerprint));
        let lock = path.clone();
        let take =
            move || stead_files::private_dir(lock.parent().unwrap_or(&lock)).and_then(|()| Lock::wait(&lock));
        let taken = tokio::task::spawn_blocking(take).await.map_err(std::io::Error::other).flatten();
        Ok(taken.at("lock", &path)?)
    }

    async fn create(&self, image: &str, member: Option<&MemberName>) -> Result<(), ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let source = self.source(image).await?;
        let new = new_instances::new_instance(self.client, name, source, self.launch).await?;
        let member = member.map(|member| member.0.as_str());
        self.client
            .create_instance(project, member, &new)
            .await
            .map_err(request_failed("create the instance"))?;
        Ok(())
    }

    /// Resolves the image by alias or fingerprint. If the cluster does not have it, uploads the files under that alias.
    async fn source(&self, image: &str) -> Result<InstanceSource, ProvisionError> {
        let project = &self.instance.project;
        match self.client.image_alias(project, image).await {
            Ok(alias) => {
                self.check_same_image(image, alias.value.target).await?;
                return Ok(InstanceSource::Alias(image.to_owned()));
            }
            Err(e) if e.is_not_found() => {}
            Err(e) => return Err(request_failed("get the image")(e).into()),
        }
        if self.client.image(project, image).await.is_ok() {
            return Ok(InstanceSource::Fingerprint(image.to_owned()));
        }
        let (metadata, root) = self.files.ok_or_else(|| ProvisionError::NoImage(image.to_owned()))?;
        let failed = request_failed("copy the image to the cluster");
        let fingerprint = self.client.upload_image(project, metadata, Some(root)).await.map_err(&failed)?;
        self.client.set_image_alias(project, image, &fingerprint).await.map_err(&failed)?;
        Ok(InstanceSource::Alias(image.to_owned()))
    }

    /// Fails if this host has another image than the cluster under the name `image`.
    async fn check_same_image(&self, image: &str, in_cluster: String) -> Result<(), ProvisionError> {
        let Some((metadata, root)) = self.files else { return Ok(()) };
        let local = image_fingerprint([metadata.as_path(), root.as_path()].into_iter()).await;
        match local.map_err(request_failed("read the local image"))? == in_cluster {
            true => Ok(()),
            false => Err(ProvisionError::TwoImages { name: image.to_owned(), in_cluster }),
        }
    }

    /// Moves the instance with a single-instance rebalance.
    async fn relocate(
        &self,
        clock: Clock<'_>,
        stop: watch::Receiver<bool>,
        emit: &dyn Fn(Event),
    ) -> Result<(), ProvisionError> {
        let request = Request {
            client: self.client,
            policy: self.policy,
            goal: &Goal::Place(self.instance.clone()),
            windows: &[],
            outside_window: OutsideWindow::Exit,
            limits: &Limits::default(),
            journals: self.journals,
            shell: self.shell,
        };
        match rebalance::rebalance(request, clock, stop, emit).await {
            // If a rebalance is already running, it will place this instance too.
            Ok(_) | Err(RebalanceError::Journal(JournalError::Busy(_))) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    /// Waits until the instance executes commands.
    async fn wait_for_exec(&self) -> Result<(), ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let poller = Poller::new(self.timeout, POLL_INTERVAL);
        let nothing = Command::new(["true"]);
        while !self
            .client
            .exec_to_end(project, name, &nothing, b"", 1 << 10, EXEC_TIMEOUT)
            .await
            .is_ok_and(|d| d.code == 0)
        {
            if !poller.wait().await {
                return Err(ProvisionError::NotResponding {
                    instance: self.instance.clone(),
                    timeout: self.timeout,
                });
            }
        }
        Ok(())
    }

    /// Waits until the instance executes commands and its network is up, and marks it as provisioned unless this is a check.
    pub async fn wait_until_ready(&self) -> Result<(), ProvisionError> {
        self.wait_for_exec().await?;
        if !self.options.check && read_marker(self.client, self.instance).await?.is_none() {
            write_marker(self.client, self.instance, &BTreeSet::new()).await?;
        }
        let poller = Poller::new(NETWORK_TIMEOUT.min(self.timeout), POLL_INTERVAL);
        loop {
            let instance = self.fetch().await?;
            let is_nic = |d: &stead_incus::types::Config| d.get("type").is_some_and(|kind| kind == "nic");
            let has_nic = instance.expanded_devices.values().any(is_nic);
            if !has_nic || !instance.global_addresses().is_empty() || !poller.wait().await {
                return Ok(());
            }
        }
    }

    /// Fetches the instance with its state.
    pub async fn fetch(&self) -> Result<Instance, ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let instance = self.client.instance_full(project, name).await;
        Ok(instance.map_err(request_failed("get the instance's state"))?)
    }

    /// Runs the script in the instance and passes its output to `print`. The script is recorded as completed only if it
    /// succeeds.
    pub async fn bootstrap(
        &self,
        script: &Script,
        print: impl FnMut(ExecChunk),
    ) -> Result<(), ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let failed = request_failed("run the bootstrap script");
        write(self.client, self.instance, SCRIPT, &script.contents, 0o700).await.map_err(&failed)?;
        let argv: &[&str] = if script.contents.starts_with(b"#!") { &[SCRIPT] } else { &["/bin/sh", SCRIPT] };
        let running =
            self.client.exec(project, name, &Command::new(argv.iter().copied())).await.map_err(&failed)?;
        let code = running.run(tokio::io::empty(), print).await.map_err(&failed)?;
        // The script may have deleted itself.
        let _ = self.client.delete_file(project, name, SCRIPT).await;
        if code != 0 {
            return Err(ProvisionError::Script { instance: self.instance.clone(), code });
        }
        let mut scripts = read_marker(self.client, self.instance).await?.unwrap_or_default();
        scripts.insert(script.digest.clone());
        write_marker(self.client, self.instance, &scripts).await
    }

    /// Adds a public key to root's authorized keys unless it is already there.
    pub async fn authorize(&self, key: &str) -> Result<(), ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let failed = request_failed("authorize the SSH key");
        let (directory, file) = AUTHORIZED_KEYS;
        let Some(known) = read(self.client, self.instance, file).await.map_err(&failed)? else {
            let private = Attributes { mode: Some(0o700), ..Attributes::default() };
            let made = self.client.write_file(project, name, directory, &NewFile::Directory, private).await;
            made.map_err(&failed)?;
            let line = format!("{key}\n");
            return Ok(write(self.client, self.instance, file, line.as_bytes(), 0o600)
                .await
                .map_err(&failed)?);
        };
        let Some(line) = missing_line(&known, key) else { return Ok(()) };
        let line = NewFile::Append(Source::Bytes(line.into()));
        Ok(self
            .client
            .write_file(project, name, file, &line, Attributes::default())
            .await
            .map_err(&failed)?)
    }

    /// Reads the instance's public SSH host keys, in the form `ssh-ed25519 AAAA…`. The list is empty until the SSH
    /// server has generated them.
    pub async fn host_keys(&self) -> Result<Vec<String>, ProvisionError> {
        let InstanceId { project, name } = self.instance;
        let failed = request_failed("read the instance's SSH host keys");
        let files = match self.client.read_file(project, name, HOST_KEYS, MAX_BYTES).await {
            Ok(FileStat { kind: FileKind::Directory(files), .. }) => files,
            Ok(_) => return Ok(Vec::new()),
            Err(e) if e.is_not_found() => return Ok(Vec::new()),
            Err(e) => return Err(failed(e).into()),
        };
        let mut keys = Vec::new();
        for file in files.iter().filter(|f| f.starts_with("ssh_host_") && f.ends_with(".pub")) {
            let text =
                read(self.client, self.instance, &format!("{HOST_KEYS}/{file}")).await.map_err(&failed)?;
            keys.extend(text.as_deref().and_then(key_of));
        }
        Ok(keys)
    }
}

fn is_virtual_machine(instance: &Instance) -> bool {
    instance.kind == "virtual-machine"
}

/// Returns the type and key from a public key line, without the comment.
fn key_of(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    Some(format!("{} {}", words.next()?, words.next()?))
}

/// Returns the text to append to an `authorized_keys` file, or `None` if the file already contains the key.
fn missing_line(known: &str, key: &str) -> Option<String> {
    // A line may begin with options.
    let blob = key.split_whitespace().nth(1)?;
    if known.lines().any(|line| !line.starts_with('#') && line.split_whitespace().any(|word| word == blob)) {
        return None;
    }
    let end = if known.is_empty() || known.ends_with('\n') { "" } else { "\n" };
    Some(format!("{end}{key}\n"))
}

async fn read(client: &Client, id: &InstanceId, path: &str) -> Result<Option<String>, Error> {
    match client.read_file(&id.project, &id.name, path, MAX_BYTES).await {
        Ok(FileStat { kind: FileKind::File(bytes), .. }) => {
            Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
        }
        Ok(_) => Ok(Some(String::new())),
        Err(e) if e.is_not_found() => Ok(None),
        Err(e) => Err(e),
    }
}

async fn write(
    client: &Client,
    id: &InstanceId,
    path: &str,
    contents: &[u8],
    mode: u32,
) -> Result<(), Error> {
    if path.starts_with(STATE_DIR) {
        let private = Attributes { mode: Some(0o700), ..Attributes::default() };
        client.write_file(&id.project, &id.name, STATE_DIR, &NewFile::Directory, private).await?;
    }
    let file = NewFile::File(Source::Bytes(contents.to_vec().into()));
    let attributes = Attributes { mode: Some(mode), ..Attributes::default() };
    client.write_file(&id.project, &id.name, path, &file, attributes).await
}

async fn read_marker(client: &Client, id: &InstanceId) -> Result<Option<BTreeSet<String>>, ProvisionError> {
    let text = read(client, id, MARKER_FILE)
        .await
        .map_err(request_failed("read the instance's provisioning marker"))?;
    Ok(text.map(|text| text.lines().map(str::to_owned).collect()))
}

async fn write_marker(
    client: &Client,
    id: &InstanceId,
    scripts: &BTreeSet<String>,
) -> Result<(), ProvisionError> {
    let text: String = scripts.iter().map(|digest| format!("{digest}\n")).collect();
    let written = write(client, id, MARKER_FILE, text.as_bytes(), 0o600).await;
    Ok(written.map_err(request_failed("write the instance's provisioning marker"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(found: Option<&InstanceState>, best: Option<&str>, options: &ProvisionOptions) -> Vec<String> {
        let best = best.map(MemberName::from);
        steps(found, best.as_ref(), options).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn completed_steps_are_skipped() {
        let script = Script::new(b"apt-get update\n".to_vec());
        let options = ProvisionOptions {
            image: Some("debian-12".into()),
            script: Some(script.clone()),
            key: Some("ssh-ed25519 AAAA me".into()),
            ssh: true,
            playbook: Some("site.yml".into()),
            ..ProvisionOptions::default()
        };
        let always = ["authorize the SSH key", "wait for SSH", "run the playbook site.yml"];
        assert_eq!(
            lines(None, Some("node2"), &options),
            [
                &["create it from debian-12 on node2", "start it", "run the bootstrap script in it"][..],
                &always
            ]
            .concat()
        );
        let new = InstanceState {
            member: "node1".into(),
            running: true,
            is_new: true,
            completed_scripts: None,
            outdated: Vec::new(),
        };
        assert_eq!(
            lines(Some(&new), Some("node2"), &options),
            [&["move it from node1 to node2", "run the bootstrap script in it"][..], &always].concat()
        );
        let done = InstanceState { completed_scripts: Some([script.digest].into()), ..new.clone() };
        assert_eq!(lines(Some(&done), None, &options), always);
        let again = ProvisionOptions { rerun: true, ..options.clone() };
        assert_eq!(lines(Some(&done), None, &again)[0], "run the bootstrap script in it");
        // A script with different contents runs again.
        let changed =
            ProvisionOptions { script: Some(Script::new(b"apt-get upgrade\n".to_vec())), ..options };
        assert_eq!(lines(Some(&done), None, &changed)[0], "run the bootstrap script in it");
        assert_eq!(
            lines(Some(&InstanceState { running: false, ..new }), None, &ProvisionOptions::default()),
            ["start it"]
        );
    }

    #[test]
    fn key_is_authorized_only_once() {
        let key = "ssh-ed25519 AAAA me@here";
        assert_eq!(missing_line("", key).unwrap(), "ssh-ed25519 AAAA me@here\n");
        assert_eq!(missing_line("ssh-rsa BBBB", key).unwrap(), "\nssh-ed25519 AAAA me@here\n");
        assert_eq!(missing_line("restrict ssh-ed25519 AAAA other name\n", key), None);
        assert!(missing_line("# ssh-ed25519 AAAA\n", key).is_some());
        assert_eq!(key_of("ssh-rsa BBBB root@c1\n").unwrap(), "ssh-rsa BBBB");
        assert_eq!(key_of(""), None);
    }
}
