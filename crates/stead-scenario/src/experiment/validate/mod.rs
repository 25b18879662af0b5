//! Finds the mistakes in a scenario before anything starts.

mod faults;

use super::{Experiment, Located, Location};
use crate::{
    checks::{self, Topic},
    file::{Checks, Command, Target, Workload},
};
use faults::{check_faults, check_random};
use regex::RegexSetBuilder;
use stead_cluster_file::FaultRule;
use stead_core::KeyError;
use stead_operations::lab::Destination;
use stead_spec::connections::MAX_OPEN;
use stead_spec::{
    faults::{Process, Time},
    recipe::Readiness,
};

/// The most entries of each list, and the most faults of one run.
const MAX_ENTRIES: usize = 1024;
const MAX_SELECTOR_BYTES: usize = 1024;
/// Linux passes no longer argument to `sh -c`.
const MAX_SCRIPT_BYTES: usize = (128 << 10) - 1;
/// The size of all patterns of `fail_on_log` after they are compiled.
const MAX_PATTERN_BYTES: usize = 64 << 20;
const MAX_TIME: Time = Time(24 * 3_600_000_000);

type Checked = Result<(), KeyError>;

fn require(holds: bool, key: impl Into<String>, reason: impl Into<String>) -> Checked {
    if holds { Ok(()) } else { Err(KeyError { key: key.into(), reason: reason.into() }) }
}

pub(super) fn validate(experiment: &Experiment) -> Checked {
    let scenario = &experiment.scenario;
    let spec = &experiment.cluster.spec;
    require(!spec.is_bare_metal(), "cluster", "bare metal has no faults")?;
    require(spec.faults.is_empty(), "cluster", "the cluster file has `faults`; move them to this file")?;
    let lengths = [
        ("setup", scenario.setup.len()),
        ("workload", scenario.workload.len()),
        ("targets", scenario.targets.len()),
        ("faults", scenario.faults.len()),
        ("checks.commands", scenario.checks.commands.len()),
        ("checks.fail_on_log", scenario.checks.fail_on_log.len()),
    ];
    for (key, length) in lengths {
        require(length <= MAX_ENTRIES, key, format!("{length} entries exceed the limit of {MAX_ENTRIES}"))?;
    }
    check_time("duration", scenario.duration)?;
    check_time("timeout", scenario.timeout)?;
    for (list, commands) in [("setup", &scenario.setup), ("checks.commands", &scenario.checks.commands)] {
        for (index, command) in commands.iter().enumerate() {
            check_command(experiment, &format!("{list}[{index}]"), command)?;
        }
    }
    check_setup(experiment)?;
    check_workloads(experiment)?;
    let located = check_targets(experiment)?;
    check_faults(experiment, &located)?;
    if let Some(random) = &scenario.random {
        check_random(experiment, random, &located)?;
    }
    let has_checks =
        !scenario.checks.is_empty() || scenario.workload.iter().any(|workload| !workload.checks.is_empty());
    require(has_checks, "checks", "set at least one check, such as `recovers_within`")?;
    let has_program = scenario.workload.iter().any(|workload| workload.run.is_some());
    check_checks("checks", &scenario.checks, has_program)
}

fn check_checks(key: &str, checks: &Checks, has_program: bool) -> Checked {
    check_time(&format!("{key}.longest_outage"), checks.longest_outage)?;
    check_time(&format!("{key}.recovers_within"), checks.recovers_within)?;
    let all = RegexSetBuilder::new(&checks.fail_on_log).size_limit(MAX_PATTERN_BYTES).build();
    require(
        !matches!(all, Err(regex::Error::CompiledTooBig(_))),
        format!("{key}.fail_on_log"),
        format!("the compiled patterns exceed the limit of {} MiB", MAX_PATTERN_BYTES >> 20),
    )?;
    for (index, pattern) in checks.log_patterns().enumerate() {
        let key = format!("{key}.fail_on_log[{index}]");
        let pattern = pattern.map_err(|error| KeyError { key: key.clone(), reason: regex_reason(&error) })?;
        require(!pattern.is_match(""), key, "the pattern matches an empty line")?;
    }
    for check in checks::configured(checks).filter(|check| check.topic() == Topic::Data) {
        require(has_program, format!("{key}.{}", check.name()), "this check needs a workload with `run`")?;
    }
    Ok(())
}

/// The last line of the message has the reason, and the others draw the position.
fn regex_reason(error: &regex::Error) -> String {
    let message = error.to_string();
    let last_line = message.lines().last().unwrap_or_default();
    last_line.replace("error: ", "")
}

fn check_checks_of_workload(key: &str, checks: &Checks, is_program: bool) -> Checked {
    const REASON: &str = "this check is not about one workload; move it to the scenario's `checks`";
    require(checks.commands.is_empty(), format!("{key}.commands"), REASON)?;
    for check in checks::configured(checks).filter(|check| check.is_requested()) {
        require(check.topic() != Topic::Services, format!("{key}.{}", check.name()), REASON)?;
    }
    check_checks(key, checks, is_program)
}

fn check_time(key: &str, time: Option<Time>) -> Checked {
    require(
        time.is_none_or(|time| time.0 > 0 && time <= MAX_TIME),
        key,
        "must be more than 0 and at most 24h",
    )
}

fn check_script(key: &str, script: &str) -> Checked {
    require(!script.trim().is_empty(), key, "the command is empty")?;
    require(
        script.len() <= MAX_SCRIPT_BYTES,
        key,
        "the command exceeds the limit of 128 KiB; put it in a file",
    )?;
    require(!script.contains('\0'), key, "the command contains a NUL character")
}

fn check_command(experiment: &Experiment, key: &str, Command { run, node }: &Command) -> Checked {
    check_script(&format!("{key}.run"), run)?;
    let Some(node) = node else { return Ok(()) };
    let exists = experiment.topology.node(node.as_str()).is_some();
    require(exists, format!("{key}.node"), format!("node {node} not found"))
}

fn check_setup(experiment: &Experiment) -> Checked {
    let spec = &experiment.cluster.spec;
    let has_disks = spec.resolve().iter().any(|node| {
        let has_default = experiment.has_engine() && node.is_member && spec.machine_of(node).disks.is_none();
        has_default || !node.disks.is_empty()
    });
    let is_kept = experiment.scenario.setup.is_empty() || spec.machine.remote.is_some() || has_disks;
    require(
        is_kept,
        "setup",
        "its result is kept in a snapshot of the disks; give the nodes a data disk, or set `engine` in the cluster file \
         if the image has one",
    )
}

fn check_workloads(experiment: &Experiment) -> Checked {
    let workloads = &experiment.scenario.workload;
    require(!workloads.is_empty(), "workload", "add a probe or a program, or nothing observes the faults")?;
    for (index, workload) in workloads.iter().enumerate() {
        let key = format!("workload[{index}]");
        let sources =
            [&workload.http, &workload.tcp, &workload.connect, &workload.run].into_iter().flatten().count();
        let sources = sources + usize::from(workload.probe.is_some());
        require(sources == 1, &key, "set exactly one of `http`, `tcp`, `connect`, `probe` and `run`")?;
        check_node_probe(experiment, &key, workload)?;
        check_connect(experiment, &key, workload)?;
        check_time(&format!("{key}.timeout"), workload.timeout)?;
        check_checks_of_workload(&format!("{key}.checks"), &workload.checks, workload.run.is_some())?;
        match workload.command() {
            Some(command) => {
                require(
                    workload.timeout.is_none(),
                    format!("{key}.timeout"),
                    "requires `http`, `tcp`, `connect` or `probe`",
                )?;
                check_command(experiment, &key, &command)?;
            }
            None if workload.connect.is_some() => {}
            None => require(workload.node.is_none(), format!("{key}.node"), "a probe runs on this host")?,
        }
        experiment.endpoint(workload).map_err(|reason| KeyError { key, reason })?;
    }
    Ok(())
}

fn check_connect(experiment: &Experiment, key: &str, workload: &Workload) -> Checked {
    let Some(text) = &workload.connect else {
        require(workload.hold.is_none(), format!("{key}.hold"), "requires `connect`")?;
        return require(!workload.udp, format!("{key}.udp"), "requires `connect`");
    };
    let own = format!("{key}.connect");
    let to = text.parse::<Destination>().map_err(|error| KeyError::new(&own, error.to_string()))?;
    require(to.may_have_port(), &own, "needs a port, as in node1:8080")?;
    require(workload.node.is_some(), &own, "needs `node`, from which to connect")?;
    for (key, node) in
        [(own, to.node()), (format!("{key}.node"), workload.node.as_ref().map(|node| node.as_str()))]
    {
        let unknown = node.filter(|node| experiment.topology.node(node).is_none());
        require(unknown.is_none(), key, format!("node {} not found", unknown.unwrap_or_default()))?;
    }
    let reason = format!("must be at most {MAX_OPEN}");
    require(workload.hold.is_none_or(|count| count <= MAX_OPEN), format!("{key}.hold"), reason)
}

fn check_node_probe(experiment: &Experiment, key: &str, workload: &Workload) -> Checked {
    let ports = format!("{key}.ports");
    let Some(node) = &workload.probe else {
        return require(workload.ports.is_empty(), ports, "requires `probe`");
    };
    let are_valid = workload.ports.len() <= MAX_ENTRIES && !workload.ports.contains(&0);
    require(are_valid, ports, format!("expected at most {MAX_ENTRIES} ports from 1 to 65535"))?;
    let key = format!("{key}.probe");
    require(experiment.address_of(node).is_some(), &key, format!("node {node} not found"))?;
    let has_check = experiment
        .services_of(node)
        .iter()
        .any(|service| matches!(service.ready, Some(Readiness::Command(_))));
    require(
        has_check || !workload.ports.is_empty(),
        key,
        format!("{node} has no `ready` command, so the probe needs `ports`"),
    )
}

/// Returns placeholder nodes for each target, with which the faults are checked.
fn check_targets(experiment: &Experiment) -> Result<Located, KeyError> {
    let members = experiment.members();
    let mut located = Located::new();
    for (index, (name, target)) in experiment.scenario.targets.iter().enumerate() {
        let key = format!("targets.{name}");
        require(experiment.select(name).is_empty(), &key, "a node or role already has this name")?;
        let sources = [&target.run, &target.pod, &target.zone, &target.labels, &target.owner, &target.lease];
        let has_one_source = sources.into_iter().flatten().count() == 1;
        require(
            has_one_source,
            &key,
            "set exactly one of `run`, `pod`, `zone`, `labels`, `owner` and `lease`",
        )?;
        check_pod_selection(experiment, &key, target)?;
        match target.command() {
            Some(command) => check_command(experiment, &key, &command)?,
            None => require(target.node.is_none(), format!("{key}.node"), "requires `run`")?,
        }
        if let Some(pod) = &target.pod {
            let rule = FaultRule { pod: Some(pod.clone()), pause: true, ..FaultRule::default() };
            experiment
                .check_rule(&rule, &located)
                .map_err(|error| KeyError { key: format!("{key}.pod"), ..error })?;
        }
        let nodes = match &target.zone {
            Some(zone) => experiment.zone(zone),
            // Different targets get different nodes, so that a partition between two of them is valid.
            None => Vec::from_iter(members.iter().cycle().nth(index).cloned()),
        };
        require(
            !nodes.is_empty(),
            &key,
            "no node is in this zone; outside Kubernetes, give each zone a role",
        )?;
        let mut pods = Vec::new();
        if target.selects_pods() {
            pods.push(Process::Pod(format!("default/{name}")));
        }
        located.insert(name.clone(), Location { nodes, pods });
    }
    Ok(located)
}

fn check_pod_selection(experiment: &Experiment, key: &str, target: &Target) -> Checked {
    let selects_several = target.labels.is_some() || target.owner.is_some();
    require(
        selects_several || target.count.is_none(),
        format!("{key}.count"),
        "requires `labels` or `owner`",
    )?;
    require(target.count != Some(0), format!("{key}.count"), "must be at least 1")?;
    if !target.selects_pods() {
        return require(
            target.namespace.is_none(),
            format!("{key}.namespace"),
            "requires `labels`, `owner` or `lease`",
        );
    }
    let may_have_pods =
        experiment.cluster.spec.engine_kind().is_none_or(|engine| engine.has_control_planes());
    require(may_have_pods, key, "pods require Kubernetes")?;

    // These values become words of a shell command.
    require(
        target.labels.as_deref().is_none_or(is_selector),
        format!("{key}.labels"),
        "expected a label selector, such as `app=db`",
    )?;
    require(
        target.owner.as_deref().is_none_or(is_owner),
        format!("{key}.owner"),
        "expected KIND/NAME, such as `Deployment/web`",
    )?;
    require(
        target.lease.as_deref().is_none_or(is_name),
        format!("{key}.lease"),
        "expected a Lease's name; its namespace goes in `namespace`",
    )?;
    require(
        target.namespace.as_deref().is_none_or(is_name),
        format!("{key}.namespace"),
        "expected a namespace's name",
    )
}

fn is_name(text: &str) -> bool {
    consists_of(text, "-.")
}

fn is_owner(text: &str) -> bool {
    text.split_once('/').is_some_and(|(kind, name)| is_name(kind) && is_name(name))
}

fn is_selector(text: &str) -> bool {
    // The values of `in` and `notin` are the only place for parentheses, and for commas that end no requirement.
    let mut parts = text.split('(');
    let mut outside = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let Some((_, rest)) = part.split_once(')') else { return false };
        outside += rest;
    }
    let has_key = |requirement: &str| {
        requirement.trim().trim_start_matches('!').starts_with(|c: char| c.is_ascii_alphanumeric())
    };
    consists_of(text, "-_./=!,() ") && !outside.contains(')') && outside.split(',').all(has_key)
}

/// Returns whether a text has only letters, digits and `punctuation`, and is neither blank nor too long.
fn consists_of(text: &str, punctuation: &str) -> bool {
    let has_valid_length = (1..=MAX_SELECTOR_BYTES).contains(&text.trim().len());
    has_valid_length && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

#[cfg(test)]
mod tests {
    use crate::{Scenario, fixtures::try_experiment};

    #[test]
    fn malformed_selectors_are_recognised() {
        for valid in ["a", "!a", "a=b, c!=d", "app.io/name in (a, b),c notin (d)"] {
            assert!(super::is_selector(valid), "{valid}");
        }
        for invalid in ["", "a in (b", "a)", "a==,=", "a,", "a='b'"] {
            assert!(!super::is_selector(invalid), "{invalid}");
        }
    }

    #[test]
    fn mistakes_are_named_with_their_keys() {
        for (text, key, reason) in [
            ("workload: []", "workload", "add a probe"),
            ("workload: [{tcp: 'node9:80'}]", "workload[0]", "neither a node"),
            ("workload: [{http: 'http://node1:99999/'}]", "workload[0]", ""),
            ("workload: [{http: 'http://127.0.0.1/'}]", "workload[0]", "not in the cluster"),
            ("workload: [{http: 'https://node1/'}]", "workload[0]", "http://"),
            ("workload: [{run: x, tcp: 'node1:1'}]", "workload[0]", "exactly one"),
            ("workload: [{run: x, timeout: 1s}]", "workload[0].timeout", "requires"),
            ("workload: [{connect: 'node1:80'}]", "workload[0].connect", "needs `node`"),
            ("workload: [{connect: node1, node: node2}]", "workload[0].connect", "needs a port"),
            ("workload: [{connect: 'db:80', node: node2}]", "workload[0].connect", "not found"),
            ("workload: [{tcp: 'node1:80', hold: 1}]", "workload[0].hold", "requires"),
            ("workload: [{probe: node1}]", "workload[0].probe", "needs `ports`"),
            ("workload: [{probe: db, ports: [1]}]", "workload[0].probe", "not found"),
            ("workload: [{run: x, ports: [1]}]", "workload[0].ports", "requires"),
            ("checks: {}", "checks", "at least one"),
            ("checks: {linearizable: true}", "checks.linearizable", "`run`"),
            ("checks: {fail_on_log: [a, '(']}", "checks.fail_on_log[1]", "unclosed group"),
            ("checks: {fail_on_log: ['a|']}", "checks.fail_on_log[0]", "empty line"),
            (
                "workload: [{tcp: 'node1:1', checks: {linearizable: true}}]",
                "workload[0].checks.linearizable",
                "`run`",
            ),
            (
                "workload: [{run: x, checks: {fail_on_exit: any}}]",
                "workload[0].checks.fail_on_exit",
                "move it",
            ),
            ("setup: [{run: x}]", "setup", "data disk"),
            ("targets: {node: {run: x}}", "targets.node", "already"),
            ("targets: {east: {zone: a}}", "targets.east", "no node"),
            ("targets: {db: {pod: a}}", "targets.db.pod", "Kubernetes"),
            ("targets: {db: {lease: a}}", "targets.db", "Kubernetes"),
            ("targets: {db: {lease: a, count: 1}}", "targets.db.count", "`labels` or `owner`"),
            ("targets: {db: {run: a, namespace: b}}", "targets.db.namespace", "requires"),
            ("random: {kinds: [api-partition]}", "random.pods", "require"),
            ("random: {kinds: [pod-kill], pods: [node1]}", "random.pods", "selects pods"),
            ("faults: [{node: leader, pause: true}]", "faults[0].node", "leader"),
            (
                "duration: 5s\nfaults: [{node: node1, pause: true, at: 4s, for: 2s}]",
                "faults[0]",
                "does not end",
            ),
            ("faults: [{node: node1, pause: true, for: 1ms, every: 2ms}]", "faults[0]", "at most"),
            ("faults: [{node: node1, pause: true, at: 99999999999999999999h}]", "faults[0].at", "24h"),
            (
                "workload: [{run: x, node: node1}]\nfaults: [{node: node, lose: true}]",
                "faults[0].node",
                "workload",
            ),
            ("faults: [{run: x, pause: true}]", "faults[0].pause", "cannot be combined"),
            ("faults: [{run: x, node: node9}]", "faults[0].node", "node9"),
            ("faults: [{run: x, undo: ' '}]", "faults[0].undo", "empty"),
            ("faults: [{run: x, undo: y, every: 5s}]", "faults[0].every", "requires `for`"),
            ("faults: [{node: node1, pause: true, undo: y}]", "faults[0].undo", "requires `run`"),
            ("faults: [{image: new}]", "faults[0].image", "requires `node`"),
            ("faults: [{node: node1, image: new, at: 2s}, {node: node2, pause: true}]", "faults", "overlap"),
            ("random: {kinds: [pause], service: db}", "random.service", "no kind"),
            ("random: {kinds: [command]}", "random.commands", "requires"),
            ("random: {kinds: [mix], commands: [{run: x, node: n}]}", "random.commands[0].node", "no node"),
            ("random: {kinds: [upgrade]}", "random.image", "each other"),
            ("random: {kinds: [mix], exhaustive: true}", "random.exhaustive", "crash-point"),
            ("random: {kinds: [slow-disk]}", "random.kinds", "no disks"),
            ("random: {kinds: [clock]}", "random.kinds", "qemu"),
            ("random: {kinds: [pause], nodes: [node1, node2]}", "random.keep", "lower"),
            ("random: {kinds: [pause], for: 1min}", "random.for", "two thirds"),
        ] {
            let error = try_experiment(text).expect_err(text);
            assert!(error.key == key && error.reason.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn sizes_are_limited_after_repetition_and_compilation() {
        let long = "x".repeat(100_000);
        for (text, key) in [
            (format!("faults: [{{run: {long}{long}}}]"), "faults[0].run"),
            (
                format!("duration: 1000s\nfaults: [{{run: {long}, undo: {long}, every: 1s, for: 1ms}}]"),
                "faults[0]",
            ),
            (
                format!("duration: 24h\nrandom: {{kinds: [command], commands: [{{run: {long}}}]}}"),
                "random.commands[0]",
            ),
            (format!("checks: {{fail_on_log: [{}]}}", "'a{100000}', ".repeat(30)), "checks.fail_on_log"),
        ] {
            let error = try_experiment(&text).expect_err(key);
            assert!(error.key == key && error.reason.contains("the limit of"), "{key}: {error}");
        }
    }

    #[test]
    fn the_example_is_valid_and_survives_being_written() {
        let scenario = try_experiment(&Scenario::example()).unwrap().scenario;
        let written = scenario.to_yaml();
        assert!(written.starts_with("cluster:"), "{written}");
        assert_eq!(Scenario::from_yaml("again", &written).unwrap(), scenario);
    }
}
