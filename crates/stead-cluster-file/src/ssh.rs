//! The `ssh_authorized_keys` key of the cluster file: its validation, and the services that implement it on a node.

use super::ClusterSpec;
use std::collections::BTreeMap;
use stead_core::{KeyError, text::MAX_ENTRIES};
use stead_spec::recipe::{Onboot, Service, SystemSpec};

const SERVICE: &str = "stead-sshd";
/// The maximum size of all keys, in bytes. They are passed in one environment variable, which Linux limits to 128 KiB.
const MAX_BYTES: usize = 64 << 10;
const KEYS_FILE: &str = "/run/stead-sshd/authorized_keys";
/// The host key is on the data disk if the image mounts one, so that it survives a reboot.
const HOST_KEY: &str = "/var/lib/stead/data/ssh_host_ed25519_key";

pub(super) fn check(spec: &ClusterSpec) -> Result<(), KeyError> {
    let keys = &spec.ssh_authorized_keys;
    if keys.len() > MAX_ENTRIES || keys.iter().map(String::len).sum::<usize>() > MAX_BYTES {
        let reason = format!("the limit is {MAX_ENTRIES} keys and {MAX_BYTES} bytes");
        return Err(KeyError::new("ssh_authorized_keys", reason));
    }
    // Never quote the value, which may be a private key.
    match keys.iter().position(|key| !is_public_key(key.trim())) {
        Some(i) => Err(KeyError::new(
            format!("ssh_authorized_keys[{i}]"),
            "expected one line with an OpenSSH public key, such as `ssh-ed25519 AAAA… comment`",
        )),
        None => Ok(()),
    }
}

/// Returns whether a line has a key type followed by a key. Options may precede them (sshd(8)).
fn is_public_key(line: &str) -> bool {
    let words: Vec<&str> = line.split(' ').collect();
    let is_type = |word: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| word.starts_with(prefix));
    !line.contains(char::is_control)
        && words.windows(2).any(|pair| is_type(pair[0]) && pair[1].starts_with("AAAA"))
}

impl ClusterSpec {
    /// The package that images need for `ssh_authorized_keys`.
    pub const SSH_PACKAGE: &str = "openssh-server";

    /// Returns what the cluster file adds to the system settings of every node.
    pub fn system(&self) -> SystemSpec {
        let mut system = SystemSpec {
            sysctl: self.sysctl.clone(),
            services: self.services.clone(),
            ..SystemSpec::default()
        };
        if self.ssh_authorized_keys.is_empty() {
            return system;
        }
        let keys: Vec<&str> = self.ssh_authorized_keys.iter().map(|key| key.trim()).collect();
        let script = format!(
            "mkdir -p /run/sshd \"$(dirname {KEYS_FILE})\" \"$(dirname {HOST_KEY})\"; \
             printf '%s\\n' \"$KEYS\" >{KEYS_FILE}; \
             [ -s {HOST_KEY} ] || {{ rm -f {HOST_KEY}; ssh-keygen -q -t ed25519 -N '' -f {HOST_KEY}; sync {HOST_KEY}; }}"
        );
        system.onboot.push(Onboot {
            name: format!("{SERVICE}-keys"),
            command: ["/bin/sh", "-ec", &script].map(str::to_owned).to_vec(),
            environment: BTreeMap::from([("KEYS".to_owned(), keys.join("\n"))]),
            timeout_s: None,
        });
        let keys_file = format!("-oAuthorizedKeysFile={KEYS_FILE}");
        let options = ["-oAllowUsers=root", "-oAuthenticationMethods=publickey", &keys_file];
        let command = ["/usr/sbin/sshd", "-D", "-e", "-h", HOST_KEY].into_iter().chain(options);
        system.services.push(Service::new(SERVICE, command));
        system
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_keys_are_accepted() {
        let parse = |key: &str| {
            let yaml = format!("name: c\nimage: x\nnodes: 1\nssh_authorized_keys:\n- {key:?}\n");
            ClusterSpec::from_yaml("c.yaml", &yaml)
        };
        for valid in ["ssh-ed25519 AAAAC3 $(reboot)\n", "restrict,pty ecdsa-sha2-nistp256 AAAAE2"] {
            let system = parse(valid).unwrap().system();
            assert_eq!(system.onboot[0].environment["KEYS"], valid.trim());
            assert!(!system.onboot[0].command.concat().contains("AAAA"));
        }
        for bad in ["~/.ssh/id.pub", "ssh-rsa AAAAB3\nssh-rsa AAAAB4", "-----BEGIN OPENSSH PRIVATE KEY-----"]
        {
            let error = parse(bad).unwrap_err();
            assert!(error.line == Some(5) && !error.to_string().contains("PRIVATE"), "{error}");
        }
    }
}
