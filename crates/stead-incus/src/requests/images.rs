//! Requests for images and image aliases.

use super::Scope;
use crate::{
    Body, Dialect, ETag, Feature, Part, Request, Source,
    dialect::Header,
    request::{TRANSFER_TIMEOUT, encode},
    types::{Config, ImagePut, InstanceKind},
};
use serde_json::{Value, json};
use std::path::Path;

/// Lists images. `filter` uses the server's filter syntax, such as `properties.os eq Debian`.
pub fn list(scope: Scope<'_>, filter: Option<&str>) -> Request {
    scope
        .apply(Request::get("/1.0/images?recursion=1"), Feature::ImagesAllProjects)
        .query_if("filter", filter)
        .needs_if(filter.is_some(), Feature::Filter)
}
/// Gets an image by its fingerprint or a fingerprint prefix.
pub fn get(project: &str, fingerprint: &str) -> Request {
    Request::get(path(fingerprint)).query("project", project)
}
/// Replaces the writable fields of an image. Get `etag` from [`get`].
pub fn update(project: &str, fingerprint: &str, image: &ImagePut, etag: ETag) -> Request {
    Request::put(path(fingerprint), image, etag).query("project", project)
}
/// Updates only the given image properties.
pub fn patch_properties(project: &str, fingerprint: &str, properties: &Config) -> Request {
    Request::patch(path(fingerprint), &json!({ "properties": properties })).query("project", project)
}
/// Uploads a unified image, which is one tar archive with the metadata and the root filesystem. `properties` override
/// the values in the metadata.
pub fn upload_unified(dialect: Dialect, project: &str, file: &Path, properties: &Config) -> Request {
    let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let request = Request::upload("/1.0/images", Body::Raw(Source::File(file.to_owned())))
        .header(dialect.header(Header::FileName), name);
    with_properties(dialect, request, properties).query("project", project).with_timeout(TRANSFER_TIMEOUT)
}
/// Uploads a split image, which is a metadata archive plus a root filesystem in tar or squashfs format.
pub fn upload_split(
    dialect: Dialect,
    project: &str,
    metadata: &Path,
    rootfs: &Path,
    properties: &Config,
) -> Request {
    let part = |name, file: &Path| Part {
        name,
        file_name: file.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        source: Source::File(file.to_owned()),
    };
    let parts = vec![part("metadata", metadata), part("rootfs", rootfs)];
    with_properties(dialect, Request::upload("/1.0/images", Body::Multipart(parts)), properties)
        .query("project", project)
        .with_timeout(TRANSFER_TIMEOUT)
}
fn with_properties(dialect: Dialect, request: Request, properties: &Config) -> Request {
    if properties.is_empty() {
        return request;
    }
    let pairs: Vec<String> =
        properties.iter().map(|(key, value)| format!("{}={}", encode(key), encode(value))).collect();
    request.header(dialect.header(Header::Properties), pairs.join("&"))
}

/// A server to pull an image from. It must run the same engine (Incus or LXD) as the server that pulls.
#[derive(Clone, PartialEq, Eq)]
pub struct ImageServer {
    /// The server's URL, as `https://address:port`.
    pub url: String,
    /// The server's certificate, in PEM format.
    pub certificate: String,
    /// A secret from [`share`], required for private images.
    pub secret: Option<String>,
    /// The image's project on the source server.
    pub project: String,
}

/// Pulls an image from another server and assigns the given aliases.
pub fn fetch(
    dialect: Dialect,
    project: &str,
    from: &ImageServer,
    fingerprint: &str,
    aliases: &[&str],
) -> Request {
    let aliases: Vec<Value> = aliases.iter().map(|a| json!({ "name": a, "description": "" })).collect();
    Request::post(
        "/1.0/images",
        &json!({
            "source": {
                "type": "image",
                "mode": "pull",
                "protocol": dialect.image_protocol(),
                "server": from.url,
                "certificate": from.certificate,
                "fingerprint": fingerprint,
                "secret": from.secret.as_deref().unwrap_or_default(),
                "project": from.project,
            },
            "aliases": aliases,
        }),
    )
    .query("project", project)
    .with_timeout(TRANSFER_TIMEOUT)
    .needs_if(!aliases.is_empty(), Feature::ImageAliases)
}
/// Pulls an image by alias from a public simplestreams server, with auto-update disabled.
pub fn fetch_public(project: &str, server: &str, alias: &str, kind: InstanceKind) -> Request {
    Request::post(
        "/1.0/images",
        &json!({
            "source": {
                "type": "image",
                "mode": "pull",
                "protocol": "simplestreams",
                "server": server,
                "alias": alias,
                "image_type": kind,
            },
            "auto_update": false,
        }),
    )
    .query("project", project)
    .with_timeout(TRANSFER_TIMEOUT)
}
/// Uploads a file that was downloaded with [`export`], using the `Content-Type` of that download.
pub fn upload_export(project: &str, file: &Path, content_type: &str) -> Request {
    let body = Body::Again { file: file.to_owned(), content_type: content_type.to_owned() };
    Request::upload("/1.0/images", body).query("project", project).with_timeout(TRANSFER_TIMEOUT)
}
/// Creates a secret that lets another server pull a private image.
pub fn share(project: &str, fingerprint: &str) -> Request {
    Request::post(format!("{}/secret", path(fingerprint)), &json!({})).query("project", project)
}
/// Publishes a stopped instance or a snapshot (`name/snapshot`) as an image.
pub fn publish(project: &str, instance: &str, properties: &Config, aliases: &[&str]) -> Request {
    let kind = if instance.contains('/') { "snapshot" } else { "instance" };
    let aliases: Vec<Value> = aliases.iter().map(|a| json!({ "name": a, "description": "" })).collect();
    Request::post(
        "/1.0/images",
        &json!({ "source": { "type": kind, "name": instance }, "properties": properties, "aliases": aliases }),
    )
    .query("project", project)
    .with_timeout(TRANSFER_TIMEOUT)
    .needs_if(!aliases.is_empty(), Feature::ImageAliases)
}
/// Downloads an image. The response is the raw file, or a multipart form with both files of a split image.
pub fn export(project: &str, fingerprint: &str) -> Request {
    Request::get(format!("{}/export", path(fingerprint)))
        .query("project", project)
        .with_timeout(TRANSFER_TIMEOUT)
}
/// Updates an image from its source, if a newer version exists.
pub fn refresh(project: &str, fingerprint: &str) -> Request {
    Request::post(format!("{}/refresh", path(fingerprint)), &json!({}))
        .query("project", project)
        .with_timeout(TRANSFER_TIMEOUT)
        .needs(Feature::ImageRefresh)
}
/// Deletes an image.
pub fn delete(project: &str, fingerprint: &str) -> Request {
    Request::delete(path(fingerprint)).query("project", project)
}
/// Lists the image aliases.
pub fn aliases(project: &str) -> Request {
    Request::get("/1.0/images/aliases?recursion=1").query("project", project)
}
/// Gets an image alias.
pub fn alias(project: &str, name: &str) -> Request {
    Request::get(alias_path(name)).query("project", project)
}
/// Creates an alias for an image.
pub fn create_alias(project: &str, name: &str, fingerprint: &str) -> Request {
    Request::post("/1.0/images/aliases", &json!({ "name": name, "target": fingerprint, "description": "" }))
        .query("project", project)
}
/// Points an alias at a different image. Get `etag` from [`alias`].
pub fn update_alias(project: &str, name: &str, fingerprint: &str, etag: ETag) -> Request {
    Request::put(alias_path(name), &json!({ "target": fingerprint, "description": "" }), etag)
        .query("project", project)
}
/// Renames an image alias.
pub fn rename_alias(project: &str, name: &str, new_name: &str) -> Request {
    Request::post(alias_path(name), &json!({ "name": new_name })).query("project", project)
}
/// Deletes an image alias.
pub fn delete_alias(project: &str, name: &str) -> Request {
    Request::delete(alias_path(name)).query("project", project)
}

fn path(fingerprint: &str) -> String {
    format!("/1.0/images/{}", encode(fingerprint))
}
fn alias_path(name: &str) -> String {
    format!("/1.0/images/aliases/{}", encode(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        let properties = Config::from([("os".into(), "A & B".into())]);
        let (meta, root) = (Path::new("/a/meta.tar"), Path::new("/a/root.squashfs"));
        let split = upload_split(Dialect::Lxd, "default", meta, root, &properties);
        assert_eq!(split.headers(), [("X-LXD-properties", "os=A%20%26%20B".to_owned())]);
        assert_eq!(format_request(&split), "POST /1.0/images?project=default (bytes)");
        let Body::Multipart(parts) = split.body() else { panic!("expected a multipart body") };
        assert_eq!(
            parts.iter().map(|p| (p.name, p.file_name.as_str())).collect::<Vec<_>>(),
            [("metadata", "meta.tar"), ("rootfs", "root.squashfs")]
        );
        assert_eq!(
            format_request(&create_alias("default", "debian/12", "f00")),
            r#"POST /1.0/images/aliases?project=default {"name":"debian/12","target":"f00","description":""}"#
        );
        assert_eq!(
            format_request(&alias("default", "debian/12")),
            "GET /1.0/images/aliases/debian%2F12?project=default"
        );
    }
}
