//! Differences between the APIs of Incus and LXD. Differences outside the API are in [`EngineFacts`].

use stead_core::{EngineFacts, EngineKind};

/// An API dialect. Incus and LXD share nearly all of their API, and this type describes the differences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Dialect {
    /// Incus 6 and later.
    Incus,
    /// LXD 5.0 and later.
    Lxd,
}

impl Dialect {
    /// Returns the dialect of an engine, or `None` if the engine is neither Incus nor LXD.
    pub fn of(kind: EngineKind) -> Option<Self> {
        match kind {
            EngineKind::None | EngineKind::Kubernetes => None,
            EngineKind::Incus => Some(Self::Incus),
            EngineKind::Lxd => Some(Self::Lxd),
        }
    }
    /// Returns the engine's static properties, such as its state directory and socket paths.
    pub fn facts(self) -> &'static EngineFacts {
        match self {
            Self::Incus => &EngineFacts::INCUS,
            Self::Lxd => &EngineFacts::LXD,
        }
    }
    /// Returns the major and minor number of the newest release whose behaviour this library accounts for.
    pub fn newest_known(self) -> [u32; 2] {
        match self {
            Self::Incus => [7, 5],
            Self::Lxd => [6, 9],
        }
    }
    /// Returns whether a `server_version` belongs to a later release than [`Self::newest_known`].
    pub fn is_newer_than_known(self, version: &str) -> bool {
        let numbers: Vec<u32> = version_numbers(version).take(2).collect();
        numbers[..] > self.newest_known()[..]
    }
    /// Returns the name of the engine's command-line client.
    pub fn client(self) -> &'static str {
        match self {
            Self::Incus => "incus",
            Self::Lxd => "lxc",
        }
    }
    /// Returns the `protocol` value for fetching an image from a server of this engine.
    pub fn image_protocol(self) -> &'static str {
        match self {
            Self::Incus => "incus",
            Self::Lxd => "lxd",
        }
    }
    /// Returns the URL of the `images` remote in the engine's command-line client.
    pub fn image_server(self) -> &'static str {
        match self {
            Self::Incus => "https://images.linuxcontainers.org",
            Self::Lxd => "https://images.lxd.canonical.com",
        }
    }
    /// Returns the field of `PUT /1.0/cluster` that carries the join token. LXD 5.0 has no token field, and accepts the
    /// token as the trust password.
    pub fn join_token_field(self) -> &'static str {
        match self {
            Self::Incus => "cluster_token",
            Self::Lxd => "cluster_password",
        }
    }
    /// Returns the engine-specific name of an HTTP header.
    pub(crate) fn header(self, header: Header) -> &'static str {
        match (self, header) {
            (Self::Incus, Header::Uid) => "X-Incus-uid",
            (Self::Incus, Header::Gid) => "X-Incus-gid",
            (Self::Incus, Header::Mode) => "X-Incus-mode",
            (Self::Incus, Header::Kind) => "X-Incus-type",
            (Self::Incus, Header::Write) => "X-Incus-write",
            (Self::Incus, Header::FileName) => "X-Incus-filename",
            (Self::Incus, Header::Properties) => "X-Incus-properties",
            (Self::Incus, Header::Name) => "X-Incus-name",
            (Self::Incus, Header::Pool) => "X-Incus-pool",
            (Self::Lxd, Header::Uid) => "X-LXD-uid",
            (Self::Lxd, Header::Gid) => "X-LXD-gid",
            (Self::Lxd, Header::Mode) => "X-LXD-mode",
            (Self::Lxd, Header::Kind) => "X-LXD-type",
            (Self::Lxd, Header::Write) => "X-LXD-write",
            (Self::Lxd, Header::FileName) => "X-LXD-filename",
            (Self::Lxd, Header::Properties) => "X-LXD-properties",
            (Self::Lxd, Header::Name) => "X-LXD-name",
            (Self::Lxd, Header::Pool) => "X-LXD-pool",
        }
    }
}

/// Returns the leading numbers of a version such as `5.21.3 LTS`.
pub(crate) fn version_numbers(version: &str) -> impl Iterator<Item = u32> {
    version.split(['.', ' ', '-']).map_while(|part| part.parse().ok())
}

/// HTTP headers whose names differ between the engines; see [`Dialect::header`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Header {
    Uid,
    Gid,
    Mode,
    /// The file type: `file`, `directory` or `symlink`.
    Kind,
    /// The write mode: `overwrite` or `append`.
    Write,
    /// The file name of an uploaded image.
    FileName,
    /// The properties of an uploaded image, encoded as a query string.
    Properties,
    Name,
    Pool,
}

impl std::fmt::Display for Dialect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.facts().title)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_release_is_newer() {
        let newer = |version| Dialect::Lxd.is_newer_than_known(version);
        assert_eq!(["5.21.7 LTS", "6.9", "6.9.1", ""].map(newer), [false; 4]);
        assert_eq!(["6.10", "7.0-rc1", "10"].map(newer), [true; 3]);
    }

    #[test]
    fn dialect_and_engine_facts_agree() {
        for facts in EngineFacts::all() {
            if let Some(dialect) = Dialect::of(facts.kind) {
                assert_eq!(dialect.facts(), facts);
            }
        }
        for dialect in [Dialect::Incus, Dialect::Lxd] {
            assert_eq!(Dialect::of(dialect.facts().kind), Some(dialect));
        }
    }
}
