//! Warns about certificates long before they expire, and says what renews each one.

use stead_core::ClusterName;
use stead_spec::agent::CertificateStatus;

const DAY_S: u64 = 86_400;
/// `up` renews a certificate during its whole last year, so a cluster that is in use never gets a warning.
const WARNING_S: u64 = 180 * DAY_S;

/// Returns `None` if there is still time. Times are in Unix seconds.
fn describe(expires_s: u64, now_s: u64) -> Option<String> {
    match expires_s.checked_sub(now_s) {
        None => Some("has expired".to_owned()),
        Some(left) => (left < WARNING_S).then(|| format!("expires in {} days", left / DAY_S)),
    }
}

/// Returns the warning about a node's certificate. `reported` is `None` if the node's image is too old to renew it, and
/// `presented_s` is the expiry of the certificate in the TLS handshake.
pub(super) fn of_node(
    cluster: &ClusterName,
    reported: Option<CertificateStatus>,
    presented_s: Option<u64>,
    now_s: u64,
) -> Option<String> {
    let Some(CertificateStatus { expires_s, expires_after_boot_s }) = reported else {
        return Some(format!(
            "the agent's certificate {}, and the image is too old to renew it while it runs; rebuild or pull the \
             image, and run `stead up {cluster}`",
            describe(presented_s?, now_s)?
        ));
    };
    if let Some(expiry) = describe(expires_s, now_s) {
        return Some(format!("the agent's certificate {expiry}; renew it with `stead up {cluster}`"));
    }
    Some(format!(
        "a reboot returns to a certificate that {}, because no data disk stores the renewed one; write the boot \
         medium again with the current node spec",
        describe(expires_after_boot_s?, now_s)?
    ))
}

pub(super) fn of_operator(cluster: &ClusterName, expires_s: u64, now_s: u64) -> Option<String> {
    Some(format!(
        "this host's certificate {}; renew it with `stead up {cluster}`",
        describe(expires_s, now_s)?
    ))
}

pub(super) fn of_ca(expires_s: u64, now_s: u64) -> Option<String> {
    Some(format!(
        "the cluster's CA {}, and cannot be renewed; replace it as the security model describes",
        describe(expires_s, now_s)?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_warning_names_what_renews_the_certificate() {
        const NOW: u64 = 1000 * DAY_S;
        let in_days = |days: u64| NOW + days * DAY_S;
        let warning = |reported: Option<(u64, Option<u64>)>, presented| {
            let reported = reported.map(|(expires_s, expires_after_boot_s)| CertificateStatus {
                expires_s,
                expires_after_boot_s,
            });
            of_node(&"c".parse().unwrap(), reported, Some(presented), NOW).unwrap_or_default()
        };
        assert_eq!(warning(Some((in_days(181), None)), in_days(1)), "");
        assert_eq!(warning(None, in_days(181)), "");
        assert!(warning(Some((in_days(179), None)), 0).contains("in 179 days; renew it with `stead up c`"));
        assert!(warning(None, in_days(30)).contains("in 30 days, and the image is too old"));
        assert!(warning(Some((in_days(700), Some(NOW - 1))), 0).contains("a certificate that has expired"));
    }
}
