//! Reads the sysctls and modules of a member's kernel, and whether the member is allowed to change them.
//!
//! A shell script collects the data on the member; this module parses its output.

use super::requirements::{Bound, ClusterRequirements, Key, Requirements, numbers};
use crate::shell::{Shell, ShellError};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};
use stead_core::{
    format::{self, Format, FormatError, Stored},
    sysctl::{AppliedSysctl, MODULES_FILE, SYSCTL_FILE, is_managed, parse_modules, parse_parameters},
};
use stead_incus::types::Member;
use stead_placement::snapshot::Constraint;

/// The member configuration key that caches [`Kernel::fixed_limits`] for clients without shell access to the member.
pub const RECORD_KEY: &str = "user.stead.kernel";

const QUERY_SCRIPT: &str = include_str!("look.sh");
/// The file that persists sysctls on hosts that are not Stead nodes. The prefix 60 sorts after the defaults of
/// distributions and before 99, which most administrators use.
const HOST_PARAMETERS: &str = "/etc/sysctl.d/60-stead.conf";
const HOST_MODULES: &str = "/etc/modules-load.d/stead.conf";
/// sysctl(8) reads this file after all `sysctl.d` directories.
const SYSCTL_CONF: &str = "/etc/sysctl.conf";

/// The current state of a sysctl.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parameter {
    pub value: String,
    /// Whether the member can change the value. In a container, the value belongs to the host.
    #[serde(rename = "is_free")]
    pub is_writable: bool,
}

/// The availability of a kernel module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Module {
    BuiltIn,
    Loaded,
    /// Not loaded, but can be loaded.
    Available,
    /// Not loaded, and cannot be loaded.
    Missing,
}

/// The state of the sysctls and modules that were queried on a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kernel {
    /// The queried sysctls that exist.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<Key, Parameter>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub modules: BTreeMap<String, Module>,
    /// The queried sysctls that do not exist.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unknown: BTreeSet<Key>,
    /// Whether the member has its own kernel rather than sharing a host's.
    #[serde(default)]
    pub is_own: bool,
    /// The files in which Stead persists sysctls and modules on the member.
    #[serde(skip)]
    pub files: Files,
    /// Sysctls that another file overrides at boot, after Stead's file has been read. Each entry is (file, value).
    #[serde(skip)]
    pub overrides: BTreeMap<Key, (String, String)>,
}

impl Stored for Kernel {
    const FORMAT: Format = Format::implicit("kernel record");
}

/// The files that make sysctls and modules persistent on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    pub parameters_path: String,
    pub parameters: BTreeMap<Key, AppliedSysctl>,
    pub modules_path: String,
    pub modules: BTreeSet<String>,
    /// The path of the sysctl file or the module file, if that file exists but was not written by Stead.
    pub unmanaged: Option<String>,
}

/// The sysctls and modules to query.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query {
    parameters: BTreeSet<Key>,
    modules: BTreeSet<String>,
}

impl Query {
    /// Builds a query for everything in these requirements.
    pub fn for_requirements<'a>(all: impl IntoIterator<Item = &'a Requirements>) -> Self {
        let mut query = Self::default();
        for needs in all {
            query.parameters.extend(needs.parameters.keys().cloned());
            query.modules.extend(needs.modules.iter().cloned());
        }
        query
    }
    /// Adds everything that the cluster requires.
    #[must_use]
    pub fn and(mut self, contract: &ClusterRequirements) -> Self {
        self.parameters.extend(contract.parameters.keys().cloned());
        self.modules.extend(contract.modules.keys().cloned());
        self
    }
    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty() && self.modules.is_empty()
    }
    /// Returns the command that runs the query. `directory` is the engine's state directory.
    fn argv(&self, directory: &str) -> Vec<String> {
        let words = ["sh", "-c", QUERY_SCRIPT, "sh", directory].map(str::to_owned).into_iter();
        let parameters = self.parameters.iter().map(|key| format!("p:{}", key.path()));
        words.chain(parameters).chain(self.modules.iter().map(|name| format!("m:{name}"))).collect()
    }
}

impl Kernel {
    /// Runs the query on a member.
    pub async fn query(
        shell: &dyn Shell,
        member: &str,
        directory: &str,
        query: &Query,
    ) -> Result<Self, ShellError> {
        let output = shell.run(member, &query.argv(directory)).await?;
        match output.code {
            0 => Ok(Self::parse(&output.stdout, directory, query)),
            _ => Err(output.exit_error("the kernel query")),
        }
    }

    /// Parses the output of the query script.
    fn parse(output: &str, directory: &str, query: &Query) -> Self {
        let mut kernel = Self::default();
        let (mut own_parameters, mut own_modules) = (String::new(), String::new());
        let mut is_node = false;
        let mut others: BTreeMap<Key, (bool, String, String, String)> = BTreeMap::new();
        for line in output.lines() {
            let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
            match word {
                "node" => is_node = true,
                "own" => kernel.is_own = true,
                "sysctl.d" => own_parameters += &format!("{rest}\n"),
                "modules-load.d" => own_modules += &format!("{rest}\n"),
                "other" => {
                    let Some((file, key, value)) = assignment(rest) else { continue };
                    let name = file.rsplit('/').next().unwrap_or(file).to_owned();
                    let rank = (file == SYSCTL_CONF, name, file.to_owned(), value.to_owned());
                    let last = others.entry(key).or_insert_with(|| rank.clone());
                    *last = rank.max(last.clone());
                }
                "parameter" => {
                    let mut words = rest.splitn(3, ' ');
                    let key = words.next().and_then(Key::new);
                    let is_writable = words.next() == Some("free");
                    let value = words.next().unwrap_or_default().trim().to_owned();
                    kernel.parameters.extend(key.map(|key| (key, Parameter { value, is_writable })));
                }
                "module" => {
                    let Some((name, state)) = rest.split_once(' ') else { continue };
                    let state = match state {
                        "built-in" => Module::BuiltIn,
                        "loaded" => Module::Loaded,
                        "available" => Module::Available,
                        _ => Module::Missing,
                    };
                    kernel.modules.insert(name.to_owned(), state);
                }
                _ => {}
            }
        }
        let path = |of_a_node: &str, of_a_host: &str| match is_node {
            true => Path::new(directory).join(of_a_node).display().to_string(),
            false => of_a_host.to_owned(),
        };
        let given = parse_parameters(&own_parameters).into_iter();
        kernel.files = Files {
            parameters_path: path(SYSCTL_FILE, HOST_PARAMETERS),
            parameters: given.filter_map(|(name, given)| Some((Key::new(&name)?, given))).collect(),
            modules_path: path(MODULES_FILE, HOST_MODULES),
            modules: parse_modules(&own_modules),
            unmanaged: None,
        };
        let is_unmanaged = |text: &str| !text.is_empty() && !is_managed(text);
        kernel.files.unmanaged =
            [(&own_parameters, &kernel.files.parameters_path), (&own_modules, &kernel.files.modules_path)]
                .into_iter()
                .find(|(text, _)| is_unmanaged(text))
                .map(|(_, path)| path.clone());
        let stead_file = HOST_PARAMETERS.rsplit('/').next().unwrap_or_default();
        kernel.overrides = others
            .into_iter()
            .filter(|(_, (is_last, name, ..))| *is_last || name.as_str() > stead_file)
            .map(|(key, (_, _, file, value))| (key, (file, value)))
            .collect();
        let missing = query.parameters.iter().filter(|key| !kernel.parameters.contains_key(*key));
        kernel.unknown = missing.cloned().collect();
        kernel
    }

    /// Returns the constraint that prevents an instance with these requirements from running on this member. Returns
    /// `None` if the member meets the requirements or `apply` can make it meet them.
    pub fn constraint(&self, needs: &Requirements) -> Option<Constraint> {
        let parameter = needs.parameters.iter().find_map(|(key, want)| {
            let reason = self.obstacle(key, want)?;
            Some(Constraint::Parameter { key: key.to_string(), needs: want.to_string(), why: reason })
        });
        let module = || {
            let missing = |name: &&String| self.modules.get(*name) == Some(&Module::Missing);
            needs.modules.iter().find(missing).cloned().map(Constraint::Module)
        };
        parameter.or_else(module)
    }

    /// Returns the reason why a sysctl cannot get the required value. Returns `None` if it can, or if it was not
    /// queried.
    pub fn obstacle(&self, key: &Key, want: &Bound) -> Option<String> {
        if self.unknown.contains(key) {
            return Some("the parameter does not exist".to_owned());
        }
        let Parameter { value, is_writable } = self.parameters.get(key)?;
        let now = numbers(value);
        match now.as_ref().and_then(|now| want.new_value(now)) {
            None => Some(format!("its current value is {value:?}")),
            Some(new) if *is_writable || now.as_ref() == Some(&new) => None,
            Some(_) => Some(format!("its value is {value}, and the member shares its host's kernel")),
        }
    }

    /// Returns what `apply` cannot change: read-only sysctls, unknown sysctls and missing modules.
    pub fn fixed_limits(&self) -> Self {
        let fixed = self.parameters.iter().filter(|(_, parameter)| !parameter.is_writable);
        let missing = self.modules.iter().filter(|(_, state)| **state == Module::Missing);
        Self {
            parameters: fixed.map(|(key, parameter)| (key.clone(), parameter.clone())).collect(),
            modules: missing.map(|(name, state)| (name.clone(), *state)).collect(),
            unknown: self.unknown.clone(),
            is_own: self.is_own,
            ..Self::default()
        }
    }

    /// Decodes the kernel record in a member's configuration, if there is one.
    pub fn from_record(member: &Member) -> Option<Result<Self, FormatError>> {
        member.config.get(RECORD_KEY).filter(|text| !text.is_empty()).map(format::decode)
    }

    /// Encodes the kernel record. Returns `None` if the member has no limits to record.
    pub fn to_record(&self) -> Option<String> {
        let Self { parameters, modules, unknown, .. } = self;
        let is_empty = parameters.is_empty() && modules.is_empty() && unknown.is_empty();
        (!is_empty).then(|| format::encode(self).expect("a kernel record always serializes").to_string())
    }
}

/// Parses `FILE:KEY = VALUE`. A leading `-` on the key, which makes sysctl ignore failures, is dropped.
fn assignment(line: &str) -> Option<(&str, Key, &str)> {
    let (file, line) = line.split_once(':')?;
    let (key, value) = line.split_once('=')?;
    Some((file, Key::new(key.trim().trim_start_matches('-'))?, value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::Config;

    fn needs(pairs: &[(&str, &str)]) -> Requirements {
        let setting = |(k, v): &(&str, &str)| (format!("user.stead.{k}"), (*v).to_owned());
        Requirements::parse(&pairs.iter().map(setting).collect::<Config>())
    }
    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    #[test]
    fn parses_query_output() {
        let asked =
            needs(&[("sysctl.vm.max_map_count", "1"), ("sysctl.vm.nosuch", "1"), ("module.zfs", "true")]);
        let query = Query::for_requirements([&asked]);
        assert_eq!(query.argv("/d")[3..], ["sh", "/d", "p:vm/max_map_count", "p:vm/nosuch", "m:zfs"]);
        let output = "own\n\
            other /usr/lib/sysctl.d/10-map-count.conf:vm.max_map_count=1048576\n\
            other /etc/sysctl.conf:-vm/max_map_count = 65530\n\
            other /etc/sysctl.d/99-a.conf:vm.max_map_count = 1\n\
            sysctl.d # Written by `stead fleet sysctl apply`, which overwrites changes made here.\n\
            sysctl.d # before: 60\nsysctl.d vm.swappiness = 10\n\
            parameter vm/max_map_count free 65530 \nmodule zfs available\n";
        let kernel = Kernel::parse(output, "/var/lib/incus", &query);
        assert_eq!(
            kernel.parameters[&key("vm.max_map_count")],
            Parameter { value: "65530".into(), is_writable: true }
        );
        assert_eq!((kernel.modules["zfs"], kernel.is_own), (Module::Available, true));
        assert_eq!(kernel.unknown, BTreeSet::from([key("vm.nosuch")]));
        assert_eq!(kernel.overrides[&key("vm.max_map_count")], ("/etc/sysctl.conf".into(), "65530".into()));
        assert_eq!(kernel.files.parameters[&key("vm.swappiness")].before, "60");
        assert_eq!((kernel.files.parameters_path.as_str(), kernel.files.unmanaged), (HOST_PARAMETERS, None));

        let node = Kernel::parse("node\nsysctl.d vm.swappiness = 1\n", "/var/lib/incus", &Query::default());
        assert_eq!(node.files.unmanaged.as_deref(), Some("/var/lib/incus/stead-sysctl.conf"));
    }

    /// If the host's value is sufficient, it is accepted. Otherwise it becomes a placement constraint, which is
    /// preserved in the kernel record.
    #[test]
    fn shared_kernel_limits_placement() {
        let asked = needs(&[("sysctl.vm.max_map_count", "262144"), ("module.zfs", "true")]);
        let of = |value: &str, state: &str, module: &str| {
            let output = format!("parameter vm/max_map_count {state} {value}\nmodule zfs {module}\n");
            Kernel::parse(&output, "/d", &Query::for_requirements([&asked]))
        };
        let describe = |kernel: &Kernel| kernel.constraint(&asked).map(|bar| bar.to_string());
        for fine in [of("1048576", "fixed", "loaded"), of("65530", "free", "available")] {
            assert_eq!(describe(&fine), None);
        }
        let small = of("65530", "fixed", "loaded");
        let want = "cannot set vm.max_map_count to 262144 or more: its value is 65530, and the member shares its host's kernel";
        assert_eq!(describe(&small).as_deref(), Some(want));
        let without = of("65530", "free", "missing");
        assert_eq!(describe(&without).as_deref(), Some("has no kernel module zfs"));
        for kernel in [small, without] {
            let member = Member {
                config: Config::from([(RECORD_KEY.to_owned(), kernel.fixed_limits().to_record().unwrap())]),
                ..Member::default()
            };
            assert_eq!(describe(&Kernel::from_record(&member).unwrap().unwrap()), describe(&kernel));
        }
        assert_eq!(of("65530", "free", "loaded").fixed_limits().to_record(), None);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Kernel>("kernel.");
    }
}
