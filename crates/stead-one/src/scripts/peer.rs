//! Calls scripts of this driver on other hosts, over ssh as OpenNebula's user.
//!
//! Owns the command line, what is reported of a failure, and the two scripts that only other hosts call. Does not own
//! migration.

use super::{Job, Parsed, ScriptError, Words, nothing, on, wherever};
use crate::{
    context::Context,
    disks::DiskError,
    document::{DiskKind, Vm},
    ids::{HostName, VmId},
    instance,
    quoting::shell_word,
    say::{FAILURE_BEGINS, FAILURE_ENDS},
};
use std::{
    io::Write,
    path::{Path, PathBuf},
    process::Stdio,
};
use stead_os::{CommandError, Program};

/// Exit code of ssh itself: no connection, or no key that the host accepts.
const SSH_FAILED: i32 = 255;
/// A host that is up answers within 15 s, and goes on answering while its script works; ssh alone would wait for minutes, or
/// for ever.
const SSH_OPTIONS: [&str; 4] =
    ["BatchMode=yes", "ConnectTimeout=15", "ServerAliveInterval=15", "ServerAliveCountMax=4"];
/// Argument of [`release`] for a host whose member is not known.
const ANY_MEMBER: &str = "-";
/// How much of the other host's output an error shows.
const TAIL_CHARS: usize = 1000;

/// A path as a word of the other host's shell, which ssh cannot do without.
pub(super) fn path_word(path: &Path) -> Result<String, ScriptError> {
    let text = path.display().to_string();
    if text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-".contains(&b)) {
        Ok(text)
    } else {
        Err(ScriptError::Refused(format!(
            "path {text:?} cannot be passed to another host: only letters, digits and ./_- can"
        )))
    }
}

/// The command that calls a script on another host, as the user that OpenNebula is there.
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
    line.push(path_word(&script)?);
    // ssh joins its arguments into a command line for the remote shell.
    line.extend(arguments.iter().map(|argument| shell_word(argument)));
    Ok(line)
}

/// How a script on another host ended.
pub(super) enum Peer {
    /// It succeeded.
    Done,
    /// ssh did not reach the host, or lost it: the script may have run, and may still run.
    Unreachable(String),
    /// It failed, and said this.
    Failed(String),
}

/// Runs a script on another host.
///
/// # Errors
/// ssh cannot be run.
pub(super) fn over_there(
    context: &Context,
    host: &HostName,
    script: &str,
    arguments: &[String],
    document: &str,
) -> Result<Peer, ScriptError> {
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
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // Fails if the host cannot be reached; ssh's own message gives the reason.
        let _ = stdin.write_all(document.as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(Peer::Done);
    }
    let said = said(&String::from_utf8_lossy(&output.stderr));
    Ok(match output.status.code() {
        Some(SSH_FAILED) => Peer::Unreachable(said),
        _ => Peer::Failed(said),
    })
}

/// Why a script failed on the other host: its message, or the end of its output.
fn said(stderr: &str) -> String {
    let message = stderr.split_once(FAILURE_BEGINS).and_then(|(_, rest)| rest.split_once(FAILURE_ENDS));
    let text = message.map_or(stderr, |(message, _)| message).trim();
    let skip = text.chars().count().saturating_sub(TAIL_CHARS);
    text.chars().skip(skip).collect::<String>().replace('\n', " | ")
}

/// `ready`: whether this host could take over a VM that runs on another one. Nothing is changed.
pub(super) fn ready(words: &Words<'_>) -> Parsed {
    wherever(words.instance(0)?, (), async |job, ()| {
        let (vm, document) = job.document()?;
        job.ready(&vm, &document).await.map(nothing)
    })
}

/// `release`: a stopped instance of this host goes, with its mounts, because another host takes over the VM. This
/// host must be the named member of the engine's cluster: the name could resolve to a wrong host, which has nothing
/// to release.
pub(super) fn release(words: &Words<'_>) -> Parsed {
    on(words.instance(0)?, words.text(1).to_owned(), async |job, member| {
        job.release(&member).await.map(nothing)
    })
}

impl Job<'_, '_> {
    /// Checks the document, the storage pool and the VM's disk files, without changing anything.
    pub(super) async fn check_deployable(&mut self, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        let mut facts = self.engine.facts(self.rc, vm).await?;
        let directory = self.place.vm(vm.id, vm.datastore)?;
        facts.mountpoints = self.others(vm).into_iter().collect();
        // PCI devices are checked when the instance is created.
        let without = Vm { pci: Vec::new(), ..vm.clone() };
        instance::wanted(&without, document, &facts)?;
        for disk in
            vm.disks.iter().filter(|d| !d.is_swap() && matches!(d.kind, DiskKind::File | DiskKind::Block))
        {
            self.place.source(&directory, disk)?;
        }
        Ok(())
    }

    /// Checks what a restore would find out only when the VM is stopped already.
    async fn ready(&mut self, vm: &Vm, document: &str) -> Result<(), ScriptError> {
        self.check_deployable(vm, document).await?;
        let missing = |bridge: &&String| !self.context.sys.join("class/net").join(bridge).exists();
        match vm.nics.iter().filter_map(|n| n.bridge.as_ref()).find(missing) {
            Some(bridge) => Err(ScriptError::Refused(format!("there is no bridge {bridge} on this host"))),
            None => Ok(()),
        }
    }

    async fn release(&mut self, member: &str) -> Result<(), ScriptError> {
        let own = self.engine.member.as_deref();
        if member != ANY_MEMBER && own != Some(member) {
            return Err(ScriptError::Refused(format!(
                "this host is {}, not member {member:.80} of the engine's cluster",
                own.map_or_else(|| "not in a cluster".to_owned(), |own| format!("member {own}")),
            )));
        }
        if let Some(instance) = self.find().await? {
            return self.clear(&instance).await;
        }
        self.mapper()?.unmap_all()?;
        self.remove_directory();
        Ok(())
    }

    fn ask_release(&self, host: &HostName, member: &str, vm: VmId) -> Result<Peer, ScriptError> {
        let host_word = host.to_string();
        let words = [self.name.to_string(), member.to_owned(), host_word.clone(), vm.to_string(), host_word];
        over_there(self.context, host, "release", &words, "")
    }

    /// Makes sure that the host to which a VM was sent has nothing of it, and does not run it.
    pub(super) fn require_free_of(
        &self,
        vm: VmId,
        host: &HostName,
        checkpoint: &Path,
    ) -> Result<(), ScriptError> {
        match self.ask_release(host, ANY_MEMBER, vm)? {
            Peer::Done => Ok(()),
            Peer::Unreachable(said) | Peer::Failed(said) => Err(ScriptError::Sent {
                name: self.name.clone(),
                host: host.to_string(),
                said,
                checkpoint: checkpoint.to_owned(),
            }),
        }
    }

    /// Asks the member that holds a stopped instance to remove it. The VM's disks are mounted there: if the engine
    /// deleted the instance from here, it would delete the files on them.
    pub(super) async fn release_elsewhere(&mut self, vm: VmId, member: &str) -> Result<(), ScriptError> {
        self.log.info(format_args!("instance {} is stopped on member {member}: released there", self.name));
        let mut said = String::new();
        for host in self.engine.names_of(member).await? {
            // A member's name need not be a host name; its address follows.
            let Ok(host) = host.parse::<HostName>() else { continue };
            match self.ask_release(&host, member, vm)? {
                Peer::Done if self.find().await?.is_none() => return Ok(()),
                Peer::Done => said = format!("{host} has released it, but the engine still has it"),
                Peer::Failed(why) => {
                    said = why;
                    break;
                }
                Peer::Unreachable(why) => said = why,
            }
        }
        let script = self.context.remotes().join("vmm").join(self.context.driver().name()).join("release");
        let (script, word) = (shell_word(&script.to_string_lossy()), shell_word(member));
        let command = format!("{script} {} {word} {word} {vm} {word}", self.name);
        Err(ScriptError::NotReleased { name: self.name.clone(), member: member.to_owned(), said, command })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_hosts_shell_gets_plain_words() {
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
        assert_eq!(said("INFO: restore: x\nERROR MESSAGE --8<------\nno\nERROR MESSAGE ------>8--\n"), "no");
        assert_eq!(said("ssh: connect to host x: refused\n"), "ssh: connect to host x: refused");
        for bad in ["/a b", "/a;b", "/$(x)", "/a'b"] {
            assert!(path_word(Path::new(bad)).is_err(), "{bad}");
        }
    }
}
