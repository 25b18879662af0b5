//! Sets sysctls without letting a namespace node change its host.
//!
//! In a namespace node, a host-wide sysctl is read-only, so that no write succeeds without effect. The exceptions of
//! [`to_shadow`] are shadowed: a private copy is mounted over the file in `/proc/sys`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Returns the file of a sysctl such as `net.ipv4.ip_forward`. As in sysctl(8), a name with slashes keeps its dots:
/// `net/ipv4/conf/eth0.5/forwarding`.
pub fn path(key: &str) -> PathBuf {
    PathBuf::from("/proc/sys").join(relative_path(key))
}

fn relative_path(key: &str) -> String {
    if key.contains('/') { key.to_owned() } else { key.replace('.', "/") }
}

/// Returns whether a sysctl is namespaced, so that a namespace node can set it without affecting the host.
pub fn is_namespaced(key: &str) -> bool {
    let key = key.replace('/', ".");
    key.starts_with("net.")
        || key.starts_with("fs.mqueue.")
        || ["kernel.shm", "kernel.msg", "kernel.sem"].iter().any(|p| key.starts_with(p))
        || key == "kernel.hostname"
        || key == "kernel.domainname"
}

/// Returns whether a sysctl applies to all network namespaces, but exists only in the host's.
fn is_hidden(key: &str) -> bool {
    let key = key.replace('/', ".");
    ["net.core.bpf_jit_", "net.ipv4.neigh.default.", "net.ipv6.neigh.default."]
        .iter()
        .any(|p| key.starts_with(p))
}

/// The host-wide sysctls that the kubelet and kube-proxy write. They exit if that fails.
const OF_KUBERNETES: [&str; 8] = [
    "kernel/keys/root_maxbytes",
    "kernel/keys/root_maxkeys",
    "kernel/panic",
    "kernel/panic_on_oops",
    "net/netfilter/nf_conntrack_max",
    "net/nf_conntrack_max",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
];

/// Returns the sysctls that a namespace node shadows, as paths below /proc/sys: those that the user has `listed` in the
/// node spec, and those without which Kubernetes does not start.
pub fn to_shadow<'a>(listed: impl Iterator<Item = &'a String>, has_kubelet: bool) -> Vec<String> {
    let listed = listed.filter(|key| !is_namespaced(key)).map(|key| relative_path(key));
    listed.chain(OF_KUBERNETES.iter().filter(|_| has_kubelet).map(|path| (*path).to_owned())).collect()
}

/// Directory of the shadow copies in a namespace node.
pub const SHADOWS: &str = "/run/stead/sysctl";

/// Creates the file `copy` and bind-mounts it over `path`. The copy contains `value` or, if that is `None`, the current
/// contents of `path`. Does nothing if `path` does not exist.
pub fn shadow(path: &Path, copy: &Path, value: Option<&str>) -> io::Result<()> {
    let now = match fs::read(path) {
        Ok(now) => now,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        // Some sysctls are write-only.
        Err(_) => Vec::new(),
    };
    if let Some(dir) = copy.parent() {
        fs::create_dir_all(dir)?;
    }
    let new = !copy.try_exists()?;
    let content = value.map_or(now, |value| format!("{}\n", value.trim_end()).into_bytes());
    fs::write(copy, content)?;
    if new { Ok(rustix::mount::mount_bind(copy, path)?) } else { Ok(()) }
}

#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    /// The sysctl is missing or rejects the value.
    #[error("sysctl {key} cannot be set to {value}")]
    Write { key: String, value: String, source: io::Error },
    #[error(
        "sysctl {key} stays {host_value} instead of {value}: it is host-wide and must be set on the host"
    )]
    HostWide { key: String, value: String, host_value: String },
    #[error("sysctl {key} is not set to {value}: it is host-wide and must be set on the host")]
    Hidden { key: String, value: String },
}

/// Sets a sysctl. In a namespace node, only the shadow of a host-wide sysctl is changed, if it has one, and the call
/// fails unless the host's value already satisfies `value`.
pub fn set(key: &str, value: &str, in_namespace: bool) -> Result<(), SysctlError> {
    let path = path(key);
    let failed = |source| SysctlError::Write { key: key.into(), value: value.into(), source };
    if in_namespace && is_hidden(key) && !path.exists() {
        return Err(SysctlError::Hidden { key: key.into(), value: value.into() });
    }
    if !in_namespace || is_namespaced(key) {
        match fs::write(&path, value) {
            // Some `net.*` sysctls can only be set in the host's network namespace.
            Err(e) if in_namespace && e.kind() == io::ErrorKind::PermissionDenied => {}
            done => return done.map_err(failed),
        }
    }
    if !path.exists() {
        return Err(failed(io::ErrorKind::NotFound.into()));
    }
    let host_value = fs::read_to_string(&path).unwrap_or_default();
    let copy = Path::new(SHADOWS).join(relative_path(key));
    // Only a write shows that a `net.*` sysctl is host-wide, so the first boot stage cannot have shadowed it.
    if copy.exists() || is_namespaced(key) {
        shadow(&path, &copy, Some(value)).map_err(failed)?;
    }
    match satisfies(key, &host_value, value) {
        true => Ok(()),
        false => Err(SysctlError::HostWide {
            key: key.into(),
            value: value.into(),
            host_value: normalize(&host_value),
        }),
    }
}

/// Returns whether the host's value equals the desired value. If the sysctl is a limit, a higher value is accepted too.
fn satisfies(key: &str, host_value: &str, desired: &str) -> bool {
    let (host_value, desired) = (normalize(host_value), normalize(desired));
    let number = |text: &str| text.parse::<u64>().ok();
    let is_limit = key.contains("max");
    host_value == desired
        || is_limit && number(&host_value).zip(number(&desired)).is_some_and(|(has, wants)| has >= wants)
}

/// Normalises whitespace, because the kernel separates values with tabs.
fn normalize(value: &str) -> String {
    value.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_become_paths() {
        assert_eq!(path("vm.max_map_count").to_str(), Some("/proc/sys/vm/max_map_count"));
        assert_eq!(
            path("net/ipv4/conf/eth0.5/forwarding").to_str(),
            Some("/proc/sys/net/ipv4/conf/eth0.5/forwarding")
        );
    }

    #[test]
    fn only_listed_sysctls_and_those_of_kubernetes_are_shadowed() {
        let listed = ["net.ipv4.ip_forward", "vm.max_map_count"].map(str::to_owned);
        assert_eq!(to_shadow(listed.iter(), false), ["vm/max_map_count"]);
        assert_eq!(to_shadow([].iter(), true), OF_KUBERNETES);
    }

    #[test]
    fn higher_host_limit_is_sufficient() {
        assert!(satisfies("vm.max_map_count", "1048576\n", "262144"));
        assert!(!satisfies("vm.max_map_count", "65530\n", "262144"));
        assert!(!satisfies("vm.swappiness", "60\n", "10"));
        assert!(satisfies("kernel.printk", "4\t4\t1\t7\n", "4 4 1 7"));
        assert!(!satisfies("fs.inotify.max_user_watches", "", "1"));
    }

    #[test]
    fn only_namespaced_sysctls_are_set_directly() {
        for mine in
            ["net.ipv4.ip_forward", "net/ipv6/conf/all/forwarding", "kernel.shmmax", "fs.mqueue.msg_max"]
        {
            assert!(is_namespaced(mine), "{mine}");
        }
        for host_value in
            ["vm.max_map_count", "kernel.panic", "fs.inotify.max_user_instances", "kernel.pid_max"]
        {
            assert!(!is_namespaced(host_value), "{host_value}");
        }
    }
}
