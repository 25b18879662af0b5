//! Reads and extends the cumulative lists of released interfaces. `releases/README.md` describes their format.

use super::{Recording, checkout};
use std::{
    collections::{BTreeMap, BTreeSet},
    env, fmt, fs, io,
    path::PathBuf,
};

type Commits = BTreeSet<String>;

/// The entries of one interface, each with the releases that have it.
#[derive(Debug, Default)]
pub struct List(BTreeMap<String, Commits>);

impl List {
    pub fn parse(text: &str) -> Self {
        let mut list = Self::default();
        let mut commits = Commits::new();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(heading) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                commits = heading.split(' ').map(str::to_owned).collect();
                continue;
            }
            assert!(!commits.is_empty(), "no heading names the releases of {line:?}");
            list.0.entry(line.to_owned()).or_default().extend(commits.iter().cloned());
        }
        list
    }

    /// A missing file is an empty list.
    fn read(file: &str) -> Self {
        match fs::read_to_string(path(file)) {
            Ok(text) => Self::parse(&text),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Self::default(),
            Err(e) => panic!("cannot read releases/{file}: {e}"),
        }
    }

    /// Sets the entries of one release, so that a recording can be repeated. Other releases keep theirs.
    pub fn record(&mut self, commit: &str, entries: &BTreeSet<String>) {
        for commits in self.0.values_mut() {
            commits.remove(commit);
        }
        for entry in entries {
            self.0.entry(entry.clone()).or_default().insert(commit.to_owned());
        }
        self.0.retain(|_, commits| !commits.is_empty());
    }

    fn contains(&self, commit: &str, entry: &str) -> bool {
        self.0.get(entry).is_some_and(|commits| commits.contains(commit))
    }
}

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sections = BTreeMap::<&Commits, Vec<&str>>::new();
        for (entry, commits) in &self.0 {
            sections.entry(commits).or_default().push(entry);
        }
        let mut separator = "";
        for (commits, entries) in sections {
            let heading = Vec::from_iter(commits.iter().map(String::as_str)).join(" ");
            writeln!(f, "{separator}[{heading}]\n{}", entries.join("\n"))?;
            separator = "\n";
        }
        Ok(())
    }
}

fn path(file: &str) -> PathBuf {
    checkout().join("releases").join(file)
}

/// An entry that one release has.
#[derive(Debug)]
pub struct Released {
    pub commit: String,
    pub entry: String,
}

/// Returns each entry of a list once for every release that has it, apart from those in `<name>.replaced`.
pub fn recorded(name: &str) -> Vec<Released> {
    let replaced = List::read(&format!("{name}.replaced"));
    let mut all = Vec::new();
    for (entry, commits) in List::read(&format!("{name}.txt")).0 {
        for commit in commits.into_iter().filter(|commit| !replaced.contains(commit, &entry)) {
            all.push(Released { commit, entry: entry.clone() });
        }
    }
    assert!(!all.is_empty(), "no release has the list {name}");
    all
}

/// Asserts that `now` contains every entry that any release has in a list. While a release is being recorded, adds
/// `now` to the list as that release's entries instead.
#[track_caller]
pub fn assert_only_grows(name: &str, now: &BTreeSet<String>) {
    if Recording::requested().is_some() {
        let commit = env::var("STEAD_RECORD_COMMIT").expect("a recording names its commit");
        if !now.is_empty() {
            let file = format!("{name}.txt");
            let mut list = List::read(&file);
            list.record(&commit, now);
            fs::write(path(&file), list.to_string()).expect("releases/ is writable");
        }
        return;
    }
    let lost = recorded(name).into_iter().filter(|released| !now.contains(&released.entry));
    let lost = Vec::from_iter(lost.map(|Released { commit, entry }| format!("{commit}: {entry}")));
    assert!(
        lost.is_empty(),
        "released {name} were removed; restore them, as aliases if necessary:\n{}",
        lost.join("\n")
    );
}
