//! Checks the storage pools, and the disk that each member's database is on.

use super::{CONCURRENCY, Inspector, RESTRICTED};
use crate::{
    health::{
        Kind,
        Level::{self, Critical, Warning},
        Problem,
    },
    shell::stdout_of,
};
use futures_util::{StreamExt, stream};
use serde::Serialize;
use std::collections::BTreeSet;
use stead_incus::{
    Error, requests,
    types::{Amount, StoragePool},
};
use stead_placement::Resource;

const MIB: u64 = 1 << 20;
/// The names that the engines' `init` gives to pools.
const USUAL_POOLS: [&str; 3] = ["default", "local", "remote"];
/// The percentages of a pool's space or inodes in use that are a problem.
const POOL_LIMITS: [(u64, Level); 2] = [(98, Critical), (90, Warning)];
/// The free space that the database needs: a minimum, and a multiple of its size. The daemon reserves three log segments of
/// 8 MiB when it starts, and copies the database before a schema update.
const DATABASE_LIMITS: [(u64, u64, Level); 2] = [(32 * MIB, 1, Critical), (128 * MIB, 3, Warning)];
/// Prints the size of the database, and the total and the available space of its filesystem, in KiB.
const DISK_SCRIPT: &str = r#"cd "$STEAD_ENGINE_DIR/database" && du -sk . 2>/dev/null | cut -f1 &&
df -Pk . | { read -r _; read -r _ total _ free _; echo "$total $free"; }"#;

/// A storage pool on one member. The amounts are `None` if it is unavailable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Pool {
    pub name: String,
    pub member: String,
    /// The engine's status, which is `Created` for a pool that works.
    pub status: String,
    pub is_shared: bool,
    pub size_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub inodes_used_percent: Option<u64>,
    /// Whether the pool is a directory beside the database.
    #[serde(skip)]
    is_beside_database: bool,
}

/// The filesystem that has a member's database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Disk {
    pub member: String,
    pub size_bytes: u64,
    pub free_bytes: u64,
    /// `None` without shell access.
    pub database_bytes: Option<u64>,
}

impl Pool {
    pub fn is_available(&self) -> bool {
        self.status == "Created"
    }

    fn problem(&self) -> Option<Problem> {
        let Self { name, status, .. } = self;
        if !self.is_available() {
            let level = if status == "Pending" { Warning } else { Critical };
            let text = format!("cannot use pool {name}: its status is {status}");
            let next = match level {
                Warning => "finish creating the pool with the engine's `storage create`, or delete it",
                _ => "bring the pool's disk or directory back; the engine tries it again every minute",
            };
            return Some(Problem::new(level, Kind::PoolUnavailable, text, next).on(&self.member).about(name));
        }
        let (size, free) = self.size_bytes.zip(self.free_bytes)?;
        let space = (percent(Amount { used: size - free, total: size })?, "space");
        let (used, what) = space.max((self.inodes_used_percent.unwrap_or(0), "inodes"));
        let (_, level) = POOL_LIMITS.into_iter().find(|(limit, _)| used >= *limit)?;
        let text = format!("{used} % of the {what} in pool {name} in use, with {} free", show(free));
        let next = "enlarge the pool, or delete snapshots, images and instances that are not needed";
        Some(match self.is_shared {
            true => Problem::new(level, Kind::PoolFull, format!("the cluster has {text}"), next).about(name),
            false => {
                Problem::new(level, Kind::PoolFull, format!("has {text}"), next).on(&self.member).about(name)
            }
        })
    }
}

impl Disk {
    fn parse(member: &str, output: &str) -> Option<Self> {
        let numbers = output.split_whitespace().map(|word| word.parse::<u64>().ok()?.checked_mul(1024));
        let [database, size_bytes, free_bytes] = numbers.collect::<Option<Vec<u64>>>()?[..] else {
            return None;
        };
        Some(Self { member: member.to_owned(), size_bytes, free_bytes, database_bytes: Some(database) })
    }

    fn problem(&self) -> Option<Problem> {
        let needed =
            |least: u64, copies: u64| least.max(self.database_bytes.unwrap_or(0).saturating_mul(copies));
        let (.., level) = DATABASE_LIMITS
            .into_iter()
            .find(|(least, copies, _)| self.free_bytes < needed(*least, *copies))?;
        let text = format!("has only {} free on the disk of its database", show(self.free_bytes));
        let next = "free space on that filesystem before the daemon restarts, or enlarge it";
        Some(Problem::new(level, Kind::DatabaseDiskFull, text, next).on(&self.member))
    }
}

fn percent(amount: Amount) -> Option<u64> {
    (u128::from(amount.used) * 100).checked_div(amount.total.into())?.try_into().ok()
}

fn show(bytes: u64) -> String {
    Resource::Memory.show(bytes / MIB)
}

pub(super) fn problems(pools: &[Pool], disks: &[Disk]) -> Vec<Problem> {
    let mut found = Vec::from_iter(pools.iter().filter_map(Pool::problem));
    // Each member reports a shared pool.
    let mut shared = BTreeSet::new();
    found.retain(|problem| problem.member.is_some() || shared.insert(problem.subject.clone()));
    found.extend(disks.iter().filter_map(Disk::problem));
    found
}

impl Inspector<'_> {
    pub(super) async fn storage(&self) -> (Vec<Pool>, Vec<Disk>) {
        let pools = self.attempt("storage pools", self.visible_pools()).await.unwrap_or_default();
        let of_member = async |member: &&str| {
            let mut own = Vec::new();
            for pool in pools.iter().filter(|pool| pool.locations.iter().any(|at| at == member)) {
                let what = format!("pool {} on {member}", pool.name);
                own.extend(self.attempt(&what, self.pool(&pool.name, member)).await);
            }
            let disk = self.disk(member, &own).await;
            (own, disk)
        };
        let all: Vec<_> = stream::iter(&self.ready).map(of_member).buffered(CONCURRENCY).collect().await;
        let (pools, disks): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        (pools.concat(), disks.into_iter().flatten().collect())
    }

    /// Incus 6.0 shows a restricted client any pool that it names, but not the list (`storagePoolsGet`).
    async fn visible_pools(&self) -> Result<Vec<StoragePool>, Error> {
        let client = self.options.client;
        let refusal = match client.storage_pools().await {
            Err(e) if self.options.is_restricted => e,
            listed => return listed,
        };
        let mut found = Vec::new();
        for name in USUAL_POOLS {
            match client.fetch(&requests::storage::pool(name)).await {
                Ok(pool) => found.push(pool),
                Err(e) if e.is_not_found() => {}
                Err(_) => return Err(refusal),
            }
        }
        let others = format!("pools with other names than {}", USUAL_POOLS.join(", "));
        self.skip(&others, RESTRICTED);
        Ok(found)
    }

    async fn pool(&self, name: &str, member: &str) -> Result<Pool, Error> {
        let client = self.options.client;
        // Only this request has the status on the member.
        let local: StoragePool = client.fetch(&requests::storage::pool(name).query("target", member)).await?;
        let default_source = format!("{}/storage-pools/{name}", client.dialect().facts().directory);
        let mut pool = Pool {
            name: name.to_owned(),
            member: member.to_owned(),
            is_shared: local.is_shared(),
            is_beside_database: local.driver == "dir" && local.config.get("source") == Some(&default_source),
            status: local.status,
            ..Pool::default()
        };
        if pool.is_available() {
            let what = format!("the space of pool {name}");
            let usage =
                self.attempt(&what, client.storage_space(name, Some(member))).await.unwrap_or_default();
            pool.size_bytes = Some(usage.space.total).filter(|total| *total > 0);
            pool.free_bytes = pool.size_bytes.map(|total| total.saturating_sub(usage.space.used));
            pool.inodes_used_percent = percent(usage.inodes);
        }
        Ok(pool)
    }

    async fn disk(&self, member: &str, pools: &[Pool]) -> Option<Disk> {
        const WHAT: &str = "the database's disk";
        let shell = self.options.shell;
        if shell.reaches(member) {
            let what = format!("{WHAT} on {member}");
            let disk = Disk::parse(
                member,
                &self.attempt(&what, stdout_of(shell, member, &["sh", "-c", DISK_SCRIPT])).await?,
            );
            if disk.is_none() {
                self.skip(&what, "the output of du or df is not understood");
            }
            return disk;
        }
        let beside = pools.iter().find(|pool| pool.is_beside_database);
        let Some((size_bytes, free_bytes)) = beside.and_then(|pool| pool.size_bytes.zip(pool.free_bytes))
        else {
            self.skip(WHAT, "it needs --shell");
            return None;
        };
        Some(Disk { member: member.to_owned(), size_bytes, free_bytes, database_bytes: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(member: &str, status: &str, free_mib: u64) -> Pool {
        Pool {
            name: "tank".into(),
            member: member.into(),
            status: status.into(),
            size_bytes: Some(1000 * MIB),
            free_bytes: Some(free_mib * MIB),
            ..Pool::default()
        }
    }

    fn lines(pools: &[Pool], disks: &[Disk]) -> Vec<String> {
        problems(pools, disks).iter().map(Problem::to_string).collect()
    }

    #[test]
    fn pools_are_reported_before_they_are_full() {
        let without_inodes = Pool { inodes_used_percent: Some(99), ..pool("d", "Created", 500) };
        let pools = [
            pool("a", "Created", 101),
            pool("b", "Created", 100),
            pool("c", "Unavailable", 0),
            without_inodes,
        ];
        assert_eq!(
            lines(&pools, &[]),
            [
                "warning: b has 90 % of the space in pool tank in use, with 100 MiB free",
                "critical: c cannot use pool tank: its status is Unavailable",
                "critical: d has 99 % of the inodes in pool tank in use, with 500 MiB free"
            ]
        );
        let shared = ["a", "b"].map(|member| Pool { is_shared: true, ..pool(member, "Created", 1) });
        assert_eq!(lines(&shared, &[]).len(), 1);
    }

    #[test]
    fn a_large_database_needs_more_free_space() {
        let level = |output: &str| Disk::parse("a", output).unwrap().problem().map(|problem| problem.level);
        assert_eq!(level("25000\n2000000 200000\n"), None);
        assert_eq!(level("100000\n2000000 200000\n"), Some(Warning));
        assert_eq!(level("25000\n2000000 3000\n"), Some(Critical));
        assert_eq!(Disk::parse("a", "\n2000000 3000\n"), None);
    }
}
