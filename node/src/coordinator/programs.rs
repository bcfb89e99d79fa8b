//! Chooses the thread on which a program runs.
//!
//! Most programs take microseconds, which is less than a switch of threads. But a long script would keep a runtime thread from serving
//! clients and sending heartbeats, and the other nodes would consider this node down. A program therefore starts on the runtime thread.
//! If it takes too long, it is abandoned and runs again on another thread.

use super::Coordinator;
use crate::storage::Work;
use annulus_store::{ProgramOutcome, Snapshot};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;

/// How long the runs of a transaction may occupy runtime threads.
pub(super) const INLINE_TIME_MAX: Duration = Duration::from_millis(50);
/// A larger program does not start on a runtime thread, because it cannot be interrupted while it is decoded.
const INLINE_BYTES_MAX: usize = 1 << 20;
/// After a run of this length, other tasks get their turn, because a batch may have a thousand such runs.
const YIELD_AFTER: Duration = Duration::from_micros(500);

impl Coordinator {
    /// Runs a program on a snapshot that is entirely in memory.
    pub(crate) async fn run_on_snapshot(&self, program: &Bytes, snapshot: Snapshot) -> ProgramOutcome {
        let mut time_left = INLINE_TIME_MAX;
        match self.run_inline(program, &snapshot, &mut time_left).await {
            Some(outcome) => outcome,
            None => self.run_in_pool(Work::LongProgram, program, snapshot).await,
        }
    }

    /// Runs a program on this thread, and subtracts its time from `time_left`. Returns `None` if it needs more time.
    pub(super) async fn run_inline(
        &self,
        program: &Bytes,
        snapshot: &Snapshot,
        time_left: &mut Duration,
    ) -> Option<ProgramOutcome> {
        if time_left.is_zero() || program.len() > INLINE_BYTES_MAX {
            return None;
        }
        let started = Instant::now();
        let outcome = self.parts.programs.run_within(*time_left, program, snapshot);
        let elapsed = started.elapsed();
        *time_left = time_left.saturating_sub(elapsed);
        if elapsed > YIELD_AFTER {
            tokio::task::yield_now().await;
        }
        outcome
    }

    /// Runs a program on a thread of the pool for this kind of work.
    pub(super) async fn run_in_pool(&self, kind: Work, program: &Bytes, snapshot: Snapshot) -> ProgramOutcome {
        let (programs, program) = (self.parts.programs.clone(), program.clone());
        self.parts.replica.reader().run(kind, move |_| programs.run(&program, &snapshot)).await
    }
}
