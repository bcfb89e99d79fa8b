//! Whole rebalances at a low rate limit, so that a small partition takes as long to copy as a large one would. Time is virtual.

use super::cluster::{incarnation, with_value};
use super::virtual_time::{START_MS, VirtualRing, query};
use annulus_proto::v1::{InstallRingRequest, NodeStatus, SignedRing, StatusRequest};
use annulus_replication::storage::{Keyspace, ReadFault};
use dynamo::moves::{self, DesiredMember, DesiredRing, Step};
use dynamo::object::Object;
use dynamo::ring::{Member, MemberState, Quorums, Ring, RingView, to_json};
use redis::AsyncCommands;
use std::time::Duration;
use tokio::time::sleep;

const NODES: usize = 4;
const BYTES_PER_SECOND: u64 = 16 << 10;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

fn desired(nodes: usize) -> DesiredRing {
    let member = |node: usize| DesiredMember {
        incarnation: incarnation(node),
        name: format!("node-{node}"),
        peer_address: format!("peer:{node}"),
        client_address: format!("client:{node}"),
        ..DesiredMember::default()
    };
    let members = (0..nodes).map(member).collect();
    DesiredRing { members, copy_bytes_per_second: BYTES_PER_SECOND, ..DesiredRing::default() }
}

/// Returns four stopped nodes, of which the first `members` form the ring.
fn ring_of(members: usize) -> VirtualRing {
    let mut ring = VirtualRing::with_size(NODES, 16);
    let Ring { cluster, hash_key, .. } = *ring.view.ring();
    ring.view = RingView::new(moves::create_ring(cluster, hash_key, &desired(members)).unwrap()).unwrap();
    ring
}

async fn status(ring: &VirtualRing, node: usize) -> NodeStatus {
    ring.control(node).await.status(StatusRequest::default()).await.unwrap().into_inner()
}

/// Takes one step towards a ring of all nodes, as the operator does. Returns whether the ring has settled.
async fn advance(ring: &mut VirtualRing) -> bool {
    let mut reports = moves::Reports::new();
    for node in 0..ring.view.ring().members.len() {
        reports.insert(incarnation(node), annulus_proto::report(&status(ring, node).await));
    }
    let step = moves::advance(ring.view.ring(), &desired(NODES), &reports).unwrap();
    let Step::Publish(next, _) = step else { return step == Step::Settled };
    for node in 0..NODES {
        let request = InstallRingRequest { ring: Some(SignedRing::unsigned(to_json(&next))) };
        ring.control(node).await.install_ring(request).await.unwrap();
    }
    ring.view = RingView::new(*next).unwrap();
    false
}

#[tokio::test(start_paused = true)]
async fn old_replicas_free_their_space_while_the_move_is_running() {
    const KEYS: usize = 1000;
    let (mut ring, value) = (ring_of(3), vec![7; 4000]);
    let object = with_value(&Object::default(), 1, START_MS - 1000, &value);
    for node in 0..3 {
        (0..KEYS).for_each(|key| ring.preload_on(node, &format!("key {key}"), &object));
    }
    ring.start().await;
    let (mut client, mut keys) = (ring.client(0).await, (0..KEYS).cycle());
    let surplus = |ring: &VirtualRing| {
        ring.engines.iter().map(|engine| engine.len(Keyspace::Data)).sum::<usize>() - 3 * KEYS
    };
    let mut surplus_max = 0;
    while !advance(&mut ring).await {
        for key in keys.by_ref().take(10) {
            let () = client.set(format!("key {key}"), &value).await.unwrap();
        }
        sleep(POLL_INTERVAL).await;
        surplus_max = surplus_max.max(surplus(&ring));
        assert!(ring.now_ms() < START_MS + 300_000, "copying needs about 190 s");
    }
    let moved = ring.engines[3].len(Keyspace::Data);
    assert!(surplus_max < moved / 3, "{surplus_max} of {moved} moved keys had a fourth copy at the same time");
    sleep(POLL_INTERVAL).await;
    assert_eq!(surplus(&ring), 0);
    ring.stop().await;
}

/// Pulling a stale value changes nothing, so a handover that starts again has made no progress. The keys share a hash slot, and
/// therefore a span. With the larger values, the rate limit also delays single pages beyond the timeout of a call.
#[tokio::test(start_paused = true)]
async fn stale_leftovers_are_deleted_however_long_the_replicas_take_to_pull_them() {
    for (keys, value_bytes) in [(200, 4000), (4, 200_000)] {
        let mut ring = ring_of(NODES);
        let stale = with_value(&Object::default(), 1, START_MS - 2000, &vec![7; value_bytes]);
        let current = with_value(&stale, 1, START_MS - 1000, b"current");
        let (replicas, former) = (ring.replicas("tag"), ring.outsider("tag"));
        for key in (0..keys).map(|key| format!("{{tag}} {key}")) {
            ring.preload_on(former, &key, &stale);
            replicas.iter().for_each(|&node| ring.preload_on(node, &key, &current));
        }
        ring.preload_on(former, "{tag} only copy", &current);
        ring.start().await;
        let before = status(&ring, former).await;
        assert_eq!((before.leftover_partitions, before.leftover_bytes), (1, before.bytes));
        // Three replicas pull 800 kB each, which takes 150 s.
        sleep(Duration::from_secs(170)).await;
        assert_eq!(ring.engines[former].len(Keyspace::Data), 0, "values of {value_bytes} bytes");
        assert_eq!(status(&ring, former).await.bytes, 0);
        assert_eq!(replicas.map(|node| ring.engines[node].len(Keyspace::Data)), [keys + 1; 3]);
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn estimate_matches_the_bytes_moved_although_partitions_differ_in_size() {
    let mut ring = ring_of(3);
    let step = moves::advance(ring.view.ring(), &desired(NODES), &moves::Reports::new());
    let Ok(Step::Publish(with_target, _)) = step else { panic!("{step:?}") };
    ring.view = RingView::new(*with_target).unwrap();
    let lists = moves::target_lists(ring.view.ring());
    for key in (0..200).map(|key| format!("key {key}")) {
        let partition = ring.view.partition(ring.view.token(key.as_bytes()));
        let is_moving = lists[partition as usize].iter().any(|member| member.0 == 3);
        let value = vec![7; if is_moving { 100 } else { 5000 }];
        (0..3).for_each(|node| ring.preload_on(node, &key, &with_value(&Object::default(), 1, START_MS, &value)));
    }
    ring.start().await;
    let reports = [(incarnation(0), annulus_proto::report(&status(&ring, 0).await))].into();
    let estimate = moves::PartitionSizes::new(ring.view.ring(), &reports).bytes_left(ring.view.ring());
    while !advance(&mut ring).await {
        sleep(POLL_INTERVAL).await;
        assert!(ring.now_ms() < START_MS + 60_000);
    }
    assert_eq!(status(&ring, 3).await.moved.unwrap().bytes, estimate);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leftovers_are_deleted_and_counted_exactly_after_failed_commits() {
    const KEYS: usize = 600;
    let (mut ring, object) = (ring_of(NODES), with_value(&Object::default(), 1, START_MS - 1000, &[7; 100]));
    let (replicas, former) = (ring.replicas("tag"), ring.outsider("tag"));
    (0..KEYS).for_each(|key| ring.preload_on(former, &format!("{{tag}} {key}"), &object));
    ring.start().await;
    ring.engines[former].fail_commits(u32::MAX);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(replicas.map(|node| ring.engines[node].len(Keyspace::Data)), [KEYS; 3]);
    assert_eq!(ring.engines[former].len(Keyspace::Data), KEYS);
    ring.engines[former].fail_commits(0);
    sleep(Duration::from_secs(15)).await;
    let after = status(&ring, former).await;
    assert_eq!((ring.engines[former].len(Keyspace::Data), after.bytes, after.leftover_partitions), (0, 0, 0));
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leaving_node_does_not_wait_for_a_replica_whose_disk_hangs() {
    let mut ring = ring_of(3);
    let mut document = ring.view.ring().clone();
    document.members.push(Member { state: MemberState::Leaving, ..ring_of(NODES).view.ring().members[3].clone() });
    ring.view = RingView::new(document).unwrap();
    let object = with_value(&Object::default(), 1, START_MS - 1000, &[7; 4000]);
    (0..20).for_each(|key| ring.preload_on(3, &format!("{{tag}} {key}"), &object));
    ring.start().await;
    ring.engines[2].set_commit_delay(Duration::from_secs(3600));
    sleep(Duration::from_secs(30)).await;
    let stored = [0, 1, 2].map(|node| ring.engines[node].len(Keyspace::Data));
    assert!(matches!(stored, [20, 20, ..20]), "{stored:?}");
    assert_eq!(status(&ring, 3).await.leftover_partitions, 0);
    ring.engines[2].set_commit_delay(Duration::ZERO);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn read_quorum_overlaps_the_writes_of_a_list_that_is_longer_than_the_new_n() {
    let mut ring = VirtualRing::with_quorums(5, 16, Quorums { n: 5, r: 3, w: 3, sloppy: false });
    let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
    ring.view = RingView::new(Ring { quorums, ..ring.view.ring().clone() }).unwrap();
    let object = with_value(&Object::default(), 1, START_MS, b"value");
    // Each key lacks two of its five copies.
    let gaps = Vec::from_iter((0..25).map(|pair| [pair / 5, pair % 5]).filter(|[reader, other]| reader != other));
    let key = |[reader, other]: [usize; 2]| format!("{reader}-{other}");
    for &gap in &gaps {
        (0..5).filter(|node| !gap.contains(node)).for_each(|node| ring.preload_on(node, &key(gap), &object));
    }
    ring.start().await;
    for gap in gaps {
        let value: Option<String> = query(&mut ring.client(gap[0]).await, &format!("GET {}", key(gap))).await;
        assert_eq!(value.as_deref(), Some("value"), "{gap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn move_completes_after_the_copier_has_panicked() {
    let mut ring = ring_of(3);
    let object = with_value(&Object::default(), 1, START_MS - 1000, b"value");
    for node in 0..3 {
        (0..100).for_each(|key| ring.preload_on(node, &format!("key {key}"), &object));
    }
    ring.start().await;
    for poll in 0..200 {
        // The new node reads its local copy of each key that it copies.
        ring.engines[3].set_read_fault((poll < 10).then_some(ReadFault::Panic));
        if advance(&mut ring).await {
            return assert!(poll >= 10 && !ring.engines[3].is_empty(Keyspace::Data));
        }
        sleep(POLL_INTERVAL).await;
    }
    panic!("the move is stuck");
}
