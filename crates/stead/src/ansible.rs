//! Connects ssh and Ansible on this host to an instance, for `stead provision`.
//!
//! Each instance has a directory, `ansible/CLUSTER/PROJECT.INSTANCE` under the state directory, with its inventory and
//! its SSH host keys. This module also runs `ssh` and `ansible-playbook`.

use crate::{
    cli::App,
    commands::inventory::{group, host_name, literal},
    error::{Error, Result, ResultExt},
    ssh_link,
};
use serde_json::{Map, Value, json};
use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};
use stead_files::Durability;
use stead_fleet::{provision::Task, shell::quote};
use stead_os::command;
use tokio::{process::Command, time::sleep};

const SSH: &str = "ssh";
const SSH_PORT: u16 = 22;
const PLAYBOOK: &str = "ansible-playbook";
/// Interval between login attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Connect timeout for one attempt, in seconds.
const CONNECT_TIMEOUT_S: u32 = 5;
/// ssh errors that retrying cannot fix.
const FATAL_SSH_ERRORS: [&str; 2] = ["Permission denied", "Host key verification failed"];

/// An instance as an Ansible host.
pub struct Host {
    name: String,
    directory: PathBuf,
    /// The path of the `stead-ssh` symlink. `instance` is the connection file that it reads.
    link: PathBuf,
    instance: PathBuf,
    /// The instance is on a Stead cluster's private network, which this host cannot reach directly.
    needs_proxy: bool,
}

/// Ansible connection variables for a host.
pub type Variables = Map<String, Value>;

impl Host {
    /// Creates the instance's directory and connection file.
    pub fn new(app: &App, instance: &ssh_link::InstanceConnection) -> Result<Self> {
        let ssh_link::InstanceConnection { target, id } = instance;
        let link = ssh_link::ensure_link(app)?;
        let needs_proxy = target.cluster.is_some();
        let remote = target.remote.as_ref().map(ToString::to_string);
        let cluster =
            remote.or(target.cluster.as_ref().map(ToString::to_string)).unwrap_or_else(|| "host".to_owned());
        let directory = ssh_link::directory(app).join(cluster).join(format!(
            "{}.{}",
            host_name(&id.project),
            host_name(&id.name)
        ));
        stead_files::private_dir(&directory).context("cannot create the instance's inventory directory")?;
        let instance = instance.write(&directory)?;
        Ok(Self { name: host_name(&id.name), directory, link, instance, needs_proxy })
    }

    /// Returns variables that run commands through the engine's exec API, so the instance needs no SSH server.
    pub fn exec_variables(&self) -> Variables {
        variables(json!({
            "ansible_connection": "ssh",
            "ansible_ssh_executable": self.link,
            "ansible_ssh_common_args": format!("-F {}", shell_quote(&self.instance)),
            "ansible_ssh_transfer_method": "piped",
            "ansible_pipelining": true,
        }))
    }

    /// Waits until root can log in over SSH, and returns the connection variables. Host keys are verified against those
    /// read from the instance through the engine.
    pub async fn wait_for_ssh(&self, task: &Task<'_>, key: Option<&Path>) -> Result<Variables> {
        let deadline = Instant::now() + task.timeout;
        let known_hosts = self.directory.join("known_hosts");
        for path in [&known_hosts, &self.link].into_iter().map(PathBuf::as_path).chain(key) {
            check_ssh_path(path)?;
        }
        loop {
            let keys = task.host_keys().await?;
            let addresses = task.fetch().await?.global_addresses();
            let lines: String = keys.iter().map(|key| format!("{} {key}\n", self.name)).collect();
            stead_files::write(&known_hosts, lines.as_bytes(), Durability::Volatile)
                .context("cannot write the instance's SSH host keys")?;
            let mut reason = match (keys.is_empty(), addresses.is_empty()) {
                (true, _) => "it has no SSH host keys; is an SSH server installed?".to_owned(),
                (_, true) => "it has no IP address".to_owned(),
                _ => String::new(),
            };
            for address in addresses.iter().filter(|_| !keys.is_empty()).filter_map(|a| a.parse().ok()) {
                let options = self.options(address, &known_hosts, key);
                match log_in(&options, address).await? {
                    Ok(()) => return Ok(self.variables(address, &options)),
                    Err(output) => reason = output,
                }
            }
            if FATAL_SSH_ERRORS.iter().any(|end| reason.contains(end)) {
                return Err(Error::failed_hint(
                    format!("cannot log in to {} as root: {reason}", self.name),
                    "install your public key in the instance with --ssh-key FILE",
                ));
            }
            if Instant::now() > deadline {
                let within = task.timeout.as_secs();
                return Err(Error::failed(format!(
                    "cannot reach {} over SSH within {within} s: {reason}",
                    self.name
                )));
            }
            sleep(POLL_INTERVAL).await;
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
    pub async fn play(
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
            .context("cannot write the inventory")?;
        let mut ansible = Command::new(find_ansible_playbook()?);
        ansible.arg("-i").arg(&inventory).arg(playbook).args(arguments);
        let ended = ansible.stdout(Stdio::from(std::io::stderr())).status().await;
        match ended.context(format!("cannot run {PLAYBOOK}"))?.code() {
            Some(0) => Ok(()),
            Some(code) => Err(Error::failed(format!("{PLAYBOOK} exited with code {code}"))),
            None => Err(Error::failed(format!("{PLAYBOOK} was killed"))),
        }
    }
}

/// Finds `ansible-playbook`.
pub fn find_ansible_playbook() -> Result<PathBuf> {
    command::find_preferring_user_path(PLAYBOOK).ok_or_else(|| {
        let reason = format!("{PLAYBOOK} is not installed");
        Error::failed_hint(reason, "install ansible-core from Debian or PyPI")
    })
}

/// Tries to log in once. The inner error is the last line of ssh's output.
async fn log_in(options: &[String], address: IpAddr) -> Result<std::result::Result<(), String>> {
    let mut ssh = Command::new(SSH);
    for option in options {
        ssh.arg("-o").arg(option);
    }
    ssh.args(["-o", "BatchMode=yes", "-o"]).arg(format!("ConnectTimeout={CONNECT_TIMEOUT_S}"));
    ssh.args(["-l", "root"]).arg(address.to_string()).arg("true").stdin(Stdio::null()).kill_on_drop(true);
    let output = ssh.output().await.context("cannot run ssh")?;
    let text = String::from_utf8_lossy(&output.stderr);
    Ok(if output.status.success() {
        Ok(())
    } else {
        Err(text.trim().lines().last().unwrap_or_default().to_owned())
    })
}

/// Rejects a path that ssh_config(5) has no way to quote.
pub fn check_ssh_path(path: &Path) -> Result<()> {
    match path.to_str().is_some_and(|text| !text.contains(char::is_control) && !text.contains("${")) {
        true => Ok(()),
        false => Err(Error::bad_input(format!(
            "ssh cannot be configured with the path {path:?}: it contains a control character, `${{` or invalid UTF-8"
        ))),
    }
}

/// Quotes a path for ssh_config(5), where `%` and `"` are special.
pub fn ssh_quote(path: &Path) -> String {
    let text = path.display().to_string().replace('%', "%%").replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{text}\"")
}

/// Quotes a path for a POSIX shell.
fn shell_quote(path: &Path) -> String {
    quote(&path.display().to_string())
}

fn variables(value: Value) -> Variables {
    match literal(value) {
        Value::Object(variables) => variables,
        _ => Variables::new(),
    }
}

/// Builds an inventory with one host that belongs to all `groups`.
fn single_host_inventory(name: &str, groups: &[String], variables: &Variables) -> Value {
    let host: Map<String, Value> = [(name.to_owned(), json!({}))].into_iter().collect();
    let groups: Map<String, Value> = groups.iter().map(|g| (group(g), json!({ "hosts": host }))).collect();
    let hosts: Map<String, Value> = [(name.to_owned(), json!(variables))].into_iter().collect();
    json!({ "all": { "hosts": hosts, "children": groups } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inventory_contains_the_instance_in_its_groups() {
        let variables = variables(json!({ "ansible_user": "root" }));
        assert_eq!(
            single_host_inventory("web1", &["front-end".to_owned()], &variables),
            json!({ "all": {
                "hosts": { "web1": { "ansible_user": "root" } },
                "children": { "front_end": { "hosts": { "web1": {} } } },
            }})
        );
    }
}
