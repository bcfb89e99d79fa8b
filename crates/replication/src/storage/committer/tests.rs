//! Tests of group commit. A writer reserves queue capacity, submits its changes, and awaits the returned `Submitted`. The committer
//! passes queued changes to the engine in *commit groups*, each of which is one commit and one sync.

use super::*;
use crate::storage::{DiskSpace, Keyspace, MemoryEngine};
use bytes::Bytes;
use futures::FutureExt;
use std::sync::mpsc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

/// An engine in which each commit waits for a permit, so that a test controls which changes queue up behind it.
struct Gated {
    memory: MemoryEngine,
    permits: Mutex<mpsc::Receiver<()>>,
    /// The number of changes in each commit that has started.
    group_sizes: Mutex<Vec<usize>>,
}

impl Engine for Gated {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, crate::storage::EngineError> {
        self.memory.get(space, key)
    }

    fn commit(&self, changes: &[Mutation]) -> Result<(), crate::storage::EngineError> {
        self.group_sizes.lock().push(changes.len());
        self.permits.lock().recv().unwrap();
        self.memory.commit(changes)
    }

    fn scan(
        &self,
        space: Keyspace,
        range: &crate::storage::ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<crate::storage::Page, crate::storage::EngineError> {
        self.memory.scan(space, range, items_max, bytes_max)
    }

    fn disk(&self) -> Result<DiskSpace, crate::storage::EngineError> {
        self.memory.disk()
    }

    fn health(&self) -> Result<(), crate::storage::EngineError> {
        self.memory.health()
    }
}

/// Returns a gated engine, and the sender of its permits. Each message lets one commit finish.
fn gated() -> (Arc<Gated>, mpsc::Sender<()>) {
    let (permit, permits) = mpsc::channel();
    let memory = MemoryEngine::new();
    (Arc::new(Gated { memory, permits: Mutex::new(permits), group_sizes: Mutex::default() }), permit)
}

fn put(key: &str, value: &str) -> Mutation {
    let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()));
    Mutation::Put { space: Keyspace::Data, key, value }
}

fn is_pending(submitted: &mut Submitted) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    std::pin::Pin::new(submitted).poll(&mut context) == Poll::Pending
}

/// Waits until the committer has started `groups` groups.
async fn wait_for_groups(engine: &Gated, groups: usize) {
    while engine.group_sizes.lock().len() < groups {
        tokio::task::yield_now().await;
    }
}

/// Queues a change. Awaiting the returned `Submitted` then waits for the commit, hence `.await.await` in the tests.
async fn submit(committer: &Committer, change: Mutation) -> Submitted {
    let reservation = committer.reserve(change.len_bytes()).await.unwrap();
    committer.submit([change], reservation)
}

#[tokio::test]
async fn changes_that_a_task_submits_without_yielding_share_one_sync() {
    let (engine, permit) = gated();
    let committer = Committer::start(engine.clone(), &Limits::default(), |_, _| {}).unwrap();
    while !committer.0.shared.queue.lock().idle {
        tokio::task::yield_now().await;
    }
    for key in ["a", "b", "c"] {
        permit.send(()).unwrap();
        drop(submit(&committer, put(key, "1")).await);
        // Give the committer's thread time to start too early.
        std::thread::sleep(Duration::from_millis(20));
    }
    committer.barrier().await.unwrap();
    assert_eq!(*engine.group_sizes.lock(), [3]);
}

#[tokio::test]
async fn changes_submitted_during_a_sync_form_one_group_in_order() {
    let (engine, permit) = gated();
    let (sender, receiver) = mpsc::channel();
    let on_committed = move |changes: &[Mutation], outcome: &Result<(), StorageError>| {
        sender.send((changes.len(), outcome.is_ok())).unwrap();
    };
    let committer = Committer::start(engine.clone(), &Limits::default(), on_committed).unwrap();
    let mut first = submit(&committer, put("a", "0")).await;
    wait_for_groups(&engine, 1).await;
    let mut later = Vec::new();
    for number in 1..=100 {
        later.push(submit(&committer, put("a", &number.to_string())).await);
    }
    assert!(is_pending(&mut first) && later.iter_mut().all(is_pending));
    permit.send(()).unwrap();
    first.await.unwrap();
    assert_eq!(receiver.recv().unwrap(), (1, true), "the callback runs before waiters are notified");
    assert!(later.iter_mut().all(is_pending));
    permit.send(()).unwrap();
    for submitted in later {
        submitted.await.unwrap();
    }
    assert_eq!(*engine.group_sizes.lock(), [1, 100]);
    assert_eq!(engine.get(Keyspace::Data, b"a").unwrap().unwrap(), "100");
    assert_eq!(committer.stats().changes.get(), 101);
    committer.close().await;
}

#[tokio::test]
async fn listener_is_called_after_its_group_or_immediately_if_already_complete() {
    struct Recorder(tokio::sync::mpsc::UnboundedSender<Result<(), StorageError>>);
    impl CommitListener for Recorder {
        fn on_outcome(self: Arc<Self>, outcome: Result<(), StorageError>) {
            // Listeners must be able to spawn tasks.
            drop(tokio::spawn(async {}));
            self.0.send(outcome).unwrap();
        }
    }
    let (engine, permit) = gated();
    let committer = Committer::start(engine, &Limits::default(), |_, _| {}).unwrap();
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let listener = Arc::new(Recorder(sender));
    // A barrier is an empty submission, which completes after all earlier ones.
    let (write, barrier) = (submit(&committer, put("a", "")).await, committer.barrier());
    write.add_listener(listener.clone());
    assert!(receiver.try_recv().is_err());
    (0..2).for_each(|_| permit.send(()).unwrap());
    barrier.await.unwrap();
    committer.close().await;
    assert_eq!(receiver.recv().await, Some(Ok(())));
    committer.barrier().add_listener(listener);
    assert_eq!(receiver.try_recv(), Ok(Err(StorageError::Closed)));
}

#[tokio::test]
async fn group_size_is_bounded_and_barrier_waits_for_all_earlier_groups() {
    let (engine, permit) = gated();
    let committer = Committer::start(engine.clone(), &Limits::default(), |_, _| {}).unwrap();
    let changes = queue::GROUP_CHANGES_MAX * 2 + 10;
    let first = submit(&committer, put("first", "")).await;
    wait_for_groups(&engine, 1).await;
    for number in 0..changes {
        drop(submit(&committer, put(&format!("{number:05}"), "")).await);
    }
    let mut barrier = committer.barrier();
    for _ in 0..3 {
        assert!(is_pending(&mut barrier));
        permit.send(()).unwrap();
    }
    first.await.unwrap();
    wait_for_groups(&engine, 4).await;
    assert!(is_pending(&mut barrier));
    permit.send(()).unwrap();
    barrier.await.unwrap();
    assert_eq!(engine.memory.len(Keyspace::Data), changes + 1);
    assert_eq!(*engine.group_sizes.lock(), [1, queue::GROUP_CHANGES_MAX, queue::GROUP_CHANGES_MAX, 10]);
}

#[tokio::test]
async fn the_queue_is_bounded_in_bytes() {
    let (engine, permit) = gated();
    let limits = Limits { commit_queue_bytes_max: 1000, ..Limits::default() };
    let committer = Committer::start(engine, &limits, |_, _| {}).unwrap();
    let reservation = committer.reserve(600).await.unwrap();
    assert!(committer.reserve(500).now_or_never().is_none(), "the queue lacks capacity");
    drop(committer.reserve(400).await.unwrap());
    let written = committer.submit([put("a", "b")], reservation);
    assert_eq!(committer.queued_bytes(), 600);
    let waiting = tokio::spawn({
        let committer = committer.clone();
        async move { committer.reserve(5000).await.map(|_| ()) }
    });
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished(), "a write larger than the queue waits until the queue is empty");
    // Maintenance writes (removals and small metadata records) are admitted even while data writes wait for capacity.
    let maintenance = committer.reserve_maintenance().await;
    let maintenance = committer.submit([put("u", "")], maintenance);
    permit.send(()).unwrap();
    written.await.unwrap();
    waiting.await.unwrap().unwrap();
    permit.send(()).unwrap();
    maintenance.await.unwrap();
    assert_eq!(committer.queued_bytes(), 0);
}

#[tokio::test]
async fn failed_commit_fails_queued_changes_but_not_later_ones() {
    let (engine, permit) = gated();
    let failed = Arc::new(Mutex::new(Vec::new()));
    let on_committed = {
        let failed = failed.clone();
        move |changes: &[Mutation], outcome: &Result<(), StorageError>| {
            if outcome.is_err() {
                failed.lock().extend(changes.iter().map(|change| change.key().clone()));
            }
        }
    };
    let committer = Committer::start(engine.clone(), &Limits::default(), on_committed).unwrap();
    engine.memory.fail_commits(1);
    let first = submit(&committer, put("a", "1")).await;
    wait_for_groups(&engine, 1).await;
    let behind = submit(&committer, put("b", "built on a")).await;
    permit.send(()).unwrap();
    assert!(matches!(first.await, Err(StorageError::CommitFailed(_))));
    assert!(matches!(behind.await, Err(StorageError::CommitFailed(_))));
    assert_eq!(*failed.lock(), ["a", "b"]);
    let later = submit(&committer, put("c", "3")).await;
    permit.send(()).unwrap();
    later.await.unwrap();
    assert_eq!(engine.memory.len(Keyspace::Data), 1);
    assert!(!committer.is_broken());
}

#[tokio::test]
async fn full_disk_rejects_data_but_accepts_removals_and_recovers_automatically() {
    let engine = Arc::new(MemoryEngine::new());
    let limits = Limits { disk_reserve_bytes: 1000, ..Limits::default() };
    let set_free_bytes = |bytes_free| engine.set_disk(DiskSpace { bytes_free, bytes_total: 5000 });
    set_free_bytes(2000);
    let committer = Committer::start(engine.clone(), &limits, |_, _| {}).unwrap();
    submit(&committer, put("a", "1")).await.await.unwrap();
    // Two writes are admitted while there is space. The free space then drops below `disk_reserve_bytes`.
    let early = committer.reserve(10).await.unwrap();
    let late = committer.reserve(10).await.unwrap();
    // Their commits must leave 750 bytes free. The first write has one byte and fits, and the second has two bytes and does not.
    set_free_bytes(751);
    let full = StorageError::DiskFull { bytes_free: 751, bytes_reserved: 1000 };
    assert_eq!(
        committer.submit([put("b", "")], early).await,
        Ok(()),
        "admitted writes may use a quarter of the disk reserve"
    );
    assert_eq!(
        committer.submit([put("c", "3")], late).await,
        Err(full),
        "admitted writes may not use more than that quarter"
    );
    set_free_bytes(999);
    assert!(matches!(committer.reserve(1).await.err(), Some(StorageError::DiskFull { bytes_free: 999, .. })));
    assert!(committer.is_disk_full() && !committer.is_broken());
    assert_eq!(committer.stats().refused.get(), 2, "the alert for a full disk depends on this count");
    assert_eq!(engine.get(Keyspace::Data, b"a").unwrap().unwrap(), "1", "reads still succeed");
    let remove = || Mutation::Remove { space: Keyspace::Data, key: Bytes::from_static(b"a") };
    let maintenance = committer.reserve_maintenance().await;
    committer.submit([remove()], maintenance).await.unwrap();
    // Even removals are rejected once less than a quarter of the disk reserve is free.
    set_free_bytes(200);
    let maintenance = committer.reserve_maintenance().await;
    let refused = committer.submit([remove()], maintenance).await;
    assert_eq!(refused, Err(StorageError::DiskFull { bytes_free: 200, bytes_reserved: 250 }));
    set_free_bytes(2000);
    submit(&committer, put("d", "4")).await.await.unwrap();
    assert!(!committer.is_disk_full());
    assert_eq!(engine.len(Keyspace::Data), 2);
}

#[tokio::test]
async fn broken_engine_fails_all_waiters() {
    let engine = Arc::new(MemoryEngine::new());
    let limits = Limits { commit_queue_bytes_max: 100, ..Limits::default() };
    let committer = Committer::start(engine.clone(), &limits, |_, _| {}).unwrap();
    let whole_queue = committer.reserve(100).await.unwrap();
    let waiting = tokio::spawn({
        let committer = committer.clone();
        async move { committer.reserve(1).await.map(|_| ()) }
    });
    tokio::task::yield_now().await;
    engine.set_broken(true);
    assert!(committer.is_broken(), "a failed health check is detected without a failed commit");
    assert!(matches!(waiting.await.unwrap(), Err(StorageError::Fatal(_))));
    assert!(matches!(committer.submit([put("a", "")], whole_queue).await, Err(StorageError::Fatal(_))));
    let maintenance = committer.reserve_maintenance().await;
    assert!(matches!(committer.submit([put("a", "")], maintenance).await, Err(StorageError::Fatal(_))));
    assert!(engine.is_empty(Keyspace::Data));
}

#[tokio::test]
async fn invalid_key_length_fails_only_its_own_submission() {
    let (engine, permit) = gated();
    let committer = Committer::start(engine.clone(), &Limits::default(), |_, _| {}).unwrap();
    let first = submit(&committer, put("a", "")).await;
    wait_for_groups(&engine, 1).await;
    let good = submit(&committer, put("b", "")).await;
    let long = submit(&committer, put(&"k".repeat(65_536), "")).await;
    let empty = submit(&committer, put("", "")).await;
    let also_good = submit(&committer, put("c", "")).await;
    (0..3).for_each(|_| permit.send(()).unwrap());
    first.await.unwrap();
    good.await.unwrap();
    assert_eq!(long.await, Err(StorageError::KeyLength { bytes: 65_536 }));
    assert_eq!(empty.await, Err(StorageError::KeyLength { bytes: 0 }));
    also_good.await.unwrap();
    assert_eq!(engine.memory.len(Keyspace::Data), 3);
}

#[tokio::test]
async fn close_commits_queued_changes_and_rejects_new_ones() {
    let (engine, permit) = gated();
    let committer = Committer::start(engine.clone(), &Limits::default(), |_, _| {}).unwrap();
    let first = submit(&committer, put("a", "")).await;
    wait_for_groups(&engine, 1).await;
    let second = submit(&committer, put("b", "")).await;
    let reservation = committer.reserve(1).await.unwrap();
    (0..2).for_each(|_| permit.send(()).unwrap());
    committer.close().await;
    first.await.unwrap();
    second.await.unwrap();
    assert_eq!(committer.submit([put("c", "")], reservation).await, Err(StorageError::Closed));
    committer.close().await;
}

#[tokio::test]
async fn inline_committer_simulates_commit_time_and_groups_changes() {
    let engine = Arc::new(MemoryEngine::new());
    let commit_time = Duration::from_millis(20);
    let committer = Committer::inline(engine.clone(), &Limits::default(), commit_time, |_, _| {});
    let started = Instant::now();
    let first = submit(&committer, put("a", "1")).await;
    tokio::task::yield_now().await;
    let second = submit(&committer, put("a", "2")).await;
    let third = submit(&committer, put("b", "3")).await;
    first.await.unwrap();
    assert!(started.elapsed() >= commit_time);
    second.await.unwrap();
    third.await.unwrap();
    assert!(started.elapsed() >= commit_time * 2);
    assert_eq!(engine.commits(), 2);
    let last = submit(&committer, put("c", "4")).await;
    committer.close().await;
    last.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn deferred_write_shares_the_next_commit_or_commits_after_a_delay() {
    let (engine, permit) = gated();
    let committer = Committer::inline(engine.clone(), &Limits::default(), Duration::ZERO, |_, _| {});
    // A deferred write does not start a commit until `DEFERRAL_MAX` has passed.
    let defer = async |key| committer.submit([put(key, "1")], committer.reserve(1).await.unwrap().deferred());
    (0..3).for_each(|_| permit.send(()).unwrap());
    let mut deferred = defer("a").await;
    tokio::time::sleep(DEFERRAL_MAX / 2).await;
    assert!(is_pending(&mut deferred));
    submit(&committer, put("b", "1")).await.await.unwrap();
    assert!(!is_pending(&mut deferred));
    defer("c").await.await.unwrap();
    assert_eq!(*engine.group_sizes.lock(), [2, 1]);
}

/// A node exits when its committer is broken. Otherwise it would stay up, and fail all writes.
#[tokio::test]
async fn committer_that_has_panicked_is_broken() {
    let engine = Arc::new(MemoryEngine::new());
    let committer = Committer::start(engine, &Limits::default(), |_, _| panic!("deliberately")).unwrap();
    drop(submit(&committer, put("a", "1")).await);
    committer.close().await;
    assert!(committer.is_broken());
}
