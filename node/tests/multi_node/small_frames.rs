//! Nodes up to version 0.9.0 cannot receive messages above 64 MiB. An object of that size must not keep others from reaching them.

use super::cluster::{Cluster, incarnation, wall_ms, with_value};
use super::large_objects::oversized_object;
use super::sender::Sender;
use annulus_node::config::Limits;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::{Frame, ItemRange, PullRequest, Reply, Stored, reply, request::Operation};
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::token::{Token, first_token, last_token, slot};
use std::time::Duration;
use tokio::net::TcpListener;
use tonic::Code;

fn limits() -> Limits {
    Limits { disk_reserve_bytes: 0, ..Limits::default() }
}

/// Returns keys of one hash slot, in token order.
fn keys<const COUNT: usize>(cluster: &Cluster) -> [Bytes; COUNT] {
    let mut keys = std::array::from_fn(|number| Bytes::from(format!("{{tag}}{number}")));
    keys.sort_by_key(|key| cluster.storage_key(key));
    assert_eq!(slot(&keys[0]), slot(&keys[COUNT - 1]));
    keys
}

/// Returns the hint that version 0.9.0 stores for 36 `SET`s of 2 MiB.
fn overwrites() -> Object {
    let set = |birth: u64| {
        let (timestamp, payload) = (Hlc::from_wall(birth), Payload::Bytes(vec![1; 2 << 20].into()));
        let value = Value { timestamp, expires_at_ms: None, payload, is_overwrite: true };
        Object::default().overwrite(Actor { incarnation: 1, birth }, value)
    };
    (1..=36).map(set).fold(Object::default(), |all, set| all.merge(&set))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make unit-system"]
async fn oversized_hint_does_not_block_other_hints_for_an_older_node() {
    let mut cluster = Cluster::new(2, 16);
    let (keys, small) = (keys::<3>(&cluster), with_value(&Object::default(), 1, wall_ms(), b"small"));
    for (key, object) in keys.iter().zip([oversized_object(), overwrites(), small]) {
        let key = [incarnation(1).as_bytes(), &cluster.storage_key(key)[..]].concat().into();
        cluster.engines[0]
            .commit(&[Mutation::Put { space: Keyspace::Hints, key, value: object.encode() }])
            .unwrap();
    }
    let listener = TcpListener::bind(cluster.peer_address(1)).await.unwrap();
    cluster.start(0, Limits { anti_entropy_interval: Duration::from_secs(3600), ..limits() }).await;
    let mut old_node = Sender::accept(&listener, cluster.view.ring()).await;
    let mut received = Vec::new();
    while !received.contains(&keys[2]) {
        let frame = old_node.frame().await.expect("the stream stays open");
        let mut replies = Vec::new();
        for request in frame.requests {
            received.extend(matches!(request.operation, Some(Operation::Store(_))).then_some(request.key));
            replies.push(Reply { id: request.id, result: Some(reply::Result::Stored(Stored::default())) });
        }
        old_node.send(Frame { replies, ..Frame::default() }).await;
    }
    assert_eq!(received, keys[1..]);
    assert!(cluster.engines[0].len(Keyspace::Hints) > 0, "the oversized hint waits for the upgrade");
    drop((old_node, listener));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make unit-system"]
async fn older_node_pulls_the_objects_after_an_oversized_one_but_never_completes() {
    let mut cluster = Cluster::new(2, 16);
    let (keys, small) = (keys::<2>(&cluster), with_value(&Object::default(), 1, wall_ms(), b"small").encode());
    cluster.preload(0, keys.iter().cloned().zip([oversized_object().encode(), small.clone()]));
    cluster.start(0, limits()).await;
    let (view, token): (_, Token) = (&cluster.view, cluster.view.token(&keys[0]));
    let range = ItemRange {
        first_token: first_token(view.partition(token), view.count()).0,
        last_token: last_token(view.partition(token), view.count()).0,
        placement_epoch: view.placement_epoch(token),
        hashes: Bytes::new(),
    };
    let mut request = PullRequest {
        cluster: uuid_bytes(view.ring().cluster),
        incarnation: uuid_bytes(incarnation(0)),
        sender: uuid_bytes(incarnation(1)),
        ranges: vec![range],
        bytes_max: 1 << 20,
        ..PullRequest::default()
    };
    let mut client = PeerClient::connect(format!("http://{}", cluster.peer_address(0))).await.unwrap();
    let page = client.pull(request.clone()).await.unwrap().into_inner();
    assert!(page.packed.ends_with(&small) && !page.after.is_empty());
    // A node merges each page, and then fails the pull if the cursor has not advanced.
    let next = client.pull(PullRequest { after: page.after.clone(), ..request.clone() }).await.unwrap();
    assert_eq!(next.into_inner().after, page.after);

    let hash = dynamo::anti_entropy::item_hash(&cluster.storage_key(&keys[1]), &small);
    request.ranges[0].hashes = hash.to_le_bytes().to_vec().into();
    assert_eq!(client.pull(request).await.unwrap_err().code(), Code::OutOfRange);
    drop(client);
    cluster.stop().await;
}
