//! Gives a container in a `dir` pool the hard links and attributes that the engine's transfer has dropped.
//!
//! The engines call rsync without `--hard-links`. Debian's Incus also accepts no extended attributes except `user.*` and file
//! capabilities. A file that has lost its ACL gives its group the permissions of the ACL's mask.

use super::{Host, VolumeError, VolumePath};
use base64::{Engine, engine::general_purpose::STANDARD};
use stead_incus::Dialect;

/// In Base64, this stays below Linux's limit for one argument, which ssh makes of a whole command.
const MAX_CHUNK_BYTES: usize = 60_000;
const INODE_DIGITS: usize = 20;

/// Selects the volume `$2/$3` and its snapshots below `$1`.
const EACH_VOLUME: &str = r#"set -e; cd "$1"
if [ -d "$2-snapshots/$3" ]; then set -- "$2/$3" "$2-snapshots/$3"; else set -- "$2/$3"; fi"#;
const ONE_DIRECTORY: &str = r#"set -e; cd "$1"; set -- ."#;
const PREAMBLE: &str = r#"export LC_ALL=C; list=$(mktemp); trap 'rm -f "$list"' EXIT"#;
/// Prints the inode number and the path of each file that has several names there.
const LIST_LINKS: &str = r#"find "$@" -type f -links +1 -printf '%20i%p\0' >"$list"
sort -z -o "$list" "$list"; uniq -z -D -w 20 "$list" | base64 -w 0"#;
const LIST_ATTRIBUTES: &str = r#"getfattr -R -P -h -d -e hex -m '^(system\.posix_acl_|trusted\.overlay\.|security\.NTACL)' -- "$@" >"$list"
base64 -w 0 "$list""#;
/// `$2` has pairs of paths below `$1`.
const LINK: &str = r#"cd "$1" && printf %s "$2" | base64 -d | xargs -0 -x -s 120000 sh -c 'while [ $# -gt 1 ]; do
  [ "$1" -ef "$2" ] || ln -fT -- "$1" "$2" || exit; shift 2
done' sh"#;
const SET_ATTRIBUTES: &str = r#"cd "$1" && printf %s "$2" | base64 -d | setfattr -h --restore=-"#;

/// `volume` must be a complete and unused copy of `original`. This can be repeated, and does not sync.
pub(super) async fn restore(
    (source, original): (&Host<'_>, &VolumePath),
    (target, volume): (&Host<'_>, &VolumePath),
) -> Result<(), VolumeError> {
    if volume.kind != "containers" {
        return Ok(());
    }
    let select = [EACH_VOLUME, &original.base(), &original.kind, &original.name];
    restore_selected((source, &select), (target, &volume.pool_dir)).await
}

/// Like [`restore`], for two directories.
pub(super) async fn restore_directory(
    (source, original): (&Host<'_>, &str),
    copy: (&Host<'_>, &str),
) -> Result<(), VolumeError> {
    restore_selected((source, &[ONE_DIRECTORY, original]), copy).await
}

/// `select` is a script that chooses the directories to read, followed by its arguments.
async fn restore_selected(
    (source, select): (&Host<'_>, &[&str]),
    (target, directory): (&Host<'_>, &str),
) -> Result<(), VolumeError> {
    let links = list(source, select, LIST_LINKS).await?;
    for chunk in chunks(link_pairs(&links)) {
        target.script("restore hard links", LINK, &[directory, &chunk]).await?;
    }
    // LXD keeps them, and its snap does not need getfattr on the host.
    if source.dialect == Dialect::Incus {
        let attributes = list(source, select, LIST_ATTRIBUTES).await?;
        for chunk in chunks(attribute_records(&attributes)) {
            target.script("restore ACLs", SET_ATTRIBUTES, &[directory, &chunk]).await?;
        }
    }
    Ok(())
}

async fn list(host: &Host<'_>, select: &[&str], script: &str) -> Result<Vec<u8>, VolumeError> {
    const ACTION: &str = "list hard links and ACLs";
    let script = format!("{}\n{PREAMBLE}\n{script}", select[0]);
    let listed = host.script(ACTION, &script, &select[1..]).await?;
    STANDARD.decode(listed.trim()).map_err(|error| host.failed(ACTION, error.to_string()))
}

/// Returns a file's first name with each of its other names. Each name ends with a zero.
fn link_pairs(listed: &[u8]) -> Vec<Vec<u8>> {
    let records = listed.split_inclusive(|byte| *byte == 0);
    let names: Vec<(&[u8], &[u8])> =
        records.filter_map(|record| record.split_at_checked(INODE_DIGITS)).collect();
    let files = names.chunk_by(|one, next| one.0 == next.0);
    files.flat_map(|names| names[1..].iter().map(|(_, other)| [names[0].1, other].concat())).collect()
}

/// Splits the output of getfattr into files.
fn attribute_records(dump: &[u8]) -> Vec<Vec<u8>> {
    let lines: Vec<&[u8]> = dump.split_inclusive(|byte| *byte == b'\n').collect();
    lines.split_inclusive(|line| *line == b"\n").map(<[_]>::concat).collect()
}

/// Joins whole records into arguments.
fn chunks(records: Vec<Vec<u8>>) -> Vec<String> {
    let mut chunks: Vec<Vec<u8>> = Vec::new();
    for record in records {
        match chunks.last_mut() {
            Some(chunk) if chunk.len() + record.len() <= MAX_CHUNK_BYTES => chunk.extend(record),
            _ => chunks.push(record),
        }
    }
    chunks.into_iter().map(|chunk| STANDARD.encode(chunk)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_further_name_is_linked_to_the_first_and_no_record_is_split() {
        let listed = format!("{0:20}a\0{0:20}b\0{0:20}c\0{1:20}x\0{1:20}y\0", 7, 70);
        assert_eq!(link_pairs(listed.as_bytes()), [b"a\0b\0", b"a\0c\0", b"x\0y\0"]);
        let record = format!("# file: a\nsystem.posix_acl_access=0x{}\n\n", "0".repeat(25_000));
        let sent = chunks(attribute_records(record.repeat(3).as_bytes()));
        assert_eq!(sent, [2, 1].map(|count| STANDARD.encode(record.repeat(count))));
    }
}
