//! Tests backups of an in-memory cluster, to directories and to object stores that fail.
//!
//! A backup reads from the nodes through *exports*, which are streams of pages of keys. `cluster(pages_left, page_time)` creates
//! three nodes with `KEYS` keys. Each page takes `page_time` to read, and one export fails after a total of `pages_left` pages.
//! `cluster.0` is the state of the in-memory cluster.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod changes;
mod cut;
mod fence;
mod memory;
mod object_store;
mod stores;

use annulus_backup::{Error, Location, Manifest, Options, Progress, Retention, backups, create, export, verify};
use annulus_redis::rdb::{File, Value};
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use memory::{KEYS, cluster};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};
use uuid::Uuid;

/// The value of `pages_left` with which no export fails.
const NO_FAILURE: i64 = -1;
/// The UID of the in-memory cluster, as a number.
const THIS_CLUSTER: u128 = 7;
const OTHER_CLUSTER: u128 = 8;

/// Creates a temporary directory, and returns it together with its location as a backup destination.
fn directory() -> (tempfile::TempDir, Location) {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = Location::open(&format!("file://{}", temp_dir.path().display()), &BTreeMap::new()).unwrap();
    (temp_dir, directory)
}

/// Returns the options for a backup with this name, in many small files.
fn options(name: &str) -> Options {
    Options { name: Some(String::from(name)), file_bytes: 5_000, ..Options::default() }
}

/// Returns all keys of a backup, and checks that none is duplicated, because Redis rejects such files.
fn keys_of(temp_dir: &tempfile::TempDir, manifest: &Manifest) -> BTreeMap<Bytes, Value> {
    let mut keys = BTreeMap::new();
    for file in &manifest.files {
        let path = temp_dir.path().join(&manifest.name).join(&file.name);
        let mut rdb = File::open(MultiGzDecoder::new(std::fs::File::open(path).unwrap())).unwrap();
        let before = keys.len() as u64;
        while let Some(item) = rdb.next_item().unwrap() {
            assert!(keys.insert(item.key.clone(), item.value.unwrap()).is_none(), "{:?} is there twice", item.key);
        }
        assert_eq!(keys.len() as u64 - before, file.keys);
    }
    keys
}

/// Asserts that a backup has as many keys as the cluster, and spot-checks their values.
fn assert_has_all_keys(temp_dir: &tempfile::TempDir, manifest: &Manifest) {
    let keys = keys_of(temp_dir, manifest);
    assert_eq!((keys.len(), manifest.keys), (KEYS, KEYS as u64));
    for number in [0, 1, KEYS - 1] {
        let value = Value::String(Bytes::from(format!("value-{number}")));
        assert_eq!(keys[format!("key-{number}").as_bytes()], value);
    }
}

#[tokio::test]
async fn backup_has_each_key_once_although_a_replica_is_killed() {
    for pages_left in [NO_FAILURE, 0, 77] {
        let (temp_dir, to) = directory();
        let manifest =
            create(cluster(pages_left, Duration::ZERO), &to, &options("one"), &Progress::default()).await;
        let manifest = manifest.unwrap();
        assert!(manifest.files.len() > 5, "{} files", manifest.files.len());
        assert_has_all_keys(&temp_dir, &manifest);
        assert_eq!(verify(&to.child("one"), &manifest, None).await.unwrap().len(), 0);
        let files = std::fs::read_dir(temp_dir.path().join("one")).unwrap().count();
        assert_eq!(files, manifest.files.len() + 1, "only the data files and the manifest remain");
    }
}

#[tokio::test]
async fn export_is_a_valid_rdb_file_only_if_all_files_are_intact() {
    let ((temp_dir, to), cluster) = (directory(), cluster(NO_FAILURE, Duration::ZERO));
    let now_ms = cluster.0.now_ms.load(Relaxed);
    let manifest = create(cluster, &to, &options("one"), &Progress::default()).await.unwrap();
    let count_keys = |rdb: &[u8]| {
        let mut file = File::open(rdb).unwrap();
        std::iter::from_fn(|| file.next_item().transpose()).try_fold(0, |count, item| item.map(|_| count + 1)).ok()
    };
    let mut rdb = Vec::new();
    export(&to, None, now_ms, &mut rdb).await.unwrap();
    assert_eq!(count_keys(&rdb), Some(KEYS));
    let full_disk = &mut [0; 100][..];
    assert!(export(&to, None, now_ms, full_disk).await.unwrap_err().to_string().contains("cannot write"));

    // Replace the last file with another valid one, which only the manifest's checksum reveals.
    let path = |index: usize| temp_dir.path().join("one").join(&manifest.files[index].name);
    std::fs::copy(path(0), path(manifest.files.len() - 1)).unwrap();
    rdb.clear();
    assert!(export(&to, None, now_ms, &mut rdb).await.is_err());
    assert_eq!(count_keys(&rdb), None);
}

/// A backup normally *reads ahead*: it starts exports before it needs their data. If the destination is slow, these exports sit idle
/// and nodes abort them. A backup that continued to read ahead after a failure could therefore fail again and again.
#[tokio::test]
async fn nothing_is_read_ahead_after_a_failure() {
    let (_temp_dir, to) = directory();
    let cluster = cluster(77, Duration::from_millis(1));
    create(cluster.clone(), &to, &options("one"), &Progress::default()).await.unwrap();
    // The number of concurrent exports at the start of each export. Without read-ahead there are two, for a read quorum.
    let exports = cluster.0.exports.lock();
    assert!(exports[..8].iter().max() > Some(&2), "nothing was read ahead before the failure: {exports:?}");
    let last = &exports[exports.len() - 50..];
    assert!(
        last.iter().all(|concurrent| *concurrent <= 2),
        "more than two concurrent exports after the failure: {last:?}"
    );
}

#[tokio::test]
async fn killed_backup_is_not_listed_and_is_resumed_by_the_next_attempt() {
    let (temp_dir, to) = directory();
    let cluster = cluster(NO_FAILURE, Duration::from_millis(1));
    let (backup_options, progress) = (options("one"), Progress::default());
    tokio::select! {
        ended = create(cluster.clone(), &to, &backup_options, &progress) => panic!("{ended:?}"),
        () = async { while progress.report().keys < KEYS as u64 / 2 { tokio::task::yield_now().await } } => {}
    }
    assert!(backups(&to).await.unwrap().is_empty());
    // A killed process cannot delete its partial files.
    for partial in ["00077.rdb.gz#1", "00077.rdb.gz.age#1", "manifest.json#1"] {
        std::fs::write(temp_dir.path().join("one").join(partial), "half").unwrap();
    }
    let entries: Vec<_> = std::fs::read_dir(temp_dir.path().join("one")).unwrap().collect();
    let modified = |name| std::fs::metadata(temp_dir.path().join("one").join(name)).unwrap().modified().unwrap();
    let first_written_at = modified("00001.rdb.gz");
    assert!(entries.len() > 2);
    let manifest = create(cluster, &to, &backup_options, &Progress::default()).await.unwrap();
    assert_has_all_keys(&temp_dir, &manifest);
    assert_eq!(modified("00001.rdb.gz"), first_written_at, "a complete file is not written again");
    let left: Vec<_> = std::fs::read_dir(temp_dir.path().join("one")).unwrap().collect();
    assert_eq!(left.len(), manifest.files.len() + 1, "{left:?}");
}

#[tokio::test]
async fn old_backups_are_deleted_after_a_new_one_and_names_are_not_reused() {
    let (_temp_dir, to) = directory();
    let cluster = cluster(NO_FAILURE, Duration::ZERO);
    let take_backup = async |name: &str, run_id: Option<&str>, keep_newest| {
        cluster.0.now_ms.fetch_add(60_000, Relaxed);
        let keep = Retention { newest: keep_newest, days: None };
        let options = Options { keep, run: run_id.map(str::to_owned), file_bytes: 1 << 20, ..options(name) };
        create(cluster.clone(), &to, &options, &Progress::default()).await
    };
    for name in ["a", "c", "b"] {
        take_backup(name, Some("job"), None).await.unwrap();
    }
    // An existing name is accepted only with the run ID that created the backup, as when a Job is retried.
    assert!(matches!(take_backup("b", None, Some(1)).await, Err(Error::Invalid(_))));
    assert!(matches!(take_backup("b", Some("other"), Some(1)).await, Err(Error::Invalid(_))));
    take_backup("b", Some("job"), Some(1)).await.unwrap();
    for bad in ["", "latest", "../a", "a/b", ".hidden", "ä", "x.rdb"] {
        assert!(matches!(take_backup(bad, None, Some(1)).await, Err(Error::Invalid(_))), "{bad}");
    }
    let names = async || {
        let all = backups(&to).await.unwrap();
        all.into_iter().map(|backup| backup.name).collect::<Vec<_>>()
    };
    assert_eq!(names().await, ["b", "c", "a"]);
    take_backup("d", None, Some(2)).await.unwrap();
    assert_eq!(names().await, ["d", "b"]);
}

/// Retention spares an old backup with more than twice as many keys as the new backup, because data may have been lost in between.
/// Retention also spares the backups of another cluster, such as a deleted cluster that had the same name.
#[tokio::test]
async fn older_backups_that_may_have_more_data_are_retained() {
    let (temp_dir, to) = directory();
    let cluster = cluster(NO_FAILURE, Duration::ZERO);
    let now_ms = cluster.0.now_ms.load(Relaxed);
    for (name, cluster_uid, keys, age_days) in [
        ("whole", THIS_CLUSTER, KEYS * 3, 3),
        ("small", THIS_CLUSTER, KEYS, 2),
        ("of-another", OTHER_CLUSTER, KEYS, 1),
    ] {
        let unfinished = Manifest::new(name, Uuid::from_u128(cluster_uid), now_ms - age_days * 24 * 3_600_000);
        let manifest = Manifest { keys: keys as u64, ..unfinished };
        std::fs::create_dir(temp_dir.path().join(name)).unwrap();
        std::fs::write(temp_dir.path().join(name).join("manifest.json"), serde_json::to_vec(&manifest).unwrap())
            .unwrap();
    }
    let options = Options { keep: Retention { newest: Some(1), days: None }, ..options("new") };
    let progress = Progress::default();
    create(cluster, &to, &options, &progress).await.unwrap();
    let names: Vec<String> = backups(&to).await.unwrap().into_iter().map(|backup| backup.name).collect();
    assert_eq!(names, ["new", "of-another", "whole"]);
    assert!(progress.report().message.starts_with("whole from "), "{}", progress.report().message);
}

/// An incomplete backup is deleted after 12 hours without a write, regardless of when it started. Failed backups would otherwise
/// accumulate, because each has a different name, and retention deletes nothing until a backup succeeds.
#[tokio::test]
async fn incomplete_backups_are_deleted_after_a_long_time_without_writes() {
    let (temp_dir, to) = directory();
    let cluster = cluster(NO_FAILURE, Duration::ZERO);
    let now_ms = cluster.0.now_ms.load(Relaxed);
    for (name, cluster_uid, idle_hours) in
        [("old", THIS_CLUSTER, 13), ("in-progress", THIS_CLUSTER, 1), ("of-another", OTHER_CLUSTER, 13)]
    {
        let unfinished = Manifest::new(name, Uuid::from_u128(cluster_uid), now_ms - 23 * 3_600_000);
        let backup_path = temp_dir.path().join(name);
        std::fs::create_dir(&backup_path).unwrap();
        for (file, hours, text) in [
            ("00001.rdb.gz", idle_hours, b"data".to_vec()),
            ("unfinished.json", 22, serde_json::to_vec(&unfinished).unwrap()),
        ] {
            std::fs::write(backup_path.join(file), text).unwrap();
            let written = SystemTime::now() - Duration::from_secs(hours * 3600);
            std::fs::File::open(backup_path.join(file)).unwrap().set_modified(written).unwrap();
        }
    }
    create(cluster, &to, &options("one"), &Progress::default()).await.unwrap();
    let names = std::fs::read_dir(temp_dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let expected = ["of-another", "one", "in-progress"].map(OsString::from);
    assert_eq!(names.collect::<BTreeSet<_>>(), BTreeSet::from(expected));
}

/// A backup's name may be that of an existing directory, for example the directory that holds another cluster's backups.
#[tokio::test]
async fn unrelated_files_are_left_unchanged() {
    let (temp_dir, to) = directory();
    let write = |file: &str, text: &[u8]| {
        let path = temp_dir.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    let cluster = cluster(NO_FAILURE, Duration::ZERO);
    write("others/a/manifest.json", b"{}");
    write("texts/notes.txt", b"");
    for name in ["others", "texts"] {
        let refused = create(cluster.clone(), &to, &options(name), &Progress::default()).await.unwrap_err();
        assert!(refused.is_permanent() && refused.to_string().contains("another name"), "{refused}");
    }
    assert!(
        temp_dir.path().join("others/a/manifest.json").exists()
            && temp_dir.path().join("texts/notes.txt").exists()
    );

    // Unrelated files in a backup's directory survive when the backup is resumed, and when retention later deletes the backup.
    let unfinished = Manifest::new("first", Uuid::from_u128(THIS_CLUSTER), cluster.0.now_ms.load(Relaxed));
    write("first/unfinished.json", &serde_json::to_vec(&unfinished).unwrap());
    write("first/notes.txt", b"");
    write("first/a/notes.txt", b"");
    create(cluster.clone(), &to, &options("first"), &Progress::default()).await.unwrap();
    cluster.0.now_ms.fetch_add(60_000, Relaxed);
    let options = Options { keep: Retention { newest: Some(1), days: None }, ..options("second") };
    create(cluster, &to, &options, &Progress::default()).await.unwrap();
    let left: Vec<_> = std::fs::read_dir(temp_dir.path().join("first")).unwrap().collect();
    assert_eq!(left.len(), 2, "{left:?}");
    assert!(
        temp_dir.path().join("first/a/notes.txt").exists() && temp_dir.path().join("first/notes.txt").exists()
    );
}

#[tokio::test]
async fn foreign_manifest_is_ignored_and_corrupt_manifest_is_reported() {
    let (temp_dir, to) = directory();
    create(cluster(NO_FAILURE, Duration::ZERO), &to, &options("one"), &Progress::default()).await.unwrap();
    let write = |name: &str, text: &str| {
        std::fs::create_dir(temp_dir.path().join(name)).unwrap();
        std::fs::write(temp_dir.path().join(name).join("manifest.json"), text).unwrap();
    };
    write("web-app", r#"{"name": "web-app", "icons": []}"#);
    write("list", "[]");
    let found: Vec<String> = backups(&to).await.unwrap().into_iter().map(|backup| backup.name).collect();
    assert_eq!(found, ["one"]);
    // A truncated manifest must be an error. If it were ignored, an older backup would be mistaken for the latest.
    write("two", r#"{"format": "annulus backup 1", "na"#);
    assert!(backups(&to).await.unwrap_err().to_string().contains("two/manifest.json"));
}

/// After a data loss, backups are marked `after_loss` until an administrator confirms the loss.
#[tokio::test]
async fn retention_keeps_the_last_backup_before_a_loss_and_skips_a_corrupt_manifest() {
    let (temp_dir, to) = directory();
    std::fs::create_dir(temp_dir.path().join("corrupt")).unwrap();
    std::fs::write(temp_dir.path().join("corrupt/manifest.json"), "{").unwrap();
    let (cluster, keep) = (cluster(NO_FAILURE, Duration::ZERO), Retention { newest: Some(1), days: None });
    for name in ["old", "before", "during", "confirmed", "later"] {
        cluster.0.now_ms.fetch_add(60_000, Relaxed);
        let options = Options { keep, after_loss: name == "during", file_bytes: 1 << 20, ..options(name) };
        create(cluster.clone(), &to, &options, &Progress::default()).await.unwrap();
    }
    let left: BTreeSet<OsString> =
        std::fs::read_dir(temp_dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["before", "corrupt", "later"].map(OsString::from).into());
}

#[tokio::test]
async fn last_backup_before_a_loss_is_marked_even_without_retention_or_success() {
    // The name "before" is taken, so that backup fails.
    for (name, succeeds) in [("confirmed", true), ("before", false)] {
        let ((temp_dir, to), cluster) = (directory(), cluster(NO_FAILURE, Duration::ZERO));
        let back_up = async |options| {
            cluster.0.now_ms.fetch_add(60_000, Relaxed);
            create(cluster.clone(), &to, &Options { file_bytes: 1 << 20, ..options }, &Progress::default()).await
        };
        back_up(options("before")).await.unwrap();
        let by_operator = back_up(Options { before_loss: Some(String::from("before")), ..options(name) }).await;
        assert_eq!(by_operator.is_ok(), succeeds);
        back_up(Options { keep: Retention { newest: Some(1), days: None }, ..options("manual") }).await.unwrap();
        assert!(temp_dir.path().join("before").exists(), "{name}");
    }
}

/// No backup is taken between the data loss and its confirmation, so no backup is marked `after_loss`.
#[tokio::test]
async fn retention_keeps_the_backup_that_is_named_as_the_last_before_a_loss() {
    let (temp_dir, to) = directory();
    let (cluster, keep) = (cluster(NO_FAILURE, Duration::ZERO), Retention { newest: Some(1), days: None });
    // The operator sets `before_loss` to the name of the last backup that predates the loss. "later" stands for a backup that an
    // administrator starts by hand, without that option.
    for (name, before_loss) in [("before", None), ("confirmed", Some("before")), ("later", None)] {
        cluster.0.now_ms.fetch_add(60_000, Relaxed);
        let before_loss = before_loss.map(str::to_owned);
        let options = Options { keep, before_loss, file_bytes: 1 << 20, ..options(name) };
        create(cluster.clone(), &to, &options, &Progress::default()).await.unwrap();
    }
    let left: BTreeSet<OsString> =
        std::fs::read_dir(temp_dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["before", "later"].map(OsString::from).into());
}

#[tokio::test]
async fn corrupt_files_are_reported_by_name() {
    let (temp_dir, to) = directory();
    let manifest =
        create(cluster(NO_FAILURE, Duration::ZERO), &to, &options("one"), &Progress::default()).await.unwrap();
    let path = |file: usize| temp_dir.path().join("one").join(&manifest.files[file].name);
    let mut bytes = std::fs::read(path(0)).unwrap();
    bytes[1000] ^= 4;
    std::fs::write(path(0), bytes).unwrap();
    let original = std::fs::read(path(2)).unwrap();
    std::fs::write(path(2), &original[..original.len() / 2]).unwrap();
    std::fs::remove_file(path(4)).unwrap();
    let corrupt = verify(&to.child("one"), &manifest, None).await.unwrap();
    let messages: Vec<String> = corrupt.iter().map(ToString::to_string).collect();
    assert_eq!(messages.len(), 3, "{messages:?}");
    for (message, file) in messages.iter().zip([0, 2, 4]) {
        assert!(message.contains(&manifest.files[file].name), "{message}");
    }
}

/// Two processes can run the same backup if a pod is replaced because its host appears to be lost, but the old pod is still running.
#[tokio::test]
async fn backup_stops_when_another_process_has_resumed_it() {
    let (temp_dir, to) = directory();
    let (slow, progress) = (cluster(NO_FAILURE, Duration::from_millis(25)), Progress::default());
    let with_run_id = |run_id: &str| Options { run: Some(run_id.to_owned()), ..options("one") };
    let (first, second) = (with_run_id("first"), with_run_id("second"));
    let (first, second) = tokio::join!(create(slow, &to, &first, &progress), async {
        while progress.report().keys < KEYS as u64 / 3 {
            tokio::task::yield_now().await;
        }
        create(cluster(NO_FAILURE, Duration::from_millis(2)), &to, &second, &Progress::default()).await
    });
    let error = first.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("another process"), "{error}");
    let manifest = second.unwrap();
    assert_has_all_keys(&temp_dir, &manifest);
    assert_eq!(verify(&to.child("one"), &manifest, None).await.unwrap().len(), 0);
}
