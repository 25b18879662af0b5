//! Tests that `repair` deletes a volume only if it really is a leftover. The shell must reach the right host, the pool
//! must not be shared, and the instance must not be moving to that host.

use futures_util::future::BoxFuture;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};
use stead_fleet::{
    maintenance::repair::{RepairError, find_leftovers, repair},
    observe,
    observe::GatherOptions,
    rebalance::journal::JournalState,
    shell::{CommandOutput, Shell, ShellError},
};
use stead_incus::{Dialect, requests::instances::NewInstance};
use stead_testkit::fake::{Fake, Usage, Volume, VolumeKind};

const PATH: &str = "/var/lib/incus/storage-pools/default/containers/c0";

/// A fake shell with an in-memory filesystem for each member.
#[derive(Default)]
struct Members {
    /// Maps a member to the name of a different server that its shell reaches by mistake.
    redirects: BTreeMap<&'static str, &'static str>,
    /// Whether all members share one filesystem.
    shared: bool,
    files: Mutex<BTreeSet<String>>,
    commands: Mutex<Vec<String>>,
    /// Number of remaining queries that fail with a locked database.
    locked: Mutex<u32>,
    /// Called after the volume has been renamed.
    renamed: Option<Box<dyn Fn() + Send + Sync>>,
}

impl Members {
    fn with(files: &[&str]) -> Self {
        Self { files: Mutex::new(files.iter().map(|f| (*f).to_owned()).collect()), ..Self::default() }
    }
    fn at(&self, member: &str, path: &str) -> String {
        if self.shared { path.to_owned() } else { format!("{member}:{path}") }
    }
    fn files(&self) -> Vec<String> {
        self.files.lock().unwrap().iter().cloned().collect()
    }
    fn answer(&self, member: &str, argv: &[&str]) -> CommandOutput {
        let mut files = self.files.lock().unwrap();
        let (mut code, mut stdout, mut stderr) = (0, String::new(), String::new());
        match argv {
            ["test", "-d", _] => {}
            ["test", "-e", path] => code = i32::from(!files.contains(&self.at(member, path))),
            ["mktemp", ..] => {
                files.insert(self.at(member, "/mark"));
                stdout = "/mark\n".into();
            }
            ["mv", "-T", "--", from, to] => {
                assert!(files.remove(&self.at(member, from)));
                files.insert(self.at(member, to));
                drop(files);
                if let Some(renamed) = &self.renamed {
                    renamed();
                }
            }
            ["rmdir", "--", path] => assert!(files.remove(&self.at(member, path))),
            ["rm", "-rf", "--", paths @ ..] => {
                let gone: Vec<String> = paths.iter().map(|path| self.at(member, path)).collect();
                files.retain(|file| !gone.contains(file));
            }
            ["find" | "btrfs", ..] => code = 1,
            ["incus", "admin", "sql", ..] => {
                let mut locked = self.locked.lock().unwrap();
                if *locked > 0 {
                    *locked -= 1;
                    (code, stderr) = (1, "Error: Failed to exec query: database is locked\n".into());
                }
            }
            other => panic!("{other:?}"),
        }
        CommandOutput { code, stdout, stderr }
    }
}

impl Shell for Members {
    fn reaches(&self, _: &str) -> bool {
        true
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        if let Some(found) = self.redirects.get(member) {
            let error = ShellError::WrongHost { member: member.to_owned(), found: (*found).to_owned() };
            return Box::pin(async move { Err(error) });
        }
        let words: Vec<&str> = argv.iter().map(String::as_str).collect();
        self.commands.lock().unwrap().push(words[..2].join(" "));
        let output = self.answer(member, &words);
        Box::pin(async move { Ok(output) })
    }
}

/// Starts a cluster with an instance on node1 and its leftover volume on node2.
fn cluster_with_leftover(driver: &str) -> Fake {
    let fake = Fake::cluster(Dialect::Incus, 2).pool_driver(driver).start();
    let new = NewInstance { name: "c0".into(), ..NewInstance::default() };
    fake.put_instance("default", "node1", &new, true, Usage::default());
    fake.put_volume(Volume {
        project: "default".into(),
        member: "node2".into(),
        name: "c0".into(),
        kind: VolumeKind::LeftOver,
    });
    fake
}

async fn repaired(fake: &Fake, members: &Members) -> Result<(), RepairError> {
    let client = fake.client();
    let found = observe::gather(&client, GatherOptions::QUIET).await.unwrap();
    let leftover = find_leftovers(&found, &JournalState::default(), Dialect::Incus).remove(0);
    assert_eq!(leftover.path, PATH);
    repair(&client, members, &leftover).await
}

#[tokio::test]
async fn leftover_is_removed_from_disk_and_database() {
    for driver in ["btrfs", "dir"] {
        let leftover_path = format!("node2:{PATH}");
        let files = Members::with(&[&leftover_path, &format!("node1:{PATH}")]);
        let members = Members { locked: Mutex::new(2), ..files };
        repaired(&cluster_with_leftover(driver), &members).await.unwrap();
        assert_eq!(members.files(), [format!("node1:{PATH}")], "{driver}");
        assert!(members.commands.lock().unwrap().ends_with(&["incus admin"; 3].map(str::to_owned)));
    }
}

#[tokio::test]
async fn the_only_copy_of_a_stopped_instance_is_kept() {
    let (fake, leftover_path) = (cluster_with_leftover("btrfs"), format!("node2:{PATH}"));
    fake.set_status("default", "c0", "Stopped");
    let members = Members::with(&[&leftover_path]);
    let error = repaired(&fake, &members).await.unwrap_err();
    assert!(matches!(error, RepairError::OnlyCopy { .. }), "{error}");
    assert_eq!(members.files(), [leftover_path.as_str()]);
    repaired(&fake, &Members::with(&[&leftover_path, &format!("node1:{PATH}")])).await.unwrap();
}

#[tokio::test]
async fn nothing_is_removed_on_the_wrong_machine() {
    let mut members = Members::with(&[&format!("node2:{PATH}")]);
    members.redirects.insert("node2", "node1");
    let error = repaired(&cluster_with_leftover("btrfs"), &members).await.unwrap_err();
    assert!(matches!(&error, RepairError::WrongHost(_)), "{error}");
    assert_eq!(members.files(), [format!("node2:{PATH}")]);
}

#[tokio::test]
async fn shared_directory_is_not_touched() {
    let members = Members { shared: true, ..Members::with(&[PATH]) };
    let error = repaired(&cluster_with_leftover("dir"), &members).await.unwrap_err();
    assert!(matches!(error, RepairError::Shared { .. }), "{error}");
    assert_eq!(members.files(), [PATH]);
}

#[tokio::test]
async fn volume_is_restored_if_the_instance_arrives_during_repair() {
    let fake = std::sync::Arc::new(cluster_with_leftover("btrfs"));
    let leftover_path = format!("node2:{PATH}");
    let arrives = std::sync::Arc::clone(&fake);
    let renamed = Box::new(move || {
        let new = NewInstance { name: "c0".into(), ..NewInstance::default() };
        arrives.put_instance("default", "node2", &new, true, Usage::default());
    });
    let members = Members { renamed: Some(renamed), ..Members::with(&[&leftover_path]) };
    let error = repaired(&fake, &members).await.unwrap_err();
    assert!(matches!(error, RepairError::Moving(_)), "{error}");
    assert_eq!(members.files(), [leftover_path]);
}
