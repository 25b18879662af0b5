//! Finds the files that failed instance copies have left in this member's pools.

use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_incus::migration_dirs;
use stead_os::Program;

/// Returns the directories that failed instance copies left in this member's pools. They would block the member's
/// removal. Call this only on a member without instances, where no copy can be in progress.
pub fn copy_leftovers(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for pool in entries(&directory.join("storage-pools"))? {
        for dir in migration_dirs::PARENTS {
            let all = entries(&pool.join(dir))?;
            found.extend(
                all.into_iter().filter(|path| path.to_str().is_some_and(migration_dirs::is_migration_dir)),
            );
        }
    }
    Ok(found)
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Returns the commands that delete a leftover directory.
pub fn removal_commands(leftover: &Path) -> Vec<Program> {
    let commands = leftover.to_str().map(migration_dirs::removal_commands).into_iter().flatten();
    commands.map(|argv| Program::new(argv[0]).args(&argv[1..])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_copy_directories_are_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let containers = dir.path().join("storage-pools/local/containers");
        for name in ["migration.123", "migration.1_web", "migration.", "web", "p_migration.1"] {
            fs::create_dir_all(containers.join(name)).unwrap();
        }
        assert_eq!(copy_leftovers(dir.path()).unwrap(), [containers.join("migration.123")]);
        assert!(copy_leftovers(&dir.path().join("none")).unwrap().is_empty());
    }
}
