//! Where credentials, certificates, registry settings and proxies are found. The locations are those of skopeo,
//! podman and Docker.

use std::{ffi::OsString, path::PathBuf};
use stead_http::forward_proxy::Proxies;

/// Options for connecting and authenticating to registries. The default uses only the system's CA certificates.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// PEM files with CA certificates to trust in addition to the system's.
    pub certificates: Vec<PathBuf>,
    /// A directory with `*.crt`, `*.cert` and `*.key` files, used instead of `certs_d`.
    pub certificate_dir: Option<PathBuf>,
    /// Directories with one subdirectory for each registry; see containers-certs.d(5).
    pub certs_d: Vec<PathBuf>,
    /// Whether to use HTTP without trying HTTPS.
    pub plain_http: bool,
    /// Whether to accept any certificate, and to fall back to HTTP.
    pub insecure: bool,
    /// Auth files in the format of podman or Docker. The first one with matching credentials is used.
    pub credentials: Vec<PathBuf>,
    /// The system's and then the user's containers-registries.conf(5). Each may have a `.d` directory.
    pub registries_conf: Vec<PathBuf>,
    /// Docker's `daemon.json` files, for their `insecure-registries`.
    pub docker_daemon: Vec<PathBuf>,
    pub proxies: Proxies,
}

impl Access {
    /// Returns the standard locations for this process.
    pub fn of_this_process() -> Self {
        Self::from_environment(|name| std::env::var_os(name), rustix::process::geteuid().as_raw())
    }

    /// Returns the standard locations for the user `uid`. `variable` reads an environment variable.
    pub fn from_environment(variable: impl Fn(&str) -> Option<OsString>, uid: u32) -> Self {
        let set = |name: &str| variable(name).filter(|value| !value.is_empty());
        let path = |name: &str| set(name).map(PathBuf::from);
        let in_home = |name: &str| path("HOME").map(|home| home.join(name));
        let in_config =
            |name: &str| path("XDG_CONFIG_HOME").or_else(|| in_home(".config")).map(|dir| dir.join(name));
        let system = |name: &str| Some(PathBuf::from(name));
        let present = |paths: &[Option<PathBuf>]| paths.iter().flatten().cloned().collect::<Vec<_>>();
        let credentials = match path("REGISTRY_AUTH_FILE") {
            Some(file) => vec![file],
            None => present(&[
                path("XDG_RUNTIME_DIR")
                    .map(|dir| dir.join("containers/auth.json"))
                    .or_else(|| system(&format!("/run/containers/{uid}/auth.json"))),
                in_config("containers/auth.json"),
                path("DOCKER_CONFIG").or_else(|| in_home(".docker")).map(|dir| dir.join("config.json")),
                in_home(".dockercfg"),
            ]),
        };
        Self {
            credentials,
            certs_d: present(&[
                in_home(".config/containers/certs.d"),
                system("/etc/containers/certs.d"),
                in_config("docker/certs.d"),
                system("/etc/docker/certs.d"),
            ]),
            registries_conf: present(&[
                path("CONTAINERS_REGISTRIES_CONF").or_else(|| system("/etc/containers/registries.conf")),
                in_home(".config/containers/registries.conf")
                    .filter(|_| set("CONTAINERS_REGISTRIES_CONF").is_none()),
            ]),
            docker_daemon: present(&[in_config("docker/daemon.json"), system("/etc/docker/daemon.json")]),
            proxies: Proxies::from_variables(&variable),
            ..Self::default()
        }
    }

    /// Returns the directories that may hold certificates for a registry (`host[:port]`).
    pub(super) fn certificate_dirs(&self, registry: &str) -> Vec<PathBuf> {
        match &self.certificate_dir {
            Some(dir) => vec![dir.clone()],
            None => self.certs_d.iter().map(|dir| dir.join(registry)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auth_files(variables: &[(&str, &str)]) -> Vec<String> {
        let variable =
            |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
        Access::from_environment(variable, 7)
            .credentials
            .iter()
            .map(|path| path.display().to_string())
            .collect()
    }

    #[test]
    fn auth_files_are_searched_in_the_order_of_skopeo() {
        assert_eq!(
            auth_files(&[("HOME", "/h"), ("DOCKER_CONFIG", "")]),
            [
                "/run/containers/7/auth.json",
                "/h/.config/containers/auth.json",
                "/h/.docker/config.json",
                "/h/.dockercfg"
            ]
        );
        assert_eq!(
            auth_files(&[("XDG_RUNTIME_DIR", "/r"), ("XDG_CONFIG_HOME", "/c"), ("DOCKER_CONFIG", "/d")]),
            ["/r/containers/auth.json", "/c/containers/auth.json", "/d/config.json"]
        );
        assert_eq!(auth_files(&[("HOME", "/h"), ("REGISTRY_AUTH_FILE", "/a")]), ["/a"]);
    }
}
