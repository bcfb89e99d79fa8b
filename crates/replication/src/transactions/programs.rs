//! Chooses the thread on which a program runs.
//!
//! Most programs take microseconds, which is less than a switch of threads. But a long script would keep a runtime thread from serving
//! clients and sending heartbeats, and the other nodes would consider this node down. A program therefore starts on the runtime thread.
//! If it takes too long, it is abandoned and runs again on another thread. Many short programs would have the same effect as a long
//! one, so they take [turns](Turns).

use super::waiting_run::{RuntimeClock, WaitingRun};
use crate::storage::{Reader, Work};
use annulus_store::{ProgramOutcome, ProgramRunner, RequestError, Snapshot};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// After programs have run for this many microseconds, the runtime serves its sockets, timers and other tasks.
const SLICE_US: u32 = 5000;
/// Maximum number of concurrent [waiting runs](WaitingRun). Each has a thread and a Lua interpreter.
const WAITING_RUNS_MAX: usize = 4;

/// Limits how long successive programs occupy the runtime threads. They wait here instead of in the runtime's queue, where all other
/// tasks would wait behind them.
struct Turns {
    /// One permit for each microsecond of a slice, for each runtime thread. A program takes as many permits as it
    /// is expected to need. If each program took a whole slice, cheap programs would start one at a time, each
    /// after all other ready tasks.
    permits: Semaphore,
    /// How long the next program may be expected to run, up to a slice.
    expected_us: AtomicU32,
    spent_us: AtomicU32,
}

impl Turns {
    fn new(threads: usize) -> Self {
        let permits = Semaphore::new(threads * SLICE_US as usize);
        Self { permits, expected_us: AtomicU32::new(0), spent_us: AtomicU32::new(0) }
    }

    /// Runs a program on the current thread, after those that are already waiting.
    async fn run<T>(&self, program: impl FnOnce() -> T) -> T {
        let _permit = self.permits.acquire_many(self.expected_us.load(Relaxed)).await;
        let started = Instant::now();
        let result = program();
        let elapsed_us = u32::try_from(started.elapsed().as_micros()).unwrap_or(SLICE_US).min(SLICE_US);
        self.expected_us.store(elapsed_us.max(self.expected_us.load(Relaxed) / 2), Relaxed);
        if self.spent_us.fetch_add(elapsed_us, Relaxed) + elapsed_us >= SLICE_US {
            self.spent_us.store(0, Relaxed);
            tokio::task::yield_now().await;
        }
        result
    }
}

/// Runs the programs of transactions, and of reads for other nodes.
pub struct Programs {
    runner: Arc<dyn ProgramRunner>,
    /// Provides the other threads.
    reader: Reader,
    /// One permit for each thread that runs long scripts.
    script_threads: Arc<Semaphore>,
    /// The same for long programs without a script.
    command_threads: Arc<Semaphore>,
    /// The same for programs that read pages from the disk.
    reading_threads: Arc<Semaphore>,
    /// One permit for each waiting run.
    waiting_threads: Arc<Semaphore>,
    turns: Turns,
    request_timeout: Duration,
}

impl Programs {
    pub(super) fn new(runner: Arc<dyn ProgramRunner>, reader: Reader, request_timeout: Duration) -> Self {
        Self {
            runner,
            reader,
            script_threads: Arc::new(Semaphore::new(Reader::long_program_threads())),
            command_threads: Arc::new(Semaphore::new(Reader::long_program_threads())),
            reading_threads: Arc::new(Semaphore::new(Reader::TRANSACTION_THREADS)),
            waiting_threads: Arc::new(Semaphore::new(WAITING_RUNS_MAX)),
            turns: Turns::new(Reader::long_program_threads()),
            request_timeout,
        }
    }

    /// Waits for a turn, takes a snapshot, and runs a program on the current thread. Returns `None` if the program takes too long.
    pub(super) async fn run_if_short<E>(
        &self,
        program: &Bytes,
        snapshot: impl FnOnce() -> Result<Snapshot, E>,
    ) -> Result<Option<ProgramOutcome>, E> {
        self.turns.run(|| snapshot().map(|snapshot| self.runner.run_if_short(program, &snapshot))).await
    }

    /// Runs a program on a snapshot that is entirely in memory.
    pub async fn run_on_snapshot(
        &self,
        program: &Bytes,
        snapshot: Snapshot,
    ) -> Result<ProgramOutcome, RequestError> {
        if let Some(outcome) = self.turns.run(|| self.runner.run_if_short(program, &snapshot)).await {
            return Ok(outcome);
        }
        let latest_start = self.latest_start(Instant::now() + self.request_timeout);
        let thread = self.wait_for_thread(self.kind_of_long(program), latest_start).await?;
        Ok(self.run_on_thread(thread, program, snapshot).await)
    }

    /// Runs a read-only command for another node: see [`ProgramRunner::run_read`]. A command that `is_slow` runs
    /// on another thread, and is not executed if no thread is free.
    ///
    /// This method never waits for a turn or a thread. A peer that stops reading its stream stalls this future,
    /// which could then not release the turn or the thread that it was given.
    pub(crate) async fn run_read(&self, program: &Bytes, snapshot: Snapshot, is_slow: bool) -> Option<Bytes> {
        if !is_slow {
            return self.runner.run_read(program, &snapshot);
        }
        let thread = self.reading_threads.clone().try_acquire_owned().ok()?;
        let runner = self.runner.clone();
        let program = program.clone();
        let running = self.reader.run(Work::Transaction, move |_| {
            let _thread = thread;
            runner.run_read(&program, &snapshot)
        });
        running.await
    }

    /// Starts a waiting run, unless no thread is free. It does not wait for one, because its caller holds locks that other waiting
    /// runs may need.
    pub(super) fn start_waiting_run(&self, program: &Bytes, snapshot: Snapshot) -> Option<WaitingRun> {
        let permit = self.waiting_threads.clone().try_acquire_owned().ok()?;
        let is_simulated = self.reader.engine().simulated_read_time().is_some();
        let clock = if is_simulated { RuntimeClock::Simulated } else { RuntimeClock::Real };
        WaitingRun::start(self.runner.clone(), program.clone(), snapshot, permit, clock).ok()
    }

    /// Chooses the threads for a long program, so that a command on many elements does not queue behind scripts.
    pub(super) fn kind_of_long(&self, program: &Bytes) -> Work {
        if self.runner.has_script(program) { Work::LongScript } else { Work::LongCommands }
    }

    /// Returns the time until which a long program may wait for a thread, and can still expect to commit by `deadline`.
    pub(super) fn latest_start(&self, deadline: Instant) -> Instant {
        deadline - self.request_timeout / 4
    }

    /// Takes a thread for a program that is long, or that reads from the disk. If none is free, waits until `latest_start`.
    pub(super) async fn wait_for_thread(
        &self,
        work: Work,
        latest_start: Instant,
    ) -> Result<(Work, OwnedSemaphorePermit), RequestError> {
        let threads = match work {
            Work::LongScript => &self.script_threads,
            Work::LongCommands => &self.command_threads,
            Work::Transaction | Work::Lookup | Work::Scan => &self.reading_threads,
        };
        match timeout_at(latest_start, threads.clone().acquire_owned()).await {
            Ok(Ok(thread)) => Ok((work, thread)),
            _ => Err(RequestError::Overloaded("too many long scripts or transactions are running")),
        }
    }

    /// Runs a program on another thread. It keeps the thread until it ends, even if the future is dropped.
    pub(super) async fn run_on_thread(
        &self,
        (work, thread): (Work, OwnedSemaphorePermit),
        program: &Bytes,
        snapshot: Snapshot,
    ) -> ProgramOutcome {
        let runner = self.runner.clone();
        let program = program.clone();
        let running = self.reader.run(work, move |_| {
            let _thread = thread;
            runner.run(&program, &snapshot)
        });
        running.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;

    #[tokio::test]
    async fn cheap_programs_do_not_wait_for_a_task_that_yields() {
        let turns = Turns::new(1);
        // Preemption can make even an empty program appear long, so set the state that earlier cheap programs leave.
        turns.expected_us.store(SLICE_US / 50, Relaxed);
        turns.spent_us.store(SLICE_US, Relaxed);
        let mut yielding = pin!(turns.run(|| ()));
        assert!(yielding.as_mut().now_or_never().is_none());
        for (expected_us, starts) in [(SLICE_US / 50, true), (SLICE_US, false)] {
            let mut has_started = false;
            turns.expected_us.store(expected_us, Relaxed);
            let _ = turns.run(|| has_started = true).now_or_never();
            assert_eq!(has_started, starts, "{expected_us} µs");
        }
    }
}
