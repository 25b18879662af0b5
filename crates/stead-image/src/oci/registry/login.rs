//! Finds the credentials that a cluster passes to its nodes' container runtime.

use super::{
    Access, Config,
    credentials::{self, Credentials},
    error::{RegistryError, Result},
};
use std::path::Path;
use stead_spec::container_runtime;

/// Returns the credentials for a registry (`HOST[:PORT]`) from an auth file, or else from the host's login. It blocks
/// while a credential helper runs.
pub fn find_login(
    access: &Access,
    file: Option<&Path>,
    registry: &str,
) -> Result<Option<container_runtime::Credentials>> {
    let registry = if registry == "registry-1.docker.io" { "docker.io" } else { registry };
    let found = match file {
        Some(file) => {
            file.metadata().map_err(|e| RegistryError::file(file, e))?;
            credentials::find(&[file.to_owned()], &[], registry)?
        }
        None => credentials::find(&access.credentials, &Config::load(access)?.credential_helpers, registry)?,
    };
    let empty = container_runtime::Credentials::default();
    Ok(Some(match found {
        None => return Ok(None),
        Some(Credentials::Password { user, password }) => {
            container_runtime::Credentials { username: user, password, ..empty }
        }
        Some(Credentials::Refresh(identity_token)) => {
            container_runtime::Credentials { identity_token, ..empty }
        }
        Some(Credentials::Bearer(_)) => {
            let detail = "container runtimes cannot use a `registrytoken`; log in with a password".to_owned();
            return Err(RegistryError::Protocol { registry: registry.to_owned(), detail });
        }
    }))
}

pub(super) fn to_credentials(login: &container_runtime::Credentials) -> Credentials {
    match login.identity_token.is_empty() {
        true => Credentials::Password { user: login.username.clone(), password: login.password.clone() },
        false => Credentials::Refresh(login.identity_token.clone()),
    }
}
