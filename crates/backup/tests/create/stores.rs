//! Backups to object stores that execute requests but lose the response, or that grant few permissions.

use crate::memory::{KEYS, cluster};
use crate::object_store::{Action, Handling, ObjectStore, Served};
use annulus_backup::{Error, Manifest, Options, Progress, Retention, backups, create, verify};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

async fn take_backup(
    served: &Served,
    name: &str,
    keep: Option<usize>,
    progress: &Progress,
) -> Result<Manifest, Error> {
    let cluster = cluster(-1, Duration::ZERO);
    // Backups with later names get later start times.
    cluster.0.now_ms.fetch_add(60_000 * u64::from(name.as_bytes()[0]), Relaxed);
    let keep = Retention { newest: keep, days: None };
    let options = Options { name: Some(name.to_owned()), keep, file_bytes: 5_000, ..Options::default() };
    create(cluster, &served.directory(&[])?, &options, progress).await
}

async fn check(served: &Served, manifest: &Manifest) {
    assert_eq!(manifest.keys, KEYS as u64);
    let directory = served.directory(&[]).unwrap().child(&manifest.name);
    let corrupt = verify(&directory, manifest, None).await.unwrap();
    assert!(corrupt.is_empty(), "{corrupt:?}");
    assert_eq!(served.files().len(), manifest.files.len() + 1, "nothing else is left: {:?}", served.files());
}

#[tokio::test]
async fn upload_succeeds_although_its_response_was_lost() {
    for lost in [Handling::ResponseLost, Handling::GatewayTimeout] {
        let served = ObjectStore::start(move |action, number, _| match (action, number) {
            (Action::Complete, 2) => lost,
            _ => Handling::Served,
        });
        let served = served.await;
        let manifest = take_backup(&served, "one", None, &Progress::default()).await.unwrap();
        check(&served, &manifest).await;
        assert_eq!(served.count(Action::Begin), manifest.files.len(), "none is written again");
    }
}

/// Loses responses to each kind of request in turn.
#[tokio::test]
async fn backup_tolerates_a_lost_response_to_any_request() {
    for lost in [Action::Get, Action::Put, Action::List, Action::Begin, Action::Part, Action::Delete] {
        let served = ObjectStore::start(move |action, number, _| {
            if action == lost && number % 3 == 1 { Handling::GatewayTimeout } else { Handling::Served }
        });
        let served = served.await;
        take_backup(&served, "one", None, &Progress::default()).await.unwrap();
        let manifest = take_backup(&served, "two", Some(1), &Progress::default()).await.unwrap();
        check(&served, &manifest).await;
    }
}

#[tokio::test]
async fn lost_upload_is_rewritten_under_a_new_name() {
    for handling in [Handling::Refused(404, "NoSuchUpload"), Handling::Late] {
        let served = ObjectStore::start(move |action, number, _| match (action, number) {
            (Action::Complete, 3) => handling,
            _ => Handling::Served,
        });
        let served = served.await;
        let manifest = take_backup(&served, "one", None, &Progress::default()).await.unwrap();
        check(&served, &manifest).await;
        assert!(manifest.files[2].name != "00003.rdb.gz", "a late upload may still create that name");
        assert!(
            served.count(Action::Begin) <= manifest.files.len() + 2,
            "the backup resumes after the last complete file"
        );
    }
}

#[tokio::test]
async fn backup_without_delete_permission_completes_and_reports_leftovers() {
    let served = ObjectStore::start(|action, _, _| match action {
        Action::Delete | Action::Abort => Handling::Refused(403, "AccessDenied"),
        _ => Handling::Served,
    });
    let served = served.await;
    take_backup(&served, "a", None, &Progress::default()).await.unwrap();
    let progress = Progress::default();
    take_backup(&served, "b", Some(1), &progress).await.unwrap();
    let message = progress.report().message;
    assert!(message.contains("is complete") && message.contains("demo/b/unfinished.json, demo/a"), "{message}");
    assert!(message.contains("AccessDenied") && !message.contains('<'), "{message}");
    assert_eq!(backups(&served.directory(&[]).unwrap()).await.unwrap().len(), 2);
}

#[tokio::test]
async fn missing_list_permission_is_explained() {
    let served = ObjectStore::start(|action, _, _| match action {
        Action::Get | Action::List => Handling::Refused(403, "AccessDenied"),
        _ => Handling::Served,
    });
    let error = take_backup(&served.await, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("cannot list the bucket"), "{error}");
}

#[tokio::test]
async fn buckets_with_object_lock_get_the_required_checksums() {
    let served = ObjectStore::start(|action, _, headers| match action {
        Action::Put | Action::Part if !headers.contains_key("x-amz-checksum-sha256") => {
            Handling::Refused(400, "Content-MD5 OR x-amz-checksum- HTTP header is required")
        }
        _ => Handling::Served,
    });
    let served = served.await;
    let error = take_backup(&served, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("AWS_CHECKSUM_ALGORITHM=SHA256"), "{error}");
    let directory = served.directory(&[("AWS_CHECKSUM_ALGORITHM", "SHA256")]).unwrap();
    let options = Options { name: Some(String::from("a")), ..Options::default() };
    let manifest = create(cluster(-1, Duration::ZERO), &directory, &options, &Progress::default()).await;
    check(&served, &manifest.unwrap()).await;
}

#[tokio::test]
async fn backup_to_a_full_store_fails_immediately_and_deletes_its_files() {
    let served = ObjectStore::start(|action, number, _| match action {
        Action::Part if number > 5 => Handling::Refused(403, "QuotaExceeded"),
        _ => Handling::Served,
    });
    let served = served.await;
    let error = take_backup(&served, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_permanent() && error.to_string().contains("not enough space"), "{error}");
    assert_eq!(served.files(), Vec::<String>::new());
    assert!(served.count(Action::Part) < 10, "a full store must not be retried");
}
