//! Converts the marks that earlier releases have left on instances and volumes.

use crate::{id_of, uuid_of};
use stead_core::engine_names::InstanceId;
use stead_incus::{
    Client, Error,
    should_run::ShouldRun,
    types::{Config, Devices, Instance},
};

/// Until 0.4.0, a restore set this on each running instance before it stopped the instance.
pub(crate) const WAS_RUNNING: &str = "user.stead.returns";
/// Until 0.4.0, a volume had this prefix while it was being deleted.
const SET_ASIDE: &str = ".stead-left-";

/// Replaces [`WAS_RUNNING`], if the instance has it, with the mover's record on `member`.
pub(crate) async fn power_mark(client: &Client, instance: &Instance, member: &str) -> Result<(), Error> {
    if !instance.config.contains_key(WAS_RUNNING) {
        return Ok(());
    }
    let InstanceId { project, name } = id_of(instance);
    let record = ShouldRun { project, name, frozen: false, has_shell: false, uuid: uuid_of(instance) };
    client.record_should_run(member, &record).await?;
    let unset = Config::from([(WAS_RUNNING.to_owned(), String::new())]);
    client.patch_instance(&record.project, &record.name, &unset, &Devices::new()).await
}

/// Returns the name of the volume in a pool's `directory`.
pub(crate) fn volume_name(directory: &str) -> &str {
    directory.trim_start_matches(SET_ASIDE)
}
