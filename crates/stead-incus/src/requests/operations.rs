//! Requests for background operations.

use super::Scope;
use crate::{Feature, Request, request::encode};
use std::time::Duration;

/// Lists the operations on all members, grouped by status: `{"running": […], "success": […]}`. An operation stays in
/// the list for five seconds after it finishes.
pub fn list(scope: Scope<'_>) -> Request {
    scope.apply(Request::get("/1.0/operations?recursion=1"), Feature::OperationsAllProjects)
}
/// Waits on the server until the operation finishes or `timeout` expires. The client's own timeout is 5 s longer, so
/// that the server responds first.
pub fn wait(path: &str, timeout: Duration) -> Request {
    let seconds = timeout.as_secs().max(1);
    Request::get(format!("{}/wait", strip_query(path)))
        .query("timeout", &seconds.to_string())
        .with_timeout(Duration::from_secs(seconds + 5))
}
/// Gets the current state of an operation.
pub fn get(path: &str) -> Request {
    Request::get(strip_query(path))
}
/// Cancels an operation. Not all operations can be cancelled.
pub fn cancel(path: &str) -> Request {
    Request::delete(strip_query(path))
}
/// Connects to one of an operation's WebSockets.
pub fn websocket(path: &str, secret: &str) -> Request {
    Request::get(format!("{}/websocket", strip_query(path))).query("secret", secret)
}
/// Returns the API path of the operation with the given UUID.
pub fn path(id: &str) -> String {
    format!("/1.0/operations/{}", encode(id))
}

/// Removes the query string (`?project=p`) that servers sometimes append to an operation's path. The server finds the
/// operation without it.
fn strip_query(path: &str) -> &str {
    path.split_once('?').map_or(path, |(p, _)| p)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        let w = wait("/1.0/operations/u?project=p", Duration::from_secs(30));
        assert_eq!(format_request(&w), "GET /1.0/operations/u/wait?timeout=30");
        assert_eq!(w.timeout(), Duration::from_secs(35));
        assert_eq!(format_request(&cancel("/1.0/operations/u")), "DELETE /1.0/operations/u");
        assert_eq!(
            format_request(&websocket("/1.0/operations/u", "s")),
            "GET /1.0/operations/u/websocket?secret=s"
        );
        assert_eq!(format_request(&list(Scope::Project("p"))), "GET /1.0/operations?recursion=1&project=p");
    }
}
