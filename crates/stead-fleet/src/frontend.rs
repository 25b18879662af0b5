//! Generates keepalived and HAProxy configurations that put one virtual IP address in front of all members of a
//! cluster.
//!
//! keepalived assigns the address to one of the hosts that run both services. HAProxy forwards each TCP connection to a
//! healthy member without terminating TLS, so clients still verify the cluster's certificate and authenticate with
//! their own. This module installs nothing on the hosts.

pub use ipnet::IpNet;

use serde::Serialize;
use std::fmt::Write;

/// A virtual IP address and the members behind it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Frontend {
    /// The virtual IP address with its prefix length.
    pub address: IpNet,
    pub port: u16,
    /// The host interface that receives the address.
    pub interface: String,
    /// The VRRP virtual router ID. It starts at 1 and must be unique on the network.
    pub router_id: u8,
    /// The name and `address:port` of each member.
    pub members: Vec<(String, String)>,
}

impl Frontend {
    /// Returns the default router ID for an address, which by convention is its last byte.
    pub fn router_id(address: &IpNet) -> u8 {
        let last = match address.addr() {
            std::net::IpAddr::V4(ip) => ip.octets()[3],
            std::net::IpAddr::V6(ip) => ip.octets()[15],
        };
        last.max(1)
    }

    /// Renders `keepalived.conf`, which is identical on all hosts.
    pub fn keepalived(&self) -> String {
        let Self { address, interface, router_id, .. } = self;
        format!(
            "\
# Virtual IP address {ip} for the cluster. Use the same file on every host.
global_defs {{
    enable_script_security
    script_user root
}}

# Release the address if HAProxy is not running.
vrrp_script haproxy {{
    script \"/usr/bin/systemctl is-active --quiet haproxy\"
    interval 1
    # A long timeout lets a busy host keep the address.
    timeout 30
    fall 2
    rise 1
}}

vrrp_instance stead_{router_id} {{
    # All hosts are equal. The address does not move back when a host returns.
    state BACKUP
    nopreempt
    # A high priority shortens the failover when this host is stopped.
    priority 250
    advert_int 1
    interface {interface}
    virtual_router_id {router_id}
    virtual_ipaddress {{
        {address}
    }}
    track_script {{
        haproxy
    }}
}}
",
            ip = address.addr(),
        )
    }

    /// Renders `haproxy.cfg`, which is identical on all hosts.
    pub fn haproxy(&self) -> String {
        let ip = match self.address.addr() {
            std::net::IpAddr::V4(ip) => ip.to_string(),
            std::net::IpAddr::V6(ip) => format!("[{ip}]"),
        };
        let mut text = format!(
            "\
# Virtual IP address {ip} for the cluster. Use the same file on every host.
global
    log /dev/log local0
    user haproxy
    group haproxy

defaults
    mode tcp
    log global
    timeout connect 2s
    # Consoles and operations can be idle for a long time.
    timeout client 1h
    timeout server 1h

frontend cluster
    # `transparent` also binds on hosts that do not currently have the address.
    bind {ip}:{port} transparent
    default_backend members

backend members
    # A client stays with the same member while that member is healthy.
    balance source
    option redispatch
    # A member whose engine is still starting does not return 200.
    option httpchk GET /1.0
    http-check expect status 200
    # A busy member has five seconds to respond before its connections are closed.
    default-server check check-ssl verify none inter 5s fastinter 1s downinter 1s fall 2 rise 1 on-marked-down shutdown-sessions
",
            port = self.port,
        );
        for (name, address) in &self.members {
            let _ = writeln!(text, "    server {} {}", escape(name, "._-"), escape(address, "._-:[]"));
        }
        text
    }
}

/// Escapes `text` as a single configuration token. Bytes other than letters, digits and `allowed` become `_` and two
/// hex digits.
fn escape(text: &str, allowed: &str) -> String {
    let byte = |byte: u8| match byte.is_ascii_alphanumeric() || allowed.as_bytes().contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("_{byte:02x}"),
    };
    text.bytes().map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        assert_eq!(escape("a b\n#", "._-"), "a_20b_0a_23");
        assert_eq!(escape("[fd00::1]:8443", "._-:[]"), "[fd00::1]:8443");
    }

    #[test]
    fn renders_both_configurations() {
        let address: IpNet = "10.0.0.100/24".parse().unwrap();
        let frontend = Frontend {
            address,
            port: 8443,
            interface: "eth0".into(),
            router_id: Frontend::router_id(&address),
            members: vec![
                ("node1".into(), "10.0.0.1:8443".into()),
                ("node2".into(), "[fd00::2]:8443".into()),
            ],
        };
        insta::assert_snapshot!("frontend", format!("{}\n{}", frontend.keepalived(), frontend.haproxy()));
        let six = Frontend { address: "fd00::100/64".parse().unwrap(), ..frontend };
        assert!(six.haproxy().contains("bind [fd00::100]:8443 transparent"));
        assert_eq!(Frontend::router_id(&six.address), 1);
    }
}
