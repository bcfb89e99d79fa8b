//! Tests that a split, which increases the number of partitions, leaves every key on the same nodes.
//!
//! `new_ring(n)` has n members and 64 partitions. `desired(0..n)` is the goal for such a ring. `advance` computes the next step
//! towards a goal from the reports of the simulated `Nodes`, and `settle` takes all steps. A *move* copies a partition to new
//! replicas. `install_and_sync_all` gives a ring to all nodes, and lets them copy the partitions that are moving to them.

use super::nodes::{Nodes, desired, new_ring, publish_members, published, settle, start_moves};
use dynamo::moves::{self, DesiredRing, Step};
use dynamo::preference::{MemberIndex, preference_lists};
use dynamo::ring::Ring;
use dynamo::token::{HashKey, PartitionCount};
use uuid::Uuid;

fn with_partitions(count: u32, desired: DesiredRing) -> DesiredRing {
    DesiredRing { partitions: PartitionCount::new(count).unwrap(), ..desired }
}

#[test]
fn a_split_moves_nothing() {
    let before = settle(new_ring(3), &desired(0..5));
    let mut nodes = Nodes::default();
    nodes.install_and_sync_all(&before);
    let Step::Publish(split, change) = nodes.advance(&before, &with_partitions(256, desired(0..5))) else {
        panic!("the ring should split, because no move is in progress")
    };
    // The step only splits: it starts no moves, and computes no new assignment of partitions to members.
    assert!(change.split && change.started == 0 && !change.retargeted);
    assert_eq!((split.epoch, split.partitions.len()), (before.epoch + 1, 256));
    for (partition, placement) in split.partitions.iter().enumerate() {
        assert_eq!(*placement, before.partitions[partition / 4]);
    }
    // Divides the ring into 256 equal ranges, and computes the preference list of each range from the partitions' owners.
    let lists_from_owners = |ring: &Ring| {
        let (replication_factor, no_zones) = (3, &|_: MemberIndex| None.into());
        let lists = preference_lists(&ring.owners(), replication_factor, no_zones);
        (0..256).map(|p| lists[p * lists.len() / 256].clone()).collect::<Vec<_>>()
    };
    assert_eq!(lists_from_owners(&before), lists_from_owners(&split), "the split changes no preference list");
    assert_eq!(nodes.advance(&split, &with_partitions(256, desired(0..5))), Step::Settled);
}

#[test]
fn split_waits_for_moves_to_finish_and_is_never_undone() {
    let ring = new_ring(3);
    let (moving, mut nodes) = start_moves(&ring, &with_partitions(64, desired(0..5)));
    nodes.install_and_sync_all(&moving);
    let next = published(nodes.advance(&moving, &with_partitions(128, desired(0..5))));
    assert_eq!(next.partitions.len(), 64, "no split while partitions are moving");
    let ring = settle(next, &with_partitions(128, desired(0..5)));
    assert_eq!(ring.partitions.len(), 128);
    assert_eq!(settle(ring, &desired(0..5)).partitions.len(), 128, "a goal of 64 partitions merges none");
}

#[test]
fn split_ring_scales_with_nearly_minimum_movement() {
    for (from, to) in [(3, 5), (5, 3), (3, 4), (10, 7)] {
        let ring = moves::create_ring(Uuid::from_u128(7), HashKey([1; 16]), &desired(0..from)).unwrap();
        let ring = settle(ring, &with_partitions(256, desired(0..from)));
        // The first step of scaling computes the `target` assignment, and counts the replicas that must move to reach it.
        let (next, _) = publish_members(&ring, &with_partitions(256, desired(0..to)));
        let target = next.target.unwrap();
        println!("{from} -> {to}: {} replica moves (minimum: {})", target.replica_moves, target.replica_moves_min);
        assert!(target.replica_moves * 10 <= target.replica_moves_min * 11, "{from} -> {to}: {target:?}");
    }
}
