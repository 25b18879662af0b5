//! A move between `dir` pools keeps what the engine's own move drops, also if it is interrupted. Without shell access,
//! it is refused.

use super::{Fault, Lab, Matrix, SOURCE, TARGET, command::Running, guest::Guest, lab::DIR, moves::drain};
use crate::fleet::client::run;
use stead_core::instance::DROP_LINKS_AND_ACLS;
use stead_testkit::stead_test;

/// `user:1234:rw, group::---, mask::rw`
const ACL: &str =
    "0x0200000001000600ffffffff02000600d204000004000000ffffffff10000600ffffffff20000000ffffffff";
const CLOUD_INIT_ID: &str = "volatile.cloud-init.instance-id";

fn metadata_is_kept(name: &'static str, image: &str) {
    let mut matrix = Matrix::new(|| Lab::up(name, image));
    for is_interrupted in [false, true] {
        matrix.cell(&format!("interrupted: {is_interrupted}"), |lab| {
            let guests = [Guest::start(lab, DIR, 0, &[])];
            let root = format!("{}/rootfs/root", guests[0].volume());
            let create = format!("echo x >'a b'; ln 'a b' \"$(printf 'c\\n\\377')\"; setfattr -n system.posix_acl_access -v {ACL} 'a b'");
            lab.sh(SOURCE, &format!("cd {root}; {create}"));
            let observe = |member| {
                let files = lab.sh(member, &format!("cd {root}; stat -c %h 'a b'; getfattr -e hex -d -m posix_acl 'a b' | grep -c _access"));
                (files, run(&lab.f, &format!("config get {} {CLOUD_INIT_ID}", guests[0].name)))
            };
            let before = observe(SOURCE);
            assert!(before.0 == "2\n1\n" && before.1.len() > 30, "{before:?}");

            run(&lab.f, &format!("config set {} {DROP_LINKS_AND_ACLS}=false", guests[0].name));
            let refused = lab.f.w.stead(&["fleet", "evacuate", SOURCE, "--socket", &lab.socket()]);
            assert!(refused.code != 0 && (refused.stdout.clone() + &refused.stderr).contains(DROP_LINKS_AND_ACLS), "{refused:?}");
            assert_eq!(observe(SOURCE), before);

            let command = ["rebalance", "--policy", &drain(lab)];
            if is_interrupted {
                Running::held_at(lab, &command, "move-transferred", 1).inject(Fault::KillCommand, &[]);
            }
            super::advice::recover(lab, &command, &guests);
            assert_eq!(observe(TARGET), before);
            super::advice::finish(lab, &guests);
        });
    }
    matrix.cell("a snapshot has lost the record of its volume", |lab| {
        let guests = [Guest::start(lab, DIR, 2, &[])];
        let command = ["rebalance", "--policy", &drain(lab)];
        Running::held_at(lab, &command, "move-kept", 1).inject(Fault::KillCommand, &[]);
        let sql = if image == "lxd-node" { "lxd sql" } else { "incus admin sql" };
        lab.sh(SOURCE, &format!("{sql} global \"DELETE FROM storage_volumes_snapshots WHERE name='s1'\""));
        super::advice::recover(lab, &command, &guests);
        super::advice::finish(lab, &guests);
    });
    matrix.end();
}

#[stead_test(engine, long)]
fn links_and_acls_are_kept_on_incus() {
    metadata_is_kept("cr-acl", "incus-node");
}

#[stead_test(engine, long)]
fn links_and_the_cloud_init_id_are_kept_on_lxd() {
    metadata_is_kept("cr-acl-lxd", "lxd-node");
}
