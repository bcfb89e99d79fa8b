//! Requests from a peer whose ring has a different epoch. Only requests for partitions that differ between the two rings are delayed
//! or rejected. To show whether its partition differs, a request carries a placement epoch.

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
    let (nodes, partitions) = (3, 16);
    let mut cluster = Cluster::new(nodes, partitions);
    cluster.start(0, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let mut newer = cluster.view.ring().clone();
    newer.epoch += 1;
    let partition_of = |key: &Bytes| cluster.view.partition(cluster.view.token(key));
    let changed_key = Bytes::from_static(b"changed");
    let partition = partition_of(&changed_key);
    let mut keys = (0..).map(|number: u32| Bytes::from(number.to_string()));
    let unchanged_key = keys.find(|key| partition_of(key) != partition).unwrap();
    let placement = &mut newer.partitions[partition as usize];
    placement.preference.rotate_left(1);
    placement.epoch = newer.epoch;

    // A mock peer that has the newer ring connects to node 0. `incarnation(0)` is the ID of node 0.
    let mut sender = Sender::new(&cluster, &newer, incarnation(0)).await;
    let request = |id, key: &Bytes, placement_epoch| {
        let items = vec![read::Item { key: key.clone(), placement_epoch, ..read::Item::default() }];
        let operation = Some(Operation::Read(Read { items, ..Read::default() }));
        Request { id, placement_epoch, operation, ..Request::default() }
    };
    let requests = vec![request(1, &changed_key, newer.epoch), request(2, &unchanged_key, newer.epoch - 1)];
    sender.send(Frame { epoch: newer.epoch, requests, ..Frame::default() }).await;
    let key_not_found = |id| {
        let objects = vec![found::Object::default()];
        vec![Reply { id, result: Some(reply::Result::Found(Found { objects, ..Found::default() })) }]
    };
    assert_eq!(
        tokio::time::timeout(TIMEOUT, sender.replies()).await.unwrap(),
        key_not_found(2),
        "the unchanged partition must not wait for the ring"
    );

    // Once the node has the newer ring, it answers the request that was waiting.
    let ring = Some(SignedRing::unsigned(to_json(&newer)));
    sender.send(Frame { epoch: newer.epoch, ring, ..Frame::default() }).await;
    assert_eq!(tokio::time::timeout(TIMEOUT, sender.replies()).await.unwrap(), key_not_found(1));

    // Now the sender is behind, which matters only for the partition whose replicas have changed.
    let requests = vec![request(3, &changed_key, newer.epoch - 1), request(4, &unchanged_key, newer.epoch - 1)];
    sender.send(Frame { epoch: newer.epoch - 1, requests, ..Frame::default() }).await;
    let replies = tokio::time::timeout(TIMEOUT, sender.replies()).await.unwrap();
    assert!(
        matches!(&replies[..], [Reply { id: 3, result: Some(reply::Result::StaleEpoch(_)) }, reply] if *reply == key_not_found(4)[0]),
        "{replies:?}"
    );
    cluster.stop().await;
}
