//! Applies the sysctls and kernel modules that instances require to every member of their cluster.
//!
//! | module | purpose |
//! |---|---|
//! | `requirements` | parses and merges the settings of instances and profiles |
//! | `kernel` | reads a member's kernel, and whether the member may change it |
//! | [`plan`](mod@plan) | compares the two and lists the steps for each member, without I/O |
//!
//! This module queries the cluster, applies a plan and derives placement constraints. All members get the same
//! settings, so that any instance can move to any member. Commands run on members through [`crate::shell`].

mod kernel;
pub mod plan;
pub(crate) mod requirements;

use crate::{
    instance::{id_of, project_of},
    request::{RequestError, request_failed},
    shell::{CommandOutput, Shell, ShellError},
};
use futures_util::{StreamExt, stream};
use kernel::{Kernel, Query, RECORD_KEY};
use plan::{MemberPlan, Plan, Step};
use requirements::{ClusterRequirements, Refusal, Requirements};
use std::collections::BTreeMap;
use stead_core::{
    Failure, FailureKind,
    format::{FormatError, NewerFormat},
};
use stead_incus::{
    Client, Error, Scope, requests,
    types::{Instance, Member, Profile, Project},
};
use stead_placement::snapshot::{Constraint, MemberName, Workload};

/// Number of members that are queried or changed in parallel.
const CONCURRENCY: usize = 8;
const APPLY_SCRIPT: &str = include_str!("give.sh");

#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    #[error("the server at {0} is not clustered")]
    NotClustered(String),
    #[error("no shell access to {}", .0.join(", "))]
    Unreachable(Vec<String>),
    /// A member's kernel record was written by a newer release.
    #[error("cannot read {RECORD_KEY} of member {member}")]
    Newer {
        member: String,
        #[source]
        source: NewerFormat,
    },
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Failure for SysctlError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NotClustered(_) | Self::Unreachable(_) => FailureKind::BadInput,
            Self::Newer { .. } => FailureKind::Failed,
            Self::Request(e) => e.source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotClustered(_) | Self::Newer { .. } => None,
            Self::Unreachable(_) => {
                Some("provide shell access, for example with --shell 'ssh root@{member}'".into())
            }
            Self::Request(e) => e.source.hint(),
        }
    }
}

/// The known state of each member's kernel, by member name.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Kernels(BTreeMap<String, Result<Kernel, FormatError>>);

impl Kernels {
    /// Queries the kernels of all online members. If there is no shell access to a member, uses the kernel record that
    /// [`apply`] stored in the member's configuration. Does nothing if there are no requirements.
    pub async fn query(
        client: &Client,
        members: &[&Member],
        shell: &dyn Shell,
        all: &[Requirements],
    ) -> Self {
        let query = Query::for_requirements(all);
        if query.is_empty() {
            return Self::default();
        }
        let directory = client.dialect().facts().directory;
        let ask = async |member: &Member| {
            let name = member.server_name.clone();
            let result = match shell.reaches(&name) {
                true => Kernel::query(shell, &name, directory, &query).await.ok(),
                false => None,
            };
            Some((name, result.map(Ok).or_else(|| Kernel::from_record(member))?))
        };
        let online = members.iter().copied().filter(|m| m.status != "Offline");
        let kernels: Vec<_> = stream::iter(online).map(ask).buffered(CONCURRENCY).collect().await;
        Self(kernels.into_iter().flatten().collect())
    }

    /// Returns the members that cannot meet these requirements, each with its constraint.
    pub fn constraints(&self, needs: &Requirements) -> BTreeMap<MemberName, Constraint> {
        if needs.is_empty() {
            return BTreeMap::new();
        }
        let bar = |kernel: &Result<Kernel, FormatError>| match kernel {
            Ok(kernel) => kernel.constraint(needs),
            // A member has a kernel record only if it has limits, so exclude the member if its record is unreadable.
            Err(error) => Some(Constraint::Parameter {
                key: RECORD_KEY.to_owned(),
                needs: "a readable record".to_owned(),
                why: error.to_string(),
            }),
        };
        self.0.iter().filter_map(|(name, kernel)| Some((MemberName(name.clone()), bar(kernel)?))).collect()
    }
}

/// Excludes members that cannot meet a new instance's requirements. Excludes all members if the requirements conflict
/// with those of an existing instance.
pub async fn add_constraints(
    client: &Client,
    members: &[&Member],
    instances: &[Instance],
    shell: &dyn Shell,
    batch: &mut [Workload],
) {
    let needs: Vec<Requirements> = batch.iter().map(|w| Requirements::parse(&w.settings)).collect();
    let kernels = Kernels::query(client, members, shell, &needs).await;
    let others = ClusterRequirements::merge(
        instances.iter().map(|i| (id_of(i).to_string(), Requirements::parse(&i.expanded_config))),
    );
    for (workload, needs) in batch.iter_mut().zip(needs) {
        workload.barred.extend(kernels.constraints(&needs));
        let conflict = needs.parameters.iter().find_map(|(key, want)| {
            let term = others.parameters.get(key).filter(|term| term.want.and(want).is_none())?;
            let reason = format!("{} needs {}", term.by.join(", "), term.want);
            Some(Constraint::Parameter { key: key.to_string(), needs: want.to_string(), why: reason })
        });
        let everywhere = members.iter().map(|m| MemberName(m.server_name.clone()));
        workload.barred.extend(everywhere.filter_map(|member| Some((member, conflict.clone()?))));
    }
}

/// Compares every member's kernel with the cluster's requirements. A member that cannot be queried appears in the plan
/// with the reason.
pub async fn plan(client: &Client, shell: &dyn Shell) -> Result<Plan, SysctlError> {
    Ok(observe(client, shell).await?.0)
}

async fn observe(
    client: &Client,
    shell: &dyn Shell,
) -> Result<(Plan, BTreeMap<String, Kernel>), SysctlError> {
    let server = client.server_info().await.map_err(request_failed("get the server's information"))?;
    if !server.environment.server_clustered {
        return Err(SysctlError::NotClustered(client.endpoint().to_string()));
    }
    let members = client.members().await.map_err(request_failed("list the cluster's members"))?;
    for member in &members {
        if let Some(Err(FormatError::Newer(source))) = Kernel::from_record(member) {
            return Err(SysctlError::Newer { member: member.server_name.clone(), source });
        }
    }
    let names = || members.iter().map(|m| &m.server_name);
    if !names().any(|name| shell.reaches(name)) {
        return Err(SysctlError::Unreachable(names().cloned().collect()));
    }
    let instances = client
        .list_instances(Scope::AllProjects, requests::instances::Detail::Settings, None)
        .await
        .map_err(request_failed("list the cluster's instances"))?;
    let projects = client.projects().await.map_err(request_failed("list the cluster's projects"))?;
    let profiles =
        profiles(client, &projects).await.map_err(request_failed("list the cluster's profiles"))?;
    let contract = collect_requirements(&projects, &profiles, &instances);
    let mut by_member: BTreeMap<&str, Vec<(String, Requirements)>> = BTreeMap::new();
    for i in &instances {
        by_member
            .entry(&i.location)
            .or_default()
            .push((id_of(i).to_string(), Requirements::parse(&i.expanded_config)));
    }
    let query = Query::for_requirements(by_member.values().flatten().map(|(_, needs)| needs)).and(&contract);
    let directory = client.dialect().facts().directory;
    let query_member = async |member: &Member| {
        let name = &member.server_name;
        let result = match (member.status.as_str(), shell.reaches(name)) {
            ("Offline", _) => Err("the member is offline".to_owned()),
            (_, false) => Err("no shell access to the member".to_owned()),
            _ => Kernel::query(shell, name, directory, &query).await.map_err(|e| e.to_string()),
        };
        (name.clone(), result)
    };
    let result: Vec<_> = stream::iter(&members).map(query_member).buffered(CONCURRENCY).collect().await;
    let mut kernels = BTreeMap::new();
    let mut plans = Vec::new();
    for (name, result) in result {
        plans.push(match result {
            Err(reason) => MemberPlan::unknown(&name, reason),
            Ok(kernel) => {
                let by_member = by_member.get(name.as_str()).map_or(&[][..], Vec::as_slice);
                let plan = MemberPlan::new(&name, &kernel, &contract, by_member);
                kernels.insert(name, kernel);
                plan
            }
        });
    }
    Ok((Plan { refused: contract.refused, members: plans }, kernels))
}

/// Lists (project, profile) pairs for all projects that have their own profiles.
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

/// Merges the requirements of instances and profiles. Requirements from restricted projects are refused, because the
/// users of those projects do not administer the hosts.
fn collect_requirements(
    projects: &[Project],
    profiles: &[(String, Profile)],
    instances: &[Instance],
) -> ClusterRequirements {
    let of_profiles = profiles.iter().map(|(project, profile)| {
        let name = match project.as_str() {
            "default" => format!("profile {}", profile.name),
            project => format!("profile {project}/{}", profile.name),
        };
        (project.as_str(), name, &profile.config)
    });
    let of_instances = instances.iter().map(|i| (project_of(i), id_of(i).to_string(), &i.config));
    let all = of_profiles.chain(of_instances).map(|(project, owner, config)| {
        let mut needs = Requirements::parse(config);
        if projects.iter().any(|p| p.name == project && p.is("restricted")) && !needs.is_empty() {
            let parameters = needs.parameters.keys().map(ToString::to_string);
            let what: Vec<String> =
                parameters.chain(needs.modules.iter().map(|name| format!("module {name}"))).collect();
            let reason = format!(
                "project {project} is restricted and may not change host kernels; move the setting to a \
                 profile in an unrestricted project"
            );
            needs = Requirements {
                invalid: vec![Refusal { what: what.join(", "), reason }],
                ..Requirements::default()
            };
        }
        (owner, needs)
    });
    ClusterRequirements::merge(all)
}

/// A member's name, and the steps applied there or the reason for the failure.
pub type MemberResult = (String, Result<Vec<Step>, ShellError>);

/// Applies a plan and returns a new plan that reflects the result. A failure on one member does not stop the others.
///
/// The sysctls and modules that a member cannot change are recorded in its configuration, where placement reads them.
pub async fn apply(
    client: &Client,
    shell: &dyn Shell,
    plan: &Plan,
    emit: &dyn Fn(MemberResult),
) -> Result<Plan, SysctlError> {
    let changed = plan.members.iter().filter(|m| !m.steps.is_empty());
    let mut work = stream::iter(changed)
        .map(|m| async move {
            let given = apply_steps(shell, &m.member, &m.steps).await;
            (m.member.clone(), given.map(|()| m.steps.clone()))
        })
        .buffered(CONCURRENCY);
    while let Some(result) = work.next().await {
        emit(result);
    }
    let (after, kernels) = observe(client, shell).await?;
    for (member, kernel) in kernels {
        save_record(client, &member, kernel.fixed_limits().to_record())
            .await
            .map_err(request_failed("save the member's kernel record"))?;
    }
    Ok(after)
}

async fn apply_steps(shell: &dyn Shell, member: &str, steps: &[Step]) -> Result<(), ShellError> {
    let mut argv = ["sh", "-c", APPLY_SCRIPT, "sh"].map(str::to_owned).to_vec();
    for step in steps {
        argv.extend(match step {
            Step::Set(key, value) => vec!["set".to_owned(), key.path().to_owned(), value.clone()],
            Step::Load(name) => vec!["load".to_owned(), name.clone()],
            Step::Write(path, text) => vec!["write".to_owned(), path.clone(), text.clone()],
        });
    }
    let output = shell.run(member, &argv).await?;
    match output.code {
        0 => Ok(()),
        _ => {
            let stderr = output.stderr.trim().replace('\n', "; ");
            Err(CommandOutput { stderr, ..output }.script_error("the script"))
        }
    }
}

/// Writes or removes a member's kernel record if it has changed.
async fn save_record(client: &Client, member: &str, text: Option<String>) -> Result<(), Error> {
    let update = |now: &Member| {
        let mut new = now.writable();
        match &text {
            Some(text) => drop(new.config.insert(RECORD_KEY.to_owned(), text.clone())),
            None => drop(new.config.remove(RECORD_KEY)),
        }
        new
    };
    client.change_member(member, update).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::Config;

    /// A user who can set `user.*` keys in a restricted project must not gain control of the hosts.
    #[test]
    fn restricted_project_cannot_change_hosts() {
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
        let contract = collect_requirements(&projects, &[], &[instance("dev")]);
        assert!(contract.parameters.is_empty() && contract.modules.is_empty());
        let reason = contract.refused[0].to_string();
        assert!(
            reason.starts_with("dev/c1: kernel.yama.ptrace_scope, module dccp: project dev is restricted"),
            "{reason}"
        );
        assert_eq!(collect_requirements(&projects, &[], &[instance("default")]).parameters.len(), 1);
    }
}
