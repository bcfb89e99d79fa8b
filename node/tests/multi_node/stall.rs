//! A joining node whose source has stopped responding reports the stall, and names the source.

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
const REASON_WITHIN: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_copy_names_its_source_within_ten_seconds() {
    let mut cluster = Cluster::new(2, 16);
    let mut ring = cluster.view.ring().clone();
    for placement in &mut ring.partitions {
        placement.preference = vec![MemberIndex(0)];
        let list = vec![MemberIndex(0), MemberIndex(1)];
        placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
    }
    cluster.view = RingView::new(ring).unwrap();
    let value = with_value(&Object::default(), 1, wall_ms() - 60_000, b"value").encode();
    cluster.preload(0, (0..100).map(|number| (Bytes::from(format!("key {number}")), value.clone())));
    cluster.sends_blocked.store(true, Ordering::Relaxed);
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    cluster.start(0, limits.clone()).await;
    cluster.start(1, limits).await;
    let started = Instant::now();
    let mut control = cluster.control(1).await;
    loop {
        let status = control.status(StatusRequest {}).await.unwrap().into_inner();
        assert!(status.synced.is_empty() && status.copying_partitions > 0, "no partition can be copied");
        if status.copying_error.contains("node-0") {
            break;
        }
        assert!(
            started.elapsed() < REASON_WITHIN,
            "the error does not name the source: {:?}",
            status.copying_error
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.sends_blocked.store(false, Ordering::Relaxed);
    while control.status(StatusRequest {}).await.unwrap().into_inner().synced.len() < 16 {
        assert!(started.elapsed() < 5 * REASON_WITHIN, "copying does not resume");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let status = control.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.copying_error, "");
    cluster.stop().await;
}
