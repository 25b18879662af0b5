//! Compares each member's kernel with the cluster's requirements and lists the steps to take. This module does no I/O.

use super::{
    kernel::{Files, Kernel, Module},
    requirements::{ClusterRequirements, Key, Refusal, Requirements, numbers, text},
};
use crate::shell::quote;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::sysctl::{AppliedSysctl, format_modules, format_parameters};

/// How a sysctl or module compares with its requirement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    Met,
    /// The current value does not meet the requirement. Holds the value that will be set.
    Differs(String),
    /// The requirement cannot be met. Holds the reason.
    #[serde(rename = "lacking")]
    Unsatisfiable(String),
    /// The setting is no longer required. Holds the value that it will be reset to.
    #[serde(rename = "surplus")]
    Unused(String),
    /// The requirement is met now, but will not be met after the next boot. Holds the reason.
    #[serde(rename = "fleeting")]
    NotPersistent(String),
}

/// The state of one sysctl or module on one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Item {
    /// A sysctl name, or `module NAME`.
    pub what: String,
    /// The current value.
    pub has: String,
    /// The required value, or empty if there is no requirement.
    pub needs: String,
    /// The instances and profiles that require this sysctl or module.
    pub by: Vec<String>,
    pub state: State,
    /// Instances on this member whose requirement cannot be met here.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missed_by: Vec<String>,
}

/// One change on a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Sets a sysctl.
    Set(Key, String),
    /// Loads a module.
    Load(String),
    /// Replaces a file, or removes it if the content is empty.
    Write(String, String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberPlan {
    pub member: String,
    /// The reason why the member's kernel could not be inspected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unknown: Option<String>,
    /// All current requirements, plus the former requirements whose changes will be reverted.
    pub items: Vec<Item>,
    /// The changes to apply, in order.
    #[serde(skip)]
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// Requirements that are not applied on any member.
    pub refused: Vec<Refusal>,
    pub members: Vec<MemberPlan>,
}

impl Plan {
    /// Returns whether all requirements are known to be met, both now and after a reboot.
    pub fn is_satisfied(&self) -> bool {
        let is_satisfied = |item: &Item| match item.state {
            State::Met => true,
            // Placement keeps affected instances off this member.
            State::Unsatisfiable(_) => item.missed_by.is_empty(),
            State::Differs(_) | State::Unused(_) | State::NotPersistent(_) => false,
        };
        self.refused.is_empty()
            && self.members.iter().all(|m| m.unknown.is_none() && m.items.iter().all(is_satisfied))
    }
}

impl MemberPlan {
    /// Compares a kernel with the cluster's requirements. `local` lists the instances on the member with their
    /// requirements.
    pub fn new(
        member: &str,
        kernel: &Kernel,
        contract: &ClusterRequirements,
        local: &[(String, Requirements)],
    ) -> Self {
        if let Some(file) = &kernel.files.unmanaged {
            let reason = format!("{file} already exists and was not written by Stead");
            return Self::unknown(member, reason);
        }
        let mut draft =
            PlanBuilder { kernel, contract, local, items: Vec::new(), set: Vec::new(), load: Vec::new() };
        let (restored, parameters) = draft.parameters();
        let modules = draft.modules();
        let Files { parameters_path, modules_path, .. } = &kernel.files;
        let files = [
            (parameters_path, file(&kernel.files.parameters), file(&parameters)),
            (modules_path, format_modules(&kernel.files.modules), format_modules(&modules)),
        ];
        let write = files.into_iter().filter(|(_, now, new)| now != new);
        // The order lets the next run finish the work after an interruption at any step. A value is reverted before it
        // is removed from the file, and is added to the file before it is set.
        let steps = restored
            .into_iter()
            .chain(write.map(|(path, _, new)| Step::Write(path.clone(), new)))
            .chain(draft.load.into_iter().map(Step::Load))
            .chain(draft.set.into_iter().map(|(key, value)| Step::Set(key, value)));
        Self { member: member.to_owned(), unknown: None, steps: steps.collect(), items: draft.items }
    }

    /// Returns the plan for a member whose kernel could not be inspected.
    pub fn unknown(member: &str, reason: String) -> Self {
        Self { member: member.to_owned(), unknown: Some(reason), items: Vec::new(), steps: Vec::new() }
    }
}

fn file(parameters: &BTreeMap<Key, AppliedSysctl>) -> String {
    format_parameters(&parameters.iter().map(|(key, given)| (key.to_string(), given.clone())).collect())
}

struct PlanBuilder<'a> {
    kernel: &'a Kernel,
    contract: &'a ClusterRequirements,
    local: &'a [(String, Requirements)],
    items: Vec<Item>,
    set: Vec<(Key, String)>,
    load: Vec<String>,
}

impl PlanBuilder<'_> {
    /// Returns the steps that revert unused sysctls, and the entries that the file should contain.
    fn parameters(&mut self) -> (Vec<Step>, BTreeMap<Key, AppliedSysctl>) {
        let (kernel, contract) = (self.kernel, self.contract);
        let given = &kernel.files.parameters;
        let has = |key: &Key| kernel.parameters.get(key).map(|p| p.value.clone()).unwrap_or_default();
        let mut keep = BTreeMap::new();
        for (key, term) in &contract.parameters {
            let now = has(key);
            let mut item = Item {
                what: key.to_string(),
                has: now.clone(),
                needs: term.want.to_string(),
                by: term.by.clone(),
                state: State::Met,
                missed_by: Vec::new(),
            };
            let value = numbers(&now).and_then(|now| Some((term.want.new_value(&now)?, now)));
            match (kernel.obstacle(key, &term.want), value) {
                (Some(mut reason), value) => {
                    if let Some((new, _)) = value {
                        let new = quote(&text(&new));
                        reason += &format!(
                            "; run `sysctl -w {key}={new}` on the host and add the setting to its /etc/sysctl.d"
                        );
                    }
                    let misses = |(_, needs): &&(String, Requirements)| {
                        needs.parameters.get(key).is_some_and(|want| kernel.obstacle(key, want).is_some())
                    };
                    item.missed_by =
                        self.local.iter().filter(misses).map(|(owner, _)| owner.clone()).collect();
                    item.state = State::Unsatisfiable(reason);
                }
                (None, Some((new, old))) if new != old => {
                    let value = text(&new);
                    let before = given.get(key).map_or_else(|| text(&old), |given| given.before.clone());
                    keep.insert(key.clone(), AppliedSysctl { value: value.clone(), before });
                    self.set.push((key.clone(), value.clone()));
                    item.state = State::Differs(value);
                }
                (None, value) => {
                    // An administrator may have raised the live value, so check that the persisted value is sufficient
                    // too.
                    let suffices = |given: &&AppliedSysctl| {
                        numbers(&given.value).is_some_and(|value| term.want.is_met_by(&value))
                    };
                    if let Some(given) = given.get(key) {
                        let value = match (Some(given).filter(suffices), value) {
                            (None, Some((new, _))) => text(&new),
                            _ => given.value.clone(),
                        };
                        keep.insert(key.clone(), AppliedSysctl { value, before: given.before.clone() });
                    }
                    let later = kernel
                        .overrides
                        .get(key)
                        .filter(|(_, value)| numbers(value).is_none_or(|value| !term.want.is_met_by(&value)));
                    if let Some((file, value)) = later.filter(|_| kernel.is_own) {
                        item.state = State::NotPersistent(format!(
                            "{file} sets it to {value} at boot; update that file"
                        ));
                    }
                }
            }
            self.items.push(item);
        }
        let mut restored = Vec::new();
        for (key, given) in given.iter().filter(|(key, _)| !contract.parameters.contains_key(*key)) {
            if contract.conflicting.contains(key) {
                keep.insert(key.clone(), given.clone());
                continue;
            }
            // If an administrator has changed the value since Stead set it, keep the administrator's value.
            let now = has(key);
            let set_by_stead = numbers(&now).is_some_and(|now| Some(now) == numbers(&given.value));
            let reverts = set_by_stead && !given.before.is_empty();
            if reverts {
                restored.push(Step::Set(key.clone(), given.before.clone()));
            }
            let next = if reverts { given.before.clone() } else { now.clone() };
            self.items.push(Item::unused(key.to_string(), now, next));
        }
        (restored, keep)
    }

    /// Returns the modules that the file should list.
    fn modules(&mut self) -> BTreeSet<String> {
        let mut keep = BTreeSet::new();
        let listed = &self.kernel.files.modules;
        for (name, by) in &self.contract.modules {
            let state = self.kernel.modules.get(name).copied().unwrap_or(Module::Missing);
            let is_missing = state == Module::Missing;
            let misses = |(_, needs): &&(String, Requirements)| is_missing && needs.modules.contains(name);
            let missed_by = self.local.iter().filter(misses).map(|(owner, _)| owner.clone()).collect();
            // Also list the modules that are already loaded, because they may not be loaded after a reboot. A member
            // that shares its host's kernel cannot load modules.
            let loads = self.kernel.is_own && matches!(state, Module::Loaded | Module::Available);
            if loads {
                keep.insert(name.clone());
            }
            if loads && state == Module::Available {
                self.load.push(name.clone());
            }
            self.items.push(Item {
                what: format!("module {name}"),
                has: match state {
                    Module::BuiltIn => "built in",
                    Module::Loaded if loads && !listed.contains(name) => "loaded until reboot",
                    Module::Loaded => "loaded",
                    Module::Available => "not loaded",
                    Module::Missing => "",
                }
                .to_owned(),
                needs: "loaded".to_owned(),
                by: by.clone(),
                state: match state {
                    _ if loads && (state == Module::Available || !listed.contains(name)) => {
                        State::Differs("loaded".to_owned())
                    }
                    Module::Missing if self.kernel.is_own => {
                        State::Unsatisfiable("the member's kernel does not have this module".to_owned())
                    }
                    Module::Missing => State::Unsatisfiable(
                        "the module is not loaded, and the member shares its host's kernel".to_owned(),
                    ),
                    _ => State::Met,
                },
                missed_by,
            });
        }
        // Never unload a module: other software may be using it.
        for name in listed.iter().filter(|name| !self.contract.modules.contains_key(*name)) {
            let item =
                Item::unused(format!("module {name}"), "loaded".to_owned(), "not loaded at boot".to_owned());
            self.items.push(item);
        }
        keep
    }
}

impl Item {
    fn unused(what: String, has: String, next: String) -> Self {
        let state = State::Unused(next);
        Self { what, has, needs: String::new(), by: Vec::new(), state, missed_by: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sysctl::kernel::Parameter;
    use proptest::prelude::*;
    use stead_core::sysctl::{parse_modules, parse_parameters};

    /// Simulates the effect of `steps` on a kernel.
    fn after(kernel: &Kernel, steps: &[Step]) -> Kernel {
        let mut next = kernel.clone();
        for step in steps {
            match step {
                Step::Set(key, value) => {
                    let parameter = Parameter { value: value.clone(), is_writable: true };
                    next.parameters.insert(key.clone(), parameter);
                }
                Step::Load(name) => drop(next.modules.insert(name.clone(), Module::Loaded)),
                Step::Write(path, text) if *path == next.files.modules_path => {
                    next.files.modules = parse_modules(text)
                }
                Step::Write(_, text) => {
                    let given = parse_parameters(text).into_iter();
                    next.files.parameters =
                        given.map(|(name, given)| (Key::new(&name).unwrap(), given)).collect();
                }
            }
        }
        next
    }

    fn needs(pairs: &[(&str, &str)]) -> Requirements {
        Requirements::parse(
            &pairs.iter().map(|(k, v)| (format!("user.stead.{k}"), (*v).to_owned())).collect(),
        )
    }
    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }
    fn host(parameters: &[(&str, &str)]) -> Kernel {
        let files = Files { parameters_path: "/p".into(), modules_path: "/m".into(), ..Files::default() };
        let parameters = parameters
            .iter()
            .map(|(name, value)| (key(name), Parameter { value: (*value).to_owned(), is_writable: true }));
        Kernel { parameters: parameters.collect(), is_own: true, files, ..Kernel::default() }
    }
    fn shown(plan: &MemberPlan) -> String {
        let line =
            |i: &Item| format!("{} {} [{}] {:?} {}", i.what, i.has, i.needs, i.state, i.missed_by.join(","));
        let items = plan.items.iter().map(|i| line(i).trim_end().to_owned());
        items.chain(plan.steps.iter().map(|s| format!("{s:?}"))).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn requirements_are_applied_and_reverted() {
        let web = ("web".to_owned(), needs(&[("sysctl.vm.max_map_count", "262144"), ("module.zfs", "true")]));
        let mut kernel = host(&[("vm.max_map_count", "65530")]);
        kernel.modules.insert("zfs".into(), Module::Available);
        let contract = ClusterRequirements::merge([web.clone()]);
        let plan = MemberPlan::new("a", &kernel, &contract, &[]);
        insta::assert_snapshot!(shown(&plan), @r##"
        vm.max_map_count 65530 [262144 or more] Differs("262144")
        module zfs not loaded [loaded] Differs("loaded")
        Write("/p", "# Written by `stead fleet sysctl apply`, which overwrites changes made here.\n# before: 65530\nvm.max_map_count = 262144\n")
        Write("/m", "# Written by `stead fleet sysctl apply`, which overwrites changes made here.\nzfs\n")
        Load("zfs")
        Set(Key("vm/max_map_count"), "262144")
        "##);
        let given = after(&kernel, &plan.steps);
        assert_eq!(MemberPlan::new("a", &given, &contract, &[]).steps, []);
        let plan = MemberPlan::new("a", &given, &ClusterRequirements::default(), &[]);
        insta::assert_snapshot!(shown(&plan), @r##"
        vm.max_map_count 262144 [] Unused("65530")
        module zfs loaded [] Unused("not loaded at boot")
        Set(Key("vm/max_map_count"), "65530")
        Write("/p", "")
        Write("/m", "")
        "##);
        // A value that an administrator set after Stead's change is kept.
        let mut theirs = given.clone();
        theirs
            .parameters
            .insert(key("vm.max_map_count"), Parameter { value: "1000000".into(), is_writable: true });
        let plan = MemberPlan::new("a", &theirs, &ClusterRequirements::default(), &[]);
        assert!(!plan.steps.iter().any(|step| matches!(step, Step::Set(..))), "{plan:?}");
    }

    #[test]
    fn shared_kernel_is_never_changed() {
        let db = ("db".to_owned(), needs(&[("sysctl.vm.max_map_count", "262144"), ("module.zfs", "true")]));
        let mut kernel = host(&[("vm.max_map_count", "65530")]);
        kernel.is_own = false;
        kernel.parameters.values_mut().for_each(|p| p.is_writable = false);
        kernel.modules.insert("zfs".into(), Module::Loaded);
        let contract = ClusterRequirements::merge([db.clone()]);
        let plan = |local: &[(String, Requirements)]| Plan {
            refused: Vec::new(),
            members: vec![MemberPlan::new("a", &kernel, &contract, local)],
        };
        insta::assert_snapshot!(shown(&plan(std::slice::from_ref(&db)).members[0]), @r##"
        vm.max_map_count 65530 [262144 or more] Unsatisfiable("its value is 65530, and the member shares its host's kernel; run `sysctl -w vm.max_map_count=262144` on the host and add the setting to its /etc/sysctl.d") db
        module zfs loaded [loaded] Met
        "##);
        // The limit is a problem only if an instance on the member is affected.
        assert_eq!((plan(&[db]).is_satisfied(), plan(&[]).is_satisfied()), (false, true));
    }

    #[test]
    fn reports_a_file_that_overrides_at_boot() {
        let web = ("web".to_owned(), needs(&[("sysctl.vm.max_map_count", "262144")]));
        let mut kernel = host(&[("vm.max_map_count", "262144")]);
        kernel.overrides.insert(key("vm.max_map_count"), ("/etc/sysctl.conf".into(), "65530".into()));
        let plan = MemberPlan::new("a", &kernel, &ClusterRequirements::merge([web]), &[]);
        assert_eq!(
            plan.items[0].state,
            State::NotPersistent("/etc/sysctl.conf sets it to 65530 at boot; update that file".into())
        );
    }

    fn contract() -> impl Strategy<Value = ClusterRequirements> {
        let setting = ("vm\\.[ab]", "=?[0-3]")
            .prop_map(|(key, value)| needs(&[(format!("sysctl.{key}").as_str(), value.as_str())]));
        prop::collection::vec(setting, 0..4).prop_map(|all| {
            ClusterRequirements::merge(all.into_iter().enumerate().map(|(n, needs)| (format!("i{n}"), needs)))
        })
    }

    proptest! {
        /// A single apply always converges, and removing all requirements restores the host's original state.
        #[test]
        fn removing_requirements_restores_the_host(contracts in prop::collection::vec(contract(), 1..4), a in 0u8..3, b in 0u8..3) {
            let first = host(&[("vm.a", &a.to_string()), ("vm.b", &b.to_string())]);
            let mut kernel = first.clone();
            for contract in &contracts {
                let plan = MemberPlan::new("m", &kernel, contract, &[]);
                kernel = after(&kernel, &plan.steps);
                let again = MemberPlan::new("m", &kernel, contract, &[]);
                prop_assert!(again.steps.is_empty(), "{:?}", again.steps);
                for (key, term) in &contract.parameters {
                    let now = numbers(&kernel.parameters[key].value).unwrap();
                    prop_assert!(term.want.is_met_by(&now), "{key} is {now:?}, not {}", term.want);
                }
            }
            let plan = MemberPlan::new("m", &kernel, &ClusterRequirements::default(), &[]);
            prop_assert_eq!(after(&kernel, &plan.steps), first);
        }
    }
}
