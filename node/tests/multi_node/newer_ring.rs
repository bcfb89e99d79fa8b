//! A node whose ring is older than the sender's responds immediately for partitions whose preference lists are the same in both.

use super::cluster::{Cluster, incarnation};
use super::sender::Sender;
use annulus_node::config::Limits;
use annulus_proto::v1::{Found, Frame, Read, Reply, Request, SignedRing, found, read, reply, request::Operation};
use bytes::Bytes;
use dynamo::ring::to_json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_requests_for_changed_partitions_wait_for_the_newer_ring() {
    let mut cluster = Cluster::new(3, 16);
    cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let mut newer = cluster.view.ring().clone();
    newer.epoch += 1;
    let partition_of = |key: &Bytes| cluster.view.partition(cluster.view.token(key));
    let changed = Bytes::from_static(b"changed");
    let partition = partition_of(&changed);
    let mut keys = (0..).map(|number: u32| Bytes::from(number.to_string()));
    let same = keys.find(|key| partition_of(key) != partition).unwrap();
    let placement = &mut newer.partitions[partition as usize];
    placement.preference.rotate_left(1);
    placement.epoch = newer.epoch;

    let mut sender = Sender::new(&cluster, &newer, incarnation(0)).await;
    let request = |id, key: &Bytes, placement_epoch| {
        let items = vec![read::Item { key: key.clone(), placement_epoch, ..read::Item::default() }];
        let operation = Some(Operation::Read(Read { items, bytes_max: 0 }));
        Request { id, placement_epoch, operation, ..Request::default() }
    };
    let requests = vec![request(1, &changed, newer.epoch), request(2, &same, newer.epoch - 1)];
    sender.send(Frame { epoch: newer.epoch, requests, ..Frame::default() }).await;
    let nothing = |id| {
        let objects = vec![found::Object::default()];
        vec![Reply { id, result: Some(reply::Result::Found(Found { objects, lease_holders: Vec::new() })) }]
    };
    assert_eq!(
        tokio::time::timeout(TIMEOUT, sender.replies()).await.unwrap(),
        nothing(2),
        "the unchanged partition must not wait for the ring"
    );

    let ring = Some(SignedRing::unsigned(to_json(&newer)));
    sender.send(Frame { epoch: newer.epoch, ring, ..Frame::default() }).await;
    assert_eq!(tokio::time::timeout(TIMEOUT, sender.replies()).await.unwrap(), nothing(1));

    // Now the sender is behind, which matters only for the partition whose list has changed.
    let requests = vec![request(3, &changed, newer.epoch - 1), request(4, &same, newer.epoch - 1)];
    sender.send(Frame { epoch: newer.epoch - 1, requests, ..Frame::default() }).await;
    let replies = tokio::time::timeout(TIMEOUT, sender.replies()).await.unwrap();
    assert!(
        matches!(&replies[..], [Reply { id: 3, result: Some(reply::Result::StaleEpoch(_)) }, same] if *same == nothing(4)[0]),
        "{replies:?}"
    );
    cluster.stop().await;
}
