//! Kernel contracts: what instances need of the kernels under them, kept on every member of their cluster.
//!
//! | module | owns |
//! |---|---|
//! | [`needs`] | the settings of instances and profiles, and how they are merged |
//! | [`kernel`] | what a member's kernel has, and whether the member may change it |
//! | [`plan`](mod@plan) | pure: how the two differ, and the steps for it |
//!
//! Here: asking a cluster, carrying out a plan, and what placement is to know. The contract is one for all members,
//! so that any instance can be moved to any of them. Does not own how programs run on members: that is
//! [`crate::shell`].

pub mod kernel;
pub mod needs;
pub mod plan;

use crate::{ground::project_of, shell::Shell, snapshot::id_of};
use futures_util::{StreamExt, stream};
use kernel::{Kernel, NOTE, Question};
use needs::{Contract, Needs, Refusal};
use plan::{MemberPlan, Plan, Step};
use std::collections::BTreeMap;
use stead_incus::{
    Client, Error, Scope, requests,
    types::{Instance, Member, Profile, Project},
};
use stead_model::{
    Failure, FailureKind,
    format::{FormatError, NewerFormat},
};
use stead_placement::snapshot::{Bar, MemberName, Workload};

/// How many members are asked, or changed, at the same time.
const AT_ONCE: usize = 8;
const GIVE: &str = include_str!("give.sh");

/// Why a contract cannot be looked at.
#[derive(Debug, thiserror::Error)]
pub enum ContractError {
    /// There are no members.
    #[error("the server at {0} is not in a cluster")]
    NotClustered(String),
    /// Programs can be run on no member.
    #[error("there is no way to run programs on {}", .0.join(", "))]
    Unreachable(Vec<String>),
    /// A newer Stead wrote the record of a member's kernel.
    #[error("cannot read {NOTE} of member {member}")]
    Newer {
        /// The member.
        member: String,
        /// What this release does not understand.
        #[source]
        source: NewerFormat,
    },
    /// A request failed.
    #[error("cannot {what}")]
    Ask {
        /// What was tried.
        what: &'static str,
        /// Why.
        #[source]
        source: Box<Error>,
    },
}

impl Failure for ContractError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NotClustered(_) | Self::Unreachable(_) => FailureKind::BadInput,
            Self::Newer { .. } => FailureKind::Failed,
            Self::Ask { source, .. } => source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotClustered(_) | Self::Newer { .. } => None,
            Self::Unreachable(_) => Some("give one: --shell 'ssh root@{member}'".into()),
            Self::Ask { source, .. } => source.hint(),
        }
    }
}

fn asking(what: &'static str) -> impl Fn(Error) -> ContractError {
    move |e| ContractError::Ask { what, source: Box::new(e) }
}

/// The kernels under members, by name, as far as they are known.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Kernels(BTreeMap<String, Result<Kernel, FormatError>>);

impl Kernels {
    /// Asks where programs can be run; elsewhere, the cluster has a note of what [`apply`] could not give. Asks
    /// nobody if nothing is needed.
    pub async fn of(client: &Client, members: &[&Member], shell: &dyn Shell, all: &[Needs]) -> Self {
        let question = Question::about(all);
        if question.is_empty() {
            return Self::default();
        }
        let directory = client.dialect().facts().directory;
        let ask = async |member: &Member| {
            let name = member.server_name.clone();
            let looked = match shell.reaches(&name) {
                true => Kernel::look(shell, &name, directory, &question).await.ok(),
                false => None,
            };
            Some((name, looked.map(Ok).or_else(|| Kernel::noted(member))?))
        };
        let online = members.iter().copied().filter(|m| m.status != "Offline");
        let kernels: Vec<_> = stream::iter(online).map(ask).buffered(AT_ONCE).collect().await;
        Self(kernels.into_iter().flatten().collect())
    }

    /// The members that cannot have what these needs say.
    pub fn bars(&self, needs: &Needs) -> BTreeMap<MemberName, Bar> {
        if needs.is_empty() {
            return BTreeMap::new();
        }
        let bar = |kernel: &Result<Kernel, FormatError>| match kernel {
            Ok(kernel) => kernel.bar(needs),
            // A record exists only for members that lack something.
            Err(error) => Some(Bar::Parameter {
                key: NOTE.to_owned(),
                needs: "a readable record".to_owned(),
                why: error.to_string(),
            }),
        };
        self.0.iter().filter_map(|(name, kernel)| Some((MemberName(name.clone()), bar(kernel)?))).collect()
    }
}

/// Bars new instances from members that cannot have what they need, and from all if that contradicts what others need.
pub async fn admit(
    client: &Client,
    members: &[&Member],
    instances: &[Instance],
    shell: &dyn Shell,
    batch: &mut [Workload],
) {
    let needs: Vec<Needs> = batch.iter().map(|w| Needs::of(&w.settings)).collect();
    let kernels = Kernels::of(client, members, shell, &needs).await;
    let others =
        Contract::of(instances.iter().map(|i| (id_of(i).to_string(), Needs::of(&i.expanded_config))));
    for (workload, needs) in batch.iter_mut().zip(needs) {
        workload.barred.extend(kernels.bars(&needs));
        let conflict = needs.parameters.iter().find_map(|(key, want)| {
            let term = others.parameters.get(key).filter(|term| term.want.and(want).is_none())?;
            let why = format!("{} needs {}", term.by.join(", "), term.want);
            Some(Bar::Parameter { key: key.to_string(), needs: want.to_string(), why })
        });
        let everywhere = members.iter().map(|m| MemberName(m.server_name.clone()));
        workload.barred.extend(everywhere.filter_map(|member| Some((member, conflict.clone()?))));
    }
}

/// A cluster's contract, and how its kernels differ from it.
///
/// # Errors
/// [`ContractError`]. A member that cannot be asked is in the plan, with the reason.
pub async fn plan(client: &Client, shell: &dyn Shell) -> Result<Plan, ContractError> {
    Ok(observe(client, shell).await?.0)
}

async fn observe(
    client: &Client,
    shell: &dyn Shell,
) -> Result<(Plan, BTreeMap<String, Kernel>), ContractError> {
    let server = client.server_info().await.map_err(asking("ask the server for its cluster"))?;
    if !server.environment.server_clustered {
        return Err(ContractError::NotClustered(client.endpoint().to_string()));
    }
    let members = client.members().await.map_err(asking("ask for the cluster's members"))?;
    for member in &members {
        if let Some(Err(FormatError::Newer(source))) = Kernel::noted(member) {
            return Err(ContractError::Newer { member: member.server_name.clone(), source });
        }
    }
    let names = || members.iter().map(|m| &m.server_name);
    if !names().any(|name| shell.reaches(name)) {
        return Err(ContractError::Unreachable(names().cloned().collect()));
    }
    let instances = client
        .list_instances(Scope::AllProjects, requests::instances::Detail::Settings, None)
        .await
        .map_err(asking("ask for the cluster's instances"))?;
    let projects = client.projects().await.map_err(asking("ask for the cluster's projects"))?;
    let profiles = profiles(client, &projects).await.map_err(asking("ask for the cluster's profiles"))?;
    let contract = contract(&projects, &profiles, &instances);
    let mut here: BTreeMap<&str, Vec<(String, Needs)>> = BTreeMap::new();
    for i in &instances {
        here.entry(&i.location).or_default().push((id_of(i).to_string(), Needs::of(&i.expanded_config)));
    }
    let question = Question::about(here.values().flatten().map(|(_, needs)| needs)).and(&contract);
    let directory = client.dialect().facts().directory;
    let look = async |member: &Member| {
        let name = &member.server_name;
        let looked = match (member.status.as_str(), shell.reaches(name)) {
            ("Offline", _) => Err("it is offline".to_owned()),
            (_, false) => Err("there is no way to run programs on it".to_owned()),
            _ => Kernel::look(shell, name, directory, &question).await,
        };
        (name.clone(), looked)
    };
    let looked: Vec<_> = stream::iter(&members).map(look).buffered(AT_ONCE).collect().await;
    let mut kernels = BTreeMap::new();
    let mut plans = Vec::new();
    for (name, looked) in looked {
        plans.push(match looked {
            Err(why) => MemberPlan::unknown(&name, why),
            Ok(kernel) => {
                let here = here.get(name.as_str()).map_or(&[][..], Vec::as_slice);
                let plan = MemberPlan::make(&name, &kernel, &contract, here);
                kernels.insert(name, kernel);
                plan
            }
        });
    }
    Ok((Plan { refused: contract.refused, members: plans }, kernels))
}

/// The profiles of all projects that have their own, with their projects.
async fn profiles(client: &Client, projects: &[Project]) -> Result<Vec<(String, Profile)>, Error> {
    let mut all = Vec::new();
    for project in projects {
        let has_own = project.name == "default" || project.is("features.profiles");
        if has_own {
            let profiles = client.profiles(&project.name).await?;
            all.extend(profiles.into_iter().map(|profile| (project.name.clone(), profile)));
        }
    }
    Ok(all)
}

/// What instances and profiles say themselves. Who may use only a restricted project is no administrator of the hosts.
fn contract(projects: &[Project], profiles: &[(String, Profile)], instances: &[Instance]) -> Contract {
    let of_profiles = profiles.iter().map(|(project, profile)| {
        let name = match project.as_str() {
            "default" => format!("profile {}", profile.name),
            project => format!("profile {project}/{}", profile.name),
        };
        (project.as_str(), name, &profile.config)
    });
    let of_instances = instances.iter().map(|i| (project_of(i), id_of(i).to_string(), &i.config));
    let all = of_profiles.chain(of_instances).map(|(project, who, config)| {
        let mut needs = Needs::of(config);
        if projects.iter().any(|p| p.name == project && p.is("restricted")) && !needs.is_empty() {
            let parameters = needs.parameters.keys().map(ToString::to_string);
            let what: Vec<String> =
                parameters.chain(needs.modules.iter().map(|name| format!("module {name}"))).collect();
            let why = format!(
                "project {project} is restricted, and its users do not administer the hosts: have a profile of another \
                 project say it"
            );
            needs = Needs { bad: vec![Refusal { what: what.join(", "), why }], ..Needs::default() };
        }
        (who, needs)
    });
    Contract::of(all)
}

/// What was done on a member, or why it was not.
pub type Told = (String, Result<Vec<Step>, String>);

/// Carries out a plan, and returns how the members are then. Each member has a note of what it cannot have, for
/// placement. A member on which something fails does not keep the others from theirs.
///
/// # Errors
/// [`ContractError`].
pub async fn apply(
    client: &Client,
    shell: &dyn Shell,
    plan: &Plan,
    tell: &dyn Fn(Told),
) -> Result<Plan, ContractError> {
    let changed = plan.members.iter().filter(|m| !m.steps.is_empty());
    let mut work = stream::iter(changed)
        .map(|m| async move {
            let given = give(shell, &m.member, &m.steps).await;
            (m.member.clone(), given.map(|()| m.steps.clone()))
        })
        .buffered(AT_ONCE);
    while let Some(told) = work.next().await {
        tell(told);
    }
    let (after, kernels) = observe(client, shell).await?;
    for (member, kernel) in kernels {
        note(client, &member, kernel.for_good().note()).await.map_err(asking("note what a member lacks"))?;
    }
    Ok(after)
}

async fn give(shell: &dyn Shell, member: &str, steps: &[Step]) -> Result<(), String> {
    let mut argv = ["sh", "-c", GIVE, "sh"].map(str::to_owned).to_vec();
    for step in steps {
        argv.extend(match step {
            Step::Set(key, value) => vec!["set".to_owned(), key.path().to_owned(), value.clone()],
            Step::Load(name) => vec!["load".to_owned(), name.clone()],
            Step::Write(path, text) => vec!["write".to_owned(), path.clone(), text.clone()],
        });
    }
    let ran = shell.run(member, &argv).await?;
    match ran.code {
        0 => Ok(()),
        code if ran.stderr.trim().is_empty() => Err(format!("its shell ended with {code}")),
        _ => Err(ran.stderr.trim().replace('\n', "; ")),
    }
}

/// Writes or removes a member's note, if it is not so already.
async fn note(client: &Client, member: &str, text: Option<String>) -> Result<(), Error> {
    let noted = |now: &Member| {
        let mut new = now.writable();
        match &text {
            Some(text) => drop(new.config.insert(NOTE.to_owned(), text.clone())),
            None => drop(new.config.remove(NOTE)),
        }
        new
    };
    client.change_member(member, noted).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::Config;

    /// Whoever may set `user.*` keys of an instance in a restricted project must not rule the hosts.
    #[test]
    fn a_restricted_project_rules_no_host() {
        let config = |pairs: &[(&str, &str)]| -> Config {
            pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
        };
        let project = |name: &str, settings: &[(&str, &str)]| Project {
            name: name.into(),
            config: config(settings),
            ..Project::default()
        };
        let asks = config(&[
            ("user.stead.sysctl.kernel.yama.ptrace_scope", "=0"),
            ("user.stead.module.dccp", "true"),
        ]);
        let instance = |project: &str| Instance {
            name: "c1".into(),
            project: project.into(),
            config: asks.clone(),
            ..Instance::default()
        };
        let projects = [project("default", &[]), project("dev", &[("restricted", "true")])];
        let contract = contract(&projects, &[], &[instance("dev")]);
        assert!(contract.parameters.is_empty() && contract.modules.is_empty());
        let why = contract.refused[0].to_string();
        assert!(
            why.starts_with("dev/c1: kernel.yama.ptrace_scope, module dccp: project dev is restricted"),
            "{why}"
        );
        assert_eq!(super::contract(&projects, &[], &[instance("default")]).parameters.len(), 1);
    }
}
