//! The snapshots that nodes take for a backup, step by step, on nodes with a simulated network and clock.
//!
//! A backup sends each node these steps, with the ID of the snapshot:
//!
//! 1. `Pause`: refuse new cross-slot transactions for a short time, and wait for those in progress.
//! 2. `Take`: take the snapshot during the pause.
//! 3. `Confirm`: end the pause. The snapshot becomes readable only if the pause had not expired.
//! 4. `Renew`: retain the snapshot for longer. This fails unless the node has the snapshot and it is confirmed.

use super::cluster::incarnation;
use super::virtual_time::VirtualRing;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::snapshot_request::Step;
use annulus_proto::v1::{ExportRequest, SlotRange, SnapshotRequest};
use annulus_replication::storage::DiskSpace;
use bytes::{Buf, Bytes};
use dynamo::object::Object;
use dynamo::token::Token;
use futures::future::try_join_all;
use redis::pipe;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Status};

const PARTITIONS: u32 = 16;

async fn run_step(ring: &VirtualRing, node: usize, id: u64, step: Step) -> Result<(), Status> {
    let (cluster, incarnation) = (uuid_bytes(ring.view.ring().cluster), uuid_bytes(incarnation(node)));
    let request = SnapshotRequest {
        cluster,
        incarnation,
        epoch: ring.view.epoch(),
        id,
        step: step.into(),
        holds_writes: false,
    };
    PeerClient::new(ring.channel(node).await).snapshot(request).await.map(drop)
}

/// Takes a snapshot on the first node.
async fn take_snapshot(ring: &VirtualRing, id: u64) {
    for step in [Step::Pause, Step::Take, Step::Confirm] {
        run_step(ring, 0, id, step).await.unwrap();
    }
}

/// Returns whether the first node has this confirmed snapshot. Also renews the snapshot.
async fn is_retained(ring: &VirtualRing, id: u64) -> bool {
    run_step(ring, 0, id, Step::Renew).await.is_ok()
}

/// Exports `keys` from a node's snapshot `id`, and returns the encoded reply. `token` is the keys' position on the ring.
async fn export(
    ring: &VirtualRing,
    node: usize,
    id: u64,
    token: Token,
    keys: Vec<Bytes>,
) -> Result<Bytes, Status> {
    let slots = SlotRange {
        cluster: uuid_bytes(ring.view.ring().cluster),
        incarnation: uuid_bytes(incarnation(node)),
        first: token.slot().into(),
        last: token.slot().into(),
        placement_epoch: ring.view.placement_epoch(token),
        snapshot: Some(id),
    };
    let request = ExportRequest { slots: Some(slots), bytes_max: 1 << 20, keys };
    let pages = PeerClient::new(ring.channel(node).await).export(tokio_stream::iter([request])).await?;
    let page = pages.into_inner().message().await?;
    Ok(page.unwrap().packed)
}

/// Returns a key's numeric value, merged from the snapshots of a majority of its replicas.
async fn read_balance(ring: &VirtualRing, id: u64, key: &str) -> i64 {
    let (token, mut merged) = (ring.view.token(key.as_bytes()), Object::default());
    for member in &ring.view.placement(ring.view.partition(token)).unwrap().preference[..2] {
        let keys = vec![key.to_owned().into()];
        let mut packed = export(ring, usize::from(member.0), id, token, keys).await.unwrap();
        if !packed.is_empty() {
            // Skip what precedes the object: two 4-byte lengths and the key.
            packed.advance(8 + key.len());
            merged = merged.merge(&Object::decode(packed).unwrap());
        }
    }
    merged
        .visible_ignoring_expiry()
        .map_or(0, |value| std::str::from_utf8(&value.string()).unwrap().parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn snapshots_taken_during_one_pause_contain_no_partial_transaction() {
    const NODES: usize = 6;
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    ring.start().await;
    ring.network.latency_ms.store(5, Relaxed);
    let pairs: Vec<[String; 2]> =
        (0..NODES).map(|pair| ["from", "to"].map(|key| format!("{key}:{pair}"))).collect();
    let mut clients = tokio::task::JoinSet::new();
    for (node, [from, to]) in pairs.iter().cloned().enumerate() {
        let mut client = ring.client(node).await;
        clients.spawn(async move {
            loop {
                pipe().atomic().decr(&from, 1).incr(&to, 1).exec_async(&mut client).await.unwrap();
            }
        });
    }
    let mut transferred_before = 0;
    for id in 0..12 {
        sleep(Duration::from_millis(200 + 7 * id)).await;
        try_join_all((0..NODES).map(|node| run_step(&ring, node, id, Step::Pause))).await.unwrap();
        for node in 0..NODES {
            run_step(&ring, node, id, Step::Take).await.unwrap();
            sleep(Duration::from_millis(40)).await;
        }
        try_join_all((0..NODES).map(|node| run_step(&ring, node, id, Step::Confirm))).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        let mut transferred = 0;
        for [from, to] in &pairs {
            let balances = [read_balance(&ring, id, from).await, read_balance(&ring, id, to).await];
            assert_eq!(balances[0], -balances[1], "{from} and {to} in snapshot {id}");
            transferred += balances[1];
        }
        assert!(transferred > transferred_before, "no transaction committed since the last snapshot");
        transferred_before = transferred;
    }
    assert!(clients.try_join_next().is_none(), "a transaction has failed");
    clients.shutdown().await;
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_an_expired_pause_is_never_readable() {
    let mut ring = VirtualRing::with_size(3, PARTITIONS);
    ring.start().await;
    let snapshot_id = 1;
    try_join_all((0..3).map(|node| run_step(&ring, node, snapshot_id, Step::Pause))).await.unwrap();
    run_step(&ring, 0, snapshot_id, Step::Take).await.unwrap();
    assert!(!is_retained(&ring, snapshot_id).await);
    let mut client = ring.client(0).await;
    // This cross-slot transaction completes only after the pause has expired.
    pipe().atomic().incr("a", 1).incr("b", 1).exec_async(&mut client).await.unwrap();
    assert_eq!(run_step(&ring, 0, snapshot_id, Step::Confirm).await.unwrap_err().code(), Code::Aborted);
    assert_eq!(run_step(&ring, 1, snapshot_id, Step::Take).await.unwrap_err().code(), Code::Aborted);
    assert!(!is_retained(&ring, snapshot_id).await);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn snapshots_are_dropped_when_they_are_too_many_or_unused_or_the_disk_fills() {
    let mut ring = VirtualRing::with_size(3, PARTITIONS);
    ring.start().await;
    // A node retains three snapshots, and evicts the least recently used.
    for id in 1..=4 {
        take_snapshot(&ring, id).await;
    }
    assert!(!is_retained(&ring, 1).await && is_retained(&ring, 2).await);
    // A snapshot expires after 30 minutes without use. Only snapshot 4 is renewed.
    for _ in 0..2 {
        sleep(Duration::from_secs(16 * 60)).await;
        assert!(is_retained(&ring, 4).await);
    }
    assert!(!is_retained(&ring, 3).await);
    // A node whose disk is nearly full drops its snapshots, and refuses to start another.
    ring.engines[0].set_disk(DiskSpace { bytes_free: 1 << 26, bytes_total: 1 << 30 });
    sleep(Duration::from_secs(2)).await;
    assert!(!is_retained(&ring, 4).await);
    assert_eq!(run_step(&ring, 0, 5, Step::Pause).await.unwrap_err().code(), Code::ResourceExhausted);
    ring.stop().await;
}

/// If the node ignored the excess keys instead of failing, the backup would conclude that those keys do not exist.
#[tokio::test(start_paused = true)]
async fn export_rejects_a_request_for_too_many_keys() {
    let mut ring = VirtualRing::with_size(3, PARTITIONS);
    ring.start().await;
    take_snapshot(&ring, 1).await;
    let (key, keys_max) = (Bytes::from_static(b"a"), 4096);
    let token = ring.view.token(&key);
    export(&ring, 0, 1, token, vec![key.clone(); keys_max]).await.unwrap();
    let error = export(&ring, 0, 1, token, vec![key; keys_max + 1]).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    ring.stop().await;
}
