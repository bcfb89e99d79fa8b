//! A replica whose disk is full.

use super::late::{Answering, answer, with_peers_that};
use super::{Holder, TIMEOUT, object, value};
use annulus_engine::DiskSpace;
use annulus_proto::v1::{Request, Wait, request::Operation, wait};
use bytes::Bytes;
use dynamo::token::slot;
use dynamo::transaction::Item;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Fills the disk, and waits until the node has detected that.
pub(super) async fn fill(holder: &Holder) {
    holder.engine.memory.set_disk(DiskSpace { bytes_free: 64 << 20, bytes_total: 1 << 40 });
    while !holder.parts.replica.committer().is_disk_full() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn next_replica_takes_over_the_wait_queues() {
    let waits: Arc<Mutex<Vec<Bytes>>> = Arc::default();
    let told = waits.clone();
    let answering: Answering = Arc::new(move |request: Request, node| {
        if let Some(Operation::Wait(wait)) = &request.operation {
            told.lock().extend(wait.awaited.iter().map(|awaited| awaited.key.clone()));
        }
        let result = answer(&request, node);
        Box::pin(async { result })
    });
    let holder = with_peers_that(answering).await;
    let key = Bytes::from_static(holder.led_key().as_bytes());
    let awaited = vec![wait::Awaited { key: key.clone(), what: Bytes::new() }];
    let wait = Operation::Wait(Wait { awaited, node: Bytes::from_static(&[7; 16]), ..Wait::default() });
    holder.ask(wait.clone()).await;
    fill(&holder).await;
    holder.ask(wait).await;
    let told = async {
        while waits.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, told).await.unwrap();
    assert_eq!(*waits.lock(), [key]);
}

/// Otherwise the batch's keys could not be read on this node until space is freed.
#[tokio::test]
async fn batch_accepted_before_the_disk_filled_is_applied() {
    let holder = with_peers_that(Arc::new(|request, node| {
        let result = answer(&request, node);
        Box::pin(async { result })
    }))
    .await;
    let batch = holder.accept(&["key"], &["value", "new"]).await;
    fill(&holder).await;
    let items = vec![Item { key: Bytes::from_static(b"key"), object: object(&["value", "new"]) }];
    holder.parts.replica.apply(slot(b"key"), batch, items).await.unwrap();
    let stored = holder.parts.replica.own_copy(&Bytes::from_static(b"key")).unwrap();
    assert_eq!(value(stored.item.object), "new");
}
