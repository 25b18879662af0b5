//! Requests for files inside instances.

use super::instances::path as instance;
use crate::{Body, Dialect, Feature, Request, Source, dialect::Header};
use bytes::Bytes;

/// The owner and permissions of a new file. The server ignores them if the file already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Attributes {
    /// The owner's user ID. Defaults to root.
    pub uid: Option<u32>,
    /// The owner's group ID. Defaults to root.
    pub gid: Option<u32>,
    /// Permission bits, such as `0o755`. If `None`, the server uses its default.
    pub mode: Option<u32>,
}

/// A file, symlink or directory to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewFile {
    /// Creates or overwrites a file with the given contents.
    File(Source),
    /// Appends the given contents to a file.
    Append(Source),
    /// Creates a directory, unless it already exists.
    Directory,
    /// Creates a symlink to the given target.
    Symlink(String),
}

/// Reads a file, symlink or directory. The response headers give the file type. For a file or symlink, the body is raw
/// bytes. For a directory, it is a JSON envelope that lists the entry names.
pub fn get(project: &str, name: &str, path: &str) -> Request {
    file(Request::get(instance(name, "/files")), project, path)
}
/// Upgrades the connection to an SFTP session.
pub(crate) fn sftp(project: &str, name: &str) -> Request {
    let request = Request::get(instance(name, "/sftp")).query("project", project);
    request.header("Connection", "Upgrade").header("Upgrade", "sftp")
}
/// Writes a file, directory or symlink.
pub fn put(
    dialect: Dialect,
    project: &str,
    name: &str,
    path: &str,
    new: &NewFile,
    attributes: Attributes,
) -> Request {
    let (kind, write, source, feature) = match new {
        NewFile::File(source) => ("file", "overwrite", source.clone(), None),
        NewFile::Append(source) => ("file", "append", source.clone(), Some(Feature::FileAppend)),
        NewFile::Directory => {
            ("directory", "overwrite", Source::Bytes(Bytes::new()), Some(Feature::Directories))
        }
        NewFile::Symlink(target) => {
            let target = Source::Bytes(Bytes::from(target.clone()));
            ("symlink", "overwrite", target, Some(Feature::FileSymlinks))
        }
    };
    let mut request = Request::upload(instance(name, "/files"), Body::Raw(source))
        .header(dialect.header(Header::Kind), kind)
        .header(dialect.header(Header::Write), write)
        .header(dialect.header(Header::Uid), attributes.uid.unwrap_or(0).to_string())
        .header(dialect.header(Header::Gid), attributes.gid.unwrap_or(0).to_string());
    if let Some(mode) = attributes.mode {
        request = request.header(dialect.header(Header::Mode), format!("{mode:04o}"));
    }
    if let Some(feature) = feature {
        request = request.needs(feature);
    }
    file(request, project, path)
}
/// Deletes a file or an empty directory.
pub fn delete(project: &str, name: &str, path: &str) -> Request {
    file(Request::delete(instance(name, "/files")), project, path).needs(Feature::FileDelete)
}

fn file(request: Request, project: &str, path: &str) -> Request {
    request.query("path", path).query("project", project)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        assert_eq!(
            format_request(&get("default", "c1", "/etc/os release")),
            "GET /1.0/instances/c1/files?path=%2Fetc%2Fos%20release&project=default"
        );
        let attributes = Attributes { uid: Some(33), gid: None, mode: Some(0o640) };
        let r = put(Dialect::Lxd, "default", "c1", "/d", &NewFile::Directory, attributes);
        let headers: Vec<_> = r.headers().iter().map(|(n, v)| format!("{n}: {v}")).collect();
        assert_eq!(
            headers,
            [
                "X-LXD-type: directory",
                "X-LXD-write: overwrite",
                "X-LXD-uid: 33",
                "X-LXD-gid: 0",
                "X-LXD-mode: 0640"
            ]
        );
        assert_eq!(r.needed(), [Feature::Directories]);
    }
}
