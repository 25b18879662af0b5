//! The words of `exec` in front of the program's name are Stead's, and all others are the program's.

use super::{CLUSTER, ReleasedCommand, Resolver, SEED, pick, releases_of, values};
use crate::{json_flag::JsonMode, syntax};
use clap::ArgMatches;
use stead_testkit::random::Random;

const LINES_PER_RELEASE: usize = 150;

/// A way to select the cluster and its nodes.
struct Selection {
    /// Options may precede each of these parts, and follow the last.
    parts: &'static [&'static str],
    /// `None` for all nodes.
    nodes: Option<&'static str>,
    /// Whether the program's name must follow `--`, because it could be a cluster's.
    needs_separator: bool,
}

const SELECTIONS: [Selection; 10] = [
    Selection { parts: &["dev", "node1"], nodes: Some("node1"), needs_separator: false },
    Selection { parts: &["dev", "node1,node2"], nodes: Some("node1,node2"), needs_separator: false },
    Selection { parts: &["node1"], nodes: Some("node1"), needs_separator: false },
    Selection { parts: &["node1,node2"], nodes: Some("node1,node2"), needs_separator: false },
    Selection { parts: &["--cluster dev", "node1"], nodes: Some("node1"), needs_separator: false },
    Selection { parts: &["dev", "--all"], nodes: None, needs_separator: false },
    Selection { parts: &["--all", "dev"], nodes: None, needs_separator: false },
    Selection { parts: &["--cluster=dev", "--all"], nodes: None, needs_separator: false },
    Selection { parts: &["--all", "--cluster dev"], nodes: None, needs_separator: false },
    Selection { parts: &["--all"], nodes: None, needs_separator: true },
];

/// What a line asks for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Meaning {
    cluster: String,
    nodes: Option<String>,
    is_json: bool,
    no_tty: bool,
    environment: Vec<String>,
    program: Vec<String>,
}

impl Meaning {
    fn of(matches: &ArgMatches) -> Self {
        let exec = syntax::selected(matches).matches;
        let mut program = [values(exec, "node"), values(exec, "command")].concat();
        let nodes = (!exec.get_flag("all")).then(|| program.remove(0));
        Self {
            cluster: values(exec, "cluster").concat(),
            nodes,
            is_json: JsonMode::of(exec, true) != JsonMode::Off,
            no_tty: exec.get_flag("no_tty"),
            environment: values(exec, "environment"),
            program,
        }
    }
}

/// Returns a line of this release, and its meaning. The program's arguments come from `vocabulary`.
fn generate(random: &mut Random, release: &ReleasedCommand, vocabulary: &[String]) -> (String, Meaning) {
    let is_released = |selection: &&Selection| {
        let words = selection.parts.iter().flat_map(|part| part.split([' ', '=']));
        words.filter(|word| word.starts_with('-')).all(|flag| release.has(flag))
    };
    let selections = Vec::from_iter(SELECTIONS.iter().filter(is_released));
    let selection = *pick(random, &selections);
    let mut meaning = Meaning {
        cluster: CLUSTER.to_owned(),
        nodes: selection.nodes.map(str::to_owned),
        ..Meaning::default()
    };

    let mut options = Vec::new();
    if release.has("--json") && random.below(3) == 0 {
        meaning.is_json = true;
        options.push("--json");
    }
    if random.below(3) == 0 {
        meaning.no_tty = true;
        options.push(*pick(random, &["-T", "--no-tty"]));
    }
    if random.below(3) == 0 {
        meaning.environment.push("A=b".to_owned());
        options.push(*pick(random, &["-e A=b", "--env A=b", "--env=A=b"]));
    }
    let mut own = selection.parts.to_vec();
    for option in options {
        own.insert(random.below(own.len() as u64 + 1) as usize, option);
    }
    if selection.needs_separator || random.below(4) == 0 {
        own.push("--");
    }

    meaning.program.push("tool".to_owned());
    for _ in 0..random.below(4) {
        meaning.program.push(pick(random, vocabulary).clone());
    }
    (format!("exec {} {}", own.join(" "), meaning.program.join(" ")), meaning)
}

#[test]
fn everything_after_the_name_of_the_program_is_its_own() {
    let releases = releases_of("exec");
    let others =
        ["--", "--help", "-h", "--verbose", "--state-dir", "--unknown", "A=b", "dev", "node2", "a.yaml"];
    let mut vocabulary = others.map(str::to_owned).to_vec();
    // The current flags are included, because a new flag must not take words away from a program.
    let root = crate::command();
    let current = root.find_subcommand("exec").unwrap().get_arguments().filter_map(clap::Arg::get_long);
    vocabulary.extend(current.map(|name| format!("--{name}")));
    vocabulary.extend(releases.iter().flat_map(|release| &release.flags).map(|flag| flag.name.clone()));
    vocabulary.sort();
    vocabulary.dedup();

    let resolver = Resolver::new();
    let mut random = Random::seeded(SEED);
    for release in &releases {
        for _ in 0..LINES_PER_RELEASE {
            let (line, meaning) = generate(&mut random, release, &vocabulary);
            let matches =
                resolver.resolve(&line).unwrap_or_else(|refusal| panic!("{line}: {}", refusal.message));
            assert_eq!(Meaning::of(&matches), meaning, "release {}: {line}", release.commit);
        }
    }
}

/// Releases since 074dd69 took `--all` anywhere in front of the program's first argument.
#[test]
fn all_may_follow_the_name_of_the_program() {
    let resolver = Resolver::new();
    for (line, program) in [
        ("exec dev uptime --all", "uptime"),
        ("exec dev lsblk --all --json", "lsblk --json"),
        ("exec dev ls --all -- -l", "ls -l"),
        ("exec --all uptime --cluster dev", "uptime"),
    ] {
        let meaning = Meaning::of(&resolver.resolve(line).unwrap());
        assert_eq!(meaning.nodes, None, "{line}");
        assert_eq!(meaning.program.join(" "), program, "{line}");
    }
}
