//! Requests for the server's own configuration, resources and metrics.

use crate::{ETag, Feature, Request, types::Config};
use serde_json::json;
use std::time::Duration;

/// Timeout for requests that the server can handle without the cluster database.
const LOCAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Gets the server's configuration, version and extensions.
pub fn get() -> Request {
    Request::get("/1.0").with_timeout(LOCAL_REQUEST_TIMEOUT)
}
/// Gets the configuration, version and extensions of a cluster member.
pub fn get_member(member: &str) -> Request {
    get().query("target", member)
}
/// Updates only the given server configuration keys. An empty value removes a key.
pub fn patch_config(config: &Config) -> Request {
    Request::patch("/1.0", &json!({ "config": config }))
}
/// Like [`patch_config`], but fails if any key was modified after `etag` was read with [`get`].
pub fn patch_config_if(config: &Config, etag: ETag) -> Request {
    patch_config(config).if_match(Some(etag))
}
/// Updates member-specific configuration keys.
pub fn patch_member_config(member: &str, config: &Config) -> Request {
    patch_config(config).query("target", member)
}
/// Replaces the entire server configuration. `user.*` keys are kept unless they are set to an empty value. Get `etag`
/// from [`get`].
pub fn put_config(config: &Config, etag: ETag) -> Request {
    Request::put("/1.0", &json!({ "config": config }), etag)
}
/// Gets the hardware resources of the server or of a cluster member.
pub fn resources(member: Option<&str>) -> Request {
    Request::get("/1.0/resources").query_if("target", member).needs(Feature::Resources)
}
/// Gets the metrics of a member and its instances. `member` defaults to the member that receives the request. The
/// response is OpenMetrics text, not a JSON envelope.
pub fn metrics(project: Option<&str>, member: Option<&str>) -> Request {
    Request::get("/1.0/metrics")
        .query_if("project", project)
        .query_if("target", member)
        .needs(Feature::Metrics)
}
/// An SQL query for the global database that returns the time since each member's last heartbeat, in milliseconds. The
/// database leader both writes the timestamps and computes their age, so clock skew between members has no effect.
pub const HEARTBEATS: &str =
    "SELECT name, CAST((julianday('now') - julianday(heartbeat)) * 86400000 AS INTEGER) AS age_ms FROM nodes";

/// Runs SQL on the engine's `local` or `global` database, like `admin sql`. Works only over the Unix socket.
///
/// This is the only way to find a member whose join did not complete.
pub fn sql(database: &str, query: &str) -> Request {
    Request::post("/internal/sql", &json!({ "database": database, "query": query }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        let c = Config::from([("core.https_address".into(), "10.0.0.1:8443".into())]);
        assert_eq!(
            format_request(&patch_config(&c)),
            r#"PATCH /1.0 {"config":{"core.https_address":"10.0.0.1:8443"}}"#
        );
        let put = put_config(&c, ETag::new("e"));
        assert_eq!((put.method().as_str(), put.etag().map(ETag::as_str)), ("PUT", Some("e")));
        assert_eq!(patch_config_if(&c, ETag::new("e")).etag().map(ETag::as_str), Some("e"));
        assert_eq!(format_request(&resources(Some("node2"))), "GET /1.0/resources?target=node2");
    }
}
