//! Runs the provisioning steps that follow placement.

use crate::instance::{Step, Task};
use crate::{error::Result, host::AnsibleHost};
use std::path::Path;
use stead_core::instance::GROUP;
use stead_incus::ExecChunk;

/// The user's inputs for the SSH and Ansible steps.
#[derive(Debug, Clone, Copy)]
pub struct AnsibleOptions<'a> {
    /// The identity file to log in with.
    pub identity: Option<&'a Path>,
    /// Ansible groups to put the instance in, in addition to the group named by its `user.stead.group`.
    pub groups: &'a [String],
    /// Extra arguments for `ansible-playbook`.
    pub arguments: &'a [String],
}

/// Waits until the instance is ready, then runs the `steps` that [`Task::place`] has not already run.
///
/// `on_step` is called before each step, and `on_output` with the output of the bootstrap script.
pub async fn configure(
    task: &Task<'_>,
    steps: &[Step],
    host: &AnsibleHost,
    options: AnsibleOptions<'_>,
    on_step: impl Fn(&Step),
    on_output: impl Fn(ExecChunk),
) -> Result<()> {
    task.wait_until_ready().await?;
    let mut groups = options.groups.to_vec();
    groups.extend(task.fetch().await?.setting(GROUP).map(str::to_owned));
    let mut connection = host.exec_variables();
    for step in steps {
        match step {
            Step::Create { .. } | Step::Configure { .. } | Step::Move { .. } | Step::Start => {}
            Step::Bootstrap { .. } => {
                on_step(step);
                if let Some(script) = &task.options.script {
                    task.bootstrap(script, &on_output).await?;
                }
            }
            Step::Authorise => {
                on_step(step);
                if let Some(key) = &task.options.key {
                    task.authorize(key).await?;
                }
            }
            Step::AwaitSsh => {
                on_step(step);
                connection = host.wait_for_ssh(task, options.identity).await?;
            }
            Step::Ansible { playbook } => {
                on_step(step);
                host.play(playbook, &groups, &connection, options.arguments).await?;
            }
        }
    }
    Ok(())
}
