//! `stead provision`.

use super::{
    fleet::{Described, PolicyFile, Target, directory, event_text},
    read_text,
};
use crate::{
    ansible::{self, Host},
    cli::{App, Exit, Run},
    error::{Error, Result},
    fleet_work::clock,
    input::{MAX_LARGE_BYTES, read_text_within},
    member_shell::ShellArgument,
    ssh_link,
};
use clap::{Args, ValueHint};
use serde_json::json;
use std::{
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_fleet::provision::{Script, Step, Task, Wanted};
use stead_incus::Printed;
use stead_model::instance::GROUP;
use stead_placement::snapshot::InstanceId;
use tokio::sync::watch;

/// Make an instance ready for use: place it, run a script in it once, and configure it with Ansible.
///
/// It is there already, as one of Terraform's, or --create makes it. What is done is not done again: a second run only
/// runs what may be repeated, which is Ansible. The exit code is 0 when all of it has succeeded, 1 when something
/// failed and the same command may help, 2 when it cannot.
///
/// Without --wait-ssh, Ansible's commands go through the engine: the instance needs Python, and no ssh server. With it
/// they go by ssh, whose server must have the keys that the engine finds in the instance. Arguments after `--` are
/// Ansible's.
///
/// Example: stead provision web1 --remote lab --create debian-12-managed --ansible site.yml
#[derive(Debug, Args)]
pub struct Provision {
    /// The instance.
    instance: String,
    #[command(flatten)]
    target: Target,
    /// Create it if it does not exist, from an image of the cluster's or of this host's store.
    #[arg(long, value_name = "IMAGE")]
    create: Option<String>,
    #[command(flatten)]
    described: Described,
    /// Leave it on its member. Otherwise, an instance that was never provisioned is moved to where it fits best.
    #[arg(long)]
    stay: bool,
    /// Run this script in it, unless it has run there already.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    bootstrap: Option<PathBuf>,
    /// Run the script also if it has run already.
    #[arg(long, requires = "bootstrap")]
    again: bool,
    /// Let this ssh key log in as root: FILE.pub is put into the instance, and ssh uses FILE. Keys are never fetched.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ssh_key: Option<PathBuf>,
    /// Wait until root can log in by ssh, and have Ansible do that.
    #[arg(long)]
    wait_ssh: bool,
    /// Run this playbook with the instance as its inventory.
    #[arg(long, value_name = "PLAYBOOK", value_hint = ValueHint::FilePath)]
    ansible: Option<PathBuf>,
    /// An Ansible group that it is in, besides that of its `user.stead.group`; may be repeated.
    #[arg(long, value_name = "NAME", requires = "ansible")]
    group: Vec<String>,
    /// How long the instance may take to start, and then its ssh server.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    patience: u32,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    /// Print what would be done.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Arguments for ansible-playbook.
    #[arg(last = true, value_name = "ARGUMENT", requires = "ansible")]
    arguments: Vec<String>,
}

impl Run for Provision {
    fn run(self, app: &App) -> Result<Exit> {
        // Whatever is wrong with the request is found before anything is done.
        let key = self.ssh_key.as_deref().map(|file| Key::read(app, file)).transpose()?;
        let wanted = self.wanted(app, key.as_ref())?;
        let policy = self.policy.read(app)?;
        let asked = self.described.asked()?;
        let files = wanted.image.as_deref().and_then(|image| files_of(app, image));
        let id = InstanceId { project: asked.project.clone(), name: self.instance };
        app.wait(async {
            let client = self.target.client(app).await?;
            let shell = self.shell.of(app, self.target.cluster.as_ref(), &client).await?;
            let task = Task {
                client: &client,
                instance: &id,
                wanted: &wanted,
                asked: &asked,
                files: files.as_ref(),
                policy: &policy,
                shell: shell.as_ref(),
                journals: &directory(app),
                by: &crate::fleet_work::operator(app),
                patience: Duration::from_secs(self.patience.into()),
            };
            if self.dry_run {
                let steps = self.target.answer(app, task.plan(&|who| app.output.note(who))).await?;
                return show(app, &id, &steps, self.json);
            }
            let host = Host::new(app, &ssh_link::Instance { target: self.target, id: id.clone() })?;
            let steps = provision(app, &task, &host, key.as_ref(), self.group, &self.arguments).await?;
            let now = task.now().await?;
            let addresses = now.global_addresses();
            match self.json {
                true => app.output.json(&json!({
                    "instance": id, "member": now.location, "addresses": addresses, "steps": steps,
                }))?,
                false => app.output.print(format!("{id} is ready: {}\n", addresses.join(", ")))?,
            }
            Ok(Exit::SUCCESS)
        })
    }
}

/// Takes all steps, and returns them.
async fn provision(
    app: &App,
    task: &Task<'_>,
    host: &Host,
    key: Option<&Key>,
    mut groups: Vec<String>,
    arguments: &[String],
) -> Result<Vec<Step>> {
    let (_stop, stopping) = watch::channel(false);
    let steps = task.place(&clock, stopping, &|event| app.output.note(event_text(event))).await?;
    task.ready().await?;
    groups.extend(task.now().await?.setting(GROUP).map(str::to_owned));
    let mut way = host.through_engine();
    for step in &steps {
        match step {
            Step::Create { .. } | Step::Move { .. } | Step::Start => continue,
            _ => app.output.note(format_args!("{}: {step}", task.instance)),
        }
        match (step, &task.wanted.script, &task.wanted.key) {
            (Step::Bootstrap { .. }, Some(script), _) => {
                task.bootstrap(script, |piece| pass_on(app, &piece)).await?
            }
            (Step::Authorise, _, Some(key)) => task.authorise(key).await?,
            (Step::AwaitSsh, ..) => way = host.by_ssh(task, key.map(|key| key.identity.as_path())).await?,
            (Step::Ansible { playbook }, ..) => host.play(playbook, &groups, &way, arguments).await?,
            _ => {}
        }
    }
    Ok(steps)
}

impl Provision {
    /// What is wanted, with all files read and programs found that it needs.
    fn wanted(&self, app: &App, key: Option<&Key>) -> Result<Wanted> {
        if let Some(option) = self.described.option_for_new().filter(|_| self.create.is_none()) {
            return Err(Error::bad_input(format!("{option} describes a new instance and requires --create")));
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
            return Err(Error::bad_input(format!("there is no playbook {}", typed.display())));
        }
        if playbook.is_some() {
            ansible::program()?;
        }
        Ok(Wanted {
            image: self.create.clone(),
            stays: self.stay,
            script: script.map(|(_, text)| Script::new(text.into_bytes())),
            again: self.again,
            key: key.map(|key| key.public.clone()),
            ssh: self.wait_ssh,
            playbook,
        })
    }
}

/// An ssh key of the user's.
struct Key {
    /// What ssh is given: the private key, or a public one whose other half an agent has.
    identity: PathBuf,
    /// The line of the public key.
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
            return Err(Error::bad_input(format!("{name} is not a public ssh key")));
        }
        let identity = app.context.absolute(file);
        if !identity.is_file() {
            return Err(Error::bad_input(format!("there is no key {}", file.display())));
        }
        Ok(Self { identity, public: public.to_owned() })
    }
}

/// Metadata and root filesystem of an image for instances, if this host's store has one of that name.
fn files_of(app: &App, image: &str) -> Option<(PathBuf, PathBuf)> {
    let store = app.host.store().ok()?;
    let instance = store.manifest(&image.parse().ok()?).ok()?.1.instance?;
    Some((store.blob(&instance.metadata.digest), store.blob(&instance.rootfs.digest)))
}

/// What the script prints is no result.
fn pass_on(app: &App, piece: &Printed) {
    let (Printed::Stdout(bytes) | Printed::Stderr(bytes)) = piece;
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
