//! Checks that no released agent route or public library item is removed. See `releases/README.md`.

mod public_items;

use std::{collections::BTreeSet, fs, path::PathBuf};
use stead_node::api::{RouteError, route};
use stead_testkit::released::lists::{self, assert_only_grows};
use stead_testkit::{released, released::Recording};

fn checkout() -> PathBuf {
    Recording::requested().map_or_else(released::checkout, |release| release.checkout)
}

#[test]
fn agent_routes_only_grow() {
    let routes: BTreeSet<String> = if Recording::requested().is_some() {
        // Each variant of `Route` has its request line as its documentation.
        let source = fs::read_to_string(checkout().join("crates/stead-node/src/api/route.rs")).unwrap();
        let lines = source.lines().filter_map(|line| line.trim().strip_prefix("/// `")?.strip_suffix('`'));
        lines.filter(|line| line.contains(" /v")).map(str::to_owned).collect()
    } else {
        let is_served = |line: &String| {
            let (method, path) = line.split_once(' ').unwrap();
            matches!(route(method, path), Ok(_) | Err(RouteError::Query { .. }))
        };
        lists::recorded("routes").into_iter().map(|released| released.entry).filter(is_served).collect()
    };
    assert_only_grows("routes", &routes);
}

#[test]
fn public_items_of_the_libraries_only_grow() {
    let crates = ["stead-incus", "stead-placement"];
    let items = crates.iter().flat_map(|name| public_items::of(name, &checkout().join("crates").join(name)));
    assert_only_grows("public-items", &items.collect());
}
