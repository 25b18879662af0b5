use super::{resolve::Inputs, *};
use std::cell::RefCell;
use stead_image::oci::registry::Access;

const NAT: &str = "networks: [{name: lan, ipv4: 10.88.0.0/24, nat: true}]";

fn cluster(keys: &str) -> ClusterSpec {
    ClusterSpec::from_yaml("c", &format!("name: demo\nimage: x\nnodes: 2\n{keys}\n")).unwrap()
}

fn inputs(https_proxy: &str) -> Inputs {
    Inputs {
        environment: HttpProxy::from_variables("", https_proxy, ".corp"),
        followed_default: false,
        ca_files: BTreeMap::new(),
        credentials: BTreeMap::new(),
        remembered: Remembered::default(),
        is_kubernetes: true,
        location: NodeLocation::ThisHost,
        cache_dir: "/cache".into(),
        settings_file: "/downloads.json".into(),
        new_token: "first".into(),
    }
}

/// Returns the result and the warnings.
fn run(keys: &str, inputs: Inputs) -> (Result<Downloads, String>, String) {
    let warnings = RefCell::new(String::new());
    let result = resolve::resolve(&cluster(keys), inputs, &|text| warnings.borrow_mut().push_str(&text));
    (result.map_err(|e| e.to_string()), warnings.into_inner())
}

fn proxy_of(downloads: Result<Downloads, String>) -> Option<String> {
    Some(downloads.unwrap().proxy?.https?.reveal())
}

#[test]
fn the_clusters_own_ranges_and_names_bypass_the_proxy() {
    let proxy = run(NAT, inputs("proxy.example:3128")).0.unwrap().proxy.unwrap();
    assert_eq!(
        proxy.no_proxy.join(","),
        ".corp,localhost,127.0.0.1,::1,10.88.0.0/24,10.96.0.0/16,10.244.0.0/16,.demo.internal,.demo,.svc,.cluster.local"
    );
}

#[test]
fn the_environment_gives_an_isolated_cluster_no_way_out() {
    for (keys, environment, expected, relays) in [
        ("", "proxy.example:3128", None, 0),
        ("", "localhost:3128", None, 0),
        ("", "10.88.0.1:3128", Some("http://10.88.0.1:3128"), 0),
        (NAT, "u:p@localhost:3128", Some("http://u:p@10.88.0.1:3128"), 1),
        ("http_proxy: environment", "localhost:3128", Some("http://10.88.0.1:3128"), 1),
        ("http_proxy: {http: 'localhost:1', https: '127.0.0.1:1'}", "other:2", Some("http://10.88.0.1:1"), 1),
        ("http_proxy: none", "10.88.0.1:3128", None, 0),
    ] {
        let (downloads, warnings) = run(keys, inputs(environment));
        assert_eq!((downloads.as_ref().unwrap().services.len(), warnings.as_str()), (relays, ""), "{keys}");
        assert_eq!(proxy_of(downloads).as_deref(), expected, "{keys} {environment}");
    }
}

#[test]
fn a_changed_environment_applies_only_on_request() {
    let first = run(NAT, inputs("first:1")).0.unwrap();
    let later = |environment| Inputs {
        followed_default: true,
        remembered: first.remembered.clone(),
        ..inputs(environment)
    };
    for (environment, warns) in [("first:1", false), ("", false), ("second:2", true), ("ftp://third", true)] {
        let (downloads, warnings) = run(NAT, later(environment));
        assert_eq!((downloads.as_ref(), !warnings.is_empty()), (Ok(&first), warns), "{environment}");
    }
    let follows = format!("{NAT}\nhttp_proxy: environment");
    assert_eq!(proxy_of(run(&follows, later("second:2")).0).unwrap(), "http://second:2");
    assert_eq!(run(&follows, later("")).0.unwrap(), first);
    // A cluster that was created without a proxy does not acquire one.
    assert_eq!(proxy_of(run(NAT, Inputs { followed_default: true, ..inputs("first:1") }).0), None);
}

#[test]
fn an_unusable_proxy_is_an_error_only_if_the_file_asks_for_it() {
    let elsewhere = || Inputs { location: NodeLocation::Elsewhere, ..inputs("u:hunter2@localhost:1") };
    let (downloads, warnings) = run(NAT, elsewhere());
    assert!(
        warnings.contains("only to nodes that run on this host") && !warnings.contains("hunter2"),
        "{warnings}"
    );
    assert_eq!(proxy_of(downloads), None);
    assert!(run("http_proxy: environment", elsewhere()).0.unwrap_err().starts_with("http_proxy: "));
    assert!(
        run("kubernetes: {image_cache: true}", elsewhere())
            .0
            .unwrap_err()
            .starts_with("kubernetes.image_cache: ")
    );
}

#[test]
fn the_cache_keeps_its_token_and_sees_the_hosts_addresses() {
    let keys = "kubernetes: {image_cache: true, registries: {a.example: {mirrors: ['http://localhost:5001']}, \
                'node1:5000': {plain_http: true}}}";
    let login = Credentials { username: "u".into(), password: "hunter2".into(), ..Credentials::default() };
    let with_login =
        || Inputs { credentials: [("localhost:5001".to_owned(), login.clone())].into(), ..inputs("") };
    let first = run(keys, with_login()).0.unwrap();
    let cache = first.remembered.cache.as_ref().unwrap();
    assert_eq!(cache.registries["a.example"].mirrors[0].url.to_string(), "http://localhost:5001/v2");
    assert_eq!(first.runtime.registries["a.example"].mirrors[0].url.to_string(), "http://10.88.0.1:5001/v2");
    assert_eq!(Vec::from_iter(first.runtime.credentials.keys()), ["10.88.0.1:5001"]);
    assert!(cache.registries.contains_key("docker.io") && !cache.registries.contains_key("node1:5000"));
    let again = Inputs { remembered: first.remembered.clone(), new_token: "second".into(), ..with_login() };
    assert_eq!(run(keys, again).0.unwrap(), first);
    assert!(!format!("{first:?}").contains("hunter2") && !format!("{first:?}").contains("first"));
}

#[test]
fn credentials_go_only_to_their_own_server_and_survive_a_missing_login() {
    let dir = tempfile::tempdir().unwrap();
    let auths = r#"{"auths": {"https://index.docker.io/v1/": {"username": "u", "password": "p"}}}"#;
    fs::write(dir.path().join("auth.json"), auths).unwrap();
    let find = |source: &str, previous: &BTreeMap<String, Credentials>| {
        let keys = format!(
            "kubernetes: {{registries: {{docker.io: {{mirrors: ['http://m'], credentials: {source}}}}}}}"
        );
        read::credentials(
            &cluster(&keys).kubernetes.unwrap(),
            dir.path(),
            &Access::default(),
            previous,
            &drop,
        )
    };
    let found = find("auth.json", &BTreeMap::new()).unwrap();
    assert_eq!(Vec::from_iter(found.keys()), ["registry-1.docker.io"]);
    for (source, expected) in [("host", "not logged in"), ("missing.json", "No such file")] {
        let error = find(source, &BTreeMap::new()).unwrap_err().to_string();
        assert!(
            error.starts_with("kubernetes.registries.docker.io.credentials") && error.contains(expected),
            "{error}"
        );
        assert_eq!(find(source, &found).unwrap(), found);
    }
}
