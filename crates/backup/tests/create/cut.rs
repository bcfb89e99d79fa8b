//! Backups from a consistent *cut*: a set of snapshots, one per node, that contains each transaction completely or not at all.
//!
//! Taking a cut has three steps: each node pauses cross-slot transactions, takes its snapshot, and confirms that it stayed paused.
//! The backup then reads the data. An *export* is one read of a range of hash slots from one node. The cluster is a three-node fake.

use crate::memory::{KEYS, Shared, cluster};
use crate::{assert_has_all_keys, directory, options};
use annulus_backup::{Manifest, Progress, SnapshotStep, create};
use dynamo::hlc::Hlc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The first argument of `cluster` is the number of pages after which an export fails. With this value, none fails.
const NO_EXPORT_FAILURE: i64 = -1;

/// Takes a complete backup, and calls `halfway` when half of the keys are written. Returns the manifest and the final message.
async fn back_up(cluster: &Arc<Shared>, halfway: impl FnOnce()) -> (Manifest, String) {
    let name = "one";
    let ((temp_dir, destination), options, progress) = (directory(), options(name), Progress::default());
    let (manifest, ()) = tokio::join!(create(cluster.clone(), &destination, &options, &progress), async {
        while progress.report().keys < KEYS as u64 / 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        halfway();
    });
    let manifest = manifest.unwrap();
    assert_has_all_keys(&temp_dir, &manifest);
    assert_eq!(manifest.lacks_cut, manifest.cut.is_none());
    let files = std::fs::read_dir(temp_dir.path().join(name)).unwrap().count();
    // The additional file is the manifest.
    assert_eq!(files, manifest.files.len() + 1, "files of an earlier cut are left");
    assert!(cluster.0.snapshots.lock().is_empty(), "snapshots are left");
    (manifest, progress.report().message)
}

/// Returns the IDs of the cuts that were read, in order, each with its number of exports. `None` stands for the live data.
fn exports_by_cut(cluster: &Shared) -> Vec<(Option<u64>, usize)> {
    cluster
        .0
        .exported_snapshots
        .lock()
        .chunk_by(|left, right| left == right)
        .map(|run| (run[0], run.len()))
        .collect()
}

fn slow_cluster() -> Arc<Shared> {
    cluster(NO_EXPORT_FAILURE, Duration::from_millis(5))
}

#[tokio::test(start_paused = true)]
async fn a_backup_reads_one_cut_although_a_node_loses_its_snapshot() {
    let cluster = slow_cluster();
    let (manifest, message) = back_up(&cluster, || _ = cluster.0.snapshots.lock().pop_first()).await;
    assert!(manifest.cut.is_some() && message.is_empty(), "{message}");
    assert!(matches!(exports_by_cut(&cluster)[..], [(Some(_), _)]), "{:?}", exports_by_cut(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_backup_starts_again_when_a_majority_has_lost_its_snapshots() {
    let undisturbed = slow_cluster();
    back_up(&undisturbed, || {}).await;
    let cluster = slow_cluster();
    let (manifest, message) =
        back_up(&cluster, || cluster.0.snapshots.lock().retain(|(node, _)| *node == 0)).await;
    assert!(manifest.cut.is_some() && message.is_empty(), "{message}");
    let [(Some(_), _), (Some(_), exports)] = exports_by_cut(&cluster)[..] else {
        panic!("{:?}", exports_by_cut(&cluster))
    };
    assert_eq!(exports, exports_by_cut(&undisturbed)[0].1, "all slots are read from the second cut");
}

#[tokio::test(start_paused = true)]
async fn a_backup_completes_with_a_warning_if_its_cut_is_lost_and_cannot_be_retaken() {
    let cluster = slow_cluster();
    // Simulate full disks: all nodes drop their snapshots, and refuse to start a new cut.
    let fill_disks = || {
        cluster.0.snapshots.lock().clear();
        cluster.0.failing.lock().extend((0..3).map(|node| (node, SnapshotStep::Pause)));
    };
    let (manifest, message) = back_up(&cluster, fill_disks).await;
    assert!(manifest.cut.is_none() && message.contains("not a point-in-time snapshot"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_cut_needs_the_same_majority_in_all_steps() {
    use SnapshotStep::{Confirm, Pause, Take};
    // `failing` lists pairs of a node and the step that fails on it.
    for (failing, is_valid) in [
        (vec![(0, Pause)], true),
        (vec![(1, Take)], true),
        (vec![(2, Confirm)], true),
        (vec![(0, Pause), (1, Take)], false),
        (vec![(0, Pause), (1, Confirm)], false),
        (vec![(0, Confirm), (1, Confirm)], false),
    ] {
        let cluster = cluster(NO_EXPORT_FAILURE, Duration::ZERO);
        cluster.0.failing.lock().clone_from(&failing);
        let (manifest, message) = back_up(&cluster, || {}).await;
        assert_eq!((manifest.cut.is_some(), message.is_empty()), (is_valid, is_valid), "{failing:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_is_causal_only_if_its_snapshots_are_taken_within_the_holds() {
    // Each node's time for a snapshot in milliseconds, whether the cut is causal, and the numbers of snapshots and of holds.
    for (take_ms, expected) in [
        ([50, 50, 50], (true, 3, 3)),
        ([1, 1, 500], (true, 2, 3)),
        ([50, 50, 100], (true, 2, 3)),
        ([1, 100, 100], (false, 3, 9)),
    ] {
        let (cluster, mut snapshots) = (slow_cluster(), 0);
        *cluster.0.take_times.lock() = take_ms.map(Duration::from_millis);
        let (manifest, _) = back_up(&cluster, || snapshots = cluster.0.snapshots.lock().len()).await;
        let found = (manifest.cut.unwrap().is_causal, snapshots, cluster.0.holds.load(Relaxed));
        assert_eq!(found, expected, "{take_ms:?}");
    }
}

#[tokio::test]
async fn flush_that_only_one_snapshot_has_applies_to_all() {
    let ((_temp_dir, destination), cluster) = (directory(), cluster(NO_EXPORT_FAILURE, Duration::ZERO));
    *cluster.0.flushed_until.lock() = vec![Hlc::from_wall(1000).0];
    let manifest = create(cluster, &destination, &options("one"), &Progress::default()).await.unwrap();
    assert_eq!(manifest.keys, 0);
}
