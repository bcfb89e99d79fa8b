//! Chooses the thread on which a program runs.
//!
//! Most programs take microseconds, which is less than a switch of threads. But a long script would keep a runtime thread from serving
//! clients and sending heartbeats, and the other nodes would consider this node down. A program therefore starts on the runtime thread.
//! If it takes too long, it is abandoned and runs again on another thread.

use super::Transactions;
use crate::storage::Work;
use annulus_store::{ProgramOutcome, RequestError, Snapshot};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

impl Transactions {
    /// Runs a program on a snapshot that is entirely in memory.
    pub async fn run_on_snapshot(
        &self,
        program: &Bytes,
        snapshot: Snapshot,
    ) -> Result<ProgramOutcome, RequestError> {
        if let Some(outcome) = self.programs.run_if_short(program, &snapshot) {
            return Ok(outcome);
        }
        let thread =
            self.wait_for_thread(self.latest_start(Instant::now() + self.cluster.limits.request_timeout)).await?;
        Ok(self.run_on_thread(thread, program, snapshot).await)
    }

    /// Returns the time until which a long program may wait for a thread, and can still expect to commit by `deadline`.
    pub(super) fn latest_start(&self, deadline: Instant) -> Instant {
        deadline - self.cluster.limits.request_timeout / 4
    }

    /// Takes a thread for a long program. If none is free, waits until `latest_start`.
    pub(super) async fn wait_for_thread(
        &self,
        latest_start: Instant,
    ) -> Result<OwnedSemaphorePermit, RequestError> {
        match timeout_at(latest_start, self.program_threads.clone().acquire_owned()).await {
            Ok(Ok(thread)) => Ok(thread),
            _ => Err(RequestError::Overloaded("too many long scripts or transactions are running")),
        }
    }

    /// Runs a long program. It keeps the thread until it ends, even if the future is dropped.
    pub(super) async fn run_on_thread(
        &self,
        thread: OwnedSemaphorePermit,
        program: &Bytes,
        snapshot: Snapshot,
    ) -> ProgramOutcome {
        let (programs, program) = (self.programs.clone(), program.clone());
        let running = self.cluster.replica.reader().run(Work::LongProgram, move |_| {
            let _thread = thread;
            programs.run(&program, &snapshot)
        });
        running.await
    }
}
