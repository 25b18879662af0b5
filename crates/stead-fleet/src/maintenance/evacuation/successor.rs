//! Keeps the settings of a removed member for a new host that joins under its name. The engine forgets them.

use super::{EvacuationError, request_failed, update_member};
use crate::maintenance::record;
use serde::{Deserialize, Serialize};
use stead_core::{
    format::{self, Format, Stored},
    instance::DOMAIN,
};
use stead_incus::{
    Client,
    types::{Config, Member},
};
use stead_placement::snapshot::MemberName;

/// The start of the server configuration key. The member's name follows.
const KEY_PREFIX: &str = "user.stead.replaced.";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Inheritance {
    failure_domain: String,
    description: String,
    groups: Vec<String>,
    config: Config,
}

impl Stored for Inheritance {
    const FORMAT: Format = Format::implicit("settings of a replaced member");
}

pub(crate) async fn save_settings(client: &Client, member: &Member) -> Result<(), EvacuationError> {
    let Member { failure_domain, description, groups, mut config, .. } = member.clone();
    // Stead's other records describe the old host.
    config.retain(|key, _| {
        !key.starts_with("user.stead.") || [DOMAIN, record::KEY, record::UUIDS_KEY].contains(&&**key)
    });
    let settings = Inheritance { failure_domain, description, groups, config };
    set(client, &member.server_name, format::encode(&settings).expect("strings always serialize").to_string())
        .await
}

/// Gives a member the settings of its predecessor, if it has one.
pub(super) async fn adopt_settings(client: &Client, member: &MemberName) -> Result<(), EvacuationError> {
    let config =
        client.server().await.map_err(request_failed("read the server's configuration"))?.value.config;
    let Some(text) = config.get(&format!("{KEY_PREFIX}{member}")) else { return Ok(()) };
    let old: Inheritance =
        format::decode(text).map_err(|source| EvacuationError::Record { member: member.clone(), source })?;
    let known = client.cluster_groups().await.map_err(request_failed("list the cluster groups"))?;
    let groups = Vec::from_iter(
        old.groups.iter().filter(|name| known.iter().any(|group| group.name == **name)).cloned(),
    );
    update_member(client, member, |now| {
        let mut put = now.writable();
        (put.failure_domain, put.description) = (old.failure_domain.clone(), old.description.clone());
        put.config = old.config.clone().into_iter().chain(put.config).collect();
        if !groups.is_empty() {
            put.groups.clone_from(&groups);
        }
        put
    })
    .await?;
    set(client, &member.0, String::new()).await
}

async fn set(client: &Client, member: &str, value: String) -> Result<(), EvacuationError> {
    let setting = Config::from([(format!("{KEY_PREFIX}{member}"), value)]);
    Ok(client
        .change_config(|_| Some(setting.clone()))
        .await
        .map_err(request_failed("record the member's settings"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Inheritance>("replaced-member.");
    }
}
