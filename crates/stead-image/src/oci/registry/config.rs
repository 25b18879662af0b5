//! Registry settings from containers-registries.conf(5) and Docker's `daemon.json`: insecure and blocked
//! registries, mirrors, relocations and credential helpers. Short-name aliases and search lists are not used.

use super::{
    access::Access,
    error::{RegistryError, Result},
    files,
};
use ipnet::IpNet;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fs::File,
    net::IpAddr,
    path::{Path, PathBuf},
};
use stead_spec::oci::Reference;

/// A place from which an image is pulled, or to which it is pushed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub reference: Reference,
    /// Whether any certificate and plain HTTP are accepted.
    pub insecure: bool,
}

/// The merged settings of all files.
#[derive(Debug, Default)]
pub(crate) struct Config {
    /// The `[[registry]]` tables by prefix, each with its file.
    tables: BTreeMap<String, (Table, PathBuf)>,
    /// Docker's insecure registries, as `host[:port]` or as networks.
    docker_insecure: Vec<String>,
    pub(super) credential_helpers: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct RegistriesConf {
    registry: Vec<Table>,
    credential_helpers: Option<Vec<String>>,
    /// The lists of format version 1: `search`, `insecure` and `block`.
    registries: BTreeMap<String, List>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct List {
    registries: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Table {
    prefix: String,
    location: String,
    insecure: bool,
    blocked: bool,
    mirror: Vec<Mirror>,
    mirror_by_digest_only: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Mirror {
    location: String,
    #[serde(default)]
    insecure: bool,
    #[serde(default)]
    pull_from_mirror: MirrorUse,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum MirrorUse {
    #[default]
    #[serde(alias = "")]
    All,
    DigestOnly,
    TagOnly,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct DaemonJson {
    insecure_registries: Option<Vec<String>>,
}

impl Config {
    pub fn load(access: &Access) -> Result<Self> {
        let mut config = Self::default();
        // The user's main file replaces the system's main file and drop-ins.
        let first = access.registries_conf.iter().rposition(|path| path.exists()).unwrap_or(0);
        for main in &access.registries_conf[first..] {
            let drop_ins = files::list(&main.with_added_extension("d"), "conf")?;
            for path in std::iter::once(main).chain(&drop_ins) {
                if let Some(text) = files::read_optional(path)? {
                    config.add(&text, path)?;
                }
            }
        }
        // `daemon.json` is often readable only by root.
        for path in access.docker_daemon.iter().filter(|path| File::open(path).is_ok()) {
            let Some(text) = files::read_optional(path)? else { continue };
            let daemon: DaemonJson = serde_json::from_str(&text).map_err(|e| RegistryError::file(path, e))?;
            config.docker_insecure.extend(daemon.insecure_registries.unwrap_or_default());
        }
        Ok(config)
    }

    fn add(&mut self, text: &str, path: &Path) -> Result<()> {
        let file: RegistriesConf = toml::from_str(text).map_err(|e| {
            let before = &text.as_bytes()[..e.span().map_or(0, |span| span.start.min(text.len()))];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            RegistryError::file(path, format!("line {line}: {}", e.message()))
        })?;
        if let Some(helpers) = file.credential_helpers {
            self.credential_helpers = helpers;
        }
        for table in file.registry {
            let prefix = if table.prefix.is_empty() { &table.location } else { &table.prefix };
            if prefix.is_empty() || prefix.contains("://") {
                let reason =
                    "each [[registry]] needs a `prefix` or `location` of the form HOST[:PORT][/PATH]";
                return Err(RegistryError::file(path, reason));
            }
            self.tables.insert(prefix.trim_end_matches('/').to_owned(), (table, path.to_owned()));
        }
        for (kind, list) in file.registries.iter().filter(|(kind, _)| *kind != "search") {
            for prefix in &list.registries {
                let entry = self.tables.entry(prefix.trim_end_matches('/').to_owned());
                let (table, _) = entry.or_insert_with(|| (Table::default(), path.to_owned()));
                table.insecure |= kind == "insecure";
                table.blocked |= kind == "block";
            }
        }
        Ok(())
    }

    /// Returns the table with the longest matching prefix, its file, and the length of the match in `name`.
    fn table(&self, name: &str) -> Result<Option<(&Table, &Path, usize)>> {
        let matches =
            self.tables.iter().filter_map(|(prefix, entry)| Some((prefix, entry, matched(prefix, name)?)));
        match matches.max_by_key(|(prefix, ..)| prefix.len()) {
            Some((prefix, (table, file), _)) if table.blocked => {
                Err(RegistryError::Blocked { prefix: prefix.clone(), file: file.clone() })
            }
            found => Ok(found.map(|(_, (table, file), length)| (table, file.as_path(), length))),
        }
    }

    fn endpoint(&self, reference: Reference, insecure: bool) -> Endpoint {
        let registry = reference.repository.split('/').next().unwrap_or_default();
        let address = registry.split(':').next().and_then(|host| host.parse::<IpAddr>().ok());
        let listed = self.docker_insecure.iter().any(|entry| match entry.parse::<IpNet>() {
            Ok(network) => address.is_some_and(|address| network.contains(&address)),
            Err(_) => entry.rsplit("://").next().is_some_and(|name| name.trim_end_matches('/') == registry),
        });
        Endpoint { reference, insecure: insecure || listed }
    }

    /// Returns the endpoint for a push. Mirrors and relocations apply only to pulls.
    pub fn push_endpoint(&self, reference: &Reference) -> Result<Endpoint> {
        let table = self.table(&reference.to_string())?;
        Ok(self.endpoint(reference.clone(), table.is_some_and(|(table, ..)| table.insecure)))
    }

    /// Returns the mirrors to try in order, and the primary endpoint, which is tried last.
    pub fn pull_endpoints(&self, reference: &Reference) -> Result<(Vec<Endpoint>, Endpoint)> {
        let name = reference.to_string();
        let Some((table, file, length)) = self.table(&name)? else {
            return Ok((Vec::new(), self.endpoint(reference.clone(), false)));
        };
        let at = |location: &str, insecure: bool| {
            let location = if location.is_empty() { &name[..length] } else { location.trim_end_matches('/') };
            let moved = format!("{location}{}", &name[length..]).parse::<Reference>().ok();
            // A location without a dot or port would otherwise be read as a namespace of Docker Hub.
            let moved = moved.filter(|moved| moved.to_string().starts_with(location));
            let invalid = || RegistryError::file(file, format!("invalid location {location:?} for {name}"));
            Ok::<_, RegistryError>(self.endpoint(moved.ok_or_else(invalid)?, insecure))
        };
        let by_digest = reference.digest.is_some();
        let mirrors = table.mirror.iter().filter(|mirror| match mirror.pull_from_mirror {
            MirrorUse::All => by_digest || !table.mirror_by_digest_only,
            MirrorUse::DigestOnly => by_digest,
            MirrorUse::TagOnly => !by_digest,
        });
        let mirrors = mirrors.map(|mirror| at(&mirror.location, mirror.insecure)).collect::<Result<_>>()?;
        Ok((mirrors, at(&table.location, table.insecure)?))
    }
}

/// Returns the length of the start of `name` that `prefix` matches.
fn matched(prefix: &str, name: &str) -> Option<usize> {
    if let Some(domain) = prefix.strip_prefix('*') {
        let host = name.split(['/', ':']).next()?;
        return (domain.starts_with('.') && host.ends_with(domain)).then_some(host.len());
    }
    let rest = name.strip_prefix(prefix)?;
    // After a bare host, a colon starts a port, which belongs to another registry.
    let is_boundary =
        rest.is_empty() || rest.starts_with(['/', '@']) || rest.starts_with(':') && prefix.contains('/');
    is_boundary.then_some(prefix.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn pulls(config: &Config, name: &str) -> Vec<String> {
        let (mirrors, primary) = config.pull_endpoints(&name.parse().unwrap()).unwrap();
        let show = |e: &Endpoint| format!("{}{}", e.reference, if e.insecure { " insecure" } else { "" });
        mirrors.iter().chain([&primary]).map(show).collect()
    }

    #[test]
    fn longest_prefix_selects_mirrors_and_security() {
        let text = r#"
            [[registry]]
            location = "a.example"
            insecure = true
            [[registry]]
            prefix = "a.example/team"
            location = "b.example/moved"
            mirror = [{location = "m.example/x", insecure = true}, {location = "d.example", pull-from-mirror = "digest-only"}]
            [[registry]]
            prefix = "*.bad.example"
            blocked = true
            [registries.insecure]
            registries = ["old.example:5000"]
        "#;
        let docker_insecure = vec!["10.0.0.0/8".into(), "http://docker.example:5000".into()];
        let mut config = Config { docker_insecure, ..Config::default() };
        config.add(text, Path::new("r.conf")).unwrap();
        assert_eq!(
            pulls(&config, "a.example/team/app:1"),
            ["m.example/x/app:1 insecure", "b.example/moved/app:1"]
        );
        for name in
            ["a.example/teams:1", "old.example:5000/a:1", "10.1.2.3:5000/a:1", "docker.example:5000/a:1"]
        {
            assert_eq!(pulls(&config, name), [format!("{name} insecure")]);
        }
        for name in ["a.example:5000/a:1", "a.example.org/a:1", "bad.example/a:1", "docker.example/a:1"] {
            assert_eq!(pulls(&config, name), [name]);
        }
        let pushed = config.push_endpoint(&"a.example/team/app:1".parse().unwrap()).unwrap();
        assert_eq!(pushed.reference.repository, "a.example/team/app");
        let blocked = config.push_endpoint(&"x.y.bad.example/a:1".parse().unwrap()).unwrap_err();
        assert_eq!(blocked.to_string(), "*.bad.example is blocked by r.conf");
        let error = config.add("\n[[registry]]\ninsecure = \"yes\"\n", Path::new("r.conf")).unwrap_err();
        assert!(stead_os::chain(&error).contains("r.conf: line 3"), "{error:?}");
    }

    #[test]
    fn users_main_file_replaces_the_systems_files() {
        let dir = tempfile::tempdir().unwrap();
        let (system, user) = (dir.path().join("system.conf"), dir.path().join("user.conf"));
        let insecure = |host: &str| format!("[[registry]]\nlocation = '{host}'\ninsecure = true\n");
        for (main, host) in [(&system, "s.example"), (&user, "u.example")] {
            fs::create_dir(main.with_added_extension("d")).unwrap();
            fs::write(main.with_added_extension("d").join("a.conf"), insecure(host)).unwrap();
        }
        let access = Access { registries_conf: vec![system, user.clone()], ..Access::default() };
        let prefixes = || Config::load(&access).unwrap().tables.into_keys().collect::<Vec<_>>();
        assert_eq!(prefixes(), ["s.example", "u.example"]);
        fs::write(&user, "").unwrap();
        assert_eq!(prefixes(), ["u.example"]);
    }
}
