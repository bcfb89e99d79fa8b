//! Hashes all events of a simulation run into one number, to check determinism: two runs with the same seed must have equal hashes.
//!
//! Also keeps the simulated time. The scheduler advances it in *steps*. In each step, it runs the simulated processes one after
//! another, each on its own tokio clock.

use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::hash_map::DefaultHasher;
use std::hash::Hasher;
use std::time::Duration;
use tokio::time::Instant;

/// The trace of a run. It covers every byte sent over the network, every commit, every fault and every reply to a client, with their
/// times and in order.
pub struct Trace {
    state: Mutex<State>,
    verbose: bool,
}

thread_local! {
    /// The simulated time at which the current step started.
    static STEP_START: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The same moment on the tokio clock of the process that is running. `None` while no process is running.
    static STEP_START_ON_PROCESS_CLOCK: Cell<Option<Instant>> = const { Cell::new(None) };
}

struct State {
    // `DefaultHasher::new` is deterministic, unlike the randomly seeded hasher of a `HashMap`.
    hasher: DefaultHasher,
    events: u64,
}

impl Trace {
    /// Creates an empty trace. With `verbose`, it also prints the messages passed to `log`.
    #[must_use]
    pub fn new(verbose: bool) -> Self {
        Self { state: Mutex::new(State { hasher: DefaultHasher::new(), events: 0 }), verbose }
    }

    /// Records an event at the current time. `kind` is a letter for its type, and `source` identifies the socket or operation.
    pub fn record_event(&self, kind: u8, source: u64, bytes: &[u8]) {
        let mut state = self.state.lock();
        state.events += 1;
        state.hasher.write_u8(kind);
        state.hasher.write_u64(source);
        state.hasher.write_u64(u64::try_from(now().as_nanos()).unwrap_or(u64::MAX));
        state.hasher.write(bytes);
    }

    /// Records a human-readable message, and prints it if the trace is verbose.
    pub fn log(&self, message: impl FnOnce() -> String) {
        let message = message();
        let (kind, no_source) = (b's', 0);
        self.record_event(kind, no_source, message.as_bytes());
        if self.verbose {
            eprintln!("{:>9.3} {message}", now().as_secs_f64());
        }
    }

    /// Returns the hash and the number of events.
    #[must_use]
    pub fn digest(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.hasher.finish(), state.events)
    }
}

/// Simulated time since the start of the run.
#[must_use]
pub fn now() -> Duration {
    step_start() + STEP_START_ON_PROCESS_CLOCK.get().map_or(Duration::ZERO, |start| start.elapsed())
}

/// Simulated time at the start of the current step.
#[must_use]
pub fn step_start() -> Duration {
    STEP_START.get()
}

/// Advances simulated time to the start of the next step.
pub fn begin_step(start: Duration) {
    STEP_START.set(start);
}

/// Makes [`now`] advance with the clock of the process that is about to run. `start` is that clock's reading at the start of the
/// step. Pass `None` after the process has run.
pub fn follow_clock(start: Option<Instant>) {
    STEP_START_ON_PROCESS_CLOCK.set(start);
}
