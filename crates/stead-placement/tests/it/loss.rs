//! Which members and failure domains can be lost.

use crate::common::{instance, member};
use proptest::{collection::vec, prelude::*};
use stead_placement::{Policy, Snapshot, loss::losses, settings};

/// Builds members with these amounts of memory, and instances from their member and their memory.
fn cluster(members: &[u64], instances: &[(usize, u64)]) -> Snapshot {
    Snapshot {
        members: members.iter().enumerate().map(|(n, mib)| member(n, *mib, 1000)).collect(),
        instances: instances.iter().enumerate().map(|(n, (on, mib))| instance(n, *on, *mib, 1)).collect(),
    }
}

fn describe(snapshot: &Snapshot) -> Vec<String> {
    let all = losses(snapshot, &Policy::default()).unwrap().into_iter();
    all.map(|loss| {
        let missing = loss.missing.iter().map(|short| format!(" {} {}", short.amount, short.resource));
        let without_room = loss.without_room.iter().map(|id| format!(" for {id}"));
        let tied = loss.tied.iter().map(|id| format!(" tied {id}"));
        let name = loss.domain.clone().unwrap_or_else(|| loss.members[0].to_string());
        name + &String::from_iter(missing.chain(without_room).chain(tied))
    })
    .collect()
}

#[test]
fn a_domain_can_lack_room_that_each_of_its_members_has() {
    let mut snapshot = cluster(&[10, 10, 10], &[(0, 6), (1, 5), (2, 2)]);
    for (member, domain) in snapshot.members.iter_mut().zip(["a", "a", "b"]) {
        member.domain = Some(domain.to_owned());
    }
    assert_eq!(describe(&snapshot), ["n0", "n1", "n2", "a 5 memory for i1", "b"]);
    snapshot.members[1].state = stead_placement::snapshot::MemberState::Evacuated;
    let all = losses(&snapshot, &Policy::default()).unwrap();
    assert_eq!((all.len(), all[3].members.len()), (5, 2), "an evacuated member is lost with its domain");
}

#[test]
fn rules_that_no_room_would_change_are_no_shortage() {
    let mut snapshot = cluster(&[10, 10], &[(0, 1), (1, 1), (1, 1)]);
    snapshot.instances[2].pinned = true;
    for instance in &mut snapshot.instances[..2] {
        let group = [(settings::GROUP, "web"), (settings::GROUP_STRENGTH, "strict")];
        instance.workload.settings.extend(group.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
    assert_eq!(describe(&snapshot), ["n0 tied i0", "n1 tied i1 tied i2"]);
}

fn fits(sizes: &[u64], free: &mut [u64]) -> bool {
    let Some((first, rest)) = sizes.split_first() else { return true };
    (0..free.len()).any(|m| {
        let Some(left) = free[m].checked_sub(*first) else { return false };
        free[m] = left;
        let is_done = fits(rest, free);
        free[m] += first;
        is_done
    })
}

proptest! {
    #[test]
    fn room_is_found_exactly_if_it_exists(members in vec(8..20u64, 3), instances in vec((0..3usize, 1..8u64), 0..8)) {
        let on = |m: usize| instances.iter().filter(move |(on, _)| *on == m).map(|(_, mib)| *mib);
        for (lost, loss) in losses(&cluster(&members, &instances), &Policy::default()).unwrap().iter().enumerate() {
            let others = (0..3).filter(|m| *m != lost);
            let mut free = Vec::from_iter(others.map(|m| members[m].saturating_sub(on(m).sum())));
            prop_assert_eq!(loss.without_room.is_empty(), fits(&Vec::from_iter(on(lost)), &mut free));
            prop_assert_eq!(loss.missing.is_empty(), loss.without_room.is_empty());
            prop_assert!(loss.tied.is_empty());
        }
    }
}
