//! Runs driver scripts on other hosts over SSH, as OpenNebula's user.
//!
//! Also implements `ready` and `release`, the two scripts that only other hosts call. The migration sequence is in
//! [`super::migrate`].

use super::{Job, ParseResult, ScriptArgs, ScriptError, cluster_action, local_action, no_output};
use crate::{
    context::Context,
    disks::{DiskError, plan, require_lockable},
    document::{DiskKind, Vm},
    ids::{HostName, VmId},
    instance,
    quoting::shell_word,
};
use std::{
    io::Write,
    path::{Path, PathBuf},
    process::Stdio,
};
use stead_os::{CommandError, Program};

/// The exit code of ssh when the connection or authentication fails.
const SSH_FAILED: i32 = 255;
/// Options that make ssh fail if the host does not accept the connection within 15 s, or stops responding afterwards.
/// By default ssh would wait for minutes, or indefinitely.
const SSH_OPTIONS: [&str; 4] =
    ["BatchMode=yes", "ConnectTimeout=15", "ServerAliveInterval=15", "ServerAliveCountMax=4"];
/// Pass this to [`release`] as the member if the host's member name is unknown.
const ANY_MEMBER: &str = "-";
/// An error includes at most this many trailing characters of the remote output.
const TAIL_CHARS: usize = 1000;

/// Checks that a path is safe to pass unquoted to the remote shell, through which ssh runs every command.
pub(super) fn shell_safe_path(path: &Path) -> Result<String, ScriptError> {
    let text = path.display().to_string();
    if text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-".contains(&b)) {
        Ok(text)
    } else {
        Err(ScriptError::UnsafePath(text))
    }
}

/// Builds the ssh command that runs a script on another host as OpenNebula's user.
fn command_line(
    context: &Context,
    host: &HostName,
    script: &str,
    arguments: &[String],
) -> Result<Vec<String>, ScriptError> {
    let scripts = context.remotes().join("vmm").join(context.driver().name());
    let script: PathBuf = scripts.join(script);
    let mut line = Vec::new();
    if let Some(user) = &context.user {
        line.extend(["runuser", "-u", user.as_str(), "--"].map(str::to_owned));
    }
    line.push("ssh".to_owned());
    line.extend(SSH_OPTIONS.iter().flat_map(|option| ["-o".to_owned(), (*option).to_owned()]));
    line.extend(["--".to_owned(), host.to_string()]);
    line.push(shell_safe_path(&script)?);
    // ssh joins its arguments into a command line for the remote shell.
    line.extend(arguments.iter().map(|argument| shell_word(argument)));
    Ok(line)
}

/// The outcome of running a script on another host.
pub(super) enum PeerOutcome {
    Succeeded,
    /// The SSH connection failed or was lost. The script may have run, or may still be running.
    Unreachable(String),
    /// The script failed with this message.
    Failed(String),
}

/// Runs a script on another host, with `document` on its stdin. Returns an error only if ssh could not be run.
pub(super) fn run_on_peer(
    context: &Context,
    host: &HostName,
    script: &str,
    arguments: &[String],
    document: &str,
) -> Result<PeerOutcome, ScriptError> {
    let line = command_line(context, host, script, arguments)?;
    let failed = |source| {
        let error = CommandError::Io { operation: "run", program: line[0].clone(), source };
        ScriptError::Disk(DiskError::Tool(error))
    };
    let mut command =
        Program::new(&line[0]).args(&line[1..]).command().map_err(|e| ScriptError::Disk(e.into()))?;
    if let Some(home) = std::env::var_os("HOME").filter(|_| context.user.is_none()) {
        command.env("HOME", home);
    }
    if let Some(agent) = &context.ssh_agent {
        command.env("SSH_AUTH_SOCK", agent);
    }
    tracing::debug!("running {}", line.join(" "));
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors. They mean that the host is unreachable, and ssh reports the reason.
        let _ = stdin.write_all(document.as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(PeerOutcome::Succeeded);
    }
    let reason = failure_message(&String::from_utf8_lossy(&output.stderr));
    Ok(match output.status.code() {
        Some(SSH_FAILED) => PeerOutcome::Unreachable(reason),
        _ => PeerOutcome::Failed(reason),
    })
}

/// Extracts the failure message from a remote script's stderr, falling back to the end of the output.
fn failure_message(stderr: &str) -> String {
    let last_error =
        stderr.lines().filter_map(|line| line.strip_prefix("ERROR: ")?.split_once(": ")).next_back();
    let text = last_error.map_or(stderr, |(_script, message)| message).trim();
    let skip = text.chars().count().saturating_sub(TAIL_CHARS);
    text.chars().skip(skip).collect::<String>().replace('\n', " | ")
}

/// Parses the arguments of `ready`, which checks that this host can receive a VM.
pub(super) fn ready(args: &ScriptArgs<'_>) -> ParseResult {
    cluster_action(args.instance(0)?, (), async |job, ()| {
        let (vm, document) = job.document()?;
        job.ready(&vm, &document).await.map(no_output)
    })
}

/// Parses the arguments of `release`, which removes a stopped local instance and its mounts so that another host can
/// deploy the VM.
///
/// The caller passes the name of the cluster member that it expects to reach. This catches a host name that resolves to
/// the wrong host, where the release would succeed without doing anything.
pub(super) fn release(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, args.text(1).to_owned(), async |job, member| {
        job.release(&member).await.map(no_output)
    })
}

impl Job<'_, '_> {
    /// Checks the document, the storage pool and the VM's disk files, without changing the VM.
    pub(super) async fn check_deployable(&mut self, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let mut facts = self.engine.facts(self.rc, vm).await?;
        let directory = self.paths.vm_dir(vm.id, vm.datastore)?;
        facts.mountpoints = self.non_root_mountpoints(vm).into_iter().collect();
        // PCI devices are checked when the instance is created.
        let without = Vm { pci: Vec::new(), ..vm.clone() };
        instance::build_spec(&without, document, &facts)?;
        for disk in
            vm.disks.iter().filter(|d| !d.is_swap() && matches!(d.kind, DiskKind::File | DiskKind::Block))
        {
            let (source, _) = self.paths.source(&directory, disk)?;
            if !self.rc.allow.unlocked_disks {
                require_lockable(disk, &source)?;
            }
            plan::custom_mapper(disk, &self.rc.mappers).map_err(DiskError::from)?;
        }
        Ok(())
    }

    /// Runs the checks that would otherwise fail during `restore`, after the VM has already been stopped.
    async fn ready(&mut self, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let directory = self.paths.vm_dir(vm.id, vm.datastore)?;
        if !directory.exists() {
            return Err(ScriptError::NotShared(directory));
        }
        self.require_allowed(vm)?;
        self.check_deployable(vm, document).await?;
        let missing = |bridge: &&String| !self.context.sys.join("class/net").join(bridge).exists();
        match vm.nics.iter().filter_map(|n| n.bridge.as_ref()).find(missing) {
            Some(bridge) => Err(ScriptError::NoBridge(bridge.clone())),
            None => Ok(()),
        }
    }

    async fn release(&mut self, member: &str) -> Result<(), ScriptError> {
        let own = self.engine.member.as_deref();
        if member != ANY_MEMBER && own != Some(member) {
            return Err(ScriptError::WrongMember {
                expected: member.to_owned(),
                actual: own.map(str::to_owned),
            });
        }
        if let Some(instance) = self.find().await? {
            return self.remove_stale(&instance).await;
        }
        self.require_no_guest()?;
        self.release_host_resources()
    }

    fn request_release(&self, host: &HostName, member: &str, vm: VmId) -> Result<PeerOutcome, ScriptError> {
        let host_word = host.to_string();
        let arguments =
            [self.name.to_string(), member.to_owned(), host_word.clone(), vm.to_string(), host_word];
        run_on_peer(self.context, host, "release", &arguments, "")
    }

    /// Confirms that the destination of a migration is not running the VM and holds none of its resources.
    pub(super) fn require_released(
        &self,
        vm: VmId,
        host: &HostName,
        checkpoint: &Path,
    ) -> Result<(), ScriptError> {
        match self.request_release(host, ANY_MEMBER, vm)? {
            PeerOutcome::Succeeded => Ok(()),
            PeerOutcome::Unreachable(reason) | PeerOutcome::Failed(reason) => {
                Err(ScriptError::MaybeMigrated {
                    name: self.name.clone(),
                    host: host.to_string(),
                    reason,
                    checkpoint: checkpoint.to_owned(),
                })
            }
        }
    }

    /// Removes a stopped instance by running `release` on its member's host. The VM's disks are mounted there, so
    /// deleting the instance through the engine would also delete the files on them.
    pub(super) async fn release_on_member(&mut self, vm: VmId, member: &str) -> Result<(), ScriptError> {
        self.log
            .info(format_args!("instance {} is stopped on member {member}; releasing it there", self.name));
        let mut last_error = String::new();
        for host in self.engine.member_hosts(member).await? {
            // A member name need not be a valid host name. If it is not, try the member's address next.
            let Ok(host) = host.parse::<HostName>() else { continue };
            match self.request_release(&host, member, vm)? {
                PeerOutcome::Succeeded if self.find().await?.is_none() => return Ok(()),
                PeerOutcome::Succeeded => {
                    last_error =
                        format!("release succeeded on {host}, but the instance still exists in the engine")
                }
                PeerOutcome::Failed(reason) => {
                    last_error = reason;
                    break;
                }
                PeerOutcome::Unreachable(reason) => last_error = reason,
            }
        }
        let script = self.context.remotes().join("vmm").join(self.context.driver().name()).join("release");
        let (script, word) = (shell_word(&script.to_string_lossy()), shell_word(member));
        let command = format!("{script} {} {word} {word} {vm} {word}", self.name);
        Err(ScriptError::NotReleased {
            name: self.name.clone(),
            member: member.to_owned(),
            reason: last_error,
            command,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_command_is_safe_for_the_remote_shell() {
        let context = Context {
            script_path: Some("/var/tmp/one/vmm/incus/migrate".into()),
            program: "/usr/bin/stead".into(),
            run: "/run/stead-one".into(),
            sys: "/sys".into(),
            user: Some("oneadmin".into()),
            ssh_agent: None,
        };
        let line = command_line(&context, &"host2".parse().unwrap(), "restore", &["a".into()]).unwrap();
        insta::assert_snapshot!(line.join(" "), @"runuser -u oneadmin -- ssh -o BatchMode=yes -o ConnectTimeout=15 -o ServerAliveInterval=15 -o ServerAliveCountMax=4 -- host2 /var/tmp/one/vmm/incus/restore a");
        assert_eq!(
            failure_message(
                "ERROR: restore: x\nERROR: restore: no\nERROR MESSAGE --8<------\nno\nERROR MESSAGE ------>8--\n"
            ),
            "no"
        );
        assert_eq!(failure_message("ssh: connect to host x: refused\n"), "ssh: connect to host x: refused");
        for bad in ["/a b", "/a;b", "/$(x)", "/a'b"] {
            assert!(shell_safe_path(Path::new(bad)).is_err(), "{bad}");
        }
    }
}
