//! Pure functions that build each [`Request`](crate::Request) that Stead sends. Tests can check a request's method,
//! path, body and required features without a server.

pub mod certificates;
pub mod cluster;
pub mod disks;
pub mod exec;
pub mod files;
pub mod images;
pub mod instances;
pub mod migration;
pub mod networks;
pub mod operations;
pub mod profiles;
pub mod projects;
pub mod server;
pub mod storage;
pub mod warnings;

use crate::{Feature, Request};

/// The projects to include in a list request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// A single project.
    Project(&'a str),
    /// All projects that the client can access.
    AllProjects,
}

impl Scope<'_> {
    fn apply(self, request: Request, all: Feature) -> Request {
        match self {
            Self::Project(project) => request.query("project", project),
            Self::AllProjects => request.query("all-projects", "true").needs(all),
        }
    }
}

/// Formats a request on one line, for assertions.
#[cfg(test)]
pub(crate) fn format_request(r: &Request) -> String {
    match r.body() {
        crate::Body::Json(v) => format!("{r} {v}"),
        crate::Body::None => r.to_string(),
        _ => format!("{r} (bytes)"),
    }
}
