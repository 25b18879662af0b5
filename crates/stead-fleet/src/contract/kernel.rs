//! What the kernel under a member has, and whether that member may change it.
//!
//! Owns the question, which is a script, and how its answer is read. Does not own what a kernel should have.

use super::needs::{Contract, Key, Needs, Want, numbers};
use crate::shell::Shell;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};
use stead_incus::types::Member;
use stead_model::contract::{Given, MODULES, PARAMETERS, is_ours, modules, parameters};
use stead_model::format::{self, Format, FormatError, Stored};
use stead_placement::snapshot::Bar;

/// The member's setting in which [`Kernel::for_good`] is kept for whoever cannot run programs there.
pub const NOTE: &str = "user.stead.kernel";

const LOOK: &str = include_str!("look.sh");
/// Files on hosts that are not Stead's. Distributions number their own defaults lower, administrators' files are
/// mostly 99.
const HOST_PARAMETERS: &str = "/etc/sysctl.d/60-stead.conf";
const HOST_MODULES: &str = "/etc/modules-load.d/stead.conf";
/// Read by sysctl(8) after all of the files in folders.
const LAST: &str = "/etc/sysctl.conf";

/// A parameter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parameter {
    /// Its value.
    pub value: String,
    /// Whether the member can change it. In a container it is the host's.
    pub is_free: bool,
}

/// Whether the kernel has a module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Module {
    /// For good.
    BuiltIn,
    /// Now.
    Loaded,
    /// It can be loaded.
    Available,
    /// Nor can it be loaded.
    Missing,
}

/// The kernel under a member, as far as it was asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kernel {
    /// Parameters; those that were asked for and are absent do not exist.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<Key, Parameter>,
    /// Modules.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub modules: BTreeMap<String, Module>,
    /// What was asked for and does not exist.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unknown: BTreeSet<Key>,
    /// Whether it is the member's own, and not that of a host around it.
    #[serde(default)]
    pub is_own: bool,
    /// The files there that say what it is given.
    #[serde(skip)]
    pub files: Files,
    /// What other files give parameters at a boot, after ours: the file, and the value.
    #[serde(skip)]
    pub others: BTreeMap<Key, (String, String)>,
}

impl Stored for Kernel {
    const FORMAT: Format = Format::implicit("kernel record");
}

/// The files in which a host keeps what its kernel is given at a boot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// Path of the file of parameters.
    pub parameters_path: String,
    /// Its parameters.
    pub parameters: BTreeMap<Key, Given>,
    /// Path of the file of modules.
    pub modules_path: String,
    /// Its modules.
    pub modules: BTreeSet<String>,
    /// One of the two that somebody else wrote.
    pub foreign: Option<String>,
}

/// What is asked for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Question {
    parameters: BTreeSet<Key>,
    modules: BTreeSet<String>,
}

impl Question {
    /// Whatever these need.
    pub fn about<'a>(all: impl IntoIterator<Item = &'a Needs>) -> Self {
        let mut question = Self::default();
        for needs in all {
            question.parameters.extend(needs.parameters.keys().cloned());
            question.modules.extend(needs.modules.iter().cloned());
        }
        question
    }
    /// With whatever is in a contract.
    #[must_use]
    pub fn and(mut self, contract: &Contract) -> Self {
        self.parameters.extend(contract.parameters.keys().cloned());
        self.modules.extend(contract.modules.keys().cloned());
        self
    }
    /// Whether there is nothing to ask.
    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty() && self.modules.is_empty()
    }
    /// The argument vector of the question; `directory` is the engine's.
    fn argv(&self, directory: &str) -> Vec<String> {
        let words = ["sh", "-c", LOOK, "sh", directory].map(str::to_owned).into_iter();
        let parameters = self.parameters.iter().map(|key| format!("p:{}", key.path()));
        words.chain(parameters).chain(self.modules.iter().map(|name| format!("m:{name}"))).collect()
    }
}

impl Kernel {
    /// Asks a member.
    ///
    /// # Errors
    /// It could not be asked, in words.
    pub async fn look(
        shell: &dyn Shell,
        member: &str,
        directory: &str,
        question: &Question,
    ) -> Result<Self, String> {
        let ran = shell.run(member, &question.argv(directory)).await?;
        match ran.code {
            0 => Ok(Self::read(&ran.stdout, directory, question)),
            code => Err(format!("its shell ended with {code}: {}", ran.stderr.trim())),
        }
    }

    /// Reads the answer of the script.
    fn read(answer: &str, directory: &str, question: &Question) -> Self {
        let mut kernel = Self::default();
        let (mut own_parameters, mut own_modules) = (String::new(), String::new());
        let mut is_node = false;
        let mut others: BTreeMap<Key, (bool, String, String, String)> = BTreeMap::new();
        for line in answer.lines() {
            let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
            match word {
                "node" => is_node = true,
                "own" => kernel.is_own = true,
                "sysctl.d" => own_parameters += &format!("{rest}\n"),
                "modules-load.d" => own_modules += &format!("{rest}\n"),
                "other" => {
                    let Some((file, key, value)) = assignment(rest) else { continue };
                    let name = file.rsplit('/').next().unwrap_or(file).to_owned();
                    let rank = (file == LAST, name, file.to_owned(), value.to_owned());
                    let last = others.entry(key).or_insert_with(|| rank.clone());
                    *last = rank.max(last.clone());
                }
                "parameter" => {
                    let mut words = rest.splitn(3, ' ');
                    let key = words.next().and_then(Key::new);
                    let is_free = words.next() == Some("free");
                    let value = words.next().unwrap_or_default().trim().to_owned();
                    kernel.parameters.extend(key.map(|key| (key, Parameter { value, is_free })));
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
        let given = parameters(&own_parameters).into_iter();
        kernel.files = Files {
            parameters_path: path(PARAMETERS, HOST_PARAMETERS),
            parameters: given.filter_map(|(name, given)| Some((Key::new(&name)?, given))).collect(),
            modules_path: path(MODULES, HOST_MODULES),
            modules: modules(&own_modules),
            foreign: None,
        };
        let foreign = |text: &str| !text.is_empty() && !is_ours(text);
        kernel.files.foreign =
            [(&own_parameters, &kernel.files.parameters_path), (&own_modules, &kernel.files.modules_path)]
                .into_iter()
                .find(|(text, _)| foreign(text))
                .map(|(_, path)| path.clone());
        let ours = HOST_PARAMETERS.rsplit('/').next().unwrap_or_default();
        kernel.others = others
            .into_iter()
            .filter(|(_, (is_last, name, ..))| *is_last || name.as_str() > ours)
            .map(|(key, (_, _, file, value))| (key, (file, value)))
            .collect();
        let missing = question.parameters.iter().filter(|key| !kernel.parameters.contains_key(*key));
        kernel.unknown = missing.cloned().collect();
        kernel
    }

    /// Why an instance with these needs cannot have them here, whatever is set.
    pub fn bar(&self, needs: &Needs) -> Option<Bar> {
        let parameter = needs.parameters.iter().find_map(|(key, want)| {
            let why = self.obstacle(key, want)?;
            Some(Bar::Parameter { key: key.to_string(), needs: want.to_string(), why })
        });
        let module = || {
            let missing = |name: &&String| self.modules.get(*name) == Some(&Module::Missing);
            needs.modules.iter().find(missing).cloned().map(Bar::Module)
        };
        parameter.or_else(module)
    }

    /// Why a parameter cannot be as it is wanted; none if it is, can be, or was not asked for.
    pub fn obstacle(&self, key: &Key, want: &Want) -> Option<String> {
        if self.unknown.contains(key) {
            return Some("there is no such parameter".to_owned());
        }
        let Parameter { value, is_free } = self.parameters.get(key)?;
        let now = numbers(value);
        match now.as_ref().and_then(|now| want.new_value(now)) {
            None => Some(format!("it has {value:?}")),
            Some(new) if *is_free || now.as_ref() == Some(&new) => None,
            Some(_) => Some(format!("it has {value}, and its kernel is that of its host")),
        }
    }

    /// The part that no `apply` changes.
    pub fn for_good(&self) -> Self {
        let fixed = self.parameters.iter().filter(|(_, parameter)| !parameter.is_free);
        let missing = self.modules.iter().filter(|(_, state)| **state == Module::Missing);
        Self {
            parameters: fixed.map(|(key, parameter)| (key.clone(), parameter.clone())).collect(),
            modules: missing.map(|(name, state)| (name.clone(), *state)).collect(),
            unknown: self.unknown.clone(),
            is_own: self.is_own,
            ..Self::default()
        }
    }

    /// The record of a member's kernel in the member's configuration, if it has one.
    pub fn noted(member: &Member) -> Option<Result<Self, FormatError>> {
        member.config.get(NOTE).filter(|text| !text.is_empty()).map(format::decode)
    }

    /// The text of the note; none if there is nothing that an instance could miss.
    pub fn note(&self) -> Option<String> {
        let Self { parameters, modules, unknown, .. } = self;
        let is_empty = parameters.is_empty() && modules.is_empty() && unknown.is_empty();
        (!is_empty).then(|| format::encode(self).expect("a kernel is a plain tree").to_string())
    }
}

/// `FILE:KEY = VALUE`, where the key may begin with a `-` that makes its failure no error.
fn assignment(line: &str) -> Option<(&str, Key, &str)> {
    let (file, line) = line.split_once(':')?;
    let (key, value) = line.split_once('=')?;
    Some((file, Key::new(key.trim().trim_start_matches('-'))?, value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::Config;

    fn needs(pairs: &[(&str, &str)]) -> Needs {
        let setting = |(k, v): &(&str, &str)| (format!("user.stead.{k}"), (*v).to_owned());
        Needs::of(&pairs.iter().map(setting).collect::<Config>())
    }
    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    #[test]
    fn an_answer_is_read() {
        let asked =
            needs(&[("sysctl.vm.max_map_count", "1"), ("sysctl.vm.nosuch", "1"), ("module.zfs", "true")]);
        let question = Question::about([&asked]);
        assert_eq!(question.argv("/d")[3..], ["sh", "/d", "p:vm/max_map_count", "p:vm/nosuch", "m:zfs"]);
        let answer = "own\n\
            other /usr/lib/sysctl.d/10-map-count.conf:vm.max_map_count=1048576\n\
            other /etc/sysctl.conf:-vm/max_map_count = 65530\n\
            other /etc/sysctl.d/99-a.conf:vm.max_map_count = 1\n\
            sysctl.d # Written by `stead fleet sysctl apply`, which overwrites changes made here.\n\
            sysctl.d # before: 60\nsysctl.d vm.swappiness = 10\n\
            parameter vm/max_map_count free 65530 \nmodule zfs available\n";
        let kernel = Kernel::read(answer, "/var/lib/incus", &question);
        assert_eq!(
            kernel.parameters[&key("vm.max_map_count")],
            Parameter { value: "65530".into(), is_free: true }
        );
        assert_eq!((kernel.modules["zfs"], kernel.is_own), (Module::Available, true));
        assert_eq!(kernel.unknown, BTreeSet::from([key("vm.nosuch")]));
        assert_eq!(kernel.others[&key("vm.max_map_count")], ("/etc/sysctl.conf".into(), "65530".into()));
        assert_eq!(kernel.files.parameters[&key("vm.swappiness")].before, "60");
        assert_eq!((kernel.files.parameters_path.as_str(), kernel.files.foreign), (HOST_PARAMETERS, None));

        let node = Kernel::read("node\nsysctl.d vm.swappiness = 1\n", "/var/lib/incus", &Question::default());
        assert_eq!(node.files.foreign.as_deref(), Some("/var/lib/incus/stead-sysctl.conf"));
    }

    /// A value of the host that suffices is fine; another one is a reason, which the note keeps.
    #[test]
    fn a_kernel_of_the_host_is_taken_as_it_is() {
        let asked = needs(&[("sysctl.vm.max_map_count", "262144"), ("module.zfs", "true")]);
        let of = |value: &str, state: &str, module: &str| {
            let answer = format!("parameter vm/max_map_count {state} {value}\nmodule zfs {module}\n");
            Kernel::read(&answer, "/d", &Question::about([&asked]))
        };
        let said = |kernel: &Kernel| kernel.bar(&asked).map(|bar| bar.to_string());
        for fine in [of("1048576", "fixed", "loaded"), of("65530", "free", "available")] {
            assert_eq!(said(&fine), None);
        }
        let small = of("65530", "fixed", "loaded");
        let want =
            "cannot set vm.max_map_count to 262144 or more: it has 65530, and its kernel is that of its host";
        assert_eq!(said(&small).as_deref(), Some(want));
        let without = of("65530", "free", "missing");
        assert_eq!(said(&without).as_deref(), Some("has no kernel module zfs"));
        for kernel in [small, without] {
            let member = Member {
                config: Config::from([(NOTE.to_owned(), kernel.for_good().note().unwrap())]),
                ..Member::default()
            };
            assert_eq!(said(&Kernel::noted(&member).unwrap().unwrap()), said(&kernel));
        }
        assert_eq!(of("65530", "free", "loaded").for_good().note(), None);
    }
}
