//! Tests of a replica whose disk is full. `with_responder` starts the node under test with two mock peers, whose responses come
//! from the given closure.

use super::in_flight::{Responder, default_response, with_responder};
use super::{TIMEOUT, TestNode, object, value};
use annulus_engine::DiskSpace;
use annulus_proto::v1::{Request, Wait, request::Operation, wait};
use bytes::Bytes;
use dynamo::token::slot;
use dynamo::transaction::Item;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Fills the disk, and waits until the node has detected that.
pub(super) async fn fill_disk(node: &TestNode) {
    node.engine.memory.set_disk(DiskSpace { bytes_free: 64 << 20, bytes_total: 1 << 40 });
    while !node.parts.replica.committer().is_disk_full() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The first replica of a key maintains the queue of clients that are blocked on the key, for example in `BLPOP`. While that
/// replica's disk is full, it forwards the clients' `Wait` requests to the next replica.
#[tokio::test]
async fn next_replica_takes_over_the_wait_queues() {
    let forwarded_keys: Arc<Mutex<Vec<Bytes>>> = Arc::default();
    let log = forwarded_keys.clone();
    let responder: Responder = Arc::new(move |request: Request, peer| {
        if let Some(Operation::Wait(wait)) = &request.operation {
            log.lock().extend(wait.keys.iter().map(|awaited| awaited.key.clone()));
        }
        let result = default_response(&request, peer);
        Box::pin(async { result })
    });
    let node = with_responder(responder).await;
    // The node is the first replica of this key.
    let key = Bytes::from_static(node.led_key().as_bytes());
    let keys = vec![wait::Key { key: key.clone(), condition: Bytes::new() }];
    let client_node_id = Bytes::from_static(&[7; 16]);
    let wait = Operation::Wait(Wait { keys, node: client_node_id, ..Wait::default() });
    // The node must handle the first request itself, and forward the second.
    node.request(wait.clone()).await;
    fill_disk(&node).await;
    node.request(wait).await;
    let received = async {
        while forwarded_keys.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, received).await.unwrap();
    assert_eq!(*forwarded_keys.lock(), [key]);
}

/// A *batch* is the set of writes in one Paxos proposal. Once a node has accepted a batch, reads of the batch's keys wait until
/// the node has applied it. If a full disk prevented applying the batch, those keys would be unreadable until space was freed.
#[tokio::test]
async fn batch_accepted_before_the_disk_filled_is_applied() {
    let node = with_responder(Arc::new(|request, peer| {
        let result = default_response(&request, peer);
        Box::pin(async { result })
    }))
    .await;
    // The successive values of the key. The node already stores the first, and the batch writes the second.
    let history = ["value", "new"];
    let batch = node.accept(&["key"], &history).await;
    fill_disk(&node).await;
    let items = [Item { key: Bytes::from_static(b"key"), object: object(&history) }].into();
    node.parts.replica.acceptor.apply(slot(b"key"), batch, items).await.unwrap();
    let stored = node.parts.replica.data.local_copy(&Bytes::from_static(b"key")).unwrap();
    assert_eq!(value(stored.item.object), "new");
}
