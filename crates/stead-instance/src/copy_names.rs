//! Names the copies that Stead keeps of a unit: `stead-ROLE-N-INSTANCE`, with the volumes `stead-ROLE-N-INSTANCE.VOLUME`.
//!
//! The name alone identifies a copy, because the API hides the settings of an offline member's instances.

use crate::project_of;
use stead_incus::types::Instance;

/// The longest name of an instance that leaves room for every prefix.
pub const MAX_NAME_BYTES: usize = 46;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Replica,
    /// The original that a failover has replaced. It has the writes that its replica never received.
    Diverged,
    /// The consistent copy from which a backup is exported.
    Backup,
    /// A backup that is being imported.
    Restore,
    /// A backup that is started without a network, to test it.
    Trial,
}

const WORDS: [(Role, &str); 5] = [
    (Role::Replica, "replica"),
    (Role::Diverged, "diverged"),
    (Role::Backup, "backup"),
    (Role::Restore, "restore"),
    (Role::Trial, "trial"),
];

impl Role {
    /// Returns the first name for a copy of the instance `name` that none of `all` has in `project`.
    pub fn free_name<'a>(
        self,
        project: &str,
        name: &str,
        all: impl IntoIterator<Item = &'a Instance>,
    ) -> String {
        let taken =
            Vec::from_iter(all.into_iter().filter(|i| project_of(i) == project).map(|i| i.name.as_str()));
        let (_, word) = WORDS.into_iter().find(|(role, _)| *role == self).expect("every role has a word");
        let mut names = (1..=taken.len() + 1).map(|number| format!("stead-{word}-{number}-{name}"));
        names.find(|name| !taken.contains(&name.as_str())).expect("there are more names than instances")
    }
}

/// Returns the role of a copy and the name of its instance.
pub fn parse(name: &str) -> Option<(Role, &str)> {
    let (word, rest) = name.strip_prefix("stead-")?.split_once('-')?;
    let (number, instance) = rest.split_once('-')?;
    number.parse::<u16>().ok()?;
    WORDS.into_iter().find(|(_, known)| *known == word).map(|(role, _)| (role, instance))
}

/// Returns whether an instance or a custom volume is one of these copies. Plans ignore them.
pub fn is_auxiliary(name: &str) -> bool {
    parse(name).is_some()
}

pub fn has_role(name: &str, role: Role) -> bool {
    parse(name).is_some_and(|(found, _)| found == role)
}

/// Returns the name that `volume` has in the copy `copy`. An instance's name has no dot.
pub fn volume_name(copy: &str, volume: &str) -> String {
    format!("{copy}.{volume}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_free_name_shows_its_role_and_instance() {
        let first = Instance { name: "stead-replica-1-my-db".into(), ..Instance::default() };
        assert_eq!(Role::Replica.free_name("default", "my-db", [&first]), "stead-replica-2-my-db");
        assert_eq!(Role::Replica.free_name("other", "my-db", [&first]), first.name);
        for (role, _) in WORDS {
            let longest = "x".repeat(MAX_NAME_BYTES);
            let name = role.free_name("default", &longest, []);
            assert!(name.len() <= 63 && parse(&name) == Some((role, &longest)), "{name}");
        }
        assert_eq!(
            ["db", "stead-replica-db", "stead-replica-x-db", "stead-copy-of-db"].map(parse),
            [None; 4]
        );
    }
}
