//! Compares Stead's reading of generated compose projects with that of `docker compose config`, value by value.

use super::compose::{project, stead};
use crate::common::decode_output;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, path::Path, process::Command};
use stead_testkit::{inputs, needs::repetitions, random::Random, stead_test};

/// Each key of a service with values that people write. Two of them can meet in any order when files are merged.
const KEYS: &[(&str, &[&str])] = &[
    ("command", &["a 'b c' \"d e\"", "[a, '$${A}', '${A}']", "a\\ b ${U:-c d}", "[]", "!reset null"]),
    ("entrypoint", &["/app", "[/app, '${E:-x}', '${E-y}']", "\"/app -c 'a  b'\""]),
    (
        "environment",
        &[
            "[A, U, 'X=${A}${Q}', Y=a=b, Z=]",
            "{A: null, X: 1.5, Y: true, Z: '${U:-${A:+set}}', N: 010}",
            "{X: '$A-$$A', Y: '${M}', W: \"a\\tb\", O: yes}",
            "!override {V: '${A:?needed}'}",
        ],
    ),
    (
        "env_file",
        &[
            "first.env",
            "[first.env, second.env]",
            "[{path: none.env, required: false}]",
            "[{path: second.env, format: raw}]",
        ],
    ),
    ("user", &["'1000'", "1000:1001", "${P:-0}"]),
    ("working_dir", &["/a", "/${A}"]),
    ("hostname", &["one", "h-${A}"]),
    (
        "ports",
        &[
            "[80]",
            "['81', 82/udp]",
            "['127.0.0.1::83', 84-85]",
            "[{target: 86, protocol: udp}]",
            "!override ['[::1]::87']",
        ],
    ),
    (
        "volumes",
        &[
            "['data:/data']",
            "['./files:/data:ro', /anonymous]",
            "[{type: volume, source: data, target: /b, read_only: true}]",
            "[{type: bind, source: ./files, target: /b}, {type: tmpfs, target: /t}]",
            "!reset []",
        ],
    ),
    (
        "networks",
        &[
            "[front]",
            "[front, back]",
            "{back: {aliases: [x, '${A}']}}",
            "{default: null, back: {aliases: [y]}}",
        ],
    ),
    ("depends_on", &["[first]", "{first: {condition: service_completed_successfully}}"]),
    (
        "healthcheck",
        &[
            "{test: a || b, interval: 1m30s}",
            "{test: [CMD, a, '$$b'], retries: 7, timeout: 1.5s}",
            "{start_period: 500ms}",
        ],
    ),
    ("mem_limit", &["64m", "1GB", "20000000", "${U:-1.5g}"]),
    ("cpus", &["0.25", "'2'"]),
    ("ulimits", &["{nofile: 999}", "{nofile: {soft: 10, hard: 20}, nproc: 30}"]),
    ("sysctls", &["[net.core.somaxconn=9]", "{net.ipv4.tcp_syncookies: 0}"]),
    ("extra_hosts", &["['a:192.0.2.1']", "['b=192.0.2.2']", "{c: 192.0.2.3}"]),
    ("read_only", &["true", "false", "${U:-true}"]),
    ("init", &["true", "false"]),
    ("stop_grace_period", &["1m", "3s"]),
    ("restart", &["always", "'no'", "on-failure:3", "unless-stopped"]),
    ("profiles", &["[on]", "[off, on]", "[off]"]),
];
const DOTENV: &str = "A=a\nE=\nexport Q='$A \"q\"'\nM=\"one\\ntwo ${A}\" # comment\nCOMPOSE_PROFILES=on\n";
const ENV_FILES: [(&str, &str); 2] =
    [("first.env", "F=${A} # comment\nX=\"first\"\n"), ("second.env", "F='second'\nG=$F\n")];
const IMAGE: &str = "    image: localhost/app:1\n";
const TOP: &str = "networks: {front: {}, back: {}}\nvolumes: {data: {}}\n";

/// `may_refer` is false for a file in which other services are not known.
fn keys(random: &mut Random, may_refer: bool) -> String {
    let mut text = String::new();
    for (key, values) in KEYS.iter().filter(|(key, _)| may_refer || *key != "depends_on") {
        let value = values[random.below(values.len() as u64) as usize];
        if random.below(3) == 0 {
            text += &format!("    {key}: {value}\n");
        }
    }
    text
}

fn generate(random: &mut Random, root: &Path) {
    let write = |name: &str, text: &str| fs::write(root.join(name), text).unwrap();
    for directory in [".", "base", "part"] {
        fs::create_dir_all(root.join(directory).join("files")).unwrap();
        ENV_FILES.iter().for_each(|(name, text)| write(&format!("{directory}/{name}"), text));
    }
    write(".env", DOTENV);
    write("part/.env", "A=hidden\nP=7\n");
    write("base/base.yaml", &format!("services:\n  base:\n{IMAGE}{}", keys(random, false)));
    write("part/part.yaml", &format!("services:\n  part:\n{IMAGE}{}{TOP}", keys(random, false)));
    let [plain, child, grandchild, of_plain, of_child] = [(); 5].map(|()| keys(random, true));
    write(
        "compose.yaml",
        &format!(
            "name: app\ninclude: [part/part.yaml]\nservices:\n  first:\n{IMAGE}  plain:\n{IMAGE}{plain}  \
             child:\n    extends: {{file: base/base.yaml, service: base}}\n{child}  grandchild:\n    extends: child\n{grandchild}{TOP}"
        ),
    );
    write(
        "compose.override.yaml",
        &format!("services:\n  plain:\n{IMAGE}{of_plain}  child:\n{IMAGE}{of_child}"),
    );
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn sorted(values: impl Iterator<Item = Value>) -> Value {
    let mut values = Vec::from_iter(values);
    values.sort_by_key(Value::to_string);
    values.dedup();
    values.into()
}

fn micros(duration: &Value) -> Option<u128> {
    Some(duration.as_str()?.parse::<jiff::SignedDuration>().unwrap().as_micros() as u128)
}

/// Returns the values of a service in the output of Docker.
fn of_docker(service: &Value) -> Value {
    let (health, restart) = (&service["healthcheck"], service["restart"].as_str().unwrap_or("no"));
    let limit = |limit: &Value| {
        if limit.is_object() { json!([limit["soft"], limit["hard"]]) } else { json!([limit, limit]) }
    };
    let set = fields(&service["environment"]).filter(|(_, value)| !value.is_null());
    json!({
        "environment": BTreeMap::from_iter(set),
        "ports": sorted(items(&service["ports"]).map(|port| json!([port["target"], port["host_ip"], port["protocol"] == "udp"]))),
        "volumes": sorted(items(&service["volumes"]).map(|mount| json!([mount["target"], mount["source"], mount["read_only"] == true]))),
        "networks": sorted(fields(&service["networks"]).map(|(name, network)| json!([name, sorted(items(&network["aliases"]).cloned())]))),
        "waits for jobs": sorted(fields(&service["depends_on"]).map(|(name, it)| json!([name, it["condition"] != "service_started"]))),
        "health": [Vec::from_iter(items(&health["test"])), health["retries"], micros(&health["interval"]), micros(&health["timeout"]), micros(&health["start_period"])],
        "memory": service["mem_limit"].as_str().map(|bytes| bytes.parse::<u64>().unwrap()),
        "millicpus": service["cpus"].as_f64().map(|count| (count * 1000.0) as u64),
        "ulimits": BTreeMap::from_iter(fields(&service["ulimits"]).map(|(name, value)| (name, limit(value)))),
        "sysctls": BTreeMap::from_iter(fields(&service["sysctls"])),
        "hosts": sorted(items(&service["extra_hosts"]).cloned()),
        "stop": micros(&service["stop_grace_period"]).map_or(10, |time| time / 1_000_000),
        "restarts": match restart { "no" => Some(0), "on-failure:3" => Some(3), _ => None },
    })
}

/// Returns the same of the output of Stead.
fn of_stead(service: &Value, root: &Path) -> Value {
    let (health, text) = (&service["health"], |value: &Value| value.as_str().unwrap().to_owned());
    let source = |source: &Value| match source["host"].as_str() {
        Some(path) => json!(root.join(path).canonicalize().unwrap()),
        None => source["volume"].clone(),
    };
    let networks = fields(&service["networking"]["networks"]);
    json!({
        "environment": service["environment"],
        "ports": sorted(items(&service["ports"]).map(|port| json!([port["target"], port["host_ip"], port["udp"] == true]))),
        "volumes": sorted(items(&service["mounts"]).filter(|mount| mount["target"] != "/dev/shm").map(|mount| json!([mount["target"], source(&mount["source"]), mount["read_only"]]))),
        "networks": sorted(networks.map(|(name, network)| json!([name, sorted(items(&network["aliases"]).cloned())]))),
        "waits for jobs": sorted(fields(&service["depends_on"]).map(|(name, condition)| json!([name, condition != "started"]))),
        "health": [Vec::from_iter(items(&health["test"])), health["retries"], health["interval_us"], health["timeout_us"], health["start_period_us"]],
        "memory": serde_json::from_value::<Option<stead_core::Bytes>>(service["memory"].clone()).unwrap().map(|size| size.0),
        "millicpus": service["millicpus"],
        "ulimits": BTreeMap::from_iter(fields(&service["ulimits"]).map(|(name, it)| (name, json!([it["soft"], it["hard"]])))),
        "sysctls": service["sysctls"],
        "hosts": sorted(items(&service["extra_hosts"]).map(|host| json!(format!("{}={}", text(&host[0]), text(&host[1]))))),
        "stop": service["stop_seconds"],
        "restarts": service["restart"]["max_restarts"],
    })
}

/// Returns each value of a service by `SERVICE.KEY`.
fn flat(name: &str, service: &Value, converted: &Value) -> Vec<(String, Value)> {
    let same = ["image", "command", "entrypoint", "user", "working_dir", "hostname"]
        .map(|key| (key, service[key].clone()));
    let flags = ["read_only", "init"].map(|key| (key, json!(service[key] == true)));
    let converted = fields(converted).map(|(key, value)| (key.as_str(), value.clone()));
    same.into_iter()
        .chain(flags)
        .chain(converted)
        .map(|(key, value)| (format!("{name}.{key}"), value))
        .collect()
}

#[stead_test(host, soak, programs("gcc"), inputs("docker-compose"))]
fn compose_files_are_read_as_docker_reads_them() {
    let (w, _, _image) = project();
    let (mut differences, mut compared) = (Vec::new(), 0);
    for seed in 1..=repetitions(40, 1000) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        generate(&mut Random::seeded(seed), root);
        let mut docker = Command::new(inputs::path("docker-compose"));
        docker.args(["config", "--format", "json"]).current_dir(root).env_clear();
        docker.env("DOCKER_HOST", "unix:///nonexistent").env("DOCKER_CONFIG", root);
        let docker = decode_output(docker.output().unwrap());
        let own = stead(&w, &["up", root.join("compose.yaml").to_str().unwrap(), "--dry-run", "--json"]);
        if docker.code != 0 || own.code != 0 {
            differences
                .push(format!("seed {seed}: Docker says {}, and Stead says {}", docker.stderr, own.stderr));
            continue;
        }
        // Docker's output is a compose file again.
        let docker: Value = serde_json::from_str(&docker.stdout.replace("$$", "$")).unwrap();
        let own: Value = serde_json::from_str(&own.stdout).unwrap();
        let expected = BTreeMap::from_iter(
            fields(&docker["services"]).flat_map(|(name, it)| flat(name, it, &of_docker(it))),
        );
        let services = items(&own["compose"]["services"]);
        let read = BTreeMap::from_iter(
            services.flat_map(|it| flat(it["name"].as_str().unwrap(), it, &of_stead(it, root))),
        );
        for key in expected.keys().chain(read.keys().filter(|key| !expected.contains_key(*key))) {
            let [expected, read] = [&expected, &read].map(|values| values.get(key).map(Value::to_string));
            differences.extend(
                (expected != read)
                    .then(|| format!("seed {seed}: {key}: Docker {expected:?}, Stead {read:?}")),
            );
            compared += 1;
        }
    }
    assert!(differences.is_empty() && compared > 1000, "{}", differences.join("\n"));
}
