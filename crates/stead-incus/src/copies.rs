//! The former name of [`migration_dirs`].

use crate::migration_dirs;
pub use crate::migration_dirs::PARENTS;

#[deprecated = "renamed to `migration_dirs::is_migration_dir`"]
pub fn is_of_a_copy(path: &str) -> bool {
    migration_dirs::is_migration_dir(path)
}

#[deprecated = "renamed to `migration_dirs::removal_commands`"]
pub fn removal(path: &str) -> [Vec<&str>; 2] {
    migration_dirs::removal_commands(path)
}
