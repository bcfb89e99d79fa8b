//! Backups to object stores that execute requests but lose the response, or that grant few permissions.
//!
//! `ObjectStore::start` runs a fake S3 server, and returns a handle of type `Served`. The closure passed to `start` decides how to
//! handle each request, given the request's kind (`Action`), its 1-based number among requests of that kind, and its headers.
//! `Handling::Served` executes the request normally. `Begin`, `Part`, `Complete` and `Abort` are the steps of a multipart upload.
//! `cluster` creates an in-memory Annulus cluster with `KEYS` keys.

use crate::memory::{KEYS, cluster};
use crate::object_store::{Action, Handling, ObjectStore, Served};
use annulus_backup::{Error, Manifest, Options, Progress, Retention, backups, create, export, verify};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Makes the nodes of `cluster` serve all reads without failing.
const NEVER_FAIL: i64 = -1;
/// Makes the nodes of `cluster` respond immediately.
const NO_DELAY: Duration = Duration::ZERO;
/// Adds no environment variables to the S3 client's defaults.
const NO_EXTRA_VARIABLES: &[(&str, &str)] = &[];

/// Takes a backup. If `keep` is set, only that many of the newest backups are retained.
async fn take_backup(
    server: &Served,
    name: &str,
    keep: Option<usize>,
    progress: &Progress,
) -> Result<Manifest, Error> {
    let cluster = cluster(NEVER_FAIL, NO_DELAY);
    // Derive the start time from the first letter of the name, so that the backup "b" is newer than "a".
    cluster.0.now_ms.fetch_add(60_000 * u64::from(name.as_bytes()[0]), Relaxed);
    let keep = Retention { newest: keep, days: None };
    let options = Options { name: Some(name.to_owned()), keep, file_bytes: 5_000, ..Options::default() };
    create(cluster, &server.directory(NO_EXTRA_VARIABLES)?, &options, progress).await
}

/// Asserts that the backup is complete and intact, and that the store contains only its data files and its manifest.
async fn assert_only_backup(server: &Served, manifest: &Manifest) {
    assert_eq!(manifest.keys, KEYS as u64);
    let directory = server.directory(NO_EXTRA_VARIABLES).unwrap().child(&manifest.name);
    let corrupt = verify(&directory, manifest, None).await.unwrap();
    assert!(corrupt.is_empty(), "{corrupt:?}");
    assert_eq!(server.files().len(), manifest.files.len() + 1, "nothing else is left: {:?}", server.files());
}

#[tokio::test]
async fn upload_succeeds_although_its_response_was_lost() {
    for lost in [Handling::ResponseLost, Handling::GatewayTimeout] {
        let server = ObjectStore::start(move |action, number, _| match (action, number) {
            (Action::Complete, 2) => lost,
            _ => Handling::Served,
        });
        let server = server.await;
        let manifest = take_backup(&server, "one", None, &Progress::default()).await.unwrap();
        assert_only_backup(&server, &manifest).await;
        assert_eq!(server.count(Action::Begin), manifest.files.len(), "no file is uploaded twice");
    }
}

/// Loses responses to each kind of request in turn.
#[tokio::test]
#[ignore = "slow: make unit-system"]
async fn backup_tolerates_a_lost_response_to_any_request() {
    for lost in [Action::Get, Action::Put, Action::List, Action::Begin, Action::Part, Action::Delete] {
        let server = ObjectStore::start(move |action, number, _| {
            if action == lost && number % 3 == 1 { Handling::GatewayTimeout } else { Handling::Served }
        });
        let server = server.await;
        take_backup(&server, "one", None, &Progress::default()).await.unwrap();
        let manifest = take_backup(&server, "two", Some(1), &Progress::default()).await.unwrap();
        assert_only_backup(&server, &manifest).await;
    }
}

/// With `Handling::Late`, the store reports that the upload does not exist, but completes it later.
#[tokio::test]
async fn lost_upload_is_rewritten_under_a_new_name() {
    for handling in [Handling::Refused(404, "NoSuchUpload"), Handling::Late] {
        let server = ObjectStore::start(move |action, number, _| match (action, number) {
            (Action::Complete, 3) => handling,
            _ => Handling::Served,
        });
        let server = server.await;
        let manifest = take_backup(&server, "one", None, &Progress::default()).await.unwrap();
        assert_only_backup(&server, &manifest).await;
        assert!(manifest.files[2].name != "00003.rdb.gz", "the name of the lost upload must not be reused");
        assert!(
            server.count(Action::Begin) <= manifest.files.len() + 2,
            "the backup resumes after the last complete file"
        );
    }
}

#[tokio::test]
async fn backup_without_delete_permission_completes_and_reports_leftovers() {
    let server = ObjectStore::start(|action, _, _| match action {
        Action::Delete | Action::Abort => Handling::Refused(403, "AccessDenied"),
        _ => Handling::Served,
    });
    let server = server.await;
    take_backup(&server, "a", None, &Progress::default()).await.unwrap();
    let progress = Progress::default();
    take_backup(&server, "b", Some(1), &progress).await.unwrap();
    let message = progress.report().message;
    assert!(message.contains("is complete") && message.contains("demo/b/unfinished.json, demo/a"), "{message}");
    // The message must have the store's error code, but not the XML of its response.
    assert!(message.contains("AccessDenied") && !message.contains('<'), "{message}");
    assert_eq!(backups(&server.directory(NO_EXTRA_VARIABLES).unwrap()).await.unwrap().len(), 2);
}

#[tokio::test]
async fn missing_list_permission_is_explained() {
    let server = ObjectStore::start(|action, _, _| match action {
        Action::Get | Action::List => Handling::Refused(403, "AccessDenied"),
        _ => Handling::Served,
    });
    let error = take_backup(&server.await, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("cannot list the bucket"), "{error}");
}

#[tokio::test]
async fn buckets_with_object_lock_get_the_required_checksums() {
    let server = ObjectStore::start(|action, _, headers| match action {
        Action::Put | Action::Part if !headers.contains_key("x-amz-checksum-sha256") => {
            Handling::Refused(400, "Content-MD5 OR x-amz-checksum- HTTP header is required")
        }
        _ => Handling::Served,
    });
    let server = server.await;
    let error = take_backup(&server, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("AWS_CHECKSUM_ALGORITHM=SHA256"), "{error}");
    let directory = server.directory(&[("AWS_CHECKSUM_ALGORITHM", "SHA256")]).unwrap();
    let options = Options { name: Some(String::from("a")), ..Options::default() };
    let manifest = create(cluster(NEVER_FAIL, NO_DELAY), &directory, &options, &Progress::default()).await;
    assert_only_backup(&server, &manifest.unwrap()).await;
}

#[tokio::test]
async fn backup_to_a_full_store_fails_immediately_and_deletes_its_files() {
    let server = ObjectStore::start(|action, number, _| match action {
        Action::Part if number > 5 => Handling::Refused(403, "QuotaExceeded"),
        _ => Handling::Served,
    });
    let server = server.await;
    let error = take_backup(&server, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("not enough space"), "{error}");
    assert_eq!(server.files(), Vec::<String>::new());
    assert!(server.count(Action::Part) < 10, "a full store must not be retried");
}

#[tokio::test]
async fn data_after_the_end_of_a_file_is_reported() {
    let server = ObjectStore::start(|_, _, _| Handling::Served).await;
    let manifest = take_backup(&server, "a", None, &Progress::default()).await.unwrap();
    let name = format!("demo/a/{}", manifest.files[1].name);
    server.store.stored.lock().objects.entry(name).and_modify(|file| *file = file.repeat(2).into());
    let directory = server.directory(NO_EXTRA_VARIABLES).unwrap().child("a");
    let mut errors = verify(&directory, &manifest, None).await.unwrap();
    errors.extend(export(&directory, None, /* now_ms */ 0, Vec::new()).await.err());
    assert_eq!(errors.iter().filter(|error| error.to_string().contains("appended")).count(), 2, "{errors:?}");
}
