//! Reasons why an ordinary user cannot bootstrap Debian.

/// What the host lacks for mmdebstrap's unshare mode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RootlessProblem {
    #[error("user {user} has no subordinate IDs in {file}")]
    NoRange {
        user: String,
        file: &'static str,
        /// An ID above all assigned ranges.
        free: u64,
    },
    #[error("the first range of user {user} in {file} has only {count} IDs")]
    SmallRange { user: String, file: &'static str, count: u64 },
    #[error("cannot create a user namespace: {detail}")]
    Namespace { detail: String },
    #[error(transparent)]
    Restricted(stead_os::user_namespace::Restriction),
}

impl RootlessProblem {
    pub(super) fn hint(&self) -> String {
        match self {
            Self::NoRange { user, free, .. } => {
                let range = format!("{free}-{}", free.saturating_add(65_535));
                format!("run `sudo usermod --add-subuids {range} --add-subgids {range} {user}`")
            }
            Self::SmallRange { file, .. } => format!("edit {file} so that the range has 65536 IDs"),
            Self::Namespace { .. } => {
                "build as root, or check that newuidmap and newgidmap are setuid root".to_owned()
            }
            Self::Restricted(restriction) => restriction.fix(),
        }
    }
}
