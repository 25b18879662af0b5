//! Checks relative links, images and anchors, and the paths of pages that other files mention. URLs are not checked.

use super::{
    markdown::Page,
    repository::{assert_no_problems, files, markdown_files, read, root},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

const INDEX: &str = "docs/README.md";

type Pages = BTreeMap<String, Page>;

fn pages() -> Pages {
    markdown_files().into_iter().map(|path| (path.clone(), Page::parse(&read(&path)))).collect()
}

fn is_url(target: &str) -> bool {
    target.contains("://") || target.starts_with("mailto:")
}

/// Resolves a link on the page `from` to a path and an anchor. Returns `None` if it leaves the repository.
fn resolve<'t>(from: &str, target: &'t str) -> Option<(String, Option<&'t str>)> {
    let (path, anchor) = target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)));
    let mut parts: Vec<&str> = if path.starts_with('/') { Vec::new() } else { from.split('/').collect() };
    if !path.is_empty() {
        parts.pop();
    }
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            name => parts.push(name),
        }
    }
    Some((parts.join("/"), anchor))
}

fn check(pages: &Pages, from: &str, target: &str) -> Result<(), &'static str> {
    let (path, anchor) = resolve(from, target).ok_or("it leaves the repository")?;
    if !root().join(&path).exists() {
        return Err("the file does not exist");
    }
    let page = pages.get(&path).or_else(|| pages.get(&format!("{path}/README.md")));
    match page.zip(anchor) {
        Some((page, anchor)) if !page.anchors.contains(anchor) => Err("the page has no such heading"),
        _ => Ok(()),
    }
}

/// Returns the paths of pages in docs/ that a line mentions, with their anchors.
fn mentions(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| !c.is_ascii_alphanumeric() && !"_-./#:".contains(c));
    words.filter(|word| !is_url(word)).filter_map(|word| {
        let path = word.rsplit(':').find(|part| part.contains(".md"))?;
        let path = path.trim_start_matches(['.', '/']).trim_end_matches('.');
        (path.starts_with("docs/") && path.split('#').next()?.ends_with(".md")).then_some(path)
    })
}

#[test]
fn links_images_and_anchors_exist() {
    let pages = pages();
    let mut problems = Vec::new();
    for (path, page) in &pages {
        for (line, target) in page.links.iter().filter(|(_, target)| !is_url(target)) {
            problems
                .extend(check(&pages, path, target).err().map(|e| format!("{path}:{line}: {target}: {e}")));
        }
        problems
            .extend(page.undefined_labels.iter().map(|label| format!("{path}: [{label}] is not defined")));
    }
    assert_no_problems(&problems);
}

#[test]
fn mentioned_pages_exist() {
    let pages = pages();
    let mut problems = Vec::new();
    let mut count = 0;
    // The records of earlier releases and the changelog refer to the pages of their time.
    for path in files().iter().filter(|path| !path.starts_with("releases/") && *path != "CHANGELOG.md") {
        let Ok(text) = fs::read_to_string(root().join(path)) else { continue };
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| line.contains("docs/")) {
            for target in mentions(line) {
                count += 1;
                problems.extend(
                    check(&pages, "", target).err().map(|e| format!("{path}:{number}: {target}: {e}")),
                );
            }
        }
    }
    assert!(count > 10, "only {count} mentions were found");
    assert_no_problems(&problems);
}

#[test]
fn every_page_and_image_is_reachable_from_the_index() {
    let pages = pages();
    assert!(pages.contains_key(INDEX), "{INDEX} does not exist");
    let mut reached = BTreeSet::new();
    let mut queue = vec![INDEX.to_owned()];
    while let Some(path) = queue.pop() {
        // A link that leaves docs/ is not followed: readers should not need the README to find a page.
        if !path.starts_with("docs/") || !reached.insert(path.clone()) {
            continue;
        }
        match pages.get(&path) {
            Some(page) => queue.extend(page.links.iter().filter_map(|(_, to)| Some(resolve(&path, to)?.0))),
            None if root().join(&path).is_dir() => queue.push(format!("{path}/README.md")),
            None => {}
        }
    }
    let unreachable = files().into_iter().filter(|path| path.starts_with("docs/") && !reached.contains(path));
    assert_no_problems(&unreachable.map(|path| format!("no link leads to {path}")).collect::<Vec<_>>());
}

#[test]
fn broken_links_are_found() {
    let pages = Pages::from([("README.md".to_owned(), Page::parse("# Title"))]);
    assert_eq!(check(&pages, "a/b.md", "../README.md#title"), Ok(()));
    assert_eq!(check(&pages, "README.md", "#other"), Err("the page has no such heading"));
    assert_eq!(check(&pages, "a/b.md", "README.md"), Err("the file does not exist"));
    assert_eq!(check(&pages, "README.md", "../README.md"), Err("it leaves the repository"));
    let line = format!("see ../{INDEX}. Not https://example.org/{INDEX}, but ({INDEX}#a) and {INDEX}: both");
    assert_eq!(mentions(&line).collect::<Vec<_>>(), [INDEX, &format!("{INDEX}#a"), INDEX]);
}
