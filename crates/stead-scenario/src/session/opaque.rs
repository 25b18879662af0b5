//! Decides whether Stead knows all inputs of the set-up, by reading its commands and the shell scripts that they run.

use crate::file::Command;
use regex::{Captures, Regex};
use std::{
    collections::BTreeSet,
    env,
    path::{Path, PathBuf},
    sync::LazyLock,
};

const MAX_SCRIPT_BYTES: u64 = 1 << 20;
/// Programs that read only their arguments, the files that those name, the image store and the cluster.
const TRANSPARENT: &str = "stead STEAD kubectl helm incus lxc sh bash [ [[ : . source base64 cat cd chmod cp cut dd dirname echo exit export false \
                           fi done esac for grep gzip head jq ls mkdir mv printf pwd read rm seq set sleep sort tail tar tee test touch tr true wc";
/// Words that precede a command.
const PREFIXES: &str = "! { } if then elif else while until do exec env time";

/// A download: a URL with a domain, a package manager, or an image or chart from a registry.
static DOWNLOAD: LazyLock<Regex> = LazyLock::new(|| {
    let patterns = [
        r"\w+://([\w-]+\.)+[a-z]{2,}\b",
        r"\b(apt|apt-get|dnf|apk|pip3?|npm|git|docker|podman|skopeo)\s",
        r"\b(image pull|helm (repo|dependency|pull))\b",
        r"\b(images|ubuntu):\w",
    ];
    Regex::new(&patterns.join("|")).expect("the patterns are valid")
});

static VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\$\{?(\w+)\}?|\B~").expect("the pattern is valid"));
/// A path that a command computes, or a pattern that reaches outside the scenario's directory.
static COMPUTED_PATH: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"[)`]"?/\S*|(^|[\s"'<=])(/|\S*\.\./)\S*[*?\[]\S*"#).expect("the pattern is valid")
});

/// Returns the paths on this host that the commands and their scripts name, and what else they may read.
pub(super) fn inspect(directory: &Path, commands: &[Command]) -> (BTreeSet<PathBuf>, Option<String>) {
    let mut paths = BTreeSet::new();
    let mut unknown = None;
    let mut pending: Vec<(String, bool)> =
        commands.iter().map(|command| (command.run.clone(), command.node.is_none())).collect();
    while let Some((script, is_on_host)) = pending.pop() {
        if let Some(download) = DOWNLOAD.find(&script) {
            unknown.get_or_insert(format!("`{}` may download something", download.as_str().trim()));
        }
        // A node has only the files of its image, and those that the other commands give it.
        if !is_on_host {
            continue;
        }
        let expanded = expand(&script);
        for path in named_paths(directory, expanded.as_ref().unwrap_or(&script)) {
            if paths.insert(path.clone()) {
                pending.extend(shell_script(&path).map(|text| (text, true)));
            }
        }
        let is_known = |program: &&str| {
            let name = program.rsplit('/').next().unwrap_or(program);
            TRANSPARENT.split_whitespace().any(|known| known == name)
                || shell_script(&directory.join(program)).is_some()
        };
        if let Some(program) = programs(&script).find(|program| !is_known(program)) {
            unknown.get_or_insert(format!("Stead does not know what `{program}` reads"));
        }
        if let Err(word) = expanded {
            unknown.get_or_insert(format!("Stead does not know which file `{word}` names"));
        }
        if script.lines().any(|line| has_remote_chart(directory, line)) {
            unknown.get_or_insert("`helm` may download a chart".to_owned());
        }
    }
    (paths, unknown)
}

/// Replaces `~` and the variables of the environment. The error is a word that may expand to any path.
fn expand(script: &str) -> Result<String, String> {
    let mut unknown = None;
    let expanded = VARIABLE.replace_all(script, |found: &Captures<'_>| {
        let name = found.get(1).map_or("HOME", |name| name.as_str());
        // The words of a loop are in the script.
        let is_harmless = name.starts_with("STEAD") || script.contains(&format!("for {name} in "));
        match env::var(name) {
            _ if is_harmless => found[0].to_owned(),
            Ok(value) if !script.contains(&format!("{name}=")) => value,
            _ => unknown.insert(found[0].to_owned()).clone(),
        }
    });
    // The expanded text may contain a secret, so the error quotes the script.
    let word = COMPUTED_PATH.find(script).or_else(|| VARIABLE.find(script));
    let computed = word.filter(|_| COMPUTED_PATH.is_match(&expanded));
    match unknown.or(computed.map(|word| word.as_str().trim().to_owned())) {
        Some(word) => Err(word),
        None => Ok(expanded.into_owned()),
    }
}

/// Returns the existing paths that a script names, also as in `--values=FILE`.
pub(super) fn named_paths(directory: &Path, script: &str) -> BTreeSet<PathBuf> {
    let is_separator = |character: char| character.is_whitespace() || "\"'`=<>;&|(),".contains(character);
    let words = script.split(is_separator).filter(|word| !word.is_empty());
    let paths = words.filter_map(|word| directory.join(word).canonicalize().ok());
    // A directory such as /tmp or /dev is where a command works, and not what it reads.
    paths.filter(|path| path.is_file() || (path.is_dir() && path.components().count() > 2)).collect()
}

/// Returns the first word of each command. A separator in quotes gives a false one, which only repeats the set-up.
fn programs(script: &str) -> impl Iterator<Item = &str> {
    let lines = script.split('\n').filter(|line| !line.trim_start().starts_with('#'));
    let commands = lines.flat_map(|line| line.split([';', '|', '&', '(', '`']));
    commands.filter_map(|command| {
        let mut words = command.split_whitespace().map(|word| word.trim_matches(['"', '\'', '$', ')']));
        let is_program = |word: &&str| {
            word.contains(|character: char| !character.is_ascii_digit())
                && !word.contains(['=', '>', '<'])
                && !PREFIXES.split(' ').any(|prefix| prefix == *word)
        };
        words
            .next()
            .filter(|first| !first.starts_with(['-', '>', '<']))
            .into_iter()
            .chain(words)
            .find(is_program)
    })
}

fn shell_script(path: &Path) -> Option<String> {
    let text = stead_files::input::read_text(path, MAX_SCRIPT_BYTES).ok()?;
    let has_shell = text.lines().next().is_some_and(|line| line.starts_with("#!") && line.contains("sh"));
    (has_shell || path.extension().is_some_and(|extension| extension == "sh")).then_some(text)
}

fn has_remote_chart(directory: &Path, line: &str) -> bool {
    let is_chart =
        |path: &PathBuf| path.join("Chart.yaml").exists() || path.extension().is_some_and(|end| end == "tgz");
    let installs = line.contains("helm install") || line.contains("helm upgrade");
    installs && !named_paths(directory, line).iter().any(is_chart)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_a_set_up_of_known_programs_and_local_files_is_known() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        write(
            "local.sh",
            "# installs it\nfor n in 1 2; do stead node cp value $STEAD_CLUSTER/node$n:/root/ 2>&1; done",
        );
        write("remote.sh", "sh local.sh && wget -q $URL");
        write("value", "1");
        let inspect = |run: &str, node: Option<&str>| {
            inspect(
                directory.path(),
                &[Command { run: run.to_owned(), node: node.map(|name| name.parse().unwrap()) }],
            )
        };
        let (paths, unknown) = inspect("A=1 sh local.sh | \"$STEAD\" exec x", None);
        assert!(unknown.is_none() && paths.iter().any(|path| path.ends_with("value")), "{unknown:?}");
        assert_eq!(inspect("until curl http://node1:80; do sleep 1; done", Some("node1")).1, None);
        let (paths, unknown) = inspect("cat $CARGO_MANIFEST_DIR/Cargo.toml val*", None);
        assert!(unknown.is_none() && paths.iter().any(|path| path.ends_with("Cargo.toml")), "{unknown:?}");
        for (run, node, reason) in [
            ("cat ../build/ver*", None, "`../build/ver*`"),
            ("here=$(dirname \"$0\"); cat $here/version", None, "`$here`"),
            ("cat $(pwd)/../version", None, "/../version"),
            ("sh remote.sh", None, "`wget`"),
            ("make install", None, "`make`"),
            ("helm install db charts/db", None, "a chart"),
            ("kubectl apply -f https://example.com/a.yaml", None, "example.com"),
            ("apt-get install db", Some("node1"), "apt-get"),
        ] {
            assert!(inspect(run, node).1.is_some_and(|text| text.contains(reason)), "{run}");
        }
    }
}
