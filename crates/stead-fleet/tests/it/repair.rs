//! Tests that `repair` deletes a volume only with evidence, and only if it really is a leftover. Stead's scripts run on
//! real directories here. `stead::it::fleet::crash` has real engines and power cuts.

use futures_util::future::BoxFuture;
use std::{
    fs,
    path::PathBuf,
    process::Command,
    sync::{Arc, Mutex},
};
use stead_fleet::{
    deletion::Evidence,
    maintenance::repair::{Outcome, RepairError, Task, repair},
    observe,
    observe::GatherOptions,
    shell::{CommandOutput, Shell, ShellError},
    volumes::{VolumeError, Volumes, find_kept},
};
use stead_incus::{Dialect, requests::instances::NewInstance};
use stead_instance::drain::{DrainError, check_leftovers};
use stead_testkit::fake::{Fake, Usage, Volume, VolumeKind};

const ENGINE_DIR: &str = "/var/lib/incus";
const DATA: &str = "containers/c0/rootfs/data";
const LEFTOVER: &str = "node2:/var/lib/incus/storage-pools/default/containers/c0";

/// A shell that gives each member a directory in place of [`ENGINE_DIR`].
struct Members {
    root: tempfile::TempDir,
    /// Whether all members share one directory.
    is_shared: bool,
    /// Whether the shell for node2 reaches another server.
    is_misdirected: bool,
    /// Whether the leftover's record is newer than that of the instance's own volume.
    has_newer_record: bool,
    /// The SQL statements that have changed the database.
    statements: Mutex<Vec<String>>,
    /// Number of remaining statements that fail with a locked database.
    locked: Mutex<u32>,
    /// Called after the volume has been renamed.
    renamed: Option<Box<dyn Fn() + Send + Sync>>,
}

impl Members {
    fn new() -> Self {
        let members = Self {
            root: tempfile::tempdir().unwrap(),
            is_shared: false,
            is_misdirected: false,
            has_newer_record: false,
            statements: Mutex::default(),
            locked: Mutex::default(),
            renamed: None,
        };
        for member in ["node1", "node2"] {
            fs::create_dir_all(members.path(member, "containers")).unwrap();
            for links in ["containers", "containers-snapshots"] {
                fs::create_dir(members.engine_dir(member).join(links)).unwrap();
            }
        }
        members
    }

    /// Returns members on which the instance's volume and the leftover have these data.
    fn with(own: &str, leftover: &str) -> Self {
        let members = Self::new();
        members.write("node1", DATA, own);
        members.write("node2", DATA, leftover);
        members
    }

    fn engine_dir(&self, member: &str) -> PathBuf {
        self.root.path().join(if self.is_shared { "node1" } else { member })
    }

    fn path(&self, member: &str, in_pool: &str) -> PathBuf {
        self.engine_dir(member).join("storage-pools/default").join(in_pool)
    }

    fn write(&self, member: &str, in_pool: &str, text: &str) {
        let path = self.path(member, in_pool);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, member: &str) -> Option<String> {
        fs::read_to_string(self.path(member, DATA)).ok()
    }

    fn sql(&self, statement: &str) -> CommandOutput {
        let mut output = CommandOutput { code: 0, stdout: String::new(), stderr: String::new() };
        let mut locked = self.locked.lock().unwrap();
        if statement.starts_with("SELECT") {
            output.stdout =
                format!("| v |\n{}| end |\n", if self.has_newer_record { "| x39 |\n" } else { "" });
        } else if *locked > 0 {
            *locked -= 1;
            output.code = 1;
            output.stderr = "Error: Failed to exec query: database is locked\n".into();
        } else {
            self.statements.lock().unwrap().push(statement.to_owned());
        }
        output
    }

    fn execute(&self, member: &str, argv: &[String]) -> CommandOutput {
        let directory = self.engine_dir(member).into_os_string().into_string().unwrap();
        let mut command = Command::new(&argv[0]);
        let localise = |word: &String| {
            word.replace("/run/stead-moves", "/var/lib/incus/run").replace(ENGINE_DIR, &directory)
        };
        command.args(argv[1..].iter().map(localise));
        let output = command.env("STEAD_ENGINE_DIR", &directory).output().unwrap();
        if let Some(renamed) = self.renamed.as_ref().filter(|_| argv.last().unwrap().contains("-leftover-")) {
            renamed();
        }
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap().replace(&directory, ENGINE_DIR);
        CommandOutput {
            code: output.status.code().unwrap(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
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
        let result = match argv[0].as_str() {
            _ if self.is_misdirected && member == "node2" => {
                Err(ShellError::WrongHost { member: member.to_owned(), found: "node1".to_owned() })
            }
            "incus" => Ok(self.sql(argv.last().unwrap())),
            _ => Ok(self.execute(member, argv)),
        };
        Box::pin(async move { result })
    }
}

/// Starts a cluster with a running instance on node1 and its leftover volume on node2.
fn cluster_with_leftover() -> Fake {
    let fake = Fake::cluster(Dialect::Incus, 2).pool_driver("dir").start();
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

async fn perform(fake: &Fake, members: &Members, task: Task<'_>) -> Result<Vec<Outcome>, RepairError> {
    let client = fake.client();
    let facts = observe::gather(&client, GatherOptions::QUIET).await.unwrap();
    let volumes = Volumes { client: &client, shell: members };
    let report =
        Box::pin(repair(volumes, &facts, &members.root.path().join("journals"), task, false)).await?;
    Ok(report.findings.into_iter().map(|finding| finding.outcome).collect())
}

/// Repairs the cluster, and returns the outcome for the leftover in the engine's own directories.
async fn repaired(fake: &Fake, members: &Members) -> Result<Evidence, VolumeError> {
    match perform(fake, members, Task::Remove(&[])).await.unwrap().remove(0) {
        Outcome::Removed(evidence) => Ok(evidence),
        Outcome::Kept(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_leftover_whose_files_the_instance_has_is_removed_from_disk_and_database() {
    let members = Members { locked: Mutex::new(2), ..Members::with("orders", "orders") };
    members.write("node1", "containers/c0/rootfs/newer", "more");
    members.write("node2", "containers/c0/backup.yaml", "the engine rewrites this");
    let evidence = repaired(&cluster_with_leftover(), &members).await.unwrap();
    assert_eq!(evidence, Evidence::Compared { with: "node1".into() });
    assert_eq!((members.read("node1"), members.read("node2")), (Some("orders".into()), None));
    assert_eq!(fs::read_dir(members.path("node2", "stead-kept")).unwrap().count(), 0);
    assert!(members.statements.lock().unwrap()[0].starts_with("DELETE FROM storage_volumes"));
}

#[tokio::test]
async fn a_leftover_with_anything_that_the_instance_lacks_is_kept() {
    let damages: [fn(&Members); 7] = [
        |members| members.write("node1", DATA, ""),
        |members| members.write("node1", DATA, "ORDERS"),
        |members| fs::remove_file(members.path("node1", DATA)).unwrap(),
        |members| fs::remove_dir_all(members.path("node1", "containers/c0")).unwrap(),
        |members| members.write("node2", "containers-snapshots/c0/monday/rootfs/data", "orders"),
        |members| members.write("node2", "containers-snapshots/c0/.hidden/rootfs/data", "orders"),
        |members| members.write("node2", "containers/c0/rootfs/odd\n  ./name", ""),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        for status in ["Stopped", "Running"] {
            let fake = cluster_with_leftover();
            fake.set_status("default", "c0", status);
            let members = Members::with("orders", "orders");
            damage(&members);
            let error = repaired(&fake, &members).await.unwrap_err();
            assert!(matches!(error, VolumeError::MayBeNeeded(_)), "{number}, {status}: {error}");
            assert_eq!(members.read("node2").unwrap(), "orders");
            assert!(members.statements.lock().unwrap().is_empty());
        }
    }
}

#[tokio::test]
async fn the_target_of_an_uncommitted_move_is_removed_only_while_its_source_exists() {
    let members = Members { has_newer_record: true, ..Members::with("orders", "ord") };
    assert_eq!(repaired(&cluster_with_leftover(), &members).await.unwrap(), Evidence::Unused);

    let members = Members { has_newer_record: true, ..Members::new() };
    members.write("node2", DATA, "ord");
    let error = repaired(&cluster_with_leftover(), &members).await.unwrap_err();
    assert!(matches!(error, VolumeError::MayBeNeeded(_)), "{error}");
}

#[tokio::test]
async fn a_safety_copy_is_redundant_only_if_its_own_transfer_was_synced() {
    // What the target knows: nothing after a restart, the start of the transfer, or a directory that was synced.
    let notes = [
        (":", false),
        ("echo 1-before-move-c0", false),
        ("echo 1-before-move-c0; stat -c '%i %.9W' ..", false),
        ("echo 1-before-move-c0; stat -c '%i %.9W' .", true),
    ];
    for (note, is_proof) in notes {
        let members = Members::with("written since", "orders");
        let copy = format!("stead-kept/1-before-move-c0/{DATA}");
        members.write("node2", &copy, "orders");
        let note = Command::new("sh")
            .args(["-c", note])
            .current_dir(members.path("node1", "containers/c0"))
            .output();
        fs::create_dir(members.engine_dir("node1").join("run")).unwrap();
        fs::write(members.engine_dir("node1").join("run/c0"), note.unwrap().stdout).unwrap();
        let outcomes = perform(&cluster_with_leftover(), &members, Task::Remove(&[])).await.unwrap();
        let is_kept: Vec<bool> = outcomes.iter().map(|outcome| matches!(outcome, Outcome::Kept(_))).collect();
        assert_eq!(is_kept, [!is_proof; 2], "{outcomes:?}");
        assert_eq!(members.path("node2", &copy).exists(), !is_proof);
        assert_eq!(members.read("node2").is_some(), !is_proof);
    }
}

#[tokio::test]
async fn only_a_leftover_can_be_discarded() {
    let fake = cluster_with_leftover();
    let members = Members::with("new", "orders");
    for other in [LEFTOVER.replace("node2", "node1"), "node2:/var/lib/incus".to_owned(), String::new()] {
        let refused = perform(&fake, &members, Task::Discard(&other)).await;
        assert!(matches!(refused, Err(RepairError::Volume(VolumeError::NotFound(_)))), "{refused:?}");
    }
    let outcomes = perform(&fake, &members, Task::Discard(LEFTOVER)).await.unwrap();
    assert!(matches!(outcomes[..], [Outcome::Removed(Evidence::Named)]), "{outcomes:?}");
    assert_eq!((members.read("node1"), members.read("node2")), (Some("new".into()), None));
}

#[tokio::test]
async fn nothing_is_put_back_under_a_running_instance() {
    let members = Members::with("new", "orders");
    let refused = perform(&cluster_with_leftover(), &members, Task::PutBack(LEFTOVER)).await;
    assert!(matches!(refused, Err(RepairError::Volume(VolumeError::CannotPutBack(_)))), "{refused:?}");
    assert!(members.statements.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_fragment_that_is_put_back_does_not_count_as_received() {
    let fake = cluster_with_leftover();
    fake.set_status("default", "c0", "Stopped");
    let members = Members::with("orders", "ord");
    let note = members.engine_dir("node2").join("run/c0");
    fs::create_dir(note.parent().unwrap()).unwrap();
    fs::write(&note, "1-before-move-c0\n").unwrap();
    perform(&fake, &members, Task::PutBack(LEFTOVER)).await.unwrap();
    assert!(!note.exists());
    assert_eq!(members.read("node1").unwrap(), "orders");
}

#[tokio::test]
async fn a_volume_under_the_temporary_name_of_lxd_belongs_to_the_instance_that_has_none() {
    let members = Members::new();
    members.write("node1", "containers/lxd-move-of-5eed/rootfs/data", "orders");
    let fake = cluster_with_leftover();
    fake.set_status("default", "c0", "Stopped");
    let name = format!("node1:{ENGINE_DIR}/storage-pools/default/containers/lxd-move-of-5eed");
    perform(&fake, &members, Task::PutBack(&name)).await.unwrap();
    assert_eq!(members.read("node1").unwrap(), "orders");
}

#[tokio::test]
async fn nothing_is_removed_on_the_wrong_machine() {
    let members = Members { is_misdirected: true, ..Members::with("orders", "orders") };
    let error = repaired(&cluster_with_leftover(), &members).await.unwrap_err();
    assert!(matches!(&error, VolumeError::WrongHost(_)), "{error}");
    assert!(members.read("node2").is_some());
}

#[tokio::test]
async fn shared_directory_is_not_touched() {
    let members = Members { is_shared: true, ..Members::with("orders", "orders") };
    let error = repaired(&cluster_with_leftover(), &members).await.unwrap_err();
    assert!(matches!(error, VolumeError::Shared { .. }), "{error}");
    assert!(members.read("node1").is_some());
}

#[tokio::test]
async fn volume_is_restored_if_the_instance_arrives_during_repair() {
    let fake = Arc::new(cluster_with_leftover());
    let arrives = Arc::clone(&fake);
    let renamed = Box::new(move || {
        let new = NewInstance { name: "c0".into(), ..NewInstance::default() };
        arrives.put_instance("default", "node2", &new, true, Usage::default());
    });
    let members = Members { renamed: Some(renamed), ..Members::with("orders", "orders") };
    let error = repaired(&fake, &members).await.unwrap_err();
    assert!(matches!(error, VolumeError::Moving(_)), "{error}");
    assert!(members.read("node2").is_some());
}

#[tokio::test]
async fn a_member_cannot_leave_with_the_only_good_copy_of_an_instance() {
    let fake = Fake::cluster(Dialect::Incus, 2).pool_driver("dir").start();
    let new = NewInstance { name: "c0".into(), ..NewInstance::default() };
    fake.put_instance("default", "node1", &new, false, Usage::default());
    let (client, members) = (fake.client(), Members::new());
    let has_kept = || !members.execute("node2", &find_kept(ENGINE_DIR)).stdout.is_empty();
    assert!(!has_kept());

    // A power cut on node1 has emptied the file that it had just received.
    members.write("node1", DATA, "");
    members.write("node2", &format!("stead-kept/1-before-move-c0/{DATA}"), "orders");
    assert!(has_kept());
    let volumes = Volumes { client: &client, shell: &members };
    let error = check_leftovers(volumes, "node2", "").await.unwrap_err();
    assert!(matches!(error, DrainError::HoldsLeftover { .. }) && error.is_refusal(), "{error}");
    assert!(error.to_string().contains("stead fleet repair --put-back"), "{error}");

    members.write("node1", DATA, "orders");
    check_leftovers(volumes, "node2", "").await.unwrap();
}
