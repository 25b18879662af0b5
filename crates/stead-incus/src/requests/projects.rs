//! Requests for projects.

use crate::{
    ETag, Feature, Request,
    request::encode,
    types::{Config, ProjectPut},
};
use serde_json::json;

/// Gets a project.
pub fn get(name: &str) -> Request {
    Request::get(path(name))
}
/// Creates a project.
pub fn create(name: &str, config: &Config, description: &str) -> Request {
    Request::post("/1.0/projects", &json!({ "name": name, "config": config, "description": description }))
}
/// Replaces a project's configuration. Get `etag` from [`get`].
pub fn update(name: &str, project: &ProjectPut, etag: ETag) -> Request {
    Request::put(path(name), project, etag)
}
/// Deletes an empty project.
pub fn delete(name: &str) -> Request {
    Request::delete(path(name))
}
/// Gets a project's resource usage and limits.
pub fn state(name: &str) -> Request {
    Request::get(format!("{}/state", path(name))).needs(Feature::ProjectUsage)
}
/// Lists all projects.
pub fn list() -> Request {
    Request::get("/1.0/projects?recursion=1")
}
/// Updates only the given configuration keys of a project.
pub fn patch(name: &str, config: &Config) -> Request {
    Request::patch(path(name), &json!({ "config": config }))
}

fn path(name: &str) -> String {
    format!("/1.0/projects/{}", encode(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        assert_eq!(
            format_request(&create("p", &Config::new(), "")),
            r#"POST /1.0/projects {"name":"p","config":{},"description":""}"#
        );
    }
}
