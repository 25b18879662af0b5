//! Differential test: merging layers with hard links gives the same tree as unpacking them in order with GNU tar.

use proptest::{collection::vec, prelude::*, test_runner::TestRunner};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fs, io,
    io::{Read, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Stdio},
};
use stead_core::Failure;
use stead_image::{
    ImageError,
    archive::{
        merge::{Merged, Source},
        tarball::{Entry, Kind, TarPolicy, Writer},
    },
};

/// Paths for files and links. `d` and `e` are usually directories, but a file may replace them.
const FILES: [&str; 6] = ["a", "b", "c", "d/a", "d/b", "e/a"];
const DIRECTORIES: [&str; 2] = ["d", "e"];

#[derive(Debug, Clone)]
enum Op {
    File(usize),
    /// A file that replaces a directory.
    FileOver(usize),
    Link(usize, usize),
    Symlink(usize),
    Directory(usize),
    Whiteout(usize),
    WhiteoutOver(usize),
    Opaque(usize),
}

fn op() -> impl Strategy<Value = Op> {
    let (f, d) = (0..FILES.len(), 0..DIRECTORIES.len());
    prop_oneof![
        4 => f.clone().prop_map(Op::File),
        1 => d.clone().prop_map(Op::FileOver),
        5 => (f.clone(), f.clone()).prop_map(|(a, b)| Op::Link(a, b)),
        1 => f.clone().prop_map(Op::Symlink),
        1 => d.clone().prop_map(Op::Directory),
        3 => f.prop_map(Op::Whiteout),
        1 => d.clone().prop_map(Op::WhiteoutOver),
        1 => d.prop_map(Op::Opaque),
    ]
}

/// Returns the operations as a tar. Every file has unique contents.
fn layer<'a>(number: usize, ops: impl Iterator<Item = (usize, &'a Op)>) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (at, op) in ops {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600 + at as u32 % 8);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        let text = format!("{number}.{at}");
        let mut put = |name: &str, text: &str| {
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, name, text.as_bytes()).unwrap();
        };
        let hidden = |path: &str| match path.rsplit_once('/') {
            Some((dir, name)) => format!("{dir}/.wh.{name}"),
            None => format!(".wh.{path}"),
        };
        match op {
            Op::File(f) => put(FILES[*f], &text),
            Op::FileOver(d) => put(DIRECTORIES[*d], &text),
            Op::Whiteout(f) => put(&hidden(FILES[*f]), ""),
            Op::WhiteoutOver(d) => put(&hidden(DIRECTORIES[*d]), ""),
            Op::Opaque(d) => put(&format!("{}/.wh..wh..opq", DIRECTORIES[*d]), ""),
            Op::Link(f, target) => {
                header.set_entry_type(tar::EntryType::Link);
                builder.append_link(&mut header, FILES[*f], FILES[*target]).unwrap();
            }
            Op::Symlink(f) => {
                header.set_entry_type(tar::EntryType::Symlink);
                builder.append_link(&mut header, FILES[*f], format!("to-{text}")).unwrap();
            }
            Op::Directory(d) => {
                header.set_entry_type(tar::EntryType::Directory);
                header.set_mode(0o755);
                builder.append_data(&mut header, DIRECTORIES[*d], io::empty()).unwrap();
            }
        }
    }
    builder.into_inner().unwrap()
}

fn unpack(tar: &[u8], dir: &Path) {
    let mut child = Command::new("tar")
        .args(["-x", "-p", "--exclude=.wh.*", "-f", "-", "-C"])
        .arg(dir)
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let _ = child.stdin.take().unwrap().write_all(tar);
    let out = child.wait_with_output().unwrap();
    assert!(out.status.success(), "GNU tar: {}", String::from_utf8_lossy(&out.stderr));
}

fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|m| m.is_dir())
}
fn remove(path: &Path) {
    if is_directory(path) {
        fs::remove_dir_all(path).unwrap();
    } else if fs::symlink_metadata(path).is_ok() {
        fs::remove_file(path).unwrap();
    }
}

/// Applies a layer the way a container runtime does. For each entry, removes any conflicting path and unpacks the entry
/// with GNU tar. Then applies the whiteouts.
fn apply(number: usize, ops: &[Op], dir: &Path) {
    let mut own = BTreeSet::new();
    for (at, op) in ops.iter().enumerate() {
        match op {
            Op::File(f) | Op::Link(f, _) | Op::Symlink(f) => {
                if let Some((parent, _)) = FILES[*f].split_once('/')
                    && !is_directory(&dir.join(parent))
                {
                    remove(&dir.join(parent));
                }
                own.insert(FILES[*f]);
            }
            Op::FileOver(d) => {
                if is_directory(&dir.join(DIRECTORIES[*d])) {
                    remove(&dir.join(DIRECTORIES[*d]));
                }
                own.insert(DIRECTORIES[*d]);
            }
            Op::Directory(d) => drop(own.insert(DIRECTORIES[*d])),
            Op::Whiteout(_) | Op::WhiteoutOver(_) | Op::Opaque(_) => continue,
        }
        unpack(&layer(number, std::iter::once((at, op))), dir);
    }
    for op in ops {
        let below =
            |d: &str| FILES.iter().filter(|f| f.starts_with(&format!("{d}/"))).copied().collect::<Vec<_>>();
        match op {
            Op::Whiteout(f) if !own.contains(FILES[*f]) => remove(&dir.join(FILES[*f])),
            Op::Opaque(d) | Op::WhiteoutOver(d) => {
                let d = DIRECTORIES[*d];
                below(d).iter().filter(|f| !own.contains(*f)).for_each(|f| remove(&dir.join(f)));
                let kept = own.contains(d) || below(d).iter().any(|f| own.contains(f));
                if matches!(op, Op::WhiteoutOver(_)) && !kept {
                    remove(&dir.join(d));
                }
            }
            _ => {}
        }
    }
}

/// Describes each path: its type, its contents and all hard links to it.
fn tree(dir: &Path) -> BTreeMap<String, String> {
    let (mut all, mut groups) = (BTreeMap::new(), BTreeMap::<u64, Vec<String>>::new());
    for path in FILES.iter().chain(&DIRECTORIES) {
        let full = dir.join(path);
        let Ok(meta) = fs::symlink_metadata(&full) else { continue };
        let what = if meta.is_dir() {
            "directory".to_owned()
        } else if meta.is_symlink() {
            format!("-> {}", fs::read_link(&full).unwrap().display())
        } else {
            format!("{:o} {}", meta.mode() & 0o7777, fs::read_to_string(&full).unwrap())
        };
        if !meta.is_dir() {
            groups.entry(meta.ino()).or_default().push((*path).to_owned());
        }
        all.insert((*path).to_owned(), what);
    }
    for names in groups.values() {
        for name in names {
            let links = fs::symlink_metadata(dir.join(name)).unwrap().nlink();
            assert_eq!(links, names.len() as u64, "{name} has hard links outside the tree");
            all.get_mut(name).unwrap().push_str(&format!(" {names:?}"));
        }
    }
    all
}

#[test]
fn merged_hard_links_match_gnu_tar() {
    let mut runner =
        TestRunner::new(ProptestConfig { cases: 60, failure_persistence: None, ..Default::default() });
    let (accepted, linked) = (Cell::new(0), Cell::new(0));
    // Start with files that later layers can link to, replace and remove.
    let base = [Op::File(0), Op::File(1), Op::Link(2, 0), Op::File(3), Op::Link(4, 3), Op::Link(5, 0)];
    let result = runner.run(&vec(vec(op(), 1..6), 1..4), |mut layers| {
        layers.insert(0, base.to_vec());
        let dir = tempfile::tempdir().unwrap();
        let sources: Vec<Source> = layers
            .iter()
            .enumerate()
            .map(|(number, ops)| {
                let path = dir.path().join(format!("{number}.tar"));
                fs::write(&path, layer(number, ops.iter().enumerate())).unwrap();
                Source::Tar { path, range: None, name: format!("layer {number}"), policy: TarPolicy::OCI }
            })
            .collect();
        let merged = match Merged::new(&sources) {
            Ok(merged) => merged,
            // Skip invalid cases, such as a link to a missing file.
            Err(e @ ImageError::Archive { .. }) if e.is_bad_input() => return Ok(()),
            Err(e) => panic!("{e}"),
        };
        let mut writer = Writer::new(Vec::new(), 0, "");
        let mut put = |entry: &Entry, data: &mut dyn Read| {
            linked.set(linked.get() + usize::from(matches!(entry.kind, Kind::Hardlink(_))));
            writer.put(entry, data)
        };
        merged.write(&sources, &mut put).unwrap();
        let (actual, expected) = (dir.path().join("ours"), dir.path().join("theirs"));
        fs::create_dir(&actual).unwrap();
        fs::create_dir(&expected).unwrap();
        unpack(&writer.finish().unwrap(), &actual);
        for (number, ops) in layers.iter().enumerate() {
            apply(number, ops, &expected);
        }
        accepted.set(accepted.get() + 1);
        prop_assert_eq!(tree(&actual), tree(&expected));
        Ok(())
    });
    result.unwrap();
    let (accepted, linked) = (accepted.get(), linked.get());
    assert!(
        accepted > 20 && linked > 20,
        "too little coverage: only {accepted} cases with {linked} links were valid"
    );
}
