//! Tests the driver under a real OpenNebula frontend, through OpenNebula's own commands.

mod actions;
mod cloud;
mod guest;
mod monitoring;
mod moves;
mod outside;
mod tenant;
mod vm;

use crate::common::World;
use cloud::{CLUSTER, Cloud, Storage};
use std::{env, path::PathBuf, time::Duration};
use stead_testkit::{
    parts::Parts,
    skip::{Skip, skip},
    stead_test,
};

/// A directory with `frontend`, the DESTDIR of OpenNebula's `install.sh`, and `one-context`, the files of that package.
/// `STEAD_TEST_OPENNEBULA_BUILD` overrides it.
const BUILD: &str = "/opt/stead-test/opennebula-build";
/// Longer than the 180 s between two complete status reports.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the code block of the guide that contains `text`.
fn guide_block(text: &str) -> &'static str {
    let guide = include_str!("../../../../../../docs/guides/opennebula.md");
    let block = guide.split("```").skip(1).step_by(2).find(|block| block.contains(text));
    block.unwrap_or_else(|| panic!("the guide has no block with {text}")).split_once('\n').unwrap().1
}

#[stead_test(engine, uses(OneDatastores), long)]
fn the_guide_works_with_a_real_frontend() {
    let build = env::var_os("STEAD_TEST_OPENNEBULA_BUILD").map_or(BUILD.into(), PathBuf::from);
    if !build.join("frontend/usr/bin/oned").exists() || !build.join("one-context").exists() {
        skip(Skip::MissingProgram(format!("a build of OpenNebula in {}", build.display())));
    }
    // A mount's source must be outside the state directory.
    let shared = tempfile::tempdir().unwrap();
    let w = World::new(&["incus-node", "debian-12"]);
    let cloud = &Cloud::start(&w, &build.join("frontend"), shared.path());

    let mut parts = Parts::new();
    parts.run("host monitoring", || monitoring::hosts(cloud));
    if let Some(web) = parts.run("contextualisation", || guest::boot(cloud, &build.join("one-context"))) {
        parts.run("a changed context", || guest::reconfigure(&web));
        parts.run("VNC console", || guest::console(&web));
    }
    parts.run("VM monitoring", || monitoring::usage(cloud));
    parts.run("life cycle", || actions::life_cycle(cloud));
    parts.run("snapshots", || actions::snapshots(cloud));
    parts.run("hotplug", || actions::hotplug(cloud));
    parts.run("security groups", || actions::security_groups(cloud));
    parts.run("an ordinary user", || tenant::privileges(cloud));
    parts.run("cold migration", || moves::cold(cloud));
    parts.run("live migration", || moves::live(cloud));
    parts.run("guest poweroff on local storage", || moves::after_poweroff(cloud, Storage::Local));
    parts.run("guest poweroff on shared storage", || moves::after_poweroff(cloud, Storage::Shared));
    parts.run("delete with the engine's client", || outside::deleted(cloud));
    parts.run("frozen guest", || outside::frozen(cloud));
    parts.run("Error state", || outside::error_state(cloud));
    parts.run("nothing stays mounted", || cloud.hosts.iter().for_each(|host| host.assert_clean()));
    w.down(CLUSTER);
    parts.end();
}
