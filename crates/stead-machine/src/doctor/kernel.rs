//! Selects the kernel features that a task needs, and reports the results of their [trials](crate::host::trials).

use super::{Check, Facts, Needs, Verdict, check};
use crate::host::{HostFacts, trials::Feature};
use stead_network::trials::Feature as Network;

/// A line of `stead doctor` that rests on a trial.
struct Row {
    name: &'static str,
    feature: Feature,
    /// What a successful trial has shown.
    evidence: &'static str,
    /// The consequence of a failure.
    impact: &'static str,
    /// The kernel options that provide the feature, without `CONFIG_`.
    options: &'static str,
    /// The verdict for a failure, if the task needs the feature.
    severity: Verdict,
    is_needed: fn(&Needs) -> bool,
}

const NO_ROOT_FILESYSTEM: &str = "namespace machines cannot mount their root filesystem";

const ROWS: [Row; 8] = [
    Row {
        name: "namespaces",
        feature: Feature::Namespaces,
        evidence: "cgroup, ipc, mnt, net, pid and uts namespaces were created",
        impact: "namespace machines cannot start",
        options: "NAMESPACES and its sub-options",
        severity: Verdict::Fail,
        is_needed: Needs::shares_kernel,
    },
    Row {
        name: "squashfs",
        feature: Feature::Squashfs,
        evidence: "a test image was mounted",
        impact: NO_ROOT_FILESYSTEM,
        options: "SQUASHFS and SQUASHFS_ZSTD",
        severity: Verdict::Fail,
        is_needed: Needs::shares_kernel,
    },
    Row {
        name: "overlay",
        feature: Feature::Overlay,
        evidence: "a test overlay was mounted",
        impact: NO_ROOT_FILESYSTEM,
        options: "OVERLAY_FS",
        severity: Verdict::Fail,
        is_needed: Needs::shares_kernel,
    },
    Row {
        name: "ext4",
        feature: Feature::Ext4,
        evidence: "its driver was loaded",
        impact: "data disks of namespace machines cannot be mounted",
        options: "EXT4_FS",
        severity: Verdict::Warn,
        is_needed: Needs::shares_kernel,
    },
    Row {
        name: "btrfs",
        feature: Feature::Btrfs,
        evidence: "its driver was loaded",
        impact: "engines in namespace machines cannot create a btrfs pool on their storage disk",
        options: "BTRFS_FS",
        severity: Verdict::Warn,
        is_needed: |_| false,
    },
    Row {
        name: "bridges",
        feature: Feature::Network(Network::Links),
        evidence: "a bridge and a veth pair were created",
        impact: "clusters have no network",
        options: "BRIDGE and VETH",
        severity: Verdict::Fail,
        is_needed: |needs| needs.network,
    },
    Row {
        name: "nat",
        feature: Feature::Network(Network::Nat),
        evidence: "the kernel accepted test rules",
        impact: "clusters have no internet access or host routes",
        options: "NF_TABLES_INET, NFT_CT, NFT_NAT and NFT_MASQ",
        severity: Verdict::Fail,
        is_needed: |needs| needs.nat || needs.host_routes,
    },
    Row {
        name: "partitions",
        feature: Feature::Network(Network::BridgeFilter),
        evidence: "the kernel accepted test rules",
        impact: "partitions, and faults of one port or peer, do not work",
        options: "NF_TABLES_BRIDGE, or NF_TABLES_NETDEV and NETFILTER_EGRESS",
        severity: Verdict::Warn,
        is_needed: |needs| needs.network,
    },
];

impl Row {
    /// A missing `nft` has its own check.
    fn applies(&self, host: &HostFacts, needs: &Needs) -> bool {
        let runs_nft = matches!(self.feature, Feature::Network(Network::Nat | Network::BridgeFilter));
        (needs.everything || (self.is_needed)(needs)) && (!runs_nft || host.has("nft"))
    }

    fn check(&self, facts: &Facts, needs: &Needs) -> Check {
        let trials = &facts.trials;
        let works = |feature| trials.0.get(&feature) == Some(&Ok(()));
        let detail = match trials.0.get(&self.feature) {
            None => {
                let detail = "not tried, because that needs root";
                return check(self.name, Verdict::Warn, detail, Some("run `sudo stead doctor all`"));
            }
            Some(Ok(()))
                if self.feature == Feature::Squashfs && trials.problem(Feature::SquashfsZstd).is_some() =>
            {
                "a test image was mounted; the kernel lacks zstd, so Stead keeps an uncompressed copy of each layer"
            }
            Some(Ok(())) => self.evidence,
            Some(Err(_))
                if self.feature == Feature::Network(Network::BridgeFilter)
                    && works(Feature::Network(Network::DeviceFilter)) =>
            {
                "the kernel accepted test rules of the netdev family, which replace those of the bridge family"
            }
            Some(Err(reason)) => {
                let verdict = if (self.is_needed)(needs) { self.severity } else { Verdict::Warn };
                if reason.starts_with(stead_network::trials::BROKEN_NFT) {
                    let detail = format!("{reason}: {}", self.impact);
                    return check(self.name, verdict, detail, Some("reinstall the package nftables"));
                }
                let detail =
                    format!("the trial failed on kernel {} ({reason}): {}", facts.host.kernel, self.impact);
                let fix = format!(
                    "install this kernel's modules, or boot a kernel with {}; in a container, pass `--privileged`",
                    self.options
                );
                return check(self.name, verdict, detail, Some(&fix));
            }
        };
        check(self.name, Verdict::Ok, detail, None)
    }
}

/// Returns the features whose failure stops the task.
pub(super) fn required_features(host: &HostFacts, needs: &Needs) -> Vec<Feature> {
    let rows =
        ROWS.iter().filter(|row| host.root && row.severity == Verdict::Fail && row.applies(host, needs));
    rows.map(|row| row.feature).collect()
}

/// Returns all features on which the checks of a task report.
pub(super) fn reported_features(host: &HostFacts, needs: &Needs) -> Vec<Feature> {
    let mut features = Vec::from_iter(host.kvm_works().then_some(Feature::Kvm));
    if host.root {
        features.extend(ROWS.iter().filter(|row| row.applies(host, needs)).map(|row| row.feature));
        features.extend([Feature::Cgroups, Feature::LoopDevices, Feature::SquashfsZstd]);
        features.extend([Network::Taps, Network::DeviceFilter, Network::Fib].map(Feature::Network));
    }
    features
}

pub(super) fn checks(facts: &Facts, needs: &Needs) -> Vec<Check> {
    let host = &facts.host;
    // A rootless cluster creates its network in a user namespace, which has its own check.
    let is_shown =
        |row: &&Row| row.applies(host, needs) && (host.root || !matches!(row.feature, Feature::Network(_)));
    let mut all: Vec<Check> = ROWS.iter().filter(is_shown).map(|row| row.check(facts, needs)).collect();
    let runs_pods = needs.everything || (needs.pods && needs.shares_kernel());
    if runs_pods && host.has("nft") && facts.trials.problem(Feature::Network(Network::Fib)).is_some() {
        let detail = "nftables lacks `fib`, so kube-proxy and host ports use iptables on namespace nodes";
        all.push(check(
            "nftables fib",
            Verdict::Warn,
            detail,
            Some("to use nftables, boot a kernel with NFT_FIB_IPV4 and NFT_FIB_IPV6"),
        ));
    }
    all
}

/// Turns a passed check into a warning if the trial of its feature has failed.
pub(super) fn confirm(passed: Check, facts: &Facts, feature: Feature) -> Check {
    let Some(reason) = facts.trials.problem(feature).filter(|_| passed.ok == Verdict::Ok) else {
        return passed;
    };
    let fix = match feature {
        Feature::Kvm => "stop other hypervisors, such as VirtualBox".to_owned(),
        _ => format!("look for the cause in `{}dmesg`; in a container, pass `--privileged`", facts.sudo()),
    };
    check(
        &passed.name,
        Verdict::Warn,
        format!("{}, but the trial failed ({reason})", passed.detail),
        Some(&fix),
    )
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{backend::tests::healthy_host, host::trials::Trials};
    use stead_spec::Backend;

    /// Returns the trials of a host on which only these features fail.
    pub fn trials(host: &HostFacts, broken: &[Feature]) -> Trials {
        let all = reported_features(host, &Needs { everything: true, ..Needs::default() });
        let result = |feature| if broken.contains(&feature) { Err("no".to_owned()) } else { Ok(()) };
        Trials(all.into_iter().map(|feature| (feature, result(feature))).collect())
    }

    fn problems(broken: &[Feature]) -> Vec<(String, Verdict)> {
        let mut host = healthy_host();
        host.tools.insert("nft".to_owned(), Some("/bin/nft".into()));
        let facts = Facts { trials: trials(&host, broken), host, ..Facts::default() };
        let needs =
            Needs { backends: vec![Backend::Namespace], network: true, nat: true, ..Needs::default() };
        let failed = checks(&facts, &needs).into_iter().filter(|check| check.ok != Verdict::Ok);
        failed.map(|check| (check.name, check.ok)).collect()
    }

    #[test]
    fn only_features_without_a_replacement_are_problems() {
        let [bridge, device, links] =
            [Network::BridgeFilter, Network::DeviceFilter, Network::Links].map(Feature::Network);
        assert_eq!(problems(&[Feature::SquashfsZstd, bridge, Feature::Btrfs]), []);
        assert_eq!(problems(&[bridge, device]), [("partitions".to_owned(), Verdict::Warn)]);
        assert_eq!(problems(&[links]), [("bridges".to_owned(), Verdict::Fail)]);
    }
}
