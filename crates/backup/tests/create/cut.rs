//! Backups from a consistent cut, including with nodes that lose their snapshots or cannot take any.

use crate::memory::{KEYS, Shared, cluster};
use crate::{check, directory, options};
use annulus_backup::{Manifest, Progress, SnapshotStep, create};
use std::sync::Arc;
use std::time::Duration;

/// Takes a complete backup, and calls `halfway` when half of the keys are written. Returns the manifest and the final message.
async fn back_up(cluster: &Arc<Shared>, halfway: impl FnOnce()) -> (Manifest, String) {
    let ((temp_dir, to), options, progress) = (directory(), options("one"), Progress::default());
    let (manifest, ()) = tokio::join!(create(cluster.clone(), &to, &options, &progress), async {
        while progress.report().keys < KEYS as u64 / 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        halfway();
    });
    let manifest = manifest.unwrap();
    check(&temp_dir, &manifest);
    let files = std::fs::read_dir(temp_dir.path().join("one")).unwrap().count();
    assert_eq!(files, manifest.files.len() + 1, "files of an earlier cut are left");
    assert!(cluster.0.snapshots.lock().is_empty(), "snapshots are left");
    (manifest, progress.report().message)
}

/// Returns the snapshots that were read, in order, each with its number of exports.
fn read(cluster: &Shared) -> Vec<(Option<u64>, usize)> {
    cluster.0.read.lock().chunk_by(|one, other| one == other).map(|same| (same[0], same.len())).collect()
}

fn slow_cluster() -> Arc<Shared> {
    cluster(-1, Duration::from_millis(5))
}

#[tokio::test(start_paused = true)]
async fn a_backup_reads_one_cut_although_a_node_loses_its_snapshot() {
    let cluster = slow_cluster();
    let (manifest, message) = back_up(&cluster, || _ = cluster.0.snapshots.lock().pop_first()).await;
    assert!(manifest.cut.is_some() && message.is_empty(), "{message}");
    assert!(matches!(read(&cluster)[..], [(Some(_), _)]), "{:?}", read(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_backup_starts_again_when_a_majority_has_lost_its_snapshots() {
    let undisturbed = slow_cluster();
    back_up(&undisturbed, || {}).await;
    let cluster = slow_cluster();
    let (manifest, message) =
        back_up(&cluster, || cluster.0.snapshots.lock().retain(|(node, _)| *node == 0)).await;
    assert!(manifest.cut.is_some() && message.is_empty(), "{message}");
    let [(Some(_), _), (Some(_), exports)] = read(&cluster)[..] else { panic!("{:?}", read(&cluster)) };
    assert_eq!(exports, read(&undisturbed)[0].1, "all slots are read from the second cut");
}

#[tokio::test(start_paused = true)]
async fn backup_without_a_new_cut_completes_with_a_warning() {
    let cluster = slow_cluster();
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
    for (failing, is_valid) in [
        (vec![(0, Pause)], true),
        (vec![(1, Take)], true),
        (vec![(2, Confirm)], true),
        (vec![(0, Pause), (1, Take)], false),
        (vec![(0, Pause), (1, Confirm)], false),
        (vec![(0, Confirm), (1, Confirm)], false),
    ] {
        let cluster = cluster(-1, Duration::ZERO);
        cluster.0.failing.lock().clone_from(&failing);
        let (manifest, message) = back_up(&cluster, || {}).await;
        assert_eq!((manifest.cut.is_some(), message.is_empty()), (is_valid, is_valid), "{failing:?}");
    }
}
