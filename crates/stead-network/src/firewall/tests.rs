use super::*;
use proptest::prelude::*;
use serde_json::{Value, json};

fn with_iptables(policy: &str, rules: &str) -> Firewall {
    let saved = format!("*filter\n:FORWARD {policy} [0:0]\n{rules}\nCOMMIT\n");
    let iptables = vec![iptables::Table { program: "iptables-nft".into(), saved }];
    Firewall { iptables, egress: vec!["eth0".into()], ..Firewall::default() }
}

/// Creates a table with the base chain `forward`. Each rule is a chain and a list of statements.
fn with_nft(table: &str, policy: &str, rules: &[(&str, Value)]) -> Firewall {
    let base =
        json!({"family": "inet", "table": table, "name": "forward", "hook": "forward", "policy": policy});
    let mut objects = vec![json!({"chain": base})];
    objects.extend(rules.iter().map(|(chain, expr)| {
        json!({"rule": {"family": "inet", "table": table, "chain": chain, "handle": 1, "expr": expr}})
    }));
    let ruleset = Ruleset::parse(&json!({"nftables": objects}).to_string()).unwrap();
    Firewall { ruleset, egress: vec!["eth0".into()], ..Firewall::default() }
}

fn text(sets: &[ChangeSet]) -> String {
    sets.iter()
        .flat_map(|set| set.changes.iter().map(|change| format!("{}: {change}\n", set.firewall)))
        .collect()
}

#[test]
fn iptables_rules_are_evaluated_in_both_directions() {
    let replies = "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT";
    for (policy, rule, blocks) in [
        ("ACCEPT", "", false),
        ("DROP", "", true),
        ("DROP", "-A FORWARD -i stead-+ -j ACCEPT", false),
        ("DROP", "-A FORWARD -i docker0 ! -o docker0 -j ACCEPT", true),
        ("DROP", "-A FORWARD ! -i docker0 -o eth0 -j ACCEPT", false),
        ("DROP", "-A FORWARD -s 100.64.0.0/10 -j ACCEPT", false),
        ("DROP", "-A FORWARD -d 10.0.0.0/8 -j ACCEPT", true),
        ("DROP", "-A FORWARD -p icmp -m icmp --icmp-type 8 -j ACCEPT", true),
        ("DROP", "-A FORWARD -p tcp -m multiport --dports 80,400:500 -j ACCEPT", false),
        ("DROP", "-A FORWARD -m mark --mark 0x40000/0xff0000 -j ACCEPT", true),
        ("DROP", r#"-A FORWARD -m comment --comment "a \" -j ACCEPT b" -j LOG"#, true),
        ("ACCEPT", "-A FORWARD -j REJECT --reject-with icmp-host-prohibited", true),
        ("ACCEPT", "-A FORWARD -j A\n-A A -j RETURN\n-A A -j DROP", false),
        ("ACCEPT", "-A FORWARD -j A\n-A FORWARD -j DROP", true),
        ("ACCEPT", "-A FORWARD -g A\n-A FORWARD -j DROP", false),
        // A rule that cannot be evaluated never causes a warning.
        ("DROP", "-A FORWARD -m set --match-set allowed src -j ACCEPT", false),
        ("ACCEPT", "-A FORWARD -m set --match-set banned src -j DROP", false),
    ] {
        let blockers = with_iptables(policy, &format!("{replies}\n{rule}")).blockers();
        assert_eq!(!blockers.is_empty(), blocks, "{policy}: {rule}");
    }
    assert_eq!(with_iptables("DROP", "-A FORWARD -i stead-+ -j ACCEPT").blockers().len(), 1);
}

#[test]
fn nft_rules_are_evaluated() {
    let test =
        |left: Value, op: &str, right: Value| json!({"match": {"op": op, "left": left, "right": right}});
    let meta = |key: &str| json!({"meta": {"key": key}});
    let header = |protocol: &str, field: &str| json!({"payload": {"protocol": protocol, "field": field}});
    let accept = json!({"accept": null});
    let replies = json!([{"vmap": {"key": {"ct": {"key": "state"}},
        "data": {"set": [["invalid", {"drop": null}], ["established", accept]]}}}]);
    for (condition, passes) in [
        (test(meta("iifname"), "==", json!("stead-*")), true),
        (test(meta("iifname"), "!=", json!("stead-*")), false),
        (test(meta("iif"), "==", json!("lo")), false),
        (test(meta("oifname"), "==", json!({"set": ["eth0", "eth1"]})), true),
        (test(meta("iifname"), "==", json!("@trusted")), true),
        (test(header("ip", "saddr"), "==", json!({"prefix": {"addr": "100.64.0.0", "len": 10}})), true),
        (test(header("ip", "daddr"), "==", json!({"range": ["10.0.0.1", "10.0.0.9"]})), false),
        (test(header("ip6", "daddr"), "!=", json!("::1")), false),
        (test(header("tcp", "dport"), "==", json!({"set": [80, 443]})), true),
        (test(header("udp", "dport"), "==", json!(443)), false),
        (test(json!({"ct": {"key": "status"}}), "in", json!("dnat")), false),
        (test(json!({"&": [meta("mark"), 255]}), "==", json!(1)), false),
        (json!({"limit": {"rate": 1, "per": "second"}}), true),
    ] {
        let rules = [
            ("forward", replies.clone()),
            ("forward", json!([{"counter": null}, {"jump": {"target": "zones"}}])),
            ("forward", json!([{"reject": null}])),
            ("zones", json!([condition, accept])),
        ];
        assert_eq!(with_nft("filter", "accept", &rules).blockers().is_empty(), passes, "{condition}");
    }
}

#[test]
fn one_open_egress_interface_is_enough() {
    let mut firewall = with_iptables("DROP", "-A FORWARD -o wg0 -j ACCEPT\n-A FORWARD -i wg0 -j ACCEPT");
    assert_eq!(firewall.blockers().len(), 1);
    firewall.egress.push("wg0".into());
    assert_eq!(firewall.blockers(), []);
}

#[test]
fn each_firewall_is_opened_through_its_manager() {
    let mut docker = with_iptables("DROP", ":DOCKER-USER - [0:0]");
    docker.services.docker_is_active = true;
    let ufw = with_iptables("DROP", ":DOCKER-USER - [0:0]\n:ufw-user-forward - [0:0]");
    let all = [docker, ufw, with_nft("firewalld", "drop", &[]), with_nft("own", "drop", &[])];
    insta::assert_snapshot!(all.iter().map(|firewall| text(&firewall.allow())).collect::<String>(), @r#"
    Docker: write /etc/systemd/system/docker.service.d/stead.conf
    Docker: run systemctl daemon-reload
    Docker: run iptables-nft -w -I DOCKER-USER -i stead-+ -m comment --comment stead -j ACCEPT
    Docker: run iptables-nft -w -I DOCKER-USER -o stead-+ -m conntrack --ctstate RELATED,ESTABLISHED -m comment --comment stead -j ACCEPT
    ufw: run ufw route allow in on stead-+ comment stead
    firewalld: write /etc/firewalld/zones/stead.xml
    firewalld: write /etc/firewalld/policies/stead-egress.xml
    firewalld: run firewall-cmd --reload
    nftables: run nft 'insert rule inet own forward iifname "stead-*" accept comment "stead"'
    nftables: run nft 'insert rule inet own forward oifname "stead-*" ct state established,related accept comment "stead"'
    "#);
    assert!(all.iter().all(|firewall| firewall.revoke().is_empty()));
}

#[test]
fn an_open_firewall_is_left_unchanged() {
    assert_eq!(with_iptables("ACCEPT", ":DOCKER-USER - [0:0]\n:ufw-user-forward - [0:0]").allow(), []);
    assert_eq!(with_nft("firewalld", "accept", &[]).allow(), []);
}

#[test]
fn interrupted_change_to_firewalld_is_finished() {
    let mut firewall = with_nft("firewalld", "drop", &[]);
    for change in firewall.allow().remove(0).changes {
        if let Change::Write { path, content } = change {
            firewall.services.files.insert(path.to_str().unwrap().to_owned().leak(), content);
        }
    }
    assert_eq!(text(&firewall.allow()), "firewalld: run firewall-cmd --reload\n");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// The rules that `allow` inserts open any table, whatever follows them.
    #[test]
    fn inserted_rules_open_any_table(
        rules in prop::collection::vec(r#"-A (FORWARD|A) (! )?(-i|-o|-s|--dport|--comment|-m) [a-z0-9+:/,."\\é]{0,6} -j (ACCEPT|DROP|RETURN|B)"#, 0..8)
    ) {
        let rules = format!("-A FORWARD -j A\n{}", rules.join("\n"));
        let mut inserted = String::new();
        for change in with_iptables("DROP", &rules).allow().into_iter().flat_map(|set| set.changes) {
            if let Change::Run { command } = change {
                inserted += &format!("-A {}\n", command[3..].join(" "));
            }
        }
        prop_assert_eq!(with_iptables("DROP", &(inserted + &rules)).blockers(), []);
    }
}
