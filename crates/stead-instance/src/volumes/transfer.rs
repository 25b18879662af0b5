//! Makes the transfer of a volume between two members safe from power cuts.
//!
//! The order is: [`Transfer::prepare`], [`Transfer::keep_source`], the engine's move,
//! [`Transfer::restore_metadata`], [`Transfer::sync_target`], [`Transfer::give_up_source`] and [`Transfer::purge_source`]. After an interruption, the safety copy is a leftover
//! like any other.

use super::{Host, VolumeError, VolumePath, Volumes, metadata, path::BEFORE_MOVE};
use crate::deletion::Evidence;
use stead_incus::types::Instance;

pub(crate) struct Transfer<'a> {
    source: Host<'a>,
    target: Host<'a>,
    driver: String,
    /// The place of the safety copy on the source. Its label also identifies the transfer on the target.
    safety_copy: VolumePath,
}

impl<'a> Transfer<'a> {
    /// Notes on the member `to` that it is about to receive `instance`. Returns `None` without shell access to both
    /// members, or if the pool does not store volumes as directories.
    pub async fn prepare(
        volumes: Volumes<'a>,
        instance: &Instance,
        to: &str,
    ) -> Result<Option<Self>, VolumeError> {
        if !volumes.shell.reaches(&instance.location) || !volumes.shell.reaches(to) {
            return Ok(None);
        }
        let Some(driver) = volumes.directory_driver(instance).await? else { return Ok(None) };
        let source = volumes.host(&instance.location).await?;
        let target = volumes.host(to).await?;
        let Some(volume) = source.place_of(instance) else { return Ok(None) };
        let safety_copy = volume.kept(BEFORE_MOVE);
        target.expect(&safety_copy).await?;
        Ok(Some(Self { source, target, driver, safety_copy }))
    }

    /// Makes a copy of the stopped instance's volume that the engine will not delete.
    pub async fn keep_source(&self) -> Result<(), VolumeError> {
        let kept = self.source.keep(&self.safety_copy, &self.driver).await;
        if kept.is_err() {
            // `repair` removes the incomplete copy if this fails too.
            let _ = self.purge_source().await;
        }
        kept
    }

    /// Gives the volume of `received` what only the safety copy still has.
    pub async fn restore_metadata(&self, received: &Instance) -> Result<(), VolumeError> {
        match self.target.place_of(received).filter(|_| self.driver == "dir") {
            Some(volume) => {
                metadata::restore((&self.source, &self.safety_copy), (&self.target, &volume)).await
            }
            None => Ok(()),
        }
    }

    /// Syncs the volume of `received`, which the engine has copied to the target. Returns `None` if the target may have
    /// lost a part of it.
    pub async fn sync_target(&self, received: &Instance) -> Result<Option<Evidence>, VolumeError> {
        let volume = self.target.place_of(received).filter(|_| received.location == self.target.member.0);
        let Some(volume) = volume else { return Ok(None) };
        let is_complete = self.target.sync_received(&self.safety_copy, &volume).await?;
        Ok(is_complete.then(|| Evidence::Received { by: self.target.member.clone() }))
    }

    /// Gives up the safety copy. Do this before the instance starts: afterwards, the two copies differ.
    pub async fn give_up_source(&self, evidence: &Evidence) -> Result<(), VolumeError> {
        self.source.give_up(&self.safety_copy, evidence).await
    }

    /// Frees the space of a safety copy that was given up.
    pub async fn purge_source(&self) -> Result<(), VolumeError> {
        self.source.purge(&self.safety_copy, &self.driver).await
    }
}
