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
}

impl RootlessProblem {
    pub(super) fn hint(&self) -> String {
        match self {
            Self::NoRange { user, free, .. } => {
                let range = format!("{free}-{}", free.saturating_add(65_535));
                format!("run `sudo usermod --add-subuids {range} --add-subgids {range} {user}`")
            }
            Self::SmallRange { file, .. } => format!("edit {file} so that the range has 65536 IDs"),
            Self::Namespace { .. } => "build as root, or allow user namespaces with sysctl: \
                user.max_user_namespaces must be above 0 and, where they exist, kernel.unprivileged_userns_clone \
                must be 1 and kernel.apparmor_restrict_unprivileged_userns 0"
                .to_owned(),
        }
    }
}
