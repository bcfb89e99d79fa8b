//! Backups to object stores that execute requests but lose the response, or that grant few permissions.

use crate::memory::{KEYS, cluster};
use crate::object_store::{Action, Fate, ObjectStore, Served};
use annulus_backup::{Error, Keep, Manifest, Options, Progress, backups, create, verify};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

async fn make(served: &Served, name: &str, keep: Option<usize>, progress: &Progress) -> Result<Manifest, Error> {
    let cluster = cluster(-1, Duration::ZERO);
    // Backups with later names get later start times.
    cluster.0.now_ms.fetch_add(60_000 * u64::from(name.as_bytes()[0]), Relaxed);
    let keep = Keep { newest: keep, days: None };
    let options = Options { name: Some(name.to_owned()), keep, file_bytes: 5_000, ..Options::default() };
    create(cluster, &served.folder(&[])?, &options, progress).await
}

async fn check(served: &Served, manifest: &Manifest) {
    assert_eq!(manifest.keys, KEYS as u64);
    let folder = served.folder(&[]).unwrap().child(&manifest.name);
    let damaged = verify(&folder, manifest, None).await.unwrap();
    assert!(damaged.is_empty(), "{damaged:?}");
    assert_eq!(served.files().len(), manifest.files.len() + 1, "nothing else is left: {:?}", served.files());
}

#[tokio::test]
async fn upload_succeeds_although_its_response_was_lost() {
    for lost in [Fate::AnswerLost, Fate::GatewayTimeout] {
        let served = ObjectStore::start(move |action, number, _| match (action, number) {
            (Action::Complete, 2) => lost,
            _ => Fate::Served,
        });
        let served = served.await;
        let manifest = make(&served, "one", None, &Progress::default()).await.unwrap();
        check(&served, &manifest).await;
        assert_eq!(served.count(Action::Begin), manifest.files.len(), "none is written again");
    }
}

/// Loses responses to each kind of request in turn.
#[tokio::test]
async fn backup_tolerates_a_lost_response_to_any_request() {
    for lost in [Action::Get, Action::Put, Action::List, Action::Begin, Action::Part, Action::Delete] {
        let served = ObjectStore::start(move |action, number, _| {
            if action == lost && number % 3 == 1 { Fate::GatewayTimeout } else { Fate::Served }
        });
        let served = served.await;
        make(&served, "one", None, &Progress::default()).await.unwrap();
        let manifest = make(&served, "two", Some(1), &Progress::default()).await.unwrap();
        check(&served, &manifest).await;
    }
}

#[tokio::test]
async fn lost_upload_is_rewritten_under_a_new_name() {
    for fate in [Fate::Refused(404, "NoSuchUpload"), Fate::Late] {
        let served = ObjectStore::start(move |action, number, _| match (action, number) {
            (Action::Complete, 3) => fate,
            _ => Fate::Served,
        });
        let served = served.await;
        let manifest = make(&served, "one", None, &Progress::default()).await.unwrap();
        check(&served, &manifest).await;
        assert!(manifest.files[2].name != "00003.rdb.gz", "that name may be taken by what arrives late");
        assert!(served.count(Action::Begin) <= manifest.files.len() + 2, "it goes on from the last complete file");
    }
}

#[tokio::test]
async fn backup_without_delete_permission_completes_and_reports_leftovers() {
    let served = ObjectStore::start(|action, _, _| match action {
        Action::Delete | Action::Abort => Fate::Refused(403, "AccessDenied"),
        _ => Fate::Served,
    });
    let served = served.await;
    make(&served, "a", None, &Progress::default()).await.unwrap();
    let progress = Progress::default();
    make(&served, "b", Some(1), &progress).await.unwrap();
    let said = progress.report().message;
    assert!(said.contains("is complete") && said.contains("demo/b/unfinished.json, demo/a"), "{said}");
    assert!(said.contains("AccessDenied") && !said.contains('<'), "{said}");
    assert_eq!(backups(&served.folder(&[]).unwrap()).await.unwrap().len(), 2);
}

#[tokio::test]
async fn missing_list_permission_is_explained() {
    let served = ObjectStore::start(|action, _, _| match action {
        Action::Get | Action::List => Fate::Refused(403, "AccessDenied"),
        _ => Fate::Served,
    });
    let error = make(&served.await, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_final() && error.to_string().contains("cannot list the bucket"), "{error}");
}

#[tokio::test]
async fn buckets_with_object_lock_get_the_required_checksums() {
    let served = ObjectStore::start(|action, _, headers| match action {
        Action::Put | Action::Part if !headers.contains_key("x-amz-checksum-sha256") => {
            Fate::Refused(400, "Content-MD5 OR x-amz-checksum- HTTP header is required")
        }
        _ => Fate::Served,
    });
    let served = served.await;
    let error = make(&served, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_final() && error.to_string().contains("AWS_CHECKSUM_ALGORITHM=SHA256"), "{error}");
    let folder = served.folder(&[("AWS_CHECKSUM_ALGORITHM", "SHA256")]).unwrap();
    let options = Options { name: Some(String::from("a")), ..Options::default() };
    let made = create(cluster(-1, Duration::ZERO), &folder, &options, &Progress::default()).await;
    check(&served, &made.unwrap()).await;
}

#[tokio::test]
async fn backup_to_a_full_store_fails_immediately_and_deletes_its_files() {
    let served = ObjectStore::start(|action, number, _| match action {
        Action::Part if number > 5 => Fate::Refused(403, "QuotaExceeded"),
        _ => Fate::Served,
    });
    let served = served.await;
    let error = make(&served, "a", None, &Progress::default()).await.unwrap_err();
    assert!(error.is_final() && error.to_string().contains("not enough space"), "{error}");
    assert_eq!(served.files(), Vec::<String>::new());
    assert!(served.count(Action::Part) < 10, "it was tried on and on");
}
