//! Client methods for storage pools and volumes.

use super::{Client, decode, into_metadata};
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
    /// Returns the names of the `pools` whose volumes every member can access.
    ///
    /// This uses the server's list of storage drivers. For a driver that the server does not list, it falls back to
    /// [`StoragePool::is_shared`], which treats unknown drivers as local.
    pub async fn shared_pools(&self, pools: &[StoragePool]) -> Result<BTreeSet<String>, Error> {
        let server: ServerDrivers = self.fetch(&server::get()).await?;
        let drivers = server.environment.storage_supported_drivers.unwrap_or_default();
        let is_shared = |pool: &&StoragePool| {
            drivers.iter().find(|d| d.name == pool.driver).map_or_else(|| pool.is_shared(), |d| d.remote)
        };
        Ok(pools.iter().filter(is_shared).map(|pool| pool.name.clone()).collect())
    }
    /// Lists all storage pools.
    pub async fn storage_pools(&self) -> Result<Vec<StoragePool>, Error> {
        self.list(&storage::pools()).await
    }
    /// Returns a storage pool and its ETag. LXD 5.0 sends no ETag for pools.
    pub async fn storage_pool(&self, name: &str) -> Result<(StoragePool, Option<ETag>), Error> {
        let request = storage::pool(name);
        let (envelope, etag) = self.send(&request).await?;
        Ok((decode(&request, into_metadata(envelope))?, etag))
    }
    /// Returns a pool's disk usage on `target`, or on the member that receives the request.
    pub async fn storage_space(&self, name: &str, target: Option<&str>) -> Result<StorageSpace, Error> {
        self.fetch(&storage::pool_space(name, target)).await
    }
    /// Lists the volumes in a pool.
    pub async fn volumes(&self, pool: &str, scope: Scope<'_>) -> Result<Vec<Volume>, Error> {
        self.list(&storage::volumes(pool, scope)).await
    }
    /// Lists a pool's volumes in all projects. `projects` must list every project, because older servers are queried
    /// once per project.
    pub async fn all_volumes(&self, pool: &str, projects: &[Project]) -> Result<Vec<Volume>, Error> {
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
    /// Returns a volume and its ETag.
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
    /// Returns a volume's disk usage.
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
