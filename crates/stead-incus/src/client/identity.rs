//! LXD's fine-grained TLS identities, which `lxc auth identity create` makes. They get their permissions from groups,
//! and the certificates API does not manage them.

use super::Client;
use crate::{Error, Request, requests, types::Certificate};
use serde::Deserialize;
use std::collections::BTreeSet;

/// The `type` of a fine-grained identity. The types of other certificates have a suffix such as `(restricted)`.
const FINE_GRAINED: &str = "Client certificate";

/// The API extension that adds fine-grained TLS identities, and the deletion of identities.
const EXTENSION: &str = "access_management_tls";

/// An entry of `GET /1.0/auth/identities`.
#[derive(Debug, Deserialize)]
struct ListedIdentity {
    authentication_method: String,
    /// A fingerprint, an email address or a UUID.
    id: String,
}

/// The response to `GET /1.0/auth/identities/current`.
#[derive(Debug, Deserialize)]
pub(crate) struct OwnIdentity {
    #[serde(rename = "type")]
    kind: String,
    effective_permissions: Option<Vec<Permission>>,
}

#[derive(Debug, Deserialize)]
struct Permission {
    entity_type: String,
    url: String,
    entitlement: String,
}

impl OwnIdentity {
    /// Returns `None` for an administrator, and otherwise the projects in which the identity has any permission. LXD
    /// omits what an identity may not see from its lists, so no lesser permission gives a reliable view of the cluster.
    pub(crate) fn restriction(&self) -> Option<Vec<String>> {
        let permissions = self.effective_permissions.as_deref().unwrap_or_default();
        if permissions.iter().any(|p| p.entity_type == "server" && p.entitlement == "admin") {
            return None;
        }
        let projects: BTreeSet<&str> =
            permissions.iter().filter_map(|p| p.url.strip_prefix("/1.0/projects/")).collect();
        Some(projects.into_iter().map(str::to_owned).collect())
    }
}

impl Client {
    /// Returns this client's identity, or `None` if its certificate is in the ordinary trust store.
    pub(crate) async fn own_identity(&self) -> Result<Option<OwnIdentity>, Error> {
        if !self.server_info().await?.has(EXTENSION) {
            return Ok(None);
        }
        let identity: OwnIdentity = self.fetch(&requests::certificates::own_identity()).await?;
        Ok((identity.kind == FINE_GRAINED).then_some(identity))
    }

    /// Deletes the identities that [`Self::certificates`] does not list: fine-grained and pending TLS identities, bearer
    /// tokens and OIDC users. Does nothing on an engine without them.
    pub async fn delete_fine_grained_identities(&self) -> Result<(), Error> {
        if !self.server_info().await?.has(EXTENSION) {
            return Ok(());
        }
        let identities: Vec<ListedIdentity> = self.list(&requests::certificates::identities()).await?;
        for request in deletions(&identities, &self.certificates().await?) {
            self.send(&request).await?;
        }
        Ok(())
    }
}

fn deletions(identities: &[ListedIdentity], trust_store: &[Certificate]) -> Vec<Request> {
    let others = identities.iter().filter(|it| trust_store.iter().all(|entry| entry.fingerprint != it.id));
    others.map(|it| requests::certificates::delete_identity_of(&it.authentication_method, &it.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_identity_outside_the_trust_store_is_deleted() {
        let listed = [("tls", "member"), ("tls", "fine"), ("bearer", "token")]
            .map(|(method, id)| json!({ "authentication_method": method, "id": id }));
        let identities: Vec<ListedIdentity> = serde_json::from_value(json!(listed)).unwrap();
        let member = serde_json::from_value(json!({ "fingerprint": "member", "name": "node1" })).unwrap();
        assert_eq!(
            Vec::from_iter(deletions(&identities, &[member]).iter().map(ToString::to_string)),
            ["DELETE /1.0/auth/identities/tls/fine", "DELETE /1.0/auth/identities/bearer/token"]
        );
    }

    #[test]
    fn only_an_administrator_is_unrestricted() {
        let restriction = |permissions: &[[&str; 3]]| {
            let all =
                permissions.iter().map(|p| json!({ "entity_type": p[0], "url": p[1], "entitlement": p[2] }));
            let identity = json!({ "type": FINE_GRAINED, "effective_permissions": all.collect::<Vec<_>>() });
            serde_json::from_value::<OwnIdentity>(identity).unwrap().restriction()
        };
        assert_eq!(restriction(&[["server", "/1.0", "admin"]]), None);
        assert_eq!(restriction(&[["server", "/1.0", "viewer"]]), Some(vec![]));
        let shop = ["operator", "can_view"].map(|entitlement| ["project", "/1.0/projects/shop", entitlement]);
        assert_eq!(restriction(&shop), Some(vec!["shop".to_owned()]));
    }
}
