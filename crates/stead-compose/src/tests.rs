use super::{
    load::{dotenv, interpolation, interpolation::Variables},
    read::values,
    *,
};
use proptest::prelude::*;
use stead_cluster_file::ClusterSpec;
use stead_spec::{
    program::{ImageSettings, NodeImage},
    recipe::ContainerConfig,
};

/// Variables and files, by name.
struct Host(&'static [(&'static str, &'static str)]);

impl Surroundings for Host {
    fn variable(&self, name: &str) -> Option<String> {
        self.0.iter().find(|(own, _)| *own == name).map(|(_, value)| (*value).to_owned())
    }
    fn read(&self, path: &Path) -> io::Result<String> {
        let found = self.0.iter().find(|(own, _)| Path::new(".").join(own) == Path::new(".").join(path));
        found.map(|(_, text)| (*text).to_owned()).ok_or(io::ErrorKind::NotFound.into())
    }
    fn kind(&self, path: &Path) -> PathKind {
        if self.read(path).is_ok() { PathKind::FileOrDirectory } else { PathKind::Missing }
    }
    fn directory_name(&self) -> String {
        "My_App".to_owned()
    }
}

impl Variables for Host {
    fn get(&self, name: &str) -> Option<String> {
        self.variable(name)
    }
    fn report_unset(&self, _: &str) {}
}

const BAD: &str = "services:\n  a:\n    ports:\n      - '81:81'\n      - http";
const HOST: Host = Host(&[
    ("SET", "1"),
    ("EMPTY", ""),
    (".env", "TAG=7\nSET=overridden\n"),
    ("db.env", "FROM_FILE=${TAG}\nMODE=file\n"),
    ("./db.conf", ""),
    ("./site", ""),
    ("./site/uploads", ""),
    (
        "common/base.yaml",
        "services: {base: {image: base, env_file: own.env, volumes: ['./conf:/conf'], command: [a]}}",
    ),
    ("common/own.env", "FROM_BASE=1"),
    (
        "part/compose.yaml",
        "services:\n  part: {image: 'part:${TAG}${OWN}', environment: [OWN], stop_signal: $SIGNAL}",
    ),
    ("part/.env", "TAG=8\nOWN=x\nSIGNAL=TERM"),
]);

fn images(project: &Project) -> BTreeMap<String, NodeImage> {
    let config = ContainerConfig {
        entrypoint: vec!["entry".into()],
        command: vec!["default".into()],
        user: Some("db".into()),
        ..ContainerConfig::default()
    };
    let settings = ImageSettings {
        config,
        volumes: vec!["/data/".into()],
        ports: vec![5432],
        ..ImageSettings::default()
    };
    let image = NodeImage { name: "image".parse().unwrap(), settings };
    project.services.iter().map(|service| (service.name.clone(), image.clone())).collect()
}

fn convert(yaml: &str) -> Result<ClusterSpec, String> {
    convert_for(Purpose::Up, yaml)
}

fn convert_for(purpose: Purpose, yaml: &str) -> Result<ClusterSpec, String> {
    let project = Project::read("compose.yaml", yaml, &HOST).map_err(|error| error.to_string())?;
    project
        .cluster(
            &images(&project),
            Storage { purpose, volumes: Path::new("/volumes"), directory: Path::new("/project") },
        )
        .map_err(|error| error.to_string())
}

const FILE: &str = r#"
x-db: &db
  image: db:${TAG}
  env_file: db.env
  environment: [MODE=$SET, UNSET]
  healthcheck: { test: ping $$MODE, timeout: 2s, start_period: 1m30s }
services:
  app:
    image: app
    entrypoint: sh -c 'a "b c"'
    deploy: { replicas: 2, resources: { limits: { memory: 0.5g } } }
    ports: ["8080:80", "53:53/udp"]
    depends_on: { migrate: { condition: service_completed_successfully } }
    post_start: [{ command: greet, user: root }]
  migrate:
    image: app
    command: [migrate, 1]
    depends_on: { db_1: { condition: service_healthy } }
  db_1:
    <<: *db
    restart: unless-stopped
    hostname: first
    volumes: [data:/data, ./db.conf:/etc/db.conf:ro]
    networks: { default: { ipv4_address: 172.20.0.2 } }
    ulimits: { memlock: -1 }
    group_add: [audit]
  db_2:
    <<: *db
    depends_on: [db_1]
    cap_add: [NET_ADMIN]
  debug: { image: debug, profiles: [tools] }
networks: { default: { ipam: { config: [{ subnet: 172.20.0.0/24 }] } } }
volumes: { data: }
"#;

#[test]
fn a_project_becomes_a_cluster_with_probes() {
    assert!(is_compose_file(FILE) && !is_compose_file("name: a\nnodes: 1\nservices: {}"));
    let project = Project::read("compose.yaml", FILE, &HOST).unwrap();
    assert_eq!(project.services[0].image, "db:7");
    assert_eq!(project.start_period_us(&images(&project)), 90_000_000);
    let spec = convert(FILE).unwrap();
    let warnings = Vec::from_iter(project.warnings.iter().map(ToString::to_string));
    let probes = Vec::from_iter(project.probes(&images(&project)).iter().map(|probe| format!("{probe:?}")));
    insta::assert_yaml_snapshot!((warnings, probes, spec));
}

#[test]
fn an_images_ports_are_probed_only_if_the_file_has_nothing_else() {
    let probed = |yaml: &str| {
        let project = Project::read("compose.yaml", yaml, &HOST).unwrap();
        Vec::from_iter(project.probes(&images(&project)).into_iter().map(|probe| probe.ports))
    };
    assert_eq!(probed("services: {a: {image: a}, b: {image: a}}"), [[5432], [5432]]);
    assert_eq!(probed("services: {a: {image: a, expose: [80]}, b: {image: a}}"), [[80]]);
}

#[test]
fn mistakes_are_named_with_their_lines() {
    for (keys, expected) in [
        ("ports: ['80:http']", "not a port"),
        ("ports: ['80-81:90-99']", "different lengths"),
        ("expose: ['1-9999']", "exceed the limit"),
        ("command: \"a 'b\"", "not closed"),
        ("command: ${MISSING:?set it}", "MISSING is required: set it"),
        ("command: ${A", "has no `}`"),
        ("env_file: none.env", "cannot read none.env"),
        ("depends_on: [b]", "not a service"),
        ("depends_on: [a]", "cycle"),
        ("network_mode: service:b", "not an active service"),
        ("extends: b", "has no service b"),
        ("extends: a", "extend each other"),
        ("extends: {file: none.yaml, service: a}", "cannot read none.yaml"),
        ("healthcheck: {test: [curl]}", "CMD"),
        ("mem_limit: lots", "not a size"),
        ("volumes: ['a:/proc/a']", "the node itself needs"),
        ("hostname: 'a b'", "hostname"),
        ("networks: {default: {ipv4_address: 10.0.0.5}}", "subnet"),
        ("networks: [typo]", "`networks` lacks typo"),
        ("volumes: ['/data:ro']", "needs a source and a target"),
        ("volumes: /data", "expected a list"),
        ("ports: !overide [80]", "not !reset or !override"),
        ("tmpfs: ['/a:size=lots']", "not a size"),
        ("secrets: [key]", "`file`"),
        ("working_dir: data", "absolute path"),
        ("ulimits: {nofile: {soft: 9, hard: 3}}", "soft limit"),
        ("image: b", "duplicate"),
        ("cap_drop: [NET_ADMN]", "a capability"),
        ("volumes: [{type: volume, source: ../a, target: /a}]", "valid volume name"),
    ] {
        let yaml = format!("services:\n  a:\n    image: a\n    {keys}\n");
        assert!(is_compose_file(&yaml), "{keys}");
        let error = convert(&yaml).unwrap_err();
        assert!(error.starts_with("compose.yaml:4") && error.contains(expected), "{keys}: {error}");
    }
    let no_file = "services: {a: {image: a, secrets: [key]}}\nsecrets: {key: {file: ./none}}";
    assert!(convert(no_file).unwrap_err().contains("./none does not exist"));
    let one_port = "services: {a: {image: a, ports: ['80:1']}, b: {image: b, ports: ['80:2']}}";
    assert!(convert(one_port).unwrap_err().contains("services.b.ports: a also publishes port 80"));
    assert!(convert(&one_port.replace("80:2", "80:2/udp")).is_ok());
    let unchecked = "services: {a: {image: a}, b: {image: b, depends_on: {a: {condition: service_healthy}}}}";
    assert!(convert(unchecked).unwrap_err().contains("a has no health check"));
    assert!(
        convert("services: {a_b: {image: a}, a-b: {image: b}}").unwrap_err().contains("both become node a-b")
    );
}

#[test]
fn what_a_node_cannot_have_is_refused_by_name_unless_the_service_is_skipped() {
    for (keys, expected) in [
        ("network_mode: host", "the host's network"),
        ("volumes: ['/var/run/docker.sock:/s']", "Docker's socket"),
        ("volumes: ['/proc:/host:ro']", "the host's /proc"),
        ("pid: host", "the host's processes"),
        ("devices: [/dev/dri]", "the host's device /dev/dri"),
        ("platform: linux/s390x", "the platform"),
        ("security_opt: ['apparmor=strict']", "the security option"),
    ] {
        let yaml = format!("services:\n  a:\n    image: a\n    {keys}\n  b: {{image: b, depends_on: [a]}}");
        let project = Project::read("compose.yaml", &yaml, &HOST).unwrap();
        let [("a", error)] = &project.refusals()[..] else { panic!("{keys}: {:?}", project.refusals()) };
        let error = project.locate(error.clone()).to_string();
        assert!(error.starts_with("compose.yaml:4") && error.contains(expected), "{error}");
        assert!(convert(&yaml).is_err());
        let rest = Project::read("compose.yaml", &yaml, &Host(&[(SKIP_VARIABLE, "a")])).unwrap();
        assert!(rest.refusals().is_empty() && rest.services.len() == 1 && rest.inactive.contains("a"));
    }
}

#[test]
fn each_file_has_its_own_directory_and_variables_and_is_named_in_errors() {
    let yaml = "include: [part/compose.yaml]\nservices: {a: {extends: {file: common/base.yaml, service: base}, command: [b]}}";
    let project = Project::read("compose.yaml", yaml, &HOST).unwrap();
    let [part, a] = &project.services[..] else { panic!("{project:?}") };
    assert_eq!((part.image.as_str(), part.environment["OWN"].as_str()), ("part:7x", "x"));
    assert_eq!(
        (a.command.clone().unwrap(), a.environment["FROM_BASE"].as_str()),
        (vec!["b".to_owned()], "1")
    );
    assert_eq!(a.mounts[1].source, MountSource::Missing("./common/./conf".to_owned()));

    let host = Host(&[("COMPOSE_FILE", "compose.yaml:bad.yaml"), ("bad.yaml", BAD)]);
    let error =
        Project::read("app/compose.yaml", "services: {a: {image: a, ports: ['80:80']}}", &host).unwrap_err();
    assert!(error.to_string().starts_with("app/bad.yaml:5: services.a.ports[1]: "), "{error}");
    let cycle = Host(&[("compose.yaml", "include: [compose.yaml]")]);
    assert!(Project::read("compose.yaml", cycle.0[0].1, &cycle).unwrap_err().to_string().contains("cycle"));
}

#[test]
fn only_a_file_with_a_default_name_gets_the_override_file() {
    let host =
        Host(&[("compose.override.yaml", "services: {a: {ports: !override ['2:2'], user: !reset null}}")]);
    let read = |name| {
        let mut project =
            Project::read(name, "services: {a: {image: a, user: b, ports: ['1:1']}}", &host).unwrap();
        let Service { user, ports, .. } = project.services.remove(0);
        (user.is_some(), Vec::from_iter(ports.iter().map(|port| port.target)))
    };
    assert_eq!([read("docker-compose.yml"), read("other.yaml")], [(false, vec![2]), (true, vec![1])]);
}

#[test]
fn a_test_shares_exactly_the_files_that_several_services_have() {
    let yaml = "services:\n\
        \x20 a: {image: a, volumes: ['own:/own', 'both:/both', './site:/site:ro', './db.conf:/conf:ro', /lent]}\n\
        \x20 b: {image: a, volumes: ['both:/other', './site/uploads:/uploads', './db.conf:/conf:ro']}\n\
        \x20 c: {image: a, volumes_from: [d]}\n\
        \x20 d: {image: a}";
    let spec = convert_for(Purpose::Test, yaml).unwrap();
    let mut shared = Vec::new();
    for (role, settings) in &spec.roles {
        for volume in settings.container.iter().flat_map(|it| &it.volumes).filter(|it| it.sharing.is_some()) {
            let number = volume.source.as_ref().unwrap().rsplit('/').next().unwrap();
            shared.push(format!(
                "{role}{} {number} {:?} {}",
                volume.target,
                volume.subpath,
                volume.initial.is_some()
            ));
        }
    }
    let expected = [
        "a/both 1 None false",
        "a/site 3 None true",
        "b/other 1 None false",
        "b/uploads 3 Some(\"uploads\") true",
        "c/data/ 2 None false",
        "d/data/ 2 None false",
    ];
    assert_eq!(shared, expected);
}

#[test]
fn a_service_knows_only_the_peers_on_its_networks() {
    let yaml = "services: {web: {image: a, networks: [front]}, db: {image: a, networks: {back: {aliases: [sql]}}}, \
                app: {image: a, networks: [front, back]}}\nnetworks: {front: , back: {internal: true}}";
    let spec = convert(yaml).unwrap();
    let nodes = spec.resolve();
    let view = |index: usize| {
        let tables = spec.host_names(&nodes);
        let names = tables[index].iter().filter(|(name, _)| !name.contains(['-', '_']));
        Vec::from_iter(names.map(|(name, addresses)| format!("{name}={}", addresses[0]))).join(" ")
    };
    assert_eq!(view(0), "app=10.88.16.3 web=10.88.16.2");
    assert_eq!(view(1), "app=10.88.0.3 db=10.88.0.2 sql=10.88.0.2");
    assert_eq!(
        Vec::from_iter(nodes.iter().map(|node| spec.entry(&node.name).unwrap().routes.len())),
        [2, 0, 1]
    );
}

#[test]
fn privileges_follow_dockers_rules() {
    for (keys, expected) in [
        ("", "--capabilities=a80425fb --seccomp"),
        ("cap_drop: [ALL]", "--capabilities=0 --seccomp"),
        ("cap_drop: [all], cap_add: [CAP_CHOWN, kill]", "--capabilities=21 --seccomp"),
        ("cap_drop: [CHOWN], cap_add: [NET_ADMIN]", "--capabilities=a80435fa --seccomp"),
        ("cap_drop: [CHOWN], cap_add: [ALL]", "--capabilities=fffffffffffffffe --seccomp"),
        ("privileged: true, cap_drop: [ALL]", "--capabilities=ffffffffffffffff"),
        (
            "security_opt: [no-new-privileges, 'seccomp:unconfined']",
            "--capabilities=a80425fb --no-new-privileges",
        ),
    ] {
        let spec = convert(&format!("services: {{a: {{image: a, {keys}}}}}")).unwrap();
        let command = spec.roles.values().next().unwrap().services[0].command.join(" ");
        assert_eq!(
            command,
            format!("/proc/1/exe as db / {expected} --start-container --unset=LANG -- entry default"),
            "{keys}"
        );
    }
}

#[test]
fn only_a_removed_service_or_replica_may_lose_its_node() {
    let yaml =
        "services: {one: {image: a}, two: {image: a, scale: 2}, debug_db: {image: a, profiles: [debug]}}";
    let project = Project::read("compose.yaml", yaml, &HOST).unwrap();
    let has_reason = |(node, role): (&str, &str)| {
        project.reason_for_missing(&node.parse().unwrap(), &role.parse().unwrap()).is_some()
    };
    assert_eq!([("debug-db", "debug-db"), ("one-1", "one"), ("two", "two")].map(has_reason), [true; 3]);
    assert_eq!(
        [("gone", "gone"), ("one", "one"), ("one-2", "one"), ("two-1", "two")].map(has_reason),
        [false; 4]
    );
}

#[test]
fn only_up_writes_to_the_files_of_the_host() {
    let yaml = "services: {a: {image: a, volumes: ['own:/a', 'named:/b', 'outside:/c', './db.conf:/d', './new:/e', /f]}}\n\
                volumes: {named: {name: other}, outside: {external: true}}";
    let mounts = |purpose| {
        let spec = convert_for(purpose, yaml).unwrap();
        Vec::from_iter(
            spec.mounts.iter().map(|it| format!("{} {} {:?}", it.source, it.read_only, spec.sharing_of(it))),
        )
    };
    let of_up = [
        "/volumes/my-app_own false Some(Named)",
        "/volumes/other false Some(Named)",
        "/volumes/outside false Some(External)",
        "./db.conf false Some(Bind)",
        "./new false Some(Bind)",
    ];
    assert_eq!(mounts(Purpose::Up), of_up);
    assert_eq!(mounts(Purpose::Test), ["/volumes/outside/data true None", "./db.conf true None"]);

    let project = Project::read("compose.yaml", yaml, &HOST).unwrap();
    let names = ["my-app_own", "other", "outside", "my-app_outside", "my-app_named"];
    assert_eq!(names.map(|name| project.mounts_volume(name)), [true, true, true, false, false]);
    assert_eq!(names.map(|name| project.has_external_volume(name)), [false, false, true, true, false]);

    let elsewhere = "services: {a: {image: a, volumes: ['v:/a']}}\nvolumes: {v: {driver_opts: {type: nfs}}}";
    assert!(convert(elsewhere).unwrap_err().contains("volumes.v.driver_opts"));
    convert_for(Purpose::Test, elsewhere).unwrap();
}

#[test]
fn up_creates_no_directory_that_the_file_forbids() {
    let yaml = |source: &str, creates: bool| {
        let mount =
            format!("{{type: bind, source: {source}, target: /a, bind: {{create_host_path: {creates}}}}}");
        format!("services: {{a: {{image: a, volumes: [{mount}]}}}}")
    };
    assert!(convert(&yaml("./new", false)).unwrap_err().contains("./new does not exist"));
    convert(&yaml("./new", true)).unwrap();
    convert(&yaml("./db.conf", false)).unwrap();
    convert_for(Purpose::Test, &yaml("./new", false)).unwrap();
}

#[test]
fn variables_are_replaced_as_the_specification_says() {
    for (text, expected) in [
        ("$SET-${SET}$NONE.", "1-1."),
        ("$$SET $1 $ $(a)", "$SET $1 $ $(a)"),
        ("${EMPTY:-a}${EMPTY-b}${NONE-c}", "ac"),
        ("${EMPTY:+a}${EMPTY+b}${NONE+c}", "b"),
        ("${NONE:-${ALSO:-{a}}}!", "{a}!"),
    ] {
        assert_eq!(interpolation::interpolate(text, &HOST).unwrap(), expected, "{text}");
    }
}

#[test]
fn env_files_have_quotes_comments_and_references() {
    let text = "# a\r\nexport A = a b # c\r\nB='$A\nb' # c\nC=\"$A\\n\\$\\\"\"\nD=#\nE=\nSET\nNONE\n";
    let expected = [("A", "a b"), ("B", "$A\nb"), ("C", "a b\n$\""), ("D", "#"), ("E", ""), ("SET", "1")];
    let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(dotenv::parse(text, &HOST).unwrap(), expected.into());
    assert_eq!(dotenv::parse("A=1\n\nB='secret", &HOST).unwrap_err(), "line 3: the quote is not closed");
}

proptest! {
    #[test]
    fn quoted_words_are_split_back(words in prop::collection::vec("[a-z \"$;#\\\\]{0,6}", 0..5)) {
        let line = Vec::from_iter(words.iter().map(|word| format!("'{word}'"))).join(" ");
        prop_assert_eq!(values::split_words(&line).unwrap().words, words);
    }

    #[test]
    fn escaped_text_survives_and_no_text_panics(text in "[${}:+?é'\"=\nA1 -]{0,20}") {
        prop_assert_eq!(&interpolation::interpolate(&text.replace('$', "$$"), &HOST).unwrap(), &text);
        let _ = (interpolation::interpolate(&text, &HOST), dotenv::parse(&text, &HOST), values::duration_us(&text));
    }
}

#[test]
fn a_misspelt_read_only_mount_is_refused() {
    let with = |mount: &str| convert(&format!("services: {{db: {{image: db, volumes: [{mount}]}}}}"));
    assert!(with("'./db.conf:/a:ro,cached'").is_ok());
    assert!(with("'./db.conf:/a:readonly'").unwrap_err().contains("use `ro`"));
    assert!(
        with("{type: bind, source: ./db.conf, target: /a, readonly: true}")
            .unwrap_err()
            .contains("`read_only`")
    );
}
