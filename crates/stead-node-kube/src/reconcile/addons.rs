//! Applies the built-in add-ons with server-side apply, without overwriting the user's edits.
//!
//! An object is applied if it is missing or if the image's version of it has changed. Fields that another field manager
//! owns are left out.

use super::{api_failure, digest};
use crate::{
    Member,
    api::{
        client::{ApiClient, ApiError, FIELD_MANAGER, Patch},
        objects::{Object, decode},
    },
    config::manifests,
};
use serde_json::{Map, Value};
use stead_os::chain;
use stead_spec::agent::{FailureCause, ReconcileFailure, ReconcileReport};

/// The annotation with the digest of the version that was last applied.
const APPLIED: &str = "stead/applied";

impl Member {
    pub(super) async fn apply_addons(&self, api: &ApiClient, report: &mut ReconcileReport) {
        let resources = match manifests::read(&self.context(true)) {
            Ok(resources) => resources,
            Err(e) => {
                let (subject, cause) = ("the built-in add-ons".to_owned(), FailureCause::Refused);
                return report.failures.push(ReconcileFailure { subject, error: chain(&e), cause });
            }
        };
        let mut changed = false;
        for resource in resources {
            let Object { kind, metadata, .. } = decode(&resource);
            let subject = format!("built-in {kind} {}", metadata.name);
            match apply(api, resource).await {
                Ok(applied) => changed |= applied,
                Err(e) => {
                    report.failures.push(api_failure(&subject, &e));
                    // Each further request would wait for its own timeout.
                    if e.code().is_none() {
                        break;
                    }
                }
            }
        }
        if self.spec.registry.is_none()
            && let Ok(hosting) = api.get::<Object>(manifests::HOSTING).await
            && hosting.metadata.annotations.contains_key(APPLIED)
        {
            changed |= api.delete(manifests::HOSTING).await.is_ok();
        }
        report.applied.extend(changed.then(|| "the built-in add-ons".to_owned()));
    }
}

/// Applies one object if necessary, and returns whether it did.
async fn apply(api: &ApiClient, resource: Value) -> Result<bool, ApiError> {
    let path = manifests::path(&resource).unwrap_or_default();
    let live = match api.get(&path).await {
        Err(e) if e.is_not_found() => Object::default(),
        live => live?,
    };
    let Some(update) = update(resource, &live) else { return Ok(false) };
    api.patch(&path, Patch::Apply, &update).await.map(|_| true)
}

/// Returns the configuration to apply, or `None` if `live` already has this version.
fn update(mut desired: Value, live: &Object) -> Option<Value> {
    let version = digest(&desired.to_string());
    if live.metadata.annotations.get(APPLIED) == Some(&version) {
        return None;
    }
    for entry in live.metadata.managed_fields.iter().filter(|entry| entry.manager != FIELD_MANAGER) {
        remove_fields(&mut desired, &entry.fields_v1);
    }
    desired["metadata"]["annotations"][APPLIED] = version.into();
    Some(desired)
}

/// Removes the fields that `owned` lists. In that FieldsV1 format, `f:NAME` is a field of an object, and `k:KEYS` is
/// the list item with these keys.
fn remove_fields(value: &mut Value, owned: &Value) {
    for (selector, children) in owned.as_object().into_iter().flatten() {
        match (selector.split_once(':'), &mut *value) {
            (Some(("f", name)), Value::Object(fields)) => {
                if children.as_object().is_none_or(Map::is_empty) {
                    fields.remove(name);
                } else if let Some(field) = fields.get_mut(name) {
                    remove_fields(field, children);
                }
            }
            (Some(("k", keys)), Value::Array(items)) => {
                let Ok(keys) = serde_json::from_str::<Map<String, Value>>(keys) else { continue };
                if let Some(item) =
                    items.iter_mut().find(|item| keys.iter().all(|(key, is)| item[key] == *is))
                {
                    remove_fields(item, children);
                    // An item is invalid without its keys.
                    keys.into_iter().for_each(|(key, is)| item[key] = is);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_update_leaves_out_what_the_user_has_edited() {
        let container = json!({ "name": "dns", "image": "new", "args": ["a"] });
        let desired =
            json!({ "metadata": { "name": "x" }, "spec": { "replicas": 2, "containers": [container] } });
        let in_container =
            |fields: Value| json!({ "f:spec": { "f:containers": { "k:{\"name\":\"dns\"}": fields } } });
        let live = json!({ "metadata": { "managedFields": [
            { "manager": FIELD_MANAGER, "fieldsV1": in_container(json!({ "f:image": {} })) },
            { "manager": "kubectl", "subresource": "scale", "fieldsV1": { "f:spec": { "f:replicas": {} } } },
            { "manager": "kubectl-edit", "fieldsV1": in_container(json!({ ".": {}, "f:name": {}, "f:args": {} })) },
        ] } });
        let applied = update(desired.clone(), &decode(&live)).unwrap();
        assert_eq!(applied["spec"], json!({ "containers": [{ "name": "dns", "image": "new" }] }));
        assert_eq!(update(desired.clone(), &decode(&applied)), None, "the same version is applied only once");
        assert_eq!(update(desired.clone(), &Object::default()).unwrap()["spec"], desired["spec"]);
    }
}
