//! Archives the changes of the in-memory cluster, whose key logs list the same keys in every round.

use crate::NO_FAILURE;
use crate::memory::{Shared, cluster, object};
use ::object_store as store;
use ::object_store::memory::InMemory;
use ::object_store::path::Path;
use ::object_store::throttle::{ThrottleConfig, ThrottledStore};
use annulus_backup::archive::{self, Cursor, KeyLogs, LogPage, LogStatus, Options};
use annulus_backup::{Location, MemberStatus, Phase, Progress, Report};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The changes fill 32 chunks.
const CHANGED_KEYS: u64 = 1024;
const VALUE_BYTES: usize = 64 << 10;
/// A page has half as much data as a chunk, and takes half as long as a request to the bucket.
const PAGE_OBJECTS: usize = 16;
const REQUEST_TIME: Duration = Duration::from_millis(100);

#[async_trait]
impl KeyLogs for Shared {
    async fn poll_log(&self, view: &RingView, _: MemberIndex, _: Cursor, _: u64) -> Result<LogStatus, String> {
        Ok(LogStatus {
            member: MemberStatus { epoch: view.epoch(), ..MemberStatus::default() },
            ..LogStatus::default()
        })
    }

    async fn count_keys(&self) -> Option<u64> {
        None
    }

    async fn read_log(&self, _: MemberIndex, _: u64, _: u64) -> Result<LogPage, String> {
        let keys =
            (0..self.0.changed_keys.load(Relaxed)).map(|number| Bytes::from(format!("key-{number}"))).collect();
        Ok(LogPage { keys, ..LogPage::default() })
    }

    async fn read_objects(&self, _: MemberIndex, _: u64, keys: Vec<Bytes>) -> Result<Vec<Bytes>, String> {
        sleep(REQUEST_TIME / 2).await;
        Ok(vec![object(1, &"x".repeat(VALUE_BYTES)).encode(); keys.len().min(PAGE_OBJECTS)])
    }
}

/// A bucket that rejects all writes from the time that it is full until a file is deleted.
#[derive(Debug, Default)]
struct LimitedStore {
    files: InMemory,
    is_full: Arc<AtomicBool>,
}

impl std::fmt::Display for LimitedStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.files.fmt(formatter)
    }
}

#[async_trait]
impl store::ObjectStore for LimitedStore {
    async fn put_opts(
        &self,
        path: &Path,
        payload: store::PutPayload,
        options: store::PutOptions,
    ) -> store::Result<store::PutResult> {
        if self.is_full.load(Relaxed) {
            return Err(store::Error::Generic { store: "S3", source: "507 Insufficient Storage".into() });
        }
        self.files.put_opts(path, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: store::PutMultipartOptions,
    ) -> store::Result<Box<dyn store::MultipartUpload>> {
        unimplemented!("an archive has no large files")
    }

    async fn get_opts(&self, path: &Path, options: store::GetOptions) -> store::Result<store::GetResult> {
        self.files.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, store::Result<Path>>,
    ) -> BoxStream<'static, store::Result<Path>> {
        let is_full = self.is_full.clone();
        self.files.delete_stream(paths).inspect(move |_| is_full.store(false, Relaxed)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, store::Result<store::ObjectMeta>> {
        self.files.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> store::Result<store::ListResult> {
        self.files.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: store::CopyOptions) -> store::Result<()> {
        unimplemented!("an archive copies no files")
    }
}

fn logging_cluster(changed_keys: u64) -> Arc<Shared> {
    let cluster = cluster(NO_FAILURE, Duration::ZERO);
    let mut ring = cluster.0.view.lock().ring().clone();
    ring.policy.key_log = true;
    *cluster.0.view.lock() = Arc::new(RingView::new(ring).unwrap());
    cluster.0.changed_keys.store(changed_keys, Relaxed);
    cluster
}

fn slow_bucket(request_time: Duration) -> Location {
    let latency = ThrottleConfig { wait_put_per_call: request_time, ..ThrottleConfig::default() };
    Location::root_of(Arc::new(ThrottledStore::new(InMemory::new(), latency)))
}

/// Runs an archiver until `observe` returns.
async fn archive_during<T>(
    (cluster, bucket): (&Arc<Shared>, &Location),
    options: &Options,
    observe: impl AsyncFnOnce(&Progress) -> T,
) -> T {
    let progress = Progress::default();
    tokio::select! {
        outcome = archive::run(cluster.clone(), bucket, options, &progress) => panic!("{outcome:?}"),
        observed = timeout(Duration::from_secs(300), observe(&progress)) => observed.unwrap(),
    }
}

async fn wait_until(progress: &Progress, condition: impl Fn(Report) -> bool) -> Instant {
    while !condition(progress.report()) {
        sleep(Duration::from_millis(1)).await;
    }
    Instant::now()
}

fn segment(report: Report) -> u64 {
    report.archive.and_then(|archive| archive.segment).unwrap_or(0)
}

/// Returns the duration of the second round, which is the first with changes.
async fn time_of_round(workers: usize) -> Duration {
    let options = Options { workers, interval: REQUEST_TIME, ..Options::default() };
    archive_during((&logging_cluster(CHANGED_KEYS), &slow_bucket(REQUEST_TIME)), &options, async |progress| {
        let first = wait_until(progress, |report| segment(report) >= 1).await;
        wait_until(progress, |report| segment(report) >= 2).await - first
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn four_workers_archive_changes_three_times_as_fast_as_one() {
    let (one, four) = (time_of_round(1).await, time_of_round(4).await);
    println!("one worker: {one:?}, four workers: {four:?}");
    assert!(one < REQUEST_TIME * 40, "fetches and uploads do not overlap");
    // The times are polled once per millisecond.
    assert!(four * 3 <= one + Duration::from_millis(3));
}

#[tokio::test(start_paused = true)]
async fn archiver_reports_that_it_falls_behind_until_it_has_caught_up() {
    let (cluster, options) = (logging_cluster(CHANGED_KEYS / 4), Options { workers: 1, ..Options::default() });
    archive_during((&cluster, &slow_bucket(Duration::from_secs(2))), &options, async |progress| {
        wait_until(progress, |report| report.phase == Phase::Waiting && report.message.contains("falling behind"))
            .await;
        assert_eq!(segment(progress.report()), 1, "it is reported only after the round");
        cluster.0.changed_keys.store(0, Relaxed);
        wait_until(progress, |report| report.phase == Phase::Running && report.message.is_empty()).await;
        assert_eq!(segment(progress.report()), 3);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retention_frees_a_full_bucket() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let (cluster, files) = (logging_cluster(0), Arc::<LimitedStore>::default());
    let bucket = Location::root_of(files.clone());
    let has_base =
        |report: Report| report.archive.is_some_and(|archive| archive.up_to.is_some() && archive.base.is_none());
    let add_days = |days: u32| cluster.0.now_ms.fetch_add((DAY * days).as_millis() as u64, Relaxed);
    let options = Options { keep: DAY * 30, ..Options::default() };
    let last = archive_during((&cluster, &bucket), &options, async |progress| {
        wait_until(progress, has_base).await;
        add_days(8);
        wait_until(progress, |report| !has_base(report)).await;
        wait_until(progress, has_base).await;
        segment(progress.report())
    })
    .await;
    add_days(2);
    files.is_full.store(true, Relaxed);
    let options = Options { keep: DAY, ..Options::default() };
    archive_during((&cluster, &bucket), &options, async |progress| {
        wait_until(progress, |report| segment(report) > last).await
    })
    .await;
}
