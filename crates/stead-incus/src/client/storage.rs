//! Storage pools and volumes.

use super::{Client, contents, shape};
use crate::{
    ETag, Error, Feature, Scope, Tagged,
    requests::{server, storage},
    types::{Project, StoragePool, StorageSpace, Volume, VolumeState},
};
use serde::Deserialize;
use std::collections::BTreeSet;

/// The part of `GET /1.0` that lists storage drivers.
#[derive(Deserialize)]
struct ServerDrivers {
    #[serde(default)]
    environment: DriverList,
}

#[derive(Default, Deserialize)]
struct DriverList {
    storage_supported_drivers: Option<Vec<Driver>>,
}

#[derive(Deserialize)]
struct Driver {
    #[serde(rename = "Name", alias = "name")]
    name: String,
    #[serde(rename = "Remote", alias = "remote")]
    remote: bool,
}

impl Client {
    /// The names of the `pools` that are shared storage: every member reaches their volumes. The server's list of drivers
    /// decides; for a driver that it does not list, [`StoragePool::is_shared`] does. An unknown driver counts as local.
    pub async fn shared_pools(&self, pools: &[StoragePool]) -> Result<BTreeSet<String>, Error> {
        let server: ServerDrivers = self.fetch(&server::get()).await?;
        let drivers = server.environment.storage_supported_drivers.unwrap_or_default();
        let is_shared = |pool: &&StoragePool| {
            drivers.iter().find(|d| d.name == pool.driver).map_or_else(|| pool.is_shared(), |d| d.remote)
        };
        Ok(pools.iter().filter(is_shared).map(|pool| pool.name.clone()).collect())
    }
    /// All storage pools.
    pub async fn storage_pools(&self) -> Result<Vec<StoragePool>, Error> {
        self.list(&storage::pools()).await
    }
    /// One pool; LXD 5.0 sends no ETag with it.
    pub async fn storage_pool(&self, name: &str) -> Result<(StoragePool, Option<ETag>), Error> {
        let request = storage::pool(name);
        let (envelope, etag) = self.send(&request).await?;
        Ok((shape(&request, contents(envelope))?, etag))
    }
    /// A pool's space on the member that answers, or on `target`.
    pub async fn storage_space(&self, name: &str, target: Option<&str>) -> Result<StorageSpace, Error> {
        self.fetch(&storage::pool_space(name, target)).await
    }
    /// Volumes of a pool.
    pub async fn volumes(&self, pool: &str, scope: Scope<'_>) -> Result<Vec<Volume>, Error> {
        self.list(&storage::volumes(pool, scope)).await
    }
    /// Volumes of a pool in all projects, of which these are the ones there are.
    pub async fn volumes_of_all(&self, pool: &str, projects: &[Project]) -> Result<Vec<Volume>, Error> {
        if self.has(Feature::VolumesAllProjects).await? {
            return self.volumes(pool, Scope::AllProjects).await;
        }
        let mut all = Vec::new();
        for project in projects {
            for mut volume in self.volumes(pool, Scope::Project(&project.name)).await? {
                if volume.project.is_empty() {
                    volume.project.clone_from(&project.name);
                }
                all.push(volume);
            }
        }
        Ok(all)
    }
    /// One volume.
    pub async fn volume(
        &self,
        pool: &str,
        project: &str,
        kind: &str,
        name: &str,
        target: Option<&str>,
    ) -> Result<Tagged<Volume>, Error> {
        self.fetch_tagged(&storage::volume(pool, project, kind, name, target)).await
    }
    /// Space used by a volume.
    pub async fn volume_state(
        &self,
        pool: &str,
        project: &str,
        kind: &str,
        name: &str,
        target: Option<&str>,
    ) -> Result<VolumeState, Error> {
        self.fetch(&storage::volume_state(pool, project, kind, name, target)).await
    }
}
