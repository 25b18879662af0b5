//! Translates kube-proxy's flags into settings of its configuration file.
//!
//! kube-proxy ignores all flags except those for logging when it has a configuration file, and it always has one on a
//! node. The table follows `cmd/kube-proxy/app/options.go`.

use Kind::{Bool, Gates, Integer, List, Number, Text};
use serde_json::{Map, Value, json};

/// The syntax of a flag's value.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Text,
    Bool,
    Integer,
    Number,
    /// Comma-separated strings.
    List,
    /// Comma-separated `Name=true` pairs.
    Gates,
}

/// Each flag, the dotted paths of the settings that it corresponds to, and its syntax.
const FLAGS: &[(&str, &[&str], Kind)] = &[
    ("bind-address", &["bindAddress"], Text),
    ("bind-address-hard-fail", &["bindAddressHardFail"], Bool),
    ("config-sync-period", &["configSyncPeriod"], Text),
    ("conntrack-max-per-core", &["conntrack.maxPerCore"], Integer),
    ("conntrack-min", &["conntrack.min"], Integer),
    ("conntrack-tcp-be-liberal", &["conntrack.tcpBeLiberal"], Bool),
    ("conntrack-tcp-timeout-close-wait", &["conntrack.tcpCloseWaitTimeout"], Text),
    ("conntrack-tcp-timeout-established", &["conntrack.tcpEstablishedTimeout"], Text),
    ("conntrack-udp-timeout", &["conntrack.udpTimeout"], Text),
    ("conntrack-udp-timeout-stream", &["conntrack.udpStreamTimeout"], Text),
    ("detect-local-mode", &["detectLocalMode"], Text),
    ("feature-gates", &["featureGates"], Gates),
    ("healthz-bind-address", &["healthzBindAddress"], Text),
    ("iptables-localhost-nodeports", &["iptables.localhostNodePorts"], Bool),
    ("iptables-masquerade-bit", &["iptables.masqueradeBit"], Integer),
    ("iptables-min-sync-period", &["iptables.minSyncPeriod"], Text),
    ("iptables-sync-period", &["iptables.syncPeriod"], Text),
    ("ipvs-exclude-cidrs", &["ipvs.excludeCIDRs"], List),
    ("ipvs-min-sync-period", &["ipvs.minSyncPeriod"], Text),
    ("ipvs-scheduler", &["ipvs.scheduler"], Text),
    ("ipvs-strict-arp", &["ipvs.strictARP"], Bool),
    ("ipvs-sync-period", &["ipvs.syncPeriod"], Text),
    ("ipvs-tcp-timeout", &["ipvs.tcpTimeout"], Text),
    ("ipvs-tcpfin-timeout", &["ipvs.tcpFinTimeout"], Text),
    ("ipvs-udp-timeout", &["ipvs.udpTimeout"], Text),
    ("kube-api-burst", &["clientConnection.burst"], Integer),
    ("kube-api-content-type", &["clientConnection.contentType"], Text),
    ("kube-api-qps", &["clientConnection.qps"], Number),
    ("masquerade-all", &["iptables.masqueradeAll", "nftables.masqueradeAll"], Bool),
    ("metrics-bind-address", &["metricsBindAddress"], Text),
    ("nodeport-addresses", &["nodePortAddresses"], List),
    ("oom-score-adj", &["oomScoreAdj"], Integer),
    ("pod-bridge-interface", &["detectLocal.bridgeInterface"], Text),
    ("pod-interface-name-prefix", &["detectLocal.interfaceNamePrefix"], Text),
    ("profiling", &["enableProfiling"], Bool),
    ("show-hidden-metrics-for-version", &["showHiddenMetricsForVersion"], Text),
];

/// A flag's value has the wrong syntax.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{value:?} is not {expected}")]
pub struct FlagError {
    value: String,
    expected: &'static str,
}

/// Parses a boolean flag as Go's `strconv.ParseBool` does.
pub fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Parses the value of a `feature-gates` flag.
pub fn parse_gates(value: &str) -> Result<Map<String, Value>, FlagError> {
    let gate = |pair: &str| {
        let (name, enabled) = pair.split_once('=')?;
        Some((name.trim().to_owned(), parse_bool(enabled.trim())?.into()))
    };
    let gates: Option<_> = value.split(',').filter(|pair| !pair.is_empty()).map(gate).collect();
    gates.ok_or_else(|| FlagError { value: value.to_owned(), expected: "a list such as A=true,B=false" })
}

/// Returns the fragments of a `KubeProxyConfiguration` that have the effect of a flag. There are none for a flag that
/// kube-proxy reads itself.
pub fn settings(flag: &str, value: &str) -> Result<Vec<Value>, FlagError> {
    let Some((_, paths, kind)) = FLAGS.iter().find(|(name, ..)| *name == flag) else { return Ok(Vec::new()) };
    let invalid = |expected| FlagError { value: value.to_owned(), expected };
    let parsed: Value = match kind {
        Text => value.into(),
        Bool => parse_bool(value).ok_or_else(|| invalid("true or false"))?.into(),
        Integer => value.parse::<i32>().map_err(|_| invalid("an integer"))?.into(),
        Number => value.parse::<serde_json::Number>().map_err(|_| invalid("a number"))?.into(),
        List => value.split(',').filter(|item| !item.is_empty()).collect(),
        Gates => parse_gates(value)?.into(),
    };
    let nest = |path: &&str| path.rsplit('.').fold(parsed.clone(), |inner, key| json!({ key: inner }));
    Ok(paths.iter().map(nest).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_become_typed_settings() {
        for (flag, value, expected) in [
            ("v", "4", json!([])),
            ("kube-api-qps", "7.5", json!([{ "clientConnection": { "qps": 7.5 } }])),
            ("nodeport-addresses", "primary", json!([{ "nodePortAddresses": ["primary"] }])),
            ("feature-gates", "A=true, B=0", json!([{ "featureGates": { "A": true, "B": false } }])),
            (
                "masquerade-all",
                "true",
                json!([{ "iptables": { "masqueradeAll": true } }, { "nftables": { "masqueradeAll": true } }]),
            ),
        ] {
            assert_eq!(Value::from(settings(flag, value).unwrap()), expected);
        }
        assert_eq!(settings("conntrack-min", "many").unwrap_err().to_string(), "\"many\" is not an integer");
    }
}
