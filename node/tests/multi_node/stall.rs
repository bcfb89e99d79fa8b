//! A joining node copies its partitions from an existing replica, the *source*. If the source stops responding, the joining node's
//! status must report the stall and name the source.

use super::cluster::{Cluster, wall_ms, with_value};
use annulus_node::config::Limits;
use annulus_proto::v1::StatusRequest;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, RingView};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The reason for any stall must be reported to the user within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const NODES: usize = 2;
const PARTITIONS: u32 = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_copy_names_its_source_within_ten_seconds() {
    let (source, joining) = (0, 1);
    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let mut ring = cluster.view.ring().clone();
    // Only the source stores the partitions. In the phase `Filling`, the joining node has to copy them.
    for placement in &mut ring.partitions {
        placement.preference = vec![MemberIndex(0)];
        let list = vec![MemberIndex(0), MemberIndex(1)];
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
    }
    cluster.view = RingView::new(ring).unwrap();
    let (writer_id, written_at_ms) = (1, wall_ms() - 60_000);
    let value = with_value(&Object::default(), writer_id, written_at_ms, b"value").encode();
    cluster.preload(source, (0..100).map(|number| (Bytes::from(format!("key {number}")), value.clone())));
    // Nodes can connect to each other, but their requests are not sent.
    cluster.sends_blocked.store(true, Ordering::Relaxed);
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    cluster.start(source, limits.clone()).await;
    cluster.start(joining, limits).await;
    let started = Instant::now();
    // The API through which the operator reads a node's status.
    let mut control = cluster.control(joining).await;
    loop {
        let status = control.status(StatusRequest::default()).await.unwrap().into_inner();
        // `synced` lists the partitions that the node has finished copying.
        assert!(status.synced.is_empty() && status.copying_partitions > 0, "the copy must be stalled");
        if status.copying_error.contains("node-0") {
            break;
        }
        assert!(
            started.elapsed() < REPORT_TIMEOUT,
            "the error does not name the source: {:?}",
            status.copying_error
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.sends_blocked.store(false, Ordering::Relaxed);
    while control.status(StatusRequest::default()).await.unwrap().into_inner().synced.len() < PARTITIONS as usize {
        assert!(started.elapsed() < 5 * REPORT_TIMEOUT, "copying does not resume");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let status = control.status(StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!(status.copying_error, "");
    cluster.stop().await;
}
