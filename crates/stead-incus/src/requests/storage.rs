//! Requests for storage pools and volumes.

use super::Scope;
use crate::{
    ETag, Feature, Request,
    request::encode,
    types::{Config, StoragePoolPut, VolumePut},
};
use serde_json::json;

/// Lists all storage pools.
pub fn pools() -> Request {
    Request::get("/1.0/storage-pools?recursion=1")
}
/// Gets a storage pool.
pub fn pool(name: &str) -> Request {
    Request::get(path(name))
}
/// Creates a storage pool.
pub fn create_pool(name: &str, driver: &str, config: &Config, description: &str) -> Request {
    Request::post(
        "/1.0/storage-pools",
        &json!({ "name": name, "driver": driver, "config": config, "description": description }),
    )
}
/// Replaces a pool's configuration. Get `etag` from [`pool`]. Pass `None` only for LXD 5.0, which sends no ETag for
/// pools.
pub fn update_pool(name: &str, pool: &StoragePoolPut, etag: Option<ETag>) -> Request {
    match etag {
        Some(etag) => Request::put(path(name), pool, etag),
        None => Request::put_untagged(path(name), pool),
    }
}
/// Gets a pool's disk usage on `target`, or on the member that receives the request.
pub fn pool_space(name: &str, target: Option<&str>) -> Request {
    Request::get(format!("{}/resources", path(name))).query_if("target", target)
}
/// Deletes an unused pool.
pub fn delete_pool(name: &str) -> Request {
    Request::delete(path(name))
}
/// Updates only the given configuration keys of a pool.
pub fn patch_pool(name: &str, config: &Config) -> Request {
    Request::patch(path(name), &json!({ "config": config }))
}

/// Lists all volumes in a pool, regardless of their type or member.
pub fn volumes(pool: &str, scope: Scope<'_>) -> Request {
    let list = Request::get(format!("{}/volumes?recursion=1", path(pool)));
    scope.apply(list, Feature::VolumesAllProjects)
}
/// Gets a volume. `kind` is the volume type, such as `custom` or `container`. For local storage, `target` must name the
/// member that has the volume.
pub fn volume(pool: &str, project: &str, kind: &str, name: &str, target: Option<&str>) -> Request {
    Request::get(volume_path(pool, kind, name)).query("project", project).query_if("target", target)
}
/// Creates an empty custom volume. `content_type` is `filesystem` or `block`.
pub fn create_volume(
    pool: &str,
    project: &str,
    name: &str,
    content_type: &str,
    config: &Config,
    target: Option<&str>,
) -> Request {
    Request::post(
        format!("{}/volumes/custom", path(pool)),
        &json!({ "name": name, "content_type": content_type, "config": config, "description": "" }),
    )
    .query("project", project)
    .query_if("target", target)
}
/// Replaces a volume's configuration. Get `etag` from [`volume`].
pub fn update_volume(
    pool: &str,
    project: &str,
    kind: &str,
    name: &str,
    target: Option<&str>,
    volume: &VolumePut,
    etag: ETag,
) -> Request {
    Request::put(volume_path(pool, kind, name), volume, etag)
        .query("project", project)
        .query_if("target", target)
}
/// Gets a volume's disk usage.
pub fn volume_state(pool: &str, project: &str, kind: &str, name: &str, target: Option<&str>) -> Request {
    Request::get(format!("{}/state", volume_path(pool, kind, name)))
        .query("project", project)
        .query_if("target", target)
        .needs(Feature::VolumeState)
}
/// Deletes an unused volume.
pub fn delete_volume(pool: &str, project: &str, kind: &str, name: &str, target: Option<&str>) -> Request {
    Request::delete(volume_path(pool, kind, name)).query("project", project).query_if("target", target)
}

pub(super) fn path(name: &str) -> String {
    format!("/1.0/storage-pools/{}", encode(name))
}
pub(super) fn volume_path(pool: &str, kind: &str, name: &str) -> String {
    format!("{}/volumes/{}/{}", path(pool), encode(kind), encode(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        let c = Config::from([("source".into(), "/dev/vdb".into())]);
        assert_eq!(
            format_request(&create_pool("default", "btrfs", &c, "")),
            r#"POST /1.0/storage-pools {"name":"default","driver":"btrfs","config":{"source":"/dev/vdb"},"description":""}"#
        );
        assert_eq!(format_request(&delete_pool("default")), "DELETE /1.0/storage-pools/default");
        assert_eq!(
            format_request(&pool_space("default", Some("node2"))),
            "GET /1.0/storage-pools/default/resources?target=node2"
        );
        assert_eq!(
            format_request(&volumes("default", Scope::Project("p"))),
            "GET /1.0/storage-pools/default/volumes?recursion=1&project=p"
        );
        assert_eq!(
            format_request(&delete_volume("default", "p", "custom", "data", Some("node2"))),
            "DELETE /1.0/storage-pools/default/volumes/custom/data?project=p&target=node2"
        );
    }
}
