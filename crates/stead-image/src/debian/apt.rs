//! Downloads individual packages from a Debian archive. Runs apt with private state, so it needs no root and ignores
//! the host's packages.

use crate::{
    debian,
    debian::{classify_error, keyring, proxy},
    error::{ImageError, IoContext, Result},
    tools,
    tools::{APT_CACHE, APT_GET, Tool},
};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_core::Architecture;
use stead_spec::recipe::Debian;

/// A Debian archive, with apt's package lists and configuration in a private directory.
#[derive(Debug)]
pub(crate) struct Archive<'a> {
    debian: &'a Debian,
    dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Package {
    pub name: String,
    /// The newest version in the archive.
    pub version: String,
}

impl<'a> Archive<'a> {
    /// Fetches the package lists for this host's architecture into `dir`, which must be empty.
    pub fn open(debian: &'a Debian, dir: PathBuf) -> Result<Self> {
        Self::open_for(Architecture::HOST, debian, dir)
    }

    /// Like [`Self::open`], for any architecture.
    pub fn open_for(architecture: Architecture, debian: &'a Debian, dir: PathBuf) -> Result<Self> {
        for sub in ["etc/preferences.d", "state/lists/partial", "cache/archives/partial", "log"] {
            let sub = dir.join(sub);
            fs::create_dir_all(&sub).at("create", &sub)?;
        }
        let write = |name: &str, text: String| {
            let path = dir.join(name);
            fs::write(&path, text).at("write", &path)
        };
        write("state/status", String::new())?;
        write("etc/sources.list", debian::sources_list(debian, [])?.join("\n") + "\n")?;
        write("apt.conf", apt_config(&dir, architecture, debian.snapshot.is_some()))?;
        keyring::write(&dir.join("etc/trusted"))?;
        let archive = Self { debian, dir };
        archive.run(APT_GET, &["update", "-q", "-o", "APT::Update::Error-Mode=any"], &archive.dir)?;
        Ok(archive)
    }

    fn run(&self, tool: Tool, args: &[&str], directory: &Path) -> Result<String> {
        let run = tool.program().args(args).env("APT_CONFIG", self.dir.join("apt.conf")).directory(directory);
        tools::output(&proxy::apply(run)).map(|out| out.text()).map_err(|e| classify_error(e, self.debian))
    }

    /// Looks up a package. For a metapackage, returns the dependency whose name is `prefix` followed by a version.
    ///
    /// # Errors
    /// Returns [`ImageError::NoPackage`] if the archive has no such package.
    pub fn find(&self, package: &str, prefix: &str) -> Result<Package> {
        let show = |name: &str| match self.run(APT_CACHE, &["show", "--no-all-versions", name], &self.dir) {
            Ok(text) if text.contains("Package:") => Ok(text),
            Ok(_) | Err(ImageError::ToolFailed { .. }) => {
                Err(ImageError::NoPackage { package: name.to_owned(), suite: self.debian.suite.clone() })
            }
            Err(e) => Err(e),
        };
        let mut control = show(package)?;
        let name = real_package(&control, prefix).unwrap_or_else(|| package.to_owned());
        if name != package {
            control = show(&name)?;
        }
        Ok(Package { name, version: field(&control, "Version").unwrap_or_default().to_owned() })
    }

    /// Downloads a package and returns the path of the .deb file.
    pub fn download(&self, package: &Package) -> Result<PathBuf> {
        let to = self.dir.join("deb");
        fs::create_dir_all(&to).at("create", &to)?;
        self.run(APT_GET, &["download", "-q", &format!("{}={}", package.name, package.version)], &to)?;
        let mut found = fs::read_dir(&to).at("list", &to)?;
        match found.next() {
            Some(entry) => Ok(entry.at("list", &to)?.path()),
            None => Err(ImageError::Corrupt { detail: "apt-get download produced no file".into() }),
        }
    }
}

/// Returns an apt.conf that confines apt to `dir` and ignores the host's configuration.
fn apt_config(dir: &Path, architecture: Architecture, is_snapshot: bool) -> String {
    let dir = dir.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
    let valid = if is_snapshot { "Acquire::Check-Valid-Until \"false\";\n" } else { "" };
    format!(
        "Dir \"{dir}\";\nDir::State \"{dir}/state\";\nDir::State::status \"{dir}/state/status\";\n\
         Dir::Cache \"{dir}/cache\";\nDir::Etc \"{dir}/etc\";\nDir::Etc::parts \"/dev/null\";\n\
         Dir::Etc::main \"/dev/null\";\nDir::Etc::trustedparts \"{dir}/etc/trusted\";\nDir::Log \"{dir}/log\";\n\
         Dir::Bin::dpkg \"dpkg\";\nAPT::Sandbox::User \"root\";\nAcquire::Languages \"none\";\n\
         APT::Architecture \"{architecture}\";\nAPT::Architectures \"{architecture}\";\n{valid}"
    )
}

/// Returns the versioned package that a metapackage depends on, given the metapackage's control fields.
fn real_package(control: &str, prefix: &str) -> Option<String> {
    let depends = field(control, "Depends")?;
    depends
        .split(',')
        .filter_map(|d| d.split_whitespace().next())
        .find(|name| name.strip_prefix(prefix).is_some_and(|v| v.starts_with(|c: char| c.is_ascii_digit())))
        .map(str::to_owned)
}

fn field<'a>(control: &'a str, name: &str) -> Option<&'a str> {
    control.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(": "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metapackage_resolves_to_versioned_package() {
        let meta = "Package: linux-image-cloud-amd64\nVersion: 6.12.1-1\nDepends: linux-base, \
            linux-image-6.12.1+deb13-cloud-amd64 (= 6.12.1-1)\n";
        assert_eq!(real_package(meta, "linux-image-").unwrap(), "linux-image-6.12.1+deb13-cloud-amd64");
        assert_eq!(field(meta, "Version"), Some("6.12.1-1"));
        let real = "Package: linux-image-6.1.0-9-cloud-amd64\nDepends: kmod, linux-base (>= 4.3~), initramfs-tools\n";
        assert_eq!(real_package(real, "linux-image-"), None);
    }
}
