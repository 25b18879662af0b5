//! Finds the user's registry credentials in the auth files of podman, skopeo and Docker, and through credential
//! helpers.
//!
//! The formats are containers-auth.json(5) and Docker's `config.json`.

use super::{error::RegistryError, files};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fmt, io,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{CommandError, Program};

/// The entry of `credential-helpers` in registries.conf that stands for the auth files.
const AUTH_FILES: &str = "containers-auth.json";
/// Timeout for a credential helper. It is long because the helper may prompt the user to unlock a keyring.
const HELPER_TIMEOUT: Duration = Duration::from_secs(120);
/// Docker Hub's name in image references. Auth files and helpers use the other names below.
const DOCKER: &str = "docker.io";
const DOCKER_SERVER: &str = "https://index.docker.io/v1/";
const DOCKER_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Credentials {
    Password {
        user: String,
        password: String,
    },
    /// An identity token, which is exchanged for access tokens.
    Refresh(String),
    /// An access token, which is sent to the registry unchanged.
    Bearer(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(…)")
    }
}

/// The contents of an auth file.
#[derive(Debug, Default, Deserialize)]
struct Config {
    // Go encodes an empty map as `null`.
    auths: Option<BTreeMap<String, Entry>>,
    #[serde(rename = "credHelpers")]
    helpers: Option<BTreeMap<String, String>>,
    #[serde(rename = "credsStore")]
    store: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    auth: String,
    #[serde(default, rename = "identitytoken")]
    identity_token: String,
    #[serde(default, rename = "registrytoken")]
    registry_token: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entry(…)")
    }
}

/// The result of looking up a repository in an auth file.
#[derive(Debug, PartialEq, Eq)]
enum Lookup {
    Inline(Credentials),
    /// The credentials must be requested from `docker-credential-NAME`.
    Helper(String),
    Missing,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the \"auth\" field is malformed")]
struct MalformedAuth;

impl Config {
    /// Returns the most specific entry for a repository (`registry/path`).
    fn lookup(&self, repository: &str) -> Result<Lookup, MalformedAuth> {
        let host = repository.split('/').next().unwrap_or_default();
        let mut names: Vec<&str> = Vec::new();
        let mut rest = Some(repository);
        while let Some(name) = rest {
            names.push(name);
            rest = name.rsplit_once('/').map(|(above, _)| above);
        }
        if host == DOCKER {
            names.extend(DOCKER_ALIASES);
        }
        let helper = self.helpers.iter().flatten().find(|(server, _)| names.contains(&normalize_key(server)));
        if let Some((_, helper)) = helper {
            return Ok(Lookup::Helper(helper.clone()));
        }
        for name in names {
            // With `credsStore`, Docker writes empty entries. Skip them.
            let entries = self.auths.iter().flatten().filter(|(server, _)| normalize_key(server) == name);
            for (_, entry) in entries {
                if !entry.registry_token.is_empty() {
                    return Ok(Lookup::Inline(Credentials::Bearer(entry.registry_token.clone())));
                }
                if !entry.identity_token.is_empty() {
                    return Ok(Lookup::Inline(Credentials::Refresh(entry.identity_token.clone())));
                }
                if !entry.auth.is_empty() {
                    return Ok(Lookup::Inline(password(&entry.auth).ok_or(MalformedAuth)?));
                }
                if !entry.password.is_empty() {
                    let (user, password) = (entry.username.clone(), entry.password.clone());
                    return Ok(Lookup::Inline(Credentials::Password { user, password }));
                }
            }
        }
        Ok(self.store.clone().filter(|store| !store.is_empty()).map_or(Lookup::Missing, Lookup::Helper))
    }
}

/// Strips the scheme and API path from an auth file key, so that it can be compared with an image reference.
fn normalize_key(server: &str) -> &str {
    let server = server.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    server.strip_suffix("/v1").or(server.strip_suffix("/v2")).unwrap_or(server)
}

/// Decodes the base64 form of `USER:PASSWORD`.
fn password(auth: &str) -> Option<Credentials> {
    let text = String::from_utf8(STANDARD.decode(auth.trim()).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    // Docker may pad the password with NUL bytes.
    Some(Credentials::Password { user: user.into(), password: password.trim_matches('\0').into() })
}

/// Returns the credentials for a repository (`registry/path`). `helpers` is the `credential-helpers` list of
/// registries.conf. If it is empty, only the auth files are searched.
pub(super) fn find(
    auth_files: &[PathBuf],
    helpers: &[String],
    repository: &str,
) -> Result<Option<Credentials>, RegistryError> {
    if helpers.is_empty() {
        return find_in_files(auth_files, repository);
    }
    let search = |helper: &String| match helper.as_str() {
        AUTH_FILES => find_in_files(auth_files, repository),
        name => run_helper(name, repository),
    };
    helpers.iter().find_map(|helper| search(helper).transpose()).transpose()
}

fn find_in_files(auth_files: &[PathBuf], repository: &str) -> Result<Option<Credentials>, RegistryError> {
    for path in auth_files {
        let Some(config) = read(path)? else { continue };
        let found = match config.lookup(repository).map_err(|reason| RegistryError::file(path, reason))? {
            Lookup::Inline(credentials) => Some(credentials),
            Lookup::Helper(name) => run_helper(&name, repository)?,
            Lookup::Missing => None,
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

fn read(path: &Path) -> Result<Option<Config>, RegistryError> {
    let Some(text) = files::read_optional(path)? else { return Ok(None) };
    // The legacy `.dockercfg` contains only the `auths` map.
    let config = match path.ends_with(".dockercfg") {
        true => serde_json::from_str(&text).map(|auths| Config { auths, ..Config::default() }),
        false => serde_json::from_str(&text),
    };
    config.map(Some).map_err(|e| match e.is_data() {
        // The parser's message would quote the value, which may be a password.
        true => {
            RegistryError::file(path, format!("unexpected value at line {} column {}", e.line(), e.column()))
        }
        false => RegistryError::file(path, e),
    })
}

/// The output of a credential helper.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: String,
    secret: String,
}

/// Runs `docker-credential-NAME get`, passing the registry name on stdin.
fn run_helper(name: &str, repository: &str) -> Result<Option<Credentials>, RegistryError> {
    let registry = repository.split('/').next().unwrap_or_default();
    let server = if registry == DOCKER { DOCKER_SERVER } else { registry };
    let program = Program::new(format!("docker-credential-{name}"));
    let failed = |source| RegistryError::Helper { registry: registry.to_owned(), source };
    let not_started =
        |source| failed(CommandError::Io { operation: "write to", program: program.name(), source });
    if name.contains('/') {
        return Err(not_started(io::ErrorKind::InvalidFilename.into()));
    }
    let (input, mut to) = io::pipe().map_err(not_started)?;
    // The name fits in the pipe buffer, so this write does not block.
    to.write_all(server.as_bytes()).map_err(not_started)?;
    drop(to);
    let run = program.clone().arg("get").inherit_env().timeout(HELPER_TIMEOUT);
    let output = match run.run_with(|command| {
        command.stdin(input);
    }) {
        // The helper protocol defines this message.
        Err(CommandError::Failed { output: said, .. }) if said.contains("credentials not found") => {
            return Ok(None);
        }
        other => other.map_err(failed)?,
    };
    let reply: HelperOutput = serde_json::from_slice(&output.stdout).map_err(|e| not_started(e.into()))?;
    if reply.secret.is_empty() {
        return Ok(None);
    }
    Ok(Some(match reply.username.as_str() {
        "<token>" => Credentials::Refresh(reply.secret),
        _ => Credentials::Password { user: reply.username, password: reply.secret },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> Lookup {
        Lookup::Inline(Credentials::Password { user: name.into(), password: "p:w".into() })
    }

    #[test]
    fn first_file_with_a_match_wins() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["missing.json", "auth.json", ".dockercfg"].map(|name| dir.path().join(name));
        std::fs::write(&paths[1], r#"{"auths":{"a.example":{"username":"new","password":"p:w"}}}"#).unwrap();
        let old = serde_json::json!({ "auth": STANDARD.encode("old:p:w") });
        std::fs::write(&paths[2], serde_json::json!({ "a.example": old, "b.example": old }).to_string())
            .unwrap();
        let of =
            |repository: &str| find(&paths, &[], repository).unwrap().map_or(Lookup::Missing, Lookup::Inline);
        assert_eq!(
            [of("a.example/x"), of("b.example/x"), of("c.example/x")],
            [user("new"), user("old"), Lookup::Missing]
        );
        std::fs::write(&paths[1], r#"{"auths":{"a.example":"hunter2"}}"#).unwrap();
        let error = stead_os::chain(&find(&paths, &[], "a.example/x").unwrap_err());
        assert!(error.contains("line 1") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn most_specific_entry_wins() {
        let auth = |name: &str| STANDARD.encode(format!("{name}:p:w"));
        let config: Config = serde_json::from_value(serde_json::json!({
            "auths": {
                "reg.example": { "auth": auth("all") },
                "reg.example/team": { "auth": auth("team") },
                "https://index.docker.io/v1/": { "auth": auth("hub") },
                "http://old.example:5000/v2/": { "auth": auth("old") },
                "azure.example": { "auth": auth("x"), "identitytoken": "t" },
                "kept.example": {},
                "bad.example": { "auth": "%" },
            },
            "credHelpers": { "ecr.example": "ecr-login" },
            "credsStore": "secretservice",
        }))
        .unwrap();
        let of = |repository: &str| config.lookup(repository).unwrap();
        assert_eq!(of("reg.example/app"), user("all"));
        assert_eq!(of("reg.example/team/app"), user("team"));
        assert_eq!(of("reg.example/teams/app"), user("all"));
        assert_eq!(of("docker.io/library/nginx"), user("hub"));
        assert_eq!(of("old.example:5000/a"), user("old"));
        assert_eq!(of("azure.example/a"), Lookup::Inline(Credentials::Refresh("t".into())));
        assert_eq!(of("ecr.example/a"), Lookup::Helper("ecr-login".into()));
        assert_eq!(of("kept.example/a"), Lookup::Helper("secretservice".into()));
        assert!(config.lookup("bad.example/a").is_err());
        let empty: Config = serde_json::from_str(r#"{"auths":null}"#).unwrap();
        assert_eq!(empty.lookup("reg.example/app"), Ok(Lookup::Missing));
        assert!(!format!("{config:?}").contains(&auth("all")), "Debug output leaks a secret");
    }
}
