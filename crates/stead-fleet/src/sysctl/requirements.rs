//! Parses the kernel requirements of instances and profiles, and merges them for a whole cluster. This module does no
//! I/O.

use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};
use stead_core::{
    instance::{MODULE, SYSCTL},
    sysctl::is_sysctl,
};
use stead_incus::types::Config;

/// Maximum count of numbers in one sysctl value. Real sysctls have at most four.
const MAX_NUMBERS: usize = 16;
/// The kernel's limit on module names: 64 bytes minus the size of a pointer.
const MAX_MODULE_NAME_BYTES: usize = 55;

/// A sysctl name, stored as its path below /proc/sys. It is displayed with dots, as in sysctl(8), unless a path
/// component contains a dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Key(String);

impl Key {
    /// Parses a name written with dots or slashes. Returns `None` for an invalid name such as `vm/../x`.
    pub fn new(name: &str) -> Option<Self> {
        let path = || if name.contains('/') { name.to_owned() } else { name.replace('.', "/") };
        is_sysctl(name).then(|| Self(path()))
    }
    /// Returns the path below /proc/sys.
    pub fn path(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.contains('.') { f.pad(&self.0) } else { f.pad(&self.0.replace('/', ".")) }
    }
}
impl From<Key> for String {
    fn from(key: Key) -> Self {
        key.to_string()
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a valid kernel parameter name")]
pub struct InvalidKey(String);

impl TryFrom<String> for Key {
    type Error = InvalidKey;
    fn try_from(name: String) -> Result<Self, InvalidKey> {
        Self::new(&name).ok_or(InvalidKey(name))
    }
}

/// Parses a sysctl value as a list of integers.
pub fn numbers(text: &str) -> Option<Vec<i128>> {
    let all: Result<Vec<i128>, _> = text.split_whitespace().map(str::parse).collect();
    all.ok().filter(|all| (1..=MAX_NUMBERS).contains(&all.len()))
}

/// Formats integers as a sysctl value.
pub fn text(numbers: &[i128]) -> String {
    numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

/// The required value of a sysctl. A value with several numbers, such as `net.ipv4.tcp_rmem`, is compared element by
/// element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bound {
    AtLeast(Vec<i128>),
    Exactly(Vec<i128>),
}

impl Bound {
    /// Returns a bound that satisfies both `self` and `other`, or `None` if they conflict.
    pub fn and(&self, other: &Self) -> Option<Self> {
        let (Self::AtLeast(a) | Self::Exactly(a), Self::AtLeast(b) | Self::Exactly(b)) = (self, other);
        if a.len() != b.len() {
            return None;
        }
        match (self, other) {
            (Self::AtLeast(a), Self::AtLeast(b)) => {
                Some(Self::AtLeast(a.iter().zip(b).map(|(a, b)| *a.max(b)).collect()))
            }
            (Self::Exactly(value), _) => other.is_met_by(value).then(|| self.clone()),
            (_, Self::Exactly(value)) => self.is_met_by(value).then(|| other.clone()),
        }
    }

    pub fn is_met_by(&self, value: &[i128]) -> bool {
        match self {
            Self::AtLeast(least) => {
                least.len() == value.len() && least.iter().zip(value).all(|(least, current)| current >= least)
            }
            Self::Exactly(exact) => exact == value,
        }
    }

    /// Returns the value to set, given the `current` value. If the bound is a minimum, numbers that are already higher
    /// are kept. Returns `None` if the bound and `current` have different lengths.
    pub fn new_value(&self, current: &[i128]) -> Option<Vec<i128>> {
        match self {
            Self::AtLeast(v) | Self::Exactly(v) if v.len() != current.len() => None,
            Self::AtLeast(least) => {
                Some(least.iter().zip(current).map(|(least, current)| *least.max(current)).collect())
            }
            Self::Exactly(exact) => Some(exact.clone()),
        }
    }
}

impl FromStr for Bound {
    type Err = ();
    fn from_str(value: &str) -> Result<Self, ()> {
        match value.trim().strip_prefix('=') {
            Some(exact) => numbers(exact).map(Self::Exactly),
            None => numbers(value).map(Self::AtLeast),
        }
        .ok_or(())
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(least) => f.pad(&format!("{} or more", text(least))),
            Self::Exactly(exact) => f.pad(&format!("exactly {}", text(exact))),
        }
    }
}

/// The kernel requirements of one instance or profile.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requirements {
    pub parameters: BTreeMap<Key, Bound>,
    /// Module names as `modprobe` normalizes them, with `_` in place of `-`.
    pub modules: BTreeSet<String>,
    /// Invalid settings, each with the reason.
    pub invalid: Vec<Refusal>,
}

impl Requirements {
    /// Parses an instance's or profile's configuration. The engines accept any `user.*` value, so this is the only
    /// validation.
    pub fn parse(config: &Config) -> Self {
        let mut needs = Self::default();
        let mut bad = |key: &str, value: &str, reason: &str| {
            let setting = format!("{key}={}", value.chars().take(80).collect::<String>());
            needs.invalid.push(Refusal { what: setting, reason: reason.to_owned() });
        };
        for (setting, value) in config.iter().filter(|(_, value)| !value.trim().is_empty()) {
            if let Some(name) = setting.strip_prefix(SYSCTL) {
                let Some(key) = Key::new(name) else {
                    bad(
                        setting,
                        value,
                        "invalid kernel parameter name; expected a name such as vm.max_map_count",
                    );
                    continue;
                };
                let Ok(want) = value.parse::<Bound>() else {
                    bad(setting, value, "invalid value; use 262144 for a minimum or =10 for an exact value");
                    continue;
                };
                // The same parameter may be written with dots and with slashes.
                let both = needs.parameters.get(&key).map_or(Some(want.clone()), |other| other.and(&want));
                match both {
                    Some(both) => drop(needs.parameters.insert(key, both)),
                    None => bad(setting, value, "conflicts with another setting for the same parameter"),
                }
            } else if let Some(name) = setting.strip_prefix(MODULE) {
                match value.trim() {
                    _ if !is_module(name) => bad(setting, value, "invalid kernel module name"),
                    "true" | "1" | "yes" | "on" => drop(needs.modules.insert(name.replace('-', "_"))),
                    "false" | "0" | "no" | "off" => {}
                    _ => bad(setting, value, "expected true or false"),
                }
            }
        }
        needs
    }

    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty() && self.modules.is_empty()
    }
}

fn is_module(name: &str) -> bool {
    (1..=MAX_MODULE_NAME_BYTES).contains(&name.len())
        && !name.starts_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

/// A requirement that will not be applied.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Refusal {
    /// The setting or parameter.
    pub what: String,
    /// The reason, including the instances and profiles involved.
    #[serde(rename = "why")]
    pub reason: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.reason)
    }
}

/// A merged requirement and its sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merged<T> {
    pub want: T,
    /// The instances and profiles that have this requirement.
    pub by: Vec<String>,
}

/// The requirements that every member must meet so that any instance can run on any member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterRequirements {
    /// Sysctls without conflicts.
    pub parameters: BTreeMap<Key, Merged<Bound>>,
    /// Module names, each with the instances and profiles that require it.
    pub modules: BTreeMap<String, Vec<String>>,
    /// Sysctls with conflicting requirements. These are left unchanged.
    pub conflicting: BTreeSet<Key>,
    pub refused: Vec<Refusal>,
}

impl ClusterRequirements {
    /// Merges (owner, requirements) pairs. Their order affects only which names appear in refusals.
    pub fn merge(all: impl IntoIterator<Item = (String, Requirements)>) -> Self {
        let mut contract = Self::default();
        let mut wants: BTreeMap<Key, Vec<(String, Bound)>> = BTreeMap::new();
        for (owner, needs) in all {
            let bad =
                needs.invalid.into_iter().map(|r| Refusal { what: format!("{owner}: {}", r.what), ..r });
            contract.refused.extend(bad);
            for (key, want) in needs.parameters {
                wants.entry(key).or_default().push((owner.clone(), want));
            }
            for name in needs.modules {
                contract.modules.entry(name).or_default().push(owner.clone());
            }
        }
        for (key, wants) in wants {
            match intersect(&wants) {
                Ok(want) => {
                    let by = wants.into_iter().map(|(owner, _)| owner).collect();
                    contract.parameters.insert(key, Merged { want, by });
                }
                Err(conflict) => {
                    contract.refused.push(Refusal { what: key.to_string(), reason: conflict.to_string() });
                    contract.conflicting.insert(key);
                }
            }
        }
        contract
    }
}

/// Two (owner, bound) pairs whose bounds cannot both be satisfied.
#[derive(Debug, thiserror::Error)]
#[error("{} needs {}, but {} needs {}; change one of them", first.0, first.1, second.0, second.1)]
struct Conflict {
    first: (String, Bound),
    second: (String, Bound),
}

/// Returns the bound that satisfies all of `wants`.
fn intersect(wants: &[(String, Bound)]) -> Result<Bound, Conflict> {
    // If there is an exact bound, every conflict involves it, so report conflicts against the exact bound.
    let strictest = wants.iter().find(|(_, want)| matches!(want, Bound::Exactly(_))).unwrap_or(&wants[0]);
    let mut both = strictest.1.clone();
    for want in wants {
        both =
            both.and(&want.1).ok_or_else(|| Conflict { first: strictest.clone(), second: want.clone() })?;
    }
    Ok(both)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn config(pairs: &[(&str, &str)]) -> Config {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn parses_settings() {
        let needs = Requirements::parse(&config(&[
            ("limits.memory", "1GiB"),
            ("user.stead.sysctl.vm.max_map_count", "262144"),
            ("user.stead.sysctl.vm/max_map_count", "524288"),
            ("user.stead.sysctl.net.ipv4.tcp_rmem", "4096 131072  8388608"),
            ("user.stead.sysctl.net/ipv4/conf/eth0.5/forwarding", "=1"),
            ("user.stead.sysctl.vm.swappiness", ""),
            ("user.stead.module.br-netfilter", "true"),
            ("user.stead.module.zfs", "false"),
        ]));
        let shown: Vec<String> = needs.parameters.iter().map(|(k, w)| format!("{k}: {w}")).collect();
        assert_eq!(
            shown,
            [
                "net/ipv4/conf/eth0.5/forwarding: exactly 1",
                "net.ipv4.tcp_rmem: 4096 131072 8388608 or more",
                "vm.max_map_count: 524288 or more",
            ]
        );
        assert_eq!((needs.modules, needs.invalid), (BTreeSet::from(["br_netfilter".to_owned()]), Vec::new()));
    }

    /// The engines accept these settings, but they must never reach a kernel.
    #[test]
    fn invalid_names_and_values_are_refused() {
        for (setting, value) in [
            ("user.stead.sysctl.vm/../kernel/core_pattern", "1"),
            ("user.stead.sysctl.vm/./x", "1"),
            ("user.stead.sysctl./etc/passwd", "1"),
            ("user.stead.sysctl.vm", "1"),
            ("user.stead.sysctl.vm.x y", "1"),
            ("user.stead.sysctl.kernel.core_pattern", "|/bin/sh"),
            ("user.stead.sysctl.vm.swappiness", "10; reboot"),
            ("user.stead.sysctl.vm.swappiness", "="),
            ("user.stead.module.../../x", "true"),
            ("user.stead.module.-r", "true"),
            ("user.stead.module.zfs", "perhaps"),
        ] {
            let needs = Requirements::parse(&config(&[(setting, value)]));
            assert!(needs.is_empty() && needs.invalid.len() == 1, "{setting}={value}: {needs:?}");
        }
    }

    #[test]
    fn a_conflict_names_both_sides() {
        let of = |owner: &str, value: &str| {
            (owner.to_owned(), Requirements::parse(&config(&[("user.stead.sysctl.vm.max_map_count", value)])))
        };
        let contract = ClusterRequirements::merge([of("a", "100"), of("b", "300"), of("c", "=300")]);
        assert_eq!(contract.parameters.values().next().unwrap().want, Bound::Exactly(vec![300]));
        let contract = ClusterRequirements::merge([of("a", "100"), of("b", "=200"), of("c", "300")]);
        assert_eq!(
            contract.refused[0].to_string(),
            "vm.max_map_count: b needs exactly 200, but c needs 300 or more; change one of them"
        );
        assert!(contract.parameters.is_empty() && contract.conflicting.len() == 1);
        let contract = ClusterRequirements::merge([of("a", "100"), of("b", "1 2 3")]);
        assert!(contract.refused[0].reason.starts_with("a needs 100 or more, but b needs 1 2 3 or more"));
    }

    fn value() -> impl Strategy<Value = Vec<i128>> {
        prop::collection::vec(-2i128..4, 1..3)
    }
    fn want() -> impl Strategy<Value = Bound> {
        (value(), any::<bool>())
            .prop_map(|(v, exact)| if exact { Bound::Exactly(v) } else { Bound::AtLeast(v) })
    }

    proptest! {
        /// Regardless of the merge order, the merged bound accepts exactly the values that every individual bound
        /// accepts.
        #[test]
        fn merging_intersects_bounds(all in prop::collection::vec(want(), 1..5), current in value(), turn in 0usize..5) {
            let mut named: Vec<(String, Bound)> =
                all.iter().enumerate().map(|(n, want)| (format!("i{n}"), want.clone())).collect();
            let merged = intersect(&named).ok();
            named.rotate_left(turn % all.len());
            prop_assert_eq!(&intersect(&named).ok(), &merged);
            let meets_all = |value: &[i128]| all.iter().all(|want| want.is_met_by(value));
            prop_assert_eq!(merged.as_ref().is_some_and(|want| want.is_met_by(&current)), meets_all(&current));
            if let Some(new) = merged.as_ref().and_then(|want| want.new_value(&current)) {
                prop_assert!(meets_all(&new), "{:?} -> {:?}", current, new);
                // Only an exact bound lowers a value, and a sufficient value is never changed.
                let exact = matches!(merged, Some(Bound::Exactly(_)));
                prop_assert!(exact || new.iter().zip(&current).all(|(new, current)| new >= current));
                prop_assert!(!meets_all(&current) || new == current);
            }
        }

        #[test]
        fn accepted_names_stay_below_proc_sys(name in "(vm|net|kernel|fs|[a-z./]{0,3})([./]{1,2}[a-z0-9_.-]{0,4}){0,4}") {
            if let Some(key) = Key::new(&name) {
                let leads_away = |part: &str| ["", ".", ".."].contains(&part);
                prop_assert!(!key.path().split('/').any(leads_away), "{}", key.path());
                prop_assert_eq!(Key::new(&key.to_string()), Some(key));
            }
        }
    }
}
