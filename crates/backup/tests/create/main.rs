//! Backups of an in-memory cluster to directories and to object stores that fail.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod cut;
mod memory;
mod object_store;
mod stores;

use annulus_backup::{Error, Location, Manifest, Options, Progress, Retention, backups, create, verify};
use annulus_redis::rdb::{File, Value};
use bytes::Bytes;
use dynamo::ring::DATA_LEVEL_4;
use flate2::read::MultiGzDecoder;
use memory::{KEYS, cluster, cluster_at};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};
use uuid::Uuid;

fn directory() -> (tempfile::TempDir, Location) {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = Location::open(&format!("file://{}", temp_dir.path().display()), &BTreeMap::new()).unwrap();
    (temp_dir, directory)
}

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

fn check(temp_dir: &tempfile::TempDir, manifest: &Manifest) {
    let keys = keys_of(temp_dir, manifest);
    assert_eq!((keys.len(), manifest.keys), (KEYS, KEYS as u64));
    for number in [0, 1, KEYS - 1] {
        let value = Value::String(Bytes::from(format!("value-{number}")));
        assert_eq!(keys[format!("key-{number}").as_bytes()], value);
    }
}

#[tokio::test]
async fn backup_has_each_key_once_although_a_replica_is_killed() {
    for pages_left in [-1, 0, 77] {
        let (temp_dir, to) = directory();
        let manifest =
            create(cluster(pages_left, Duration::ZERO), &to, &options("one"), &Progress::default()).await;
        let manifest = manifest.unwrap();
        assert!(manifest.files.len() > 5, "{} files", manifest.files.len());
        check(&temp_dir, &manifest);
        assert_eq!(verify(&to.child("one"), &manifest, None).await.unwrap().len(), 0);
        let files = std::fs::read_dir(temp_dir.path().join("one")).unwrap().count();
        assert_eq!(files, manifest.files.len() + 1, "nothing else is left");
    }
}

/// Nodes abort exports that were started ahead and sit idle behind a slow store.
#[tokio::test]
async fn nothing_is_read_ahead_after_a_failure() {
    let (_temp_dir, to) = directory();
    let cluster = cluster(77, Duration::from_millis(1));
    create(cluster.clone(), &to, &options("one"), &Progress::default()).await.unwrap();
    let exports = cluster.0.exports.lock();
    assert!(exports[..8].iter().max() > Some(&2), "nothing was read ahead before: {exports:?}");
    let last = &exports[exports.len() - 50..];
    assert!(
        last.iter().all(|concurrent| *concurrent <= 2),
        "more than two concurrent exports after the failure: {last:?}"
    );
}

#[tokio::test]
async fn killed_backup_is_not_listed_and_is_resumed_by_the_next_attempt() {
    let (temp_dir, to) = directory();
    let cluster = cluster(-1, Duration::from_millis(1));
    let (name, progress) = (options("one"), Progress::default());
    tokio::select! {
        ended = create(cluster.clone(), &to, &name, &progress) => panic!("{ended:?}"),
        () = async { while progress.report().keys < KEYS as u64 / 2 { tokio::task::yield_now().await } } => {}
    }
    assert!(backups(&to).await.unwrap().is_empty());
    // A killed process cannot delete its partial files.
    for begun in ["00077.rdb.gz#1", "00077.rdb.gz.age#1", "manifest.json#1"] {
        std::fs::write(temp_dir.path().join("one").join(begun), "half").unwrap();
    }
    let complete: Vec<_> = std::fs::read_dir(temp_dir.path().join("one")).unwrap().collect();
    let modified = |name| std::fs::metadata(temp_dir.path().join("one").join(name)).unwrap().modified().unwrap();
    let first = modified("00001.rdb.gz");
    assert!(complete.len() > 2);
    let manifest = create(cluster, &to, &name, &Progress::default()).await.unwrap();
    check(&temp_dir, &manifest);
    assert_eq!(modified("00001.rdb.gz"), first, "it is not written again");
    let left: Vec<_> = std::fs::read_dir(temp_dir.path().join("one")).unwrap().collect();
    assert_eq!(left.len(), manifest.files.len() + 1, "{left:?}");
}

/// Data that clients move afterwards is not retained for the backup.
#[tokio::test]
async fn backup_whose_registration_is_dropped_completes_with_a_warning() {
    let (temp_dir, to) = directory();
    let cluster = cluster_at(DATA_LEVEL_4, -1, Duration::from_millis(1));
    let (name, progress) = (options("one"), Progress::default());
    let (ended, ()) = tokio::join!(create(cluster.clone(), &to, &name, &progress), async {
        while progress.report().keys == 0 {
            tokio::task::yield_now().await;
        }
        cluster.0.number.store(2, Relaxed);
    });
    let manifest = ended.unwrap();
    check(&temp_dir, &manifest);
    assert_eq!(manifest.registration, None);
    assert!(progress.report().message.contains("may be missing"), "{}", progress.report().message);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_rejects_writes_is_still_backed_up() {
    let (temp_dir, to) = directory();
    let (cluster, progress) = (cluster_at(DATA_LEVEL_4, -1, Duration::ZERO), Progress::default());
    cluster.0.number.store(0, Relaxed);
    check(&temp_dir, &create(cluster, &to, &options("one"), &progress).await.unwrap());
    assert!(progress.report().message.contains("may be missing"), "{}", progress.report().message);
}

#[tokio::test]
async fn old_backups_are_deleted_after_a_new_one_and_names_are_not_reused() {
    let (_temp_dir, to) = directory();
    let cluster = cluster(-1, Duration::ZERO);
    let take_backup = async |name: &str, run: Option<&str>, keep| {
        cluster.0.now_ms.fetch_add(60_000, Relaxed);
        let keep = Retention { newest: keep, days: None };
        let options = Options { keep, run: run.map(str::to_owned), file_bytes: 1 << 20, ..options(name) };
        create(cluster.clone(), &to, &options, &Progress::default()).await
    };
    for name in ["a", "c", "b"] {
        take_backup(name, Some("job"), None).await.unwrap();
    }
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

/// For example, backups of a cluster that was recreated under the same name, or from before a data loss.
#[tokio::test]
async fn older_backups_that_may_have_more_data_are_retained() {
    let (temp_dir, to) = directory();
    let cluster = cluster(-1, Duration::ZERO);
    let now_ms = cluster.0.now_ms.load(Relaxed);
    for (name, of, keys, days) in [("whole", 7, KEYS * 3, 3), ("small", 7, KEYS, 2), ("of-another", 8, KEYS, 1)] {
        let begun = Manifest::new(name, Uuid::from_u128(of), now_ms - days * 24 * 3_600_000);
        let manifest = Manifest { keys: keys as u64, ..begun };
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

/// Each failed backup has a different name, and `keep` deletes nothing until one succeeds. A backup that is still running after a
/// day is not abandoned.
#[tokio::test]
async fn incomplete_backups_are_deleted_after_a_long_time_without_writes() {
    let (temp_dir, to) = directory();
    let cluster = cluster(-1, Duration::ZERO);
    let now_ms = cluster.0.now_ms.load(Relaxed);
    for (name, of, idle_hours) in [("old", 7, 13), ("in-progress", 7, 1), ("of-another", 8, 13)] {
        let begun = Manifest::new(name, Uuid::from_u128(of), now_ms - 23 * 3_600_000);
        let left = temp_dir.path().join(name);
        std::fs::create_dir(&left).unwrap();
        for (file, hours, text) in [
            ("00001.rdb.gz", idle_hours, b"data".to_vec()),
            ("unfinished.json", 22, serde_json::to_vec(&begun).unwrap()),
        ] {
            std::fs::write(left.join(file), text).unwrap();
            let written = SystemTime::now() - Duration::from_secs(hours * 3600);
            std::fs::File::open(left.join(file)).unwrap().set_modified(written).unwrap();
        }
    }
    create(cluster, &to, &options("one"), &Progress::default()).await.unwrap();
    let names = std::fs::read_dir(temp_dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let expected = ["of-another", "one", "in-progress"].map(OsString::from);
    assert_eq!(names.collect::<BTreeSet<_>>(), BTreeSet::from(expected));
}

/// For example, the backups of another cluster, if a component of their path was given as the backup's name.
#[tokio::test]
async fn unrelated_files_are_left_unchanged() {
    let (temp_dir, to) = directory();
    let write = |file: &str, text: &[u8]| {
        let path = temp_dir.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    let cluster = cluster(-1, Duration::ZERO);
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

    // Unrelated files next to a backup that is resumed, and later deleted.
    let begun = Manifest::new("first", Uuid::from_u128(7), cluster.0.now_ms.load(Relaxed));
    write("first/unfinished.json", &serde_json::to_vec(&begun).unwrap());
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
    create(cluster(-1, Duration::ZERO), &to, &options("one"), &Progress::default()).await.unwrap();
    let write = |name: &str, text: &str| {
        std::fs::create_dir(temp_dir.path().join(name)).unwrap();
        std::fs::write(temp_dir.path().join(name).join("manifest.json"), text).unwrap();
    };
    write("page", r#"{"name": "page", "icons": []}"#);
    write("list", "[]");
    let found: Vec<String> = backups(&to).await.unwrap().into_iter().map(|backup| backup.name).collect();
    assert_eq!(found, ["one"]);
    // Otherwise an older backup would be mistaken for the latest.
    write("two", r#"{"format": "annulus backup 1", "na"#);
    assert!(backups(&to).await.unwrap_err().to_string().contains("two/manifest.json"));
}

#[tokio::test]
async fn retention_keeps_the_last_backup_before_a_loss_and_skips_a_corrupt_manifest() {
    let (temp_dir, to) = directory();
    std::fs::create_dir(temp_dir.path().join("corrupt")).unwrap();
    std::fs::write(temp_dir.path().join("corrupt/manifest.json"), "{").unwrap();
    let (cluster, keep) = (cluster(-1, Duration::ZERO), Retention { newest: Some(1), days: None });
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
async fn retention_keeps_the_last_backup_before_a_loss_that_was_confirmed_before_the_next_backup() {
    let (temp_dir, to) = directory();
    let (cluster, keep) = (cluster(-1, Duration::ZERO), Retention { newest: Some(1), days: None });
    // Only the operator names that backup. The last run stands for one that an administrator starts by hand.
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
    let manifest = create(cluster(-1, Duration::ZERO), &to, &options("one"), &Progress::default()).await.unwrap();
    let path = |file: usize| temp_dir.path().join("one").join(&manifest.files[file].name);
    let mut bytes = std::fs::read(path(0)).unwrap();
    bytes[1000] ^= 4;
    std::fs::write(path(0), bytes).unwrap();
    let cut = std::fs::read(path(2)).unwrap();
    std::fs::write(path(2), &cut[..cut.len() / 2]).unwrap();
    std::fs::remove_file(path(4)).unwrap();
    let corrupt = verify(&to.child("one"), &manifest, None).await.unwrap();
    let named: Vec<String> = corrupt.iter().map(ToString::to_string).collect();
    assert_eq!(named.len(), 3, "{named:?}");
    for (why, file) in named.iter().zip([0, 2, 4]) {
        assert!(why.contains(&manifest.files[file].name), "{why}");
    }
}

/// For example, a pod on a host that appeared to be lost was replaced, but is still running.
#[tokio::test]
async fn backup_stops_when_another_process_has_resumed_it() {
    let (temp_dir, to) = directory();
    let (slow, progress) = (cluster(-1, Duration::from_millis(25)), Progress::default());
    let run = |run: &str| Options { run: Some(run.to_owned()), ..options("one") };
    let (first, second) = (run("first"), run("second"));
    let (first, second) = tokio::join!(create(slow, &to, &first, &progress), async {
        while progress.report().keys < KEYS as u64 / 3 {
            tokio::task::yield_now().await;
        }
        create(cluster(-1, Duration::from_millis(2)), &to, &second, &Progress::default()).await
    });
    let error = first.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("another process"), "{error}");
    let manifest = second.unwrap();
    check(&temp_dir, &manifest);
    assert_eq!(verify(&to.child("one"), &manifest, None).await.unwrap().len(), 0);
}
