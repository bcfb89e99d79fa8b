//! Rebalancing scenarios. Each step publishes the next *document* (a version of the ring) or waits for the simulated `Nodes`.
//!
//! A moving partition has a second, `pending` preference list. First that is the new list, which is *filling*: it copies the data.
//! Then the new list serves reads, and the old list is pending and *retiring*. A member is `gone` if its data is destroyed.
//!
//! `new_ring(3)` has the members 0 to 2, `desired(0..5)` requests the members 0 to 4, and `incarnation(3)` is the UUID of member 3.
//! `publish_members` publishes the document that adds the new members. `start_moves` publishes that document and the next, which
//! starts the moves. `settle` publishes documents until the ring is as desired. A member's *assigned* partitions are those whose current
//! or pending list contains it.

use super::nodes::{
    Nodes, desired, incarnation, members_with_partitions, new_ring, publish_members, published, settle,
    start_moves,
};
use dynamo::moves::{self, DesiredRing, Reason, RemovalBlocker, RemovalReport, Step};
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, Phase, Quorums, Ring, from_json, same_set, to_json};
use dynamo::token::{HashKey, PartitionCount};
use std::collections::BTreeSet;
use uuid::Uuid;

#[test]
fn new_ring_is_active_without_pending_moves() {
    let ring = new_ring(3);
    assert_eq!(ring.epoch, 1);
    assert!(
        ring.partitions.iter().all(|placement| placement.preference.len() == 3 && placement.pending.is_none())
    );
    assert!(ring.members.iter().all(|member| member.state == MemberState::Active));
}

#[test]
fn too_few_members_or_replicas_are_refused_with_actionable_errors() {
    let refusal = |desired: &DesiredRing| {
        moves::create_ring(Uuid::nil(), HashKey([0; 16]), desired).unwrap_err().to_string()
    };
    let too_few = "2 members cannot hold 3 replicas of each key; at least 3 are needed";
    assert_eq!(refusal(&desired(0..2)), too_few);
    let none = Quorums { n: 0, r: 0, w: 0, sloppy: true };
    let none = DesiredRing { quorums: none, ..desired(0..2) };
    assert_eq!(refusal(&none), "the replication factor is zero; it must be at least 1");
}

#[test]
fn joining_members_enter_lists_and_leaving_members_exit_them() {
    let ring = settle(new_ring(3), &desired(0..5));
    assert_eq!(members_with_partitions(&ring).len(), 5);
    assert!(ring.members.iter().all(|member| member.state == MemberState::Active));
    let ring = settle(ring, &desired(0..3));
    assert_eq!(members_with_partitions(&ring).len(), 3);
    assert_eq!(ring.members.len(), 5, "members stay in the document until they are known to be gone");
    let gone = DesiredRing { gone: [incarnation(3), incarnation(4)].into(), ..desired(0..3) };
    assert_eq!(settle(ring, &gone).members.len(), 3);
}

/// A partition's *owner*, the first member of its list, executes the operations that need a single coordinator. To reject requests
/// from a previous owner, the placement epoch must increase with any reordering.
#[test]
fn owner_change_within_same_members_bumps_placement_epoch() {
    let mut ring = new_ring(3);
    let mut reordered = 0;
    for (size, zones) in [(4, 1), (4, 2), (5, 1), (5, 3), (4, 3), (3, 3), (5, 2)] {
        let mut desired = desired(0..size);
        for (number, member) in desired.members.iter_mut().enumerate() {
            member.zone = (zones > 1).then(|| format!("zone-{}", number % zones));
        }
        let mut nodes = Nodes::default();
        loop {
            nodes.install_and_sync_all(&ring);
            let Step::Publish(next, _) = nodes.advance(&ring, &desired) else { break };
            let placements = ring.partitions.iter().zip(&next.partitions);
            let same_members = placements
                .filter(|(old, new)| old.pending == new.pending && same_set(&old.preference, &new.preference));
            for (old, new) in same_members.filter(|(old, new)| old.preference != new.preference) {
                assert_eq!(new.epoch, next.epoch, "{old:?} is now {new:?}");
                reordered += 1;
            }
            ring = *next;
        }
    }
    assert!(reordered > 0, "no partition got another owner within its list");
}

#[test]
fn member_stays_marked_gone_until_it_is_desired_again() {
    let replaced = DesiredRing { gone: [incarnation(3)].into(), ..desired([0, 1, 2, 4]) };
    let (with_members, mut nodes) = publish_members(&new_ring(4), &replaced);
    let is_gone = |ring: &Ring, number| ring.member_by_incarnation(incarnation(number)).unwrap().gone;
    assert_eq!(
        (0..5).map(|number| is_gone(&with_members, number)).collect::<Vec<_>>(),
        [false, false, false, true, false]
    );
    assert_eq!(from_json(to_json(&with_members).as_bytes()).unwrap(), with_members);
    // The operator may briefly omit the member from `DesiredRing::gone`. The member must stay marked as gone in the ring.
    nodes.install_and_sync_all(&with_members);
    let after_omission = published(nodes.advance(&with_members, &desired([0, 1, 2, 4])));
    assert!(is_gone(&after_omission, 3));
    nodes.install_and_sync_all(&after_omission);
    let back = published(nodes.advance(&after_omission, &desired([0, 1, 2, 3])));
    assert!(!is_gone(&back, 3));
}

/// At most 4,096 partitions move at a time.
#[test]
fn all_moves_start_together_up_to_the_concurrency_limit() {
    for (partitions, expected) in [(1024, 600..=1024), (8192, 4096..=4096)] {
        let wanted =
            |members| DesiredRing { partitions: PartitionCount::new(partitions).unwrap(), ..desired(0..members) };
        let ring = moves::create_ring(Uuid::from_u128(7), HashKey([1; 16]), &wanted(3)).unwrap();
        let (ring, _) = start_moves(&ring, &wanted(5));
        let filling = moves::progress(&ring).filling;
        assert!(expected.contains(&filling), "{filling} of {partitions}");
    }
}

#[test]
fn copy_rate_change_publishes_a_document_without_moves() {
    let ring = new_ring(3);
    let mut nodes = Nodes::default();
    nodes.install_and_sync_all(&ring);
    let next = published(nodes.advance(&ring, &DesiredRing { copy_bytes_per_second: 1 << 20, ..desired(0..3) }));
    assert_eq!(next, Ring { epoch: 2, copy_bytes_per_second: 1 << 20, ..ring });
}

#[test]
fn move_waits_for_new_replica_and_reports_its_name() {
    let ring = new_ring(3);
    let (ring, mut nodes) = start_moves(&ring, &desired(0..4));
    for member in &ring.members {
        nodes.install(member.incarnation, &ring);
    }
    let Step::Wait(reasons) = nodes.advance(&ring, &desired(0..4)) else { panic!("nothing is synced yet") };
    let [Reason::Copying { member, is_responding: true, .. }] = reasons.as_slice() else { panic!("{reasons:?}") };
    assert_eq!(member, "node-3");
    let mut reports = nodes.reports();
    reports.get_mut(&incarnation(3)).unwrap().copy_error = Some("its disk is full".to_owned());
    let Step::Wait(reasons) = moves::advance(&ring, &desired(0..4), &reports).unwrap() else {
        panic!("nothing is synced yet")
    };
    assert!(reasons[0].to_string().ends_with("partitions but is blocked: its disk is full"), "{}", reasons[0]);
    nodes.installed.remove(&incarnation(3));
    let Step::Wait(reasons) = nodes.advance(&ring, &desired(0..4)) else {
        panic!("the new replica does not respond")
    };
    assert!(matches!(reasons.as_slice(), [Reason::Copying { is_responding: false, .. }]), "{reasons:?}");
}

#[test]
fn nothing_moves_to_a_member_that_another_cannot_reach() {
    let (with_members, mut nodes) = publish_members(&new_ring(3), &desired(0..4));
    nodes.install_and_sync_all(&with_members);
    let mut reports = nodes.reports();
    reports.get_mut(&incarnation(1)).unwrap().unreachable.insert(incarnation(3));
    let step = moves::advance(&with_members, &desired(0..4), &reports).unwrap();
    let Step::Wait(reasons) = step else { panic!("{step:?}") };
    let [Reason::Connecting { member, .. }] = reasons.as_slice() else { panic!("{reasons:?}") };
    assert_eq!(member, "node-3");
}

#[test]
fn old_list_retires_only_after_all_responding_members_install_the_epoch() {
    // The smallest read quorum determines when the old list may retire. That quorum is 2 even with r = 3, because a Paxos round reads
    // from only a majority. Both values of r must therefore behave alike.
    [2, 3].into_iter().for_each(assert_old_list_retires_safely);
}

fn assert_old_list_retires_safely(r: u8) {
    let quorums = Quorums { n: 3, r, w: 2, sloppy: true };
    let desired = |members: std::ops::Range<u32>| DesiredRing { quorums, ..desired(members) };
    let (filling, mut nodes) = start_moves(&new_ring(3), &desired(0..4));
    nodes.install_and_sync_all(&filling);
    let ring = published(nodes.advance(&filling, &desired(0..4)));
    assert!(
        ring.partitions.iter().any(|p| p.pending.as_ref().is_some_and(|pending| pending.phase == Phase::Retiring))
    );
    for number in 1..4 {
        nodes.install(incarnation(number), &ring);
    }
    let node_0 = Reason::Acknowledging { member: String::from("node-0"), epoch: ring.epoch };
    let step = nodes.advance(&ring, &desired(0..4));
    assert_eq!(step, Step::Wait(vec![node_0]), "node 0 could still be reading from the old lists");
    // An unresponsive node does not block the move if enough members of the old list have installed the epoch.
    nodes.installed.remove(&incarnation(0));
    published(nodes.advance(&ring, &desired(0..4)));
    // Two unresponsive members out of three do block it, because they could form the quorum of a reader that has the old ring.
    nodes.installed.remove(&incarnation(1));
    let Step::Wait(reasons) = nodes.advance(&ring, &desired(0..4)) else {
        panic!("too few members have installed the epoch")
    };
    assert!(matches!(reasons.as_slice(), [Reason::OldListsUnreachable { .. }]), "{reasons:?}");
}

/// With r = 1, any member of the old list can serve a read, so every member must install the new epoch, unless it is destroyed.
#[test]
fn a_destroyed_member_does_not_keep_an_old_list_from_retiring() {
    let with_two_replicas = |members: &[u32]| {
        let quorums = Quorums { n: 2, r: 1, w: 2, sloppy: false };
        DesiredRing { quorums, ..desired(members.iter().copied()) }
    };
    let ring = moves::create_ring(Uuid::from_u128(7), HashKey([1; 16]), &with_two_replicas(&[0, 1, 2])).unwrap();
    let destroyed = incarnation(1);
    let replaced = DesiredRing { gone: BTreeSet::from([destroyed]), ..with_two_replicas(&[0, 2, 3]) };
    let mut ring = ring;
    let mut nodes = Nodes::default();
    for _ in 0..20 {
        nodes.install_and_sync_all(&ring);
        nodes.installed.remove(&destroyed);
        match nodes.advance(&ring, &replaced) {
            Step::Publish(next, _) => ring = *next,
            Step::Settled => break,
            Step::Wait(reasons) => panic!("blocked by a destroyed member: {reasons:?}"),
        }
    }
    assert!(ring.target.is_none() && ring.member_by_incarnation(destroyed).is_none());

    // If the member is not marked as gone, it is merely unresponsive. It may still serve a read, so it blocks the move.
    let not_marked_gone = with_two_replicas(&[0, 2, 3]);
    let mut ring =
        moves::create_ring(Uuid::from_u128(7), HashKey([1; 16]), &with_two_replicas(&[0, 1, 2])).unwrap();
    let mut nodes = Nodes::default();
    let waits = loop {
        nodes.install_and_sync_all(&ring);
        nodes.installed.remove(&destroyed);
        match nodes.advance(&ring, &not_marked_gone) {
            Step::Publish(next, _) => ring = *next,
            other => break other,
        }
    };
    assert!(matches!(waits, Step::Wait(reasons) if matches!(reasons[..], [Reason::OldListsUnreachable { .. }])));
}

#[test]
fn reverting_desired_ring_while_filling_cancels_moves() {
    let before = new_ring(3);
    let (filling, mut nodes) = start_moves(&before, &desired(0..5));
    nodes.install_and_sync_all(&filling);
    let Step::Publish(back, change) = nodes.advance(&filling, &desired(0..3)) else {
        panic!("the moves must be cancelled")
    };
    assert!(change.redirected > 0 && change.started == 0 && change.switched == 0, "{change:?}");
    for (old, new) in before.partitions.iter().zip(&back.partitions) {
        assert!(new.pending.is_none() && same_set(&old.preference, &new.preference));
    }
}

/// No node has installed the document in which the new list serves. The nodes may therefore still read from the old list, which
/// must keep receiving writes, however often the desired ring changes.
#[test]
fn reverting_desired_ring_while_retiring_copies_nothing_and_keeps_both_lists() {
    let before = new_ring(3);
    let (filling, mut nodes) = start_moves(&before, &desired(0..4));
    nodes.install_and_sync_all(&filling);
    let mut ring = published(nodes.advance(&filling, &desired(0..4)));
    let moved: Vec<usize> =
        (0..ring.partitions.len()).filter(|at| ring.partitions[*at].pending.is_some()).collect();
    for size in [3, 4, 3] {
        let Step::Publish(next, change) = nodes.advance(&ring, &desired(0..size)) else {
            panic!("the moves must be reversed")
        };
        assert!(change.redirected == moved.len() && change.done == 0, "{change:?}");
        for (old, new) in moved.iter().map(|at| (&ring.partitions[*at], &next.partitions[*at])) {
            let (old_pending, new_pending) = (old.pending.as_ref().unwrap(), new.pending.as_ref().unwrap());
            assert_eq!(new_pending.phase, Phase::Retiring, "there is nothing to copy");
            assert!(same_set(&new.preference, &old_pending.list) && same_set(&new_pending.list, &old.preference));
        }
        ring = *next;
    }
    let settled = settle(ring, &desired(0..3));
    assert!(
        before
            .partitions
            .iter()
            .zip(&settled.partitions)
            .all(|(old, new)| { new.pending.is_none() && same_set(&old.preference, &new.preference) })
    );
}

#[test]
fn lost_node_is_replaced_without_its_participation() {
    // Node 2 returns with an empty data directory, as incarnation 20. Its old incarnation is permanently gone.
    let wanted = DesiredRing { gone: [incarnation(2)].into(), ..desired([0, 1, 20, 3]) };
    let mut ring = new_ring(4);
    let mut nodes = Nodes::default();
    for _ in 0..50 {
        for member in ring.members.iter().filter(|member| member.incarnation != incarnation(2)) {
            nodes.install(member.incarnation, &ring);
            nodes.sync(member.incarnation);
        }
        match nodes.advance(&ring, &wanted) {
            Step::Publish(next, _) => ring = *next,
            Step::Settled => break,
            Step::Wait(reasons) => panic!("{reasons:?}"),
        }
    }
    assert_eq!(ring.members.len(), 4);
    assert!(ring.member_by_incarnation(incarnation(2)).is_none());
    assert_eq!(members_with_partitions(&ring).len(), 4);
}

#[test]
fn node_is_removable_only_if_its_own_current_report_shows_no_data() {
    let ring = settle(settle(new_ring(3), &desired(0..4)), &desired(0..3));
    let (cluster, epoch) = (ring.cluster, ring.epoch);
    let report = RemovalReport {
        cluster,
        incarnation: incarnation(3),
        epoch,
        assigned_partitions: 0,
        hints: 0,
        leftover_partitions: 0,
    };
    assert_eq!(moves::check_removable(&ring, incarnation(3), &report), Ok(()));
    let refused = |report: RemovalReport| moves::check_removable(&ring, incarnation(3), &report).unwrap_err();
    assert_eq!(refused(RemovalReport { cluster: Uuid::nil(), ..report }), RemovalBlocker::OtherCluster);
    assert_eq!(refused(RemovalReport { incarnation: incarnation(9), ..report }), RemovalBlocker::OtherIncarnation);
    let behind = RemovalBlocker::Behind { installed: epoch - 1, current: epoch };
    assert_eq!(refused(RemovalReport { epoch: epoch - 1, ..report }), behind);
    assert_eq!(
        refused(RemovalReport { assigned_partitions: 2, ..report }),
        RemovalBlocker::StillAssigned { partitions: 2 }
    );
    assert_eq!(refused(RemovalReport { hints: 1, ..report }), RemovalBlocker::Hints { hints: 1 });
    assert_eq!(
        refused(RemovalReport { leftover_partitions: 1, ..report }),
        RemovalBlocker::Leftover { partitions: 1 }
    );
    let serving = RemovalReport { incarnation: incarnation(0), ..report };
    assert_eq!(
        moves::check_removable(&ring, incarnation(0), &serving).unwrap_err(),
        RemovalBlocker::StillAssigned { partitions: 64 }
    );
}

#[test]
fn a_document_of_1024_partitions_stays_under_64_kib() {
    let wanted = |members| DesiredRing { partitions: PartitionCount::new(1024).unwrap(), ..desired(0..members) };
    let ring = moves::create_ring(Uuid::from_u128(7), HashKey([1; 16]), &wanted(5)).unwrap();
    let (with_members, mut nodes) = publish_members(&ring, &wanted(7));
    nodes.install_and_sync_all(&with_members);
    let moving = published(nodes.advance(&with_members, &wanted(7)));
    assert!(moves::progress(&moving).filling > 600);
    let (settled, moving) = (to_json(&ring).len(), to_json(&moving).len());
    println!("1024 partitions, n = 3: {settled} bytes with 5 members, {moving} bytes while scaling to 7");
    assert!(settled < 64 << 10 && moving < 64 << 10);
}

#[test]
fn incoming_replica_counts_match_the_target() {
    let ring = new_ring(3);
    let (next, _) = publish_members(&ring, &desired(0..5));
    let incoming_bytes = moves::PartitionSizes::new(&next, &moves::Reports::new()).incoming_bytes(&next);
    let newcomers: BTreeSet<MemberIndex> = [MemberIndex(3), MemberIndex(4)].into();
    assert_eq!(
        incoming_bytes.keys().copied().collect::<BTreeSet<_>>(),
        newcomers,
        "nobody else receives anything"
    );
    let total = moves::progress(&next).replica_moves_left;
    assert_eq!(total, next.target.unwrap().replica_moves as usize);
    assert_eq!(moves::progress(&ring).replica_moves_left, 0);
}
