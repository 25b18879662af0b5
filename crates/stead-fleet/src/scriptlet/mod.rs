//! Installs and removes the placement scriptlet on a server, in the variant that the server supports.
//!
//! `stead_placement::scriptlet` generates the text, and `installed` queries a scriptlet that a site has written.

pub(crate) mod installed;

use crate::{
    observe,
    observe::{FactsError, snapshot::snapshot},
    request::{RequestError, request_failed},
};
use stead_core::{Failure, FailureKind};
use stead_incus::{Client, Error, Feature, types::Config};
use stead_placement::{Policy, scriptlet, scriptlet::View};

/// The server configuration key that holds the scriptlet.
const KEY: &str = "instances.placement.scriptlet";

#[derive(Debug, thiserror::Error)]
pub enum ScriptletError {
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error("the server does not support placement scriptlets")]
    Unsupported(#[source] Box<Error>),
    #[error("the server has a placement scriptlet that was not written by Stead")]
    Unmanaged,
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for ScriptletError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Facts(source) => source.failure_kind(),
            Self::Unsupported(_) | Self::Unmanaged => FailureKind::Failed,
            Self::Request(e) => e.source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Facts(source) => source.hint(),
            Self::Unsupported(_) => {
                Some("use `stead fleet place` to choose members for new instances instead".into())
            }
            Self::Unmanaged => Some("pass --force to replace or remove it".into()),
            Self::Request(e) => e.source.hint(),
        }
    }
}

/// Generates the scriptlet for a policy, with the sizes of the cluster's members embedded.
pub async fn generate(client: &Client, policy: &Policy) -> Result<String, ScriptletError> {
    check_supported(client).await?;
    let facts = observe::gather(client, observe::GatherOptions::QUIET).await?;
    let server = client.server_info().await.map_err(request_failed("get the server's API extensions"))?;
    let view = match server.has(scriptlet::INSTANCES_EXTENSION) {
        true => View::Instances,
        false => View::MeasuredOnly,
    };
    Ok(scriptlet::generate(policy, Some(&snapshot(&facts)), view))
}

/// Installs a scriptlet and returns whether the setting changed. `force` allows replacing a scriptlet that Stead did
/// not write.
pub async fn install(client: &Client, text: &str, force: bool) -> Result<bool, ScriptletError> {
    set(client, text, force).await
}

/// Removes the scriptlet and returns whether there was one. `force` allows removing a scriptlet that Stead did not
/// write.
pub async fn remove(client: &Client, force: bool) -> Result<bool, ScriptletError> {
    set(client, "", force).await
}

async fn check_supported(client: &Client) -> Result<(), ScriptletError> {
    client.require(Feature::PlacementScriptlet).await.map_err(|e| match e.is_missing_extension() {
        true => ScriptletError::Unsupported(Box::new(e)),
        false => request_failed("get the server's API extensions")(e).into(),
    })
}

async fn set(client: &Client, text: &str, force: bool) -> Result<bool, ScriptletError> {
    check_supported(client).await?;
    let server = client.server().await.map_err(request_failed("get the server's configuration"))?.value;
    let current = server.config.get(KEY).map_or("", String::as_str);
    if current == text {
        return Ok(false);
    }
    if !current.is_empty() && !current.starts_with(scriptlet::HEAD) && !force {
        return Err(ScriptletError::Unmanaged);
    }
    let config = Config::from([(KEY.to_owned(), text.to_owned())]);
    client
        .change_config(|_| Some(config.clone()))
        .await
        .map_err(request_failed("set the server's placement scriptlet"))?;
    Ok(true)
}
