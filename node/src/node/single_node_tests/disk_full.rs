//! A replica whose disk is full.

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

#[tokio::test]
async fn next_replica_takes_over_the_wait_queues() {
    let waits: Arc<Mutex<Vec<Bytes>>> = Arc::default();
    let log = waits.clone();
    let responder: Responder = Arc::new(move |request: Request, peer| {
        if let Some(Operation::Wait(wait)) = &request.operation {
            log.lock().extend(wait.keys.iter().map(|awaited| awaited.key.clone()));
        }
        let result = default_response(&request, peer);
        Box::pin(async { result })
    });
    let node = with_responder(responder).await;
    let key = Bytes::from_static(node.led_key().as_bytes());
    let keys = vec![wait::Key { key: key.clone(), condition: Bytes::new() }];
    let wait = Operation::Wait(Wait { keys, node: Bytes::from_static(&[7; 16]), ..Wait::default() });
    node.request(wait.clone()).await;
    fill_disk(&node).await;
    node.request(wait).await;
    let received = async {
        while waits.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, received).await.unwrap();
    assert_eq!(*waits.lock(), [key]);
}

/// Otherwise the batch's keys could not be read on this node until space is freed.
#[tokio::test]
async fn batch_accepted_before_the_disk_filled_is_applied() {
    let node = with_responder(Arc::new(|request, peer| {
        let result = default_response(&request, peer);
        Box::pin(async { result })
    }))
    .await;
    let batch = node.accept(&["key"], &["value", "new"]).await;
    fill_disk(&node).await;
    let items = vec![Item { key: Bytes::from_static(b"key"), object: object(&["value", "new"]) }];
    node.parts.replica.apply(slot(b"key"), batch, items).await.unwrap();
    let stored = node.parts.replica.local_copy(&Bytes::from_static(b"key")).unwrap();
    assert_eq!(value(stored.item.object), "new");
}
