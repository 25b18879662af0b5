//! Gives upgrades access to the members' hosts: through the agent on Stead nodes, and through a shell elsewhere.

use crate::{
    cli::App,
    commands::fleet::{Target, health_now},
    error::{Error, Result},
    member_shell::ShellArgument,
};
use stead_cluster::{Events, Record, access::remote, up};
use stead_fleet::{
    health::Health,
    shell::Shell,
    upgrade::{Answer, World},
};
use stead_incus::Client;
use stead_model::{
    ImageName,
    agent::{DiskOutcome, StopRequest},
};
use stead_os::chain;
use stead_placement::snapshot::MemberName;

/// Seconds that a node's services get to stop before a reboot.
const STOP_TIMEOUT_S: u32 = 60;

/// Checks that an image exists and contains the cluster's engine. Returns the engine version in the image, if known.
pub fn check_image(app: &App, target: &Target, image: &ImageName) -> Result<Option<String>> {
    let (_, manifest) = app.host.store()?.manifest(image)?;
    let has = match &target.cluster {
        Some(cluster) => Record::require(&app.host.layout(cluster))?.engine,
        None => manifest.engine,
    };
    if manifest.engine != has {
        return Err(Error::bad_input(format!(
            "image {image} contains {}, but the cluster runs {has}",
            manifest.engine
        )));
    }
    Ok(manifest.engine_version().map(str::to_owned))
}

/// The hosts of the cluster selected on the command line.
pub struct Hosts<'a> {
    pub app: &'a App,
    pub target: &'a Target,
    pub argument: &'a ShellArgument,
    pub shell: &'a dyn Shell,
}

impl Hosts<'_> {
    /// Returns whether a member keeps its state across a reboot. Hosts that are not Stead nodes are assumed to.
    async fn keeps_state(&self, member: &str) -> Result<bool> {
        let Some(cluster) = &self.target.cluster else { return Ok(true) };
        let status = remote::connect(&self.app.host, cluster, member)?.status().await?;
        let is_kept = |outcome| matches!(outcome, DiskOutcome::Formatted | DiskOutcome::Found);
        let nodes = Record::require(&self.app.host.layout(cluster))?.spec.resolve();
        let has_persistent_root = nodes.iter().any(|n| n.name == status.name && n.persistent_root);
        Ok(has_persistent_root || status.disks.iter().any(|disk| is_kept(disk.outcome)))
    }

    /// Fails if a reboot would remove the member from its cluster.
    pub async fn must_keep_state(&self, member: &str) -> Result<()> {
        match self.keeps_state(member).await? {
            true => Ok(()),
            false => Err(Error::bad_input_hint(
                format!("{member} has no persistent disk, so a reboot would remove it from the cluster"),
                "add a disk with the role `data` to the nodes in the cluster file",
            )),
        }
    }

    async fn stdout_of(&self, member: &str, argv: &[&str]) -> std::result::Result<String, String> {
        let argv: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
        let output = self.shell.run(member, &argv).await?;
        match output.code {
            0 => Ok(output.stdout),
            code => Err(format!("{} exited with status {code}: {}", argv.join(" "), output.stderr.trim())),
        }
    }
}

impl World for Hosts<'_> {
    fn connect(&self) -> Answer<'_, Client> {
        Box::pin(async { self.target.client(self.app).await.map_err(|e| e.message()) })
    }

    fn health(&self) -> Answer<'_, Health> {
        Box::pin(async { health_now(self.app, self.target, self.argument).await.map_err(|e| e.message()) })
    }

    fn boot_id<'a>(&'a self, member: &'a str) -> Answer<'a, String> {
        Box::pin(async move {
            let Some(cluster) = &self.target.cluster else {
                return self.stdout_of(member, &["cat", "/proc/sys/kernel/random/boot_id"]).await;
            };
            let agent = remote::connect(&self.app.host, cluster, member).map_err(|e| chain(&e))?;
            Ok(agent.status().await.map_err(|e| chain(&e))?.boot_id)
        })
    }

    fn reboot<'a>(&'a self, member: &'a str) -> Answer<'a, ()> {
        Box::pin(async move {
            let Some(cluster) = &self.target.cluster else {
                return self.stdout_of(member, &["reboot"]).await.map(drop);
            };
            let agent = remote::connect(&self.app.host, cluster, member).map_err(|e| chain(&e))?;
            agent.reboot(&StopRequest { deadline_s: STOP_TIMEOUT_S }).await.map(drop).map_err(|e| chain(&e))
        })
    }

    fn boot_image<'a>(&'a self, member: &'a str, image: &'a str) -> Answer<'a, ()> {
        Box::pin(async move {
            let Some(cluster) = &self.target.cluster else {
                return Err("only Stead nodes can boot a Stead image".to_owned());
            };
            let renewed = async {
                let node = remote::require_node(&self.app.host, cluster, member)?;
                up::reimage_node(&self.app.host, cluster, &node, image.parse()?, &Events::none()).await?;
                Ok::<_, Error>(())
            };
            renewed.await.map_err(|e| e.message())
        })
    }

    fn boot_image_on_all<'a>(&'a self, members: &'a [MemberName], image: &'a str) -> Answer<'a, ()> {
        Box::pin(async move {
            let Some(cluster) = &self.target.cluster else {
                return Err("only Stead nodes can boot a Stead image".to_owned());
            };
            let renewed = async {
                let nodes = members.iter().map(|m| remote::require_node(&self.app.host, cluster, &m.0));
                let nodes = nodes.collect::<std::result::Result<Vec<_>, _>>()?;
                up::reimage_together(&self.app.host, cluster, &nodes, image.parse()?, &Events::none())
                    .await?;
                Ok::<_, Error>(())
            };
            renewed.await.map_err(|e| e.message())
        })
    }
}
