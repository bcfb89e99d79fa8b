//! A *waiting run* of a program pauses whenever it lacks keys, until the leader has read them. It therefore finds dependent keys
//! in one pass. It has a thread of its own, because a Lua script cannot be suspended at every call.
//!
//! Its result is discarded, because its clock and timestamps date from before the reads. An ordinary run follows it.

use annulus_store::{Objects, ProgramRunner, Snapshot};
use bytes::Bytes;
use dynamo::object::Object;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// A program on its thread. Once this is dropped, the program no longer waits, and ends like any run that lacks keys.
pub(super) struct WaitingRun {
    requests: mpsc::Receiver<Vec<Bytes>>,
    /// `None` once the program must not wait any more.
    resume_tx: Option<mpsc::Sender<()>>,
    is_paused: bool,
    clock: RuntimeClock,
}

/// The clock of the runtime that serves a waiting run.
#[derive(Clone, Copy)]
pub(super) enum RuntimeClock {
    Real,
    /// The clock advances whenever the runtime is idle, so the runtime must not become idle while the program computes.
    Simulated,
}

/// The objects as the program sees them.
struct AwaitedObjects {
    objects: Arc<dyn Objects>,
    requests_tx: mpsc::Sender<Vec<Bytes>>,
    resumed: Mutex<mpsc::Receiver<()>>,
}

impl WaitingRun {
    /// Starts a program. It holds `permit` until it ends.
    pub(super) fn start(
        runner: Arc<dyn ProgramRunner>,
        program: Bytes,
        snapshot: Snapshot,
        permit: OwnedSemaphorePermit,
        clock: RuntimeClock,
    ) -> std::io::Result<Self> {
        let (requests_tx, requests) = mpsc::channel(1);
        let (resume_tx, resumed) = mpsc::channel(1);
        let objects =
            Arc::new(AwaitedObjects { objects: snapshot.objects, requests_tx, resumed: Mutex::new(resumed) });
        let snapshot = Snapshot { objects, ..snapshot };
        std::thread::Builder::new().name(String::from("waiting-run")).spawn(move || {
            runner.run(&program, &snapshot);
            // Release the permit before the snapshot is dropped. Dropping the snapshot tells the leader that this
            // run has ended, and the next run may then need the permit.
            drop(permit);
        })?;
        Ok(Self { requests, resume_tx: Some(resume_tx), is_paused: false, clock })
    }

    /// Lets the program continue. Returns the next keys that it lacks, or `None` when it has ended.
    pub(super) async fn resume(&mut self) -> Option<Vec<Bytes>> {
        if std::mem::replace(&mut self.is_paused, true) {
            self.resume_tx.as_ref()?.try_send(()).ok()?;
        }
        self.next_request().await
    }

    /// Lets the program end without further keys. Waits until it has ended, because it shares its objects with the
    /// next run.
    pub(super) async fn stop(mut self) {
        self.resume_tx = None;
        while self.next_request().await.is_some() {}
    }

    async fn next_request(&mut self) -> Option<Vec<Bytes>> {
        match self.clock {
            RuntimeClock::Real => self.requests.recv().await,
            RuntimeClock::Simulated => self.block_until_request(),
        }
    }

    fn block_until_request(&mut self) -> Option<Vec<Bytes>> {
        loop {
            match self.requests.try_recv() {
                Err(TryRecvError::Empty) => std::thread::yield_now(),
                received => return received.ok(),
            }
        }
    }
}

impl Objects for AwaitedObjects {
    fn get(&self, key: &Bytes) -> Option<Object> {
        self.objects.get(key)
    }

    fn wait_for(&self, keys: &[Bytes]) -> bool {
        let mut resumed = self.resumed.lock();
        let is_requested = !resumed.is_closed() && self.requests_tx.try_send(keys.to_vec()).is_ok();
        is_requested && resumed.blocking_recv().is_some()
    }

    fn release_pages(&self) -> bool {
        self.objects.release_pages()
    }
}
