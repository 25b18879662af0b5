//! Restores or tries the chosen backups, one after the other. Each is planned when its manifest has been read.

use super::{
    BackupError, Context, Stored, archive,
    catalog::file_of,
    import,
    manifest::Manifest,
    restoration::{Planner, Restoration, RestoreOptions},
};
use crate::{
    instance::id_of,
    observe::{self, Facts, GatherOptions},
};
use stead_core::format;
use stead_os::chain;
use stead_placement::snapshot::{InstanceId, MemberName};

#[derive(Debug, Default)]
pub struct Restored {
    pub done: Vec<Restoration>,
    /// The instances that exist, if none was named.
    pub skipped: Vec<InstanceId>,
    pub failed: Vec<(InstanceId, String)>,
    /// The instances that only another cluster has backed up, each with that cluster.
    pub elsewhere: Vec<(InstanceId, String)>,
}

/// Restores or tries the chosen backups. A failure does not stop the others.
pub async fn restore(context: Context<'_>, options: &RestoreOptions) -> Result<Restored, BackupError> {
    let _alone = if options.dry_run { None } else { Some(context.exclusive().await?) };
    let observe =
        async || Ok::<_, BackupError>(Box::pin(observe::gather(context.client, GatherOptions::QUIET)).await?);
    let listed = context.until_stopped(async { Ok(context.repository.snapshots().await?) });
    let (snapshots, mut facts) = tokio::try_join!(listed, observe())?;
    let chosen = options.selection.choose(snapshots.clone(), &context.source().await?)?;
    if let Some(unknown) = options.member.as_ref().filter(|member| facts.member(&member.0).is_none()) {
        return Err(BackupError::Selection(format!("member {unknown} not found in the cluster")));
    }
    let (mut report, mut placed) = (Restored::default(), Vec::<(Manifest, MemberName)>::new());
    report.elsewhere.extend(options.selection.left_out(&snapshots, &chosen));
    let count = chosen.len();
    for (index, backup) in chosen.into_iter().enumerate() {
        let id = backup.instance.clone();
        let exists = |facts: &Facts| !options.is_trial && facts.instances.iter().any(|i| id_of(i) == id);
        let result = async {
            if !options.dry_run && Box::pin(import::clean_up(context, &facts.instances, &id)).await? {
                facts = observe().await?;
                if exists(&facts) {
                    return Ok(None);
                }
            }
            match exists(&facts) {
                true if options.selection.names.is_empty() => Ok(None),
                true => Err(BackupError::Refused(
                    "it exists; rename or delete it and its volumes first, or pass --trial".into(),
                )),
                false => Box::pin(restore_one(context, options, &facts, &placed, backup)).await.map(Some),
            }
        };
        match result.await {
            Ok(Some((restoration, manifest))) => {
                placed.extend((!options.is_trial).then(|| (manifest, restoration.member.clone())));
                report.done.push(restoration);
                if !options.dry_run && index + 1 < count {
                    facts = observe().await?;
                }
            }
            Ok(None) => report.skipped.push(id),
            Err(error) => report.failed.push((id, chain(&error))),
        }
    }
    Ok(report)
}

async fn restore_one(
    context: Context<'_>,
    options: &RestoreOptions,
    facts: &Facts,
    placed: &[(Manifest, MemberName)],
    backup: Stored,
) -> Result<(Restoration, Manifest), BackupError> {
    let mut download =
        context.repository.download(&backup.snapshot, &format!("/{}", file_of(&backup.instance)))?;
    let manifest: Manifest = match context
        .until_stopped(async { Ok(archive::read_manifest(&mut download.output).await) })
        .await?
    {
        Ok(text) => format::decode(text)?,
        Err(error) => return Err(import::explain(download, error.into()).await),
    };
    if manifest.instance != backup.instance || manifest.export_bytes.len() != manifest.volumes.len() + 1 {
        return Err(std::io::Error::other("its manifest describes something else").into());
    }
    let receiver = context.client.server_info().await?.environment.server_name.clone();
    let profiles =
        match facts.resources.projects.iter().any(|project| project.name == manifest.instance.project) {
            true => context.client.profiles(&manifest.instance.project).await?,
            false => Vec::new(),
        };
    let planner = Planner { context, options, facts, manifest: &manifest, profiles: &profiles };
    let restoration = planner.plan(backup, placed, &receiver).map_err(BackupError::Refused)?;
    let largest_volume = manifest.export_bytes[1..].iter().copied().max().unwrap_or(0);
    let root = manifest.export_bytes[0];
    let (member, is_direct) = (&restoration.member.0, restoration.member.0 == receiver);
    tokio::try_join!(
        context.check_staging(&receiver, root + if is_direct { largest_volume } else { 0 }),
        context.check_staging(member, largest_volume)
    )?;
    if !options.dry_run {
        let verb = if options.is_trial { "trying" } else { "restoring" };
        (context.emit)(format!("{verb} {} on {member}", manifest.instance));
        Box::pin(import::apply(context, &restoration, &manifest, download, options.is_trial)).await?;
    }
    Ok((restoration, manifest))
}
