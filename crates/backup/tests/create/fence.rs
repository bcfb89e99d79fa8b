//! Backups of a primary that a standby has replaced. The tests act as the operator, which *fences* the primary with a read-only ring.

use crate::memory::{KEYS, Shared, cluster};
use crate::{NO_FAILURE, THIS_CLUSTER, assert_has_all_keys, directory, options};
use annulus_backup::{Options, Progress, SnapshotStep, create};
use dynamo::ring::RingView;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

const WAIT_MAX: Duration = Duration::from_secs(600);

fn promote_standby(temp_dir: &tempfile::TempDir) {
    let name = format!("taken-over-{}.json", Uuid::from_u128(THIS_CLUSTER));
    std::fs::write(temp_dir.path().join(name), "{}").unwrap();
}

/// Publishes a read-only ring, which reaches the first `nodes` nodes.
fn fence(cluster: &Shared, nodes: usize) {
    let mut ring = cluster.0.view.lock().ring().clone();
    (ring.epoch, ring.policy.read_only) = (7, true);
    cluster.0.epochs.lock()[..nodes].fill(ring.epoch);
    *cluster.0.view.lock() = Arc::new(RingView::new(ring).unwrap());
}

#[tokio::test(start_paused = true)]
async fn cut_is_taken_after_the_last_write_of_a_replaced_primary() {
    let ((temp_dir, to), cluster) = (directory(), cluster(NO_FAILURE, Duration::ZERO));
    let (options, progress) = (Options { fence_wait_max: WAIT_MAX, ..options("one") }, Progress::default());
    promote_standby(&temp_dir);
    let assert_waits = async |seconds, why: &str| {
        sleep(Duration::from_secs(seconds)).await;
        assert!(progress.report().taken_over.is_some());
        assert!(cluster.0.snapshots.lock().is_empty() && cluster.0.exports.lock().is_empty(), "{why}");
    };
    let (manifest, ()) = tokio::join!(create(cluster.clone(), &to, &options, &progress), async {
        assert_waits(60, "all nodes accept writes").await;
        fence(&cluster, 2);
        assert_waits(60, "one node accepts writes").await;
        fence(&cluster, 3);
        assert_waits(6, "writes are in flight").await;
    });
    assert_has_all_keys(&temp_dir, &manifest.unwrap());
    assert_eq!(progress.report().message, "");
}

#[tokio::test(start_paused = true)]
async fn files_from_before_the_fence_are_not_reused() {
    let ((temp_dir, to), cluster) = (directory(), cluster(NO_FAILURE, Duration::from_millis(5)));
    let (options, progress) = (options("one"), Progress::default());
    // Prevent a cut, because a backup with a cut restarts after any change of the ring.
    cluster.0.failing.lock().extend((0..3).map(|node| (node, SnapshotStep::Pause)));
    tokio::select! {
        ended = create(cluster.clone(), &to, &options, &progress) => panic!("{ended:?}"),
        () = async { while progress.report().keys < KEYS as u64 / 2 { sleep(Duration::from_millis(5)).await } } => {}
    }
    promote_standby(&temp_dir);
    fence(&cluster, 3);
    let manifest = create(cluster, &to, &options, &progress).await.unwrap();
    assert_has_all_keys(&temp_dir, &manifest);
    assert_eq!(manifest.files[0].name, "00001-1.rdb.gz", "the second attempt must write all files");
}

#[tokio::test(start_paused = true)]
async fn backup_completes_with_a_warning_if_the_cluster_is_not_fenced() {
    let ((temp_dir, to), cluster) = (directory(), cluster(NO_FAILURE, Duration::ZERO));
    let (options, progress) = (Options { fence_wait_max: WAIT_MAX, ..options("one") }, Progress::default());
    promote_standby(&temp_dir);
    let started = Instant::now();
    assert_has_all_keys(&temp_dir, &create(cluster, &to, &options, &progress).await.unwrap());
    assert!(progress.report().message.contains("still accepted writes"), "{:?}", progress.report());
    assert!(started.elapsed() >= WAIT_MAX);
}
