//! The words of `exec` in front of the program's name are Stead's, and all others are the program's.

use crate::{
    Context, cli,
    commands::{Cli, Subcommand},
    json_flag::JsonMode,
    naming, syntax,
};
use clap::{ArgMatches, CommandFactory};
use std::ffi::OsString;
use stead_cluster::{Host, Record};
use stead_cluster_file::ClusterSpec;
use stead_testkit::random::Random;

/// The only cluster. Its nodes are node1 and node2.
const CLUSTER: &str = "dev";
const SEED: u64 = 0x5eed;
const LINES: usize = 500;

fn pick<'a, T>(random: &mut Random, items: &'a [T]) -> &'a T {
    &items[random.below(items.len() as u64) as usize]
}

/// Resolves command lines on a host that has one cluster.
struct Resolver {
    context: Context,
    host: Host,
    _state: tempfile::TempDir,
}

impl Resolver {
    fn new() -> Self {
        let state = tempfile::tempdir().unwrap();
        let context = Context { directory: state.path().to_owned(), ..Context::from_process().unwrap() };
        let host = cli::host(state.path().to_owned(), state.path(), &context);
        let spec = ClusterSpec::from_yaml("", &format!("name: {CLUSTER}\nimage: base\nnodes: 2\n")).unwrap();
        let record = serde_json::json!({
            "schema": 1, "spec": spec, "base_dir": "/", "image": format!("sha256:{:064}", 0), "engine": "none",
        });
        serde_json::from_value::<Record>(record).unwrap().save(&host.layout(&spec.name)).unwrap();
        Self { context, host, _state: state }
    }

    /// `line` has no program name, and single spaces between its words.
    fn resolve(&self, line: &str) -> ArgMatches {
        let typed = Vec::from_iter(format!("stead {line}").split(' ').map(OsString::from));
        let resolver = naming::Resolver {
            context: &self.context,
            entries: Subcommand::ENTRIES,
            definition: &Cli::command,
            host_of: &|_| self.host.clone(),
        };
        let parsed = resolver.parse(&typed).unwrap_or_else(|error| panic!("{line}: {}", error.message()));
        parsed.matches.unwrap_or_else(|error| panic!("{line}: {error}"))
    }
}

/// Returns the words that an argument has received.
fn values(matches: &ArgMatches, id: &str) -> Vec<String> {
    matches.get_raw(id).into_iter().flatten().map(|word| word.to_string_lossy().into_owned()).collect()
}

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

/// Returns a line and its meaning. The program's arguments come from `vocabulary`.
fn generate(random: &mut Random, vocabulary: &[String]) -> (String, Meaning) {
    let selection = pick(random, &SELECTIONS);
    let mut meaning = Meaning {
        cluster: CLUSTER.to_owned(),
        nodes: selection.nodes.map(str::to_owned),
        ..Meaning::default()
    };

    let mut options = Vec::new();
    if random.below(3) == 0 {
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
    let others =
        ["--", "--help", "-h", "--verbose", "--state-dir", "--unknown", "A=b", "dev", "node2", "a.yaml"];
    let mut vocabulary = others.map(str::to_owned).to_vec();
    let root = crate::command();
    let current = root.find_subcommand("exec").unwrap().get_arguments().filter_map(clap::Arg::get_long);
    vocabulary.extend(current.map(|name| format!("--{name}")));
    vocabulary.sort();
    vocabulary.dedup();

    let resolver = Resolver::new();
    let mut random = Random::seeded(SEED);
    for _ in 0..LINES {
        let (line, meaning) = generate(&mut random, &vocabulary);
        assert_eq!(Meaning::of(&resolver.resolve(&line)), meaning, "{line}");
    }
}

#[test]
fn all_may_follow_the_name_of_the_program() {
    let resolver = Resolver::new();
    for (line, program) in [
        ("exec dev uptime --all", "uptime"),
        ("exec dev lsblk --all --json", "lsblk --json"),
        ("exec dev ls --all -- -l", "ls -l"),
        ("exec --all uptime --cluster dev", "uptime"),
    ] {
        let meaning = Meaning::of(&resolver.resolve(line));
        assert_eq!(meaning.nodes, None, "{line}");
        assert_eq!(meaning.program.join(" "), program, "{line}");
    }
}
