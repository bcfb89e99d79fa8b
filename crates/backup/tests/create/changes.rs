//! Archives the changes of the in-memory cluster, whose key logs list the same keys in every round.

use crate::NO_FAILURE;
use crate::memory::{Shared, cluster, object};
use ::object_store::memory::InMemory;
use ::object_store::throttle::{ThrottleConfig, ThrottledStore};
use annulus_backup::archive::{self, Cursor, KeyLogs, LogPage, LogStatus, Options};
use annulus_backup::{Location, MemberStatus, Progress};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The changes fill 32 chunks.
const CHANGED_KEYS: usize = 1024;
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

    async fn read_log(&self, _: MemberIndex, _: u64, _: u64) -> Result<LogPage, String> {
        let keys = (0..CHANGED_KEYS).map(|number| Bytes::from(format!("key-{number}"))).collect();
        Ok(LogPage { keys, ..LogPage::default() })
    }

    async fn read_objects(&self, _: MemberIndex, _: u64, keys: Vec<Bytes>) -> Result<Vec<Bytes>, String> {
        sleep(REQUEST_TIME / 2).await;
        Ok(vec![object(1, &"x".repeat(VALUE_BYTES)).encode(); keys.len().min(PAGE_OBJECTS)])
    }
}

/// Returns the duration of the second round, which is the first with changes.
async fn time_of_round(workers: usize) -> Duration {
    let (cluster, progress) = (cluster(NO_FAILURE, Duration::ZERO), Progress::default());
    let mut ring = cluster.0.view.lock().ring().clone();
    ring.policy.key_log = true;
    *cluster.0.view.lock() = Arc::new(RingView::new(ring).unwrap());
    let latency = ThrottleConfig { wait_put_per_call: REQUEST_TIME, ..ThrottleConfig::default() };
    let bucket = Location::root_of(Arc::new(ThrottledStore::new(InMemory::new(), latency)));
    let options = Options { workers, interval: REQUEST_TIME, ..Options::default() };
    let committed_at = async |number| {
        while progress.report().archive.and_then(|archive| archive.segment) < Some(number) {
            sleep(Duration::from_millis(1)).await;
        }
        Instant::now()
    };
    tokio::select! {
        outcome = archive::run(cluster, &bucket, &options, &progress) => panic!("{outcome:?}"),
        (first, second) = async { (committed_at(1).await, committed_at(2).await) } => second - first,
    }
}

#[tokio::test(start_paused = true)]
async fn four_workers_archive_changes_three_times_as_fast_as_one() {
    let (one, four) = (time_of_round(1).await, time_of_round(4).await);
    println!("one worker: {one:?}, four workers: {four:?}");
    assert!(one < REQUEST_TIME * 40, "fetches and uploads do not overlap");
    assert!(four * 3 <= one);
}
