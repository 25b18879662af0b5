//! Connects ssh and Ansible on this host to an instance.
//!
//! Each instance has a directory, `ansible/CLUSTER/PROJECT.INSTANCE` under the state directory, with its inventory and
//! its SSH host keys.

use crate::instance::Task;
use crate::{
    error::{Result, StepError},
    inventory::{Variables, host_name, single_host_inventory, variables},
    link,
    ssh::{check_ssh_path, log_in, ssh_quote},
};
use serde_json::json;
use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};
use stead_core::format::Stored;
use stead_files::Durability;
use stead_fleet::shell::quote;
use stead_os::{command, poll::Poller};
use stead_placement::snapshot::InstanceId;
use tokio::process::Command;

const SSH_PORT: u16 = 22;
const PLAYBOOK: &str = "ansible-playbook";
/// Interval between login attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// ssh errors that retrying cannot fix.
const FATAL_SSH_ERRORS: [&str; 2] = ["Permission denied", "Host key verification failed"];

/// An instance as an Ansible host.
#[derive(Debug)]
pub struct AnsibleHost {
    name: String,
    directory: PathBuf,
    /// The path of the `stead-ssh` symlink. `instance` is the connection file that it reads.
    link: PathBuf,
    instance: PathBuf,
    /// Whether the instance is on a Stead cluster's private network, which this host cannot reach directly.
    needs_proxy: bool,
}

impl AnsibleHost {
    /// Creates the instance's directory and connection file.
    ///
    /// The directory is created under a parent directory named `cluster`. `connection` is saved in the connection file,
    /// which the ssh emulator (`stead-ssh`) reads. Set `needs_proxy` if the instance is on a private network.
    pub fn new(
        user_dir: &Path,
        exe: &Path,
        cluster: &str,
        id: &InstanceId,
        connection: &impl Stored,
        needs_proxy: bool,
    ) -> Result<Self> {
        let link = link::ensure(user_dir, exe)?;
        let name = format!("{}.{}", host_name(&id.project), host_name(&id.name));
        let directory = link::directory(user_dir).join(cluster).join(name);
        stead_files::private_dir(&directory)
            .map_err(StepError::io("create the instance's inventory directory"))?;
        let instance = directory.join(link::CONNECTION_FILE);
        stead_files::write_json(&instance, connection, Durability::Volatile)
            .map_err(StepError::io("write the instance connection file"))?;
        Ok(Self { name: host_name(&id.name), directory, link, instance, needs_proxy })
    }

    /// Returns the variables that make Ansible run commands through the engine's exec API, so that the instance needs
    /// no SSH server.
    pub fn exec_variables(&self) -> Variables {
        variables(json!({
            "ansible_connection": "ssh",
            "ansible_ssh_executable": self.link,
            "ansible_ssh_common_args": format!("-F {}", shell_quote(&self.instance)),
            "ansible_ssh_transfer_method": "piped",
            "ansible_pipelining": true,
        }))
    }

    /// Waits until root can log in over SSH, and returns the connection variables. The instance's host keys are read
    /// through the engine, and the SSH server is verified against them.
    pub(crate) async fn wait_for_ssh(&self, task: &Task<'_>, key: Option<&Path>) -> Result<Variables> {
        let poller = Poller::new(task.timeout, POLL_INTERVAL);
        let known_hosts = self.directory.join("known_hosts");
        for path in [&known_hosts, &self.link].into_iter().map(PathBuf::as_path).chain(key) {
            check_ssh_path(path)?;
        }
        loop {
            let keys = task.host_keys().await?;
            let addresses = task.fetch().await?.global_addresses();
            let lines: String = keys.iter().map(|key| format!("{} {key}\n", self.name)).collect();
            stead_files::write(&known_hosts, lines.as_bytes(), Durability::Volatile)
                .map_err(StepError::io("write the instance's SSH host keys"))?;
            let mut reason = match (keys.is_empty(), addresses.is_empty()) {
                (true, _) => "it has no SSH host keys; is an SSH server installed?".to_owned(),
                (_, true) => "it has no IP address".to_owned(),
                _ => String::new(),
            };
            for address in addresses.iter().filter(|_| !keys.is_empty()).filter_map(|a| a.parse().ok()) {
                let options = self.options(address, &known_hosts, key);
                match log_in(&options, address).await? {
                    None => return Ok(self.variables(address, &options)),
                    Some(output) => reason = output,
                }
            }
            if FATAL_SSH_ERRORS.iter().any(|end| reason.contains(end)) {
                return Err(StepError::LoginRejected { host: self.name.clone(), reason });
            }
            if !poller.wait().await {
                return Err(StepError::SshTimeout {
                    host: self.name.clone(),
                    seconds: task.timeout.as_secs(),
                    reason,
                });
            }
        }
    }

    /// Returns the `-o` options for ssh(1).
    fn options(&self, address: IpAddr, known_hosts: &Path, key: Option<&Path>) -> Vec<String> {
        let mut options = vec![
            format!("HostKeyAlias={}", self.name),
            format!("UserKnownHostsFile={}", ssh_quote(known_hosts)),
            "GlobalKnownHostsFile=/dev/null".to_owned(),
            "StrictHostKeyChecking=yes".to_owned(),
            // Disable connection sharing, because another instance may get this address soon.
            "ControlPath=none".to_owned(),
        ];
        if self.needs_proxy {
            let [link, instance] =
                [&self.link, &self.instance].map(|path| shell_quote(path).replace('%', "%%"));
            let to = SocketAddr::new(address, SSH_PORT);
            options.push(format!("ProxyCommand={link} -F {instance} -W {to} {}", self.name));
        }
        if let Some(key) = key {
            options.push(format!("IdentityFile={}", ssh_quote(key)));
            options.push("IdentitiesOnly=yes".to_owned());
        }
        options
    }

    fn variables(&self, address: IpAddr, options: &[String]) -> Variables {
        let options: Vec<String> = options.iter().map(|option| format!("-o {}", quote(option))).collect();
        variables(json!({
            "ansible_connection": "ssh",
            "ansible_host": address,
            "ansible_user": "root",
            "ansible_ssh_common_args": options.join(" "),
            "ansible_pipelining": true,
        }))
    }

    /// Runs a playbook against the instance. Ansible's output goes to standard error.
    pub(crate) async fn play(
        &self,
        playbook: &Path,
        groups: &[String],
        variables: &Variables,
        arguments: &[String],
    ) -> Result<()> {
        let inventory = self.directory.join("inventory.json");
        let document = single_host_inventory(&self.name, groups, variables);
        stead_files::to_json(&document)
            .and_then(|json| stead_files::write(&inventory, &json, Durability::Volatile))
            .map_err(StepError::io("write the inventory"))?;
        let mut ansible = Command::new(find_ansible_playbook()?);
        ansible.arg("-i").arg(&inventory).arg(playbook).args(arguments);
        // The arguments are not logged, because `--extra-vars` may contain secrets.
        tracing::debug!("running {PLAYBOOK} {}", playbook.display());
        let ended = ansible.stdout(Stdio::from(std::io::stderr())).status().await;
        match ended.map_err(StepError::io("run ansible-playbook"))?.code() {
            Some(0) => Ok(()),
            Some(code) => Err(StepError::PlaybookFailed(code)),
            None => Err(StepError::PlaybookKilled),
        }
    }
}

/// Finds `ansible-playbook`.
pub fn find_ansible_playbook() -> Result<PathBuf> {
    command::find_preferring_user_path(PLAYBOOK).ok_or(StepError::AnsibleMissing)
}

/// Quotes a path for a POSIX shell.
fn shell_quote(path: &Path) -> String {
    quote(&path.display().to_string())
}
