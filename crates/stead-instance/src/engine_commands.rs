//! Builds the engines' SQL commands, parses their tables, and finds the pools on a member's host.

use crate::shell::{Shell, stdout_of, to_argv};
use stead_incus::Dialect;

/// Returns the start of the engine's administrative commands.
pub fn admin(dialect: Dialect) -> &'static [&'static str] {
    match dialect {
        Dialect::Incus => &["incus", "admin"],
        Dialect::Lxd => &["lxd"],
    }
}

/// Returns the command that runs SQL on the global database.
pub fn sql_command(dialect: Dialect, query: &str) -> Vec<String> {
    to_argv(&[admin(dialect), &["sql", "global", query]].concat())
}

/// The LXD snap's state directory, as seen through its mount namespace. Its pools are mounted only there.
const SNAP_DIRECTORY: &str = "/var/snap/lxd/common/mntns/var/snap/lxd/common/lxd";

/// Returns the directory below which a member's storage pools are mounted.
pub async fn pools_parent(shell: &dyn Shell, member: &str, dialect: Dialect) -> &'static str {
    // A host can have both the snap and the distribution's package.
    let script = r#"case $STEAD_ENGINE_DIR in /var/snap/*) test -d "$1" ;; *) false ;; esac"#;
    let argv = ["sh", "-c", script, "sh", SNAP_DIRECTORY];
    let is_snap = dialect == Dialect::Lxd && stdout_of(shell, member, &argv).await.is_ok();
    if is_snap { SNAP_DIRECTORY } else { dialect.facts().directory }
}

/// Quotes values as a comma-separated list of SQL strings.
pub fn sql_list<'a>(values: impl IntoIterator<Item = &'a str>) -> String {
    values.into_iter().map(sql_string).collect::<Vec<_>>().join(", ")
}

/// Quotes a string for SQL.
pub fn sql_string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Like [`sql_string`], for a statement that is sent with others. The engines split them at every semicolon.
pub fn sql_text(text: &str) -> String {
    format!("CAST(x'{}' AS TEXT)", stead_os::hex(text.as_bytes()))
}

/// Column separators in table output. Incus 7 uses box-drawing characters.
const SEPARATORS: [char; 2] = ['|', '│'];

/// Parses a table printed by the engines' command-line tools, skipping the header row.
pub fn table_rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let rows = text.lines().filter_map(|line| line.trim().strip_prefix(SEPARATORS)?.strip_suffix(SEPARATORS));
    rows.skip(1).map(|row| row.split(SEPARATORS).map(str::trim).collect())
}
