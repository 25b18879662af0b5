//! `stead fleet provision`.

use super::{
    PolicyFile, Target,
    audit::{self, Reason},
    directory,
    place::LaunchArgs,
    rebalance::print_events,
    session::clock,
};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    input::{MAX_LARGE_BYTES, read_text, read_text_within, warn_no_effect},
    member_shell::{self, ShellArgument},
};
use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::format::{Format, Stored};
use stead_incus::ExecChunk;
use stead_placement::snapshot::InstanceId;
use stead_provision::instance::{ProvisionOptions, Script, Step, Task};
use stead_provision::{AnsibleHost, AnsibleOptions};
use tokio::sync::watch;

/// Place an instance, bootstrap it once, and configure it with Ansible.
///
/// The instance must already exist, for example from Terraform, unless --create is given. Completed steps are skipped,
/// so a second run repeats only Ansible. Exit codes: 0 on success, 1 if a step failed and retrying may help, 2 if
/// retrying cannot help.
///
/// By default Ansible connects through the engine's API, so the instance needs Python but no SSH server. With
/// --wait-ssh, Ansible connects over SSH instead. It verifies the SSH host keys against the keys that Stead reads from
/// the instance through the engine's API. Arguments after `--` are passed to ansible-playbook. With `-- --check`, Stead changes
/// nothing either.
///
/// Example: stead fleet provision web1 --remote lab --create debian-12-managed --ansible site.yml
#[derive(Debug, Args)]
pub struct Provision {
    /// Name of the instance.
    instance: String,
    #[command(flatten)]
    target: Target,
    /// Create the instance from this image if it does not exist. The image may be on the cluster or in the local store. An existing
    /// instance gets the settings of --config, --device and --profile.
    #[arg(long, value_name = "IMAGE")]
    create: Option<String>,
    #[command(flatten)]
    described: LaunchArgs,
    /// Do not move the instance. By default, an instance that is under an hour old and was never provisioned is moved to the
    /// best member.
    #[arg(long)]
    stay: bool,
    /// Run this script in the instance, unless it has already run there.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    bootstrap: Option<PathBuf>,
    /// Run the bootstrap script even if it has already run.
    #[arg(long, requires = "bootstrap")]
    again: bool,
    /// Authorise this SSH key for root. Stead installs FILE.pub in the instance and logs in with FILE. Keys are never
    /// downloaded.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ssh_key: Option<PathBuf>,
    /// Wait until root can log in over SSH, and make Ansible connect over SSH.
    #[arg(long)]
    wait_ssh: bool,
    /// Run this Ansible playbook against the instance.
    #[arg(long, value_name = "PLAYBOOK", value_hint = ValueHint::FilePath)]
    ansible: Option<PathBuf>,
    /// Add the instance to this Ansible group, in addition to the group in its `user.stead.group` key; may be repeated.
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// Seconds to wait for the instance to start. The same timeout then applies to its SSH server.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout: u32,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    /// Print the steps without running them.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Arguments for ansible-playbook.
    #[arg(last = true, value_name = "ARGUMENT", requires = "ansible")]
    arguments: Vec<String>,
}

/// Identifies an instance on any cluster. This value is saved in a file, which is passed to Stead's ssh emulator with
/// ssh's `-F` option.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceConnection {
    pub target: Target,
    pub id: InstanceId,
}

impl Stored for InstanceConnection {
    const FORMAT: Format = Format::new("instance connection file");
}

impl Run for Provision {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        // Validate all inputs before changing anything.
        let key = self.ssh_key.as_deref().map(|file| Key::read(app, file)).transpose()?;
        let options = self.options(app, key.as_ref())?;
        let policy = self.policy.read(app)?;
        let placement = self.described.into_options()?;
        let files = options.image.as_deref().and_then(|image| local_image_files(app, image));
        let id = InstanceId { project: placement.project.clone(), name: self.instance };
        let provision = async {
            let client = self.target.client(app).await?;
            let shell = self.shell.resolve(app, self.target.cluster.as_ref(), &client).await?;
            let task = Task {
                client: &client,
                instance: &id,
                options: &options,
                launch: &placement,
                files: files.as_ref(),
                policy: &policy,
                shell: shell.as_ref(),
                journals: &directory(app),
                by: &audit::operator(app),
                timeout: Duration::from_secs(self.timeout.into()),
            };
            if self.dry_run {
                let steps = self.target.with_quorum(app, task.plan(&|who| app.output.print_err(who))).await?;
                return show(app, &id, &steps, self.json);
            }
            Reason::default().begin(app, &self.target, "provision", &id.to_string())?;
            let host = ansible_host(app, &InstanceConnection { target: self.target, id: id.clone() })?;
            let (_stop, stopping) = watch::channel(false);
            let steps = task.place(&clock, stopping, &print_events(app)).await?;
            if files.is_some() && steps.iter().any(|step| matches!(step, Step::Create { .. })) {
                member_shell::sync_images(app, &client, shell.as_ref()).await;
            }
            let identity = key.as_ref().map(|key| key.identity.as_path());
            let ansible = AnsibleOptions { identity, groups: &self.group, arguments: &self.arguments };
            let on_step = |step: &Step| app.output.print_err(format_args!("{id}: {step}"));
            stead_provision::configure(&task, &steps, &host, ansible, on_step, |chunk| {
                forward_output(app, &chunk)
            })
            .await?;
            let now = task.fetch().await?;
            let addresses = now.global_addresses();
            match self.json {
                true => app.output.json(&json!({
                    "instance": id, "member": now.location, "addresses": addresses, "steps": steps,
                }))?,
                false => app.output.print(format!("{id} is ready: {}\n", addresses.join(", ")))?,
            }
            Ok(Exit::SUCCESS)
        };
        app.block_on(provision)
    }
}

pub(super) fn ansible_host(app: &App, connection: &InstanceConnection) -> Result<AnsibleHost> {
    let InstanceConnection { target, id } = connection;
    let remote = target.remote.as_ref().map(ToString::to_string);
    let cluster = remote.or(target.cluster.as_ref().map(ToString::to_string));
    let cluster = cluster.as_deref().unwrap_or("host");
    let needs_proxy = target.cluster.is_some();
    Ok(AnsibleHost::new(&app.host.user_dir, &app.host.exe, cluster, id, connection, needs_proxy)?)
}

impl Provision {
    /// Builds the provisioning options, reading the input files and checking that Ansible is installed.
    fn options(&self, app: &App, key: Option<&Key>) -> Result<ProvisionOptions> {
        if self.create.is_none() {
            for option in self.described.options_for_new() {
                warn_no_effect(app, option, "it describes a new instance, and applies only with --create");
            }
        }
        if self.ansible.is_none() && !self.group.is_empty() {
            warn_no_effect(app, "--group", "it applies only with --ansible");
        }
        let script =
            self.bootstrap.as_deref().map(|file| read_text_within(app, file, MAX_LARGE_BYTES)).transpose()?;
        if let Some((name, text)) = &script
            && text.split_once('\n').is_some_and(|(first, _)| first.ends_with('\r'))
        {
            return Err(Error::bad_input(format!(
                "{name} has Windows (CRLF) line endings; convert it with dos2unix"
            )));
        }
        let playbook = self.ansible.as_deref().map(|file| app.context.absolute(file));
        if let (Some(typed), false) = (&self.ansible, playbook.as_deref().is_none_or(Path::is_file)) {
            return Err(Error::bad_input(format!("playbook {} not found", typed.display())));
        }
        if playbook.is_some() {
            stead_provision::find_ansible_playbook()?;
        }
        Ok(ProvisionOptions {
            image: self.create.clone(),
            no_move: self.stay,
            script: script.map(|(_, text)| Script::new(text.into_bytes())),
            rerun: self.again,
            key: key.map(|key| key.public.clone()),
            ssh: self.wait_ssh,
            playbook,
            check: self.arguments.iter().any(|argument| is_check_flag(argument)),
        })
    }
}

/// Returns whether an argument turns on Ansible's check mode. Ansible also accepts abbreviations, and groups such as `-vCD`.
fn is_check_flag(argument: &str) -> bool {
    match argument.strip_prefix('-') {
        Some(long) if long.starts_with('-') => long.len() >= "-ch".len() && "-check".starts_with(long),
        // These are the short options without a value.
        Some(short) => short.trim_start_matches(['b', 'D', 'J', 'k', 'K', 'v']).starts_with('C'),
        None => false,
    }
}

/// The SSH key given with `--ssh-key`.
struct Key {
    /// The identity file for ssh: a private key, or a public key whose private key is in ssh-agent.
    identity: PathBuf,
    /// The public key as one `authorized_keys` line.
    public: String,
}

impl Key {
    fn read(app: &App, file: &Path) -> Result<Self> {
        let is_public = file.extension().is_some_and(|extension| extension == "pub");
        let mut public = file.as_os_str().to_owned();
        public.push(if is_public { "" } else { ".pub" });
        let (name, text) = read_text(app, Path::new(&public))?;
        let public = text.trim();
        if public.lines().count() != 1 || public.split_whitespace().count() < 2 || public.contains("PRIVATE")
        {
            return Err(Error::bad_input(format!("{name} is not an SSH public key")));
        }
        let identity = app.context.absolute(file);
        if !identity.is_file() {
            return Err(Error::bad_input(format!("SSH key {} not found", file.display())));
        }
        Ok(Self { identity, public: public.to_owned() })
    }
}

/// Returns the metadata and rootfs files of the instance image named `image`, if that image is in the local store.
fn local_image_files(app: &App, image: &str) -> Option<(PathBuf, PathBuf)> {
    let name = image.parse().ok()?;
    let store = app.host.stores().of(&name).ok()?;
    let instance = store.manifest(&name).ok()?.1.instance?;
    Some((store.blob(&instance.metadata.digest), store.blob(&instance.rootfs.digest)))
}

/// Copies the script's output to standard error, keeping standard output for the result.
fn forward_output(app: &App, piece: &ExecChunk) {
    let (ExecChunk::Stdout(bytes) | ExecChunk::Stderr(bytes)) = piece;
    let mut err = app.output.err();
    let _ = err.write_all(bytes).and_then(|()| err.flush());
}

fn show(app: &App, id: &InstanceId, steps: &[Step], json: bool) -> Result<Exit> {
    match json {
        true => app.output.json(&json!({ "instance": id, "steps": steps }))?,
        false if steps.is_empty() => app.output.print(format!("{id}: nothing to do\n"))?,
        false => {
            let lines = steps.iter().enumerate().map(|(n, step)| format!("{}. {step}\n", n + 1));
            app.output.print(format!("{id}:\n{}", lines.collect::<String>()))?;
        }
    }
    Ok(Exit::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_mode_is_recognised_as_ansible_does() {
        assert!(["--check", "--che", "-C", "-vCD"].into_iter().all(is_check_flag));
        assert!(!["--connection", "-eC=1", "-v", "C", "--"].into_iter().any(is_check_flag));
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<InstanceConnection>("instance-connection.");
    }
}
