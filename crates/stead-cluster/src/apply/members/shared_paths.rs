//! Finds the mounts whose files a workload keeps when it moves to another member.

use crate::plan::desired::Desired;
use std::path::{Path, PathBuf};
use stead_spec::NodeSpec;

/// The target and the source of each mount of one member.
type Mounts<'a> = Vec<(&'a Path, &'a Path)>;

/// Returns the targets of the mounts that a member has started with, if all desired members have one source there.
pub(super) fn of(started: Option<&NodeSpec>, desired: &Desired) -> Vec<PathBuf> {
    let members = desired.nodes.iter().filter(|node| node.spec.engine.is_some());
    let mounts = members.map(|node| {
        let pairs = node.spec.mounts.iter().zip(&node.machine.mounts);
        pairs.map(|(on_node, on_host)| (on_node.target.as_path(), on_host.source.as_path())).collect()
    });
    let own = started.iter().flat_map(|spec| &spec.mounts).map(|mount| mount.target.clone());
    shared(own.collect(), &mounts.collect::<Vec<Mounts>>())
}

fn shared(mut targets: Vec<PathBuf>, members: &[Mounts]) -> Vec<PathBuf> {
    targets.retain(|target| {
        let first = members.first().and_then(|mounts| mounts.iter().find(|(at, _)| *at == target.as_path()));
        first.is_some_and(|mount| members.iter().all(|mounts| mounts.contains(mount)))
    });
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_shared_if_it_is_in_use_and_all_members_have_its_source() {
        let mount = |target: &'static str, source: &'static str| (Path::new(target), Path::new(source));
        let members = [
            vec![mount("/all", "/a"), mount("/new", "/n"), mount("/own", "/1"), mount("/some", "/s")],
            vec![mount("/all", "/a"), mount("/new", "/n"), mount("/own", "/2")],
        ];
        let started = ["/all", "/own", "/some", "/removed"].map(PathBuf::from);
        assert_eq!(shared(started.into(), &members), [Path::new("/all")]);
    }
}
