//! Generates /etc/hosts and /etc/resolv.conf.

use std::{collections::BTreeMap, fs, io, net::IpAddr, path::Path};
use stead_core::text::is_host_name;
use stead_spec::node::NetworkSpec;

/// Maximum number of nameservers that the C library uses (MAXNS in resolv.h).
const MAX_NAMESERVERS: usize = 3;

/// The first lines of every /etc/hosts.
pub(crate) const LOOPBACK: &str = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n\
    ff02::1 ip6-allnodes\nff02::2 ip6-allrouters\n";

/// Generates /etc/resolv.conf, omitting invalid search domains.
pub fn resolv_conf(nameservers: &[IpAddr], search: &[String]) -> String {
    let mut text = String::new();
    for server in nameservers.iter().take(MAX_NAMESERVERS) {
        text.push_str(&format!("nameserver {server}\n"));
    }
    let search: Vec<&str> = search.iter().map(String::as_str).filter(|name| is_host_name(name)).collect();
    if !search.is_empty() {
        text.push_str(&format!("search {}\n", search.join(" ")));
    }
    text
}

/// Generates /etc/hosts with loopback, the node itself and the spec's hosts, omitting invalid names.
pub fn hosts(hostname: &str, domain: &str, spec: &NetworkSpec) -> String {
    let mut text = String::from(LOOPBACK);
    let own: Vec<IpAddr> =
        spec.interfaces.iter().flat_map(|i| i.addresses.iter().map(|a| a.addr())).collect();
    let mut names: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
    // As on Debian, a node without a static address resolves its own name to 127.0.1.1.
    names.insert(hostname, if own.is_empty() { vec![IpAddr::from([127, 0, 1, 1])] } else { own });
    for (name, addresses) in spec.hosts.iter() {
        names.entry(name).or_insert_with(|| addresses.clone());
    }
    for (name, addresses) in names.into_iter().filter(|(name, _)| is_host_name(name)) {
        for address in addresses {
            if name.contains('.') {
                text.push_str(&format!("{address} {name}\n"));
            } else {
                let searched = spec.search.first().filter(|search| **search == format!("{domain}.internal"));
                let alias = searched.map(|search| format!(" {name}.{search}")).unwrap_or_default();
                text.push_str(&format!("{address} {name}.{domain} {name}{alias}\n"));
            }
        }
    }
    text
}

/// Replaces a file in /etc atomically. A symlink, such as systemd-resolved's, is replaced rather than followed.
pub fn write(path: &Path, text: &str) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let temporary = path.with_extension("stead-new");
    fs::write(&temporary, text)?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_add_lines_or_fields() {
        let spec =
            serde_json::from_str(r#"{"hosts":{"a\n10.0.0.9 b":["10.0.0.2"],"c d":["10.0.0.3"]}}"#).unwrap();
        assert_eq!(hosts("n\n10.0.0.9 e", "demo", &spec), LOOPBACK);
        assert_eq!(resolv_conf(&[], &["a\nnameserver 10.0.0.9".into(), "demo".into()]), "search demo\n");
    }

    #[test]
    fn generates_hosts_and_resolv_conf() {
        let spec: NetworkSpec = serde_json::from_str(
            r#"{"interfaces":[{"name":"br0","addresses":["10.0.0.1/24","fd00::1/64"]}],"hosts":{"node2":["10.0.0.2"],"x.y":["10.0.0.9"]}}"#,
        )
        .unwrap();
        let text = hosts("node1", "demo", &spec);
        insta::assert_snapshot!(text.lines().skip(4).collect::<Vec<_>>().join("\n"), @r"
        10.0.0.1 node1.demo node1
        fd00::1 node1.demo node1
        10.0.0.2 node2.demo node2
        10.0.0.9 x.y
        ");
        let searching = NetworkSpec { search: vec!["demo.internal".into()], ..spec };
        assert!(
            hosts("node1", "demo", &searching).contains("10.0.0.1 node1.demo node1 node1.demo.internal\n")
        );
        assert_eq!(
            resolv_conf(&["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()], &["demo".into()]),
            "nameserver 10.0.0.1\nnameserver fd00::1\nsearch demo\n"
        );
    }
}
