//! Tests that splitting partitions leaves the placement unchanged.

use super::nodes::{Nodes, desired, new_ring, publish_members, published, settle, start_moves};
use dynamo::moves::{self, DesiredRing, Step};
use dynamo::preference::preference_lists;
use dynamo::ring::Ring;
use dynamo::token::{HashKey, PartitionCount};
use uuid::Uuid;

fn in_partitions(count: u32, desired: DesiredRing) -> DesiredRing {
    DesiredRing { partitions: PartitionCount::new(count).unwrap(), ..desired }
}

#[test]
fn a_split_moves_nothing() {
    let before = settle(new_ring(3), &desired(0..5));
    let mut nodes = Nodes::default();
    nodes.install_and_sync_all(&before);
    let Step::Publish(split, change) = nodes.advance(&before, &in_partitions(256, desired(0..5))) else {
        panic!("nothing moves, so it may split")
    };
    assert!(change.split && change.started == 0 && !change.retargeted);
    assert_eq!((split.epoch, split.partitions.len()), (before.epoch + 1, 256));
    for (partition, placement) in split.partitions.iter().enumerate() {
        assert_eq!(*placement, before.partitions[partition / 4]);
    }
    let walk = |ring: &Ring| {
        let lists = preference_lists(&ring.owners(), 3, &|_| None);
        (0..256).map(|p| lists[p * lists.len() / 256].clone()).collect::<Vec<_>>()
    };
    assert_eq!(walk(&before), walk(&split), "the walk finds the same lists");
    assert_eq!(nodes.advance(&split, &in_partitions(256, desired(0..5))), Step::Settled);
}

#[test]
fn split_waits_for_moves_to_finish_and_is_never_undone() {
    let ring = new_ring(3);
    let (filling, mut nodes) = start_moves(&ring, &in_partitions(64, desired(0..5)));
    nodes.install_and_sync_all(&filling);
    let next = published(nodes.advance(&filling, &in_partitions(128, desired(0..5))));
    assert_eq!(next.partitions.len(), 64, "partitions move");
    let ring = settle(next, &in_partitions(128, desired(0..5)));
    assert_eq!(ring.partitions.len(), 128);
    assert_eq!(settle(ring, &desired(0..5)).partitions.len(), 128);
}

#[test]
fn split_ring_scales_with_nearly_minimum_movement() {
    for (from, to) in [(3, 5), (5, 3), (3, 4), (10, 7)] {
        let ring = moves::create(Uuid::from_u128(7), HashKey([1; 16]), &desired(0..from)).unwrap();
        let ring = settle(ring, &in_partitions(256, desired(0..from)));
        let (next, _) = publish_members(&ring, &in_partitions(256, desired(0..to)));
        let target = next.target.unwrap();
        println!("{from} -> {to}: {} replica moves, at least {}", target.replica_moves, target.replica_moves_min);
        assert!(target.replica_moves * 10 <= target.replica_moves_min * 11, "{from} -> {to}: {target:?}");
    }
}
