//! Measures *stalls*: times in which the whole process does not run, because it is throttled or stopped, or its host is overloaded.
//!
//! A timer of the runtime cannot tell a stall from a long task. A thread that only sleeps can.

use annulus_store::histogram::Histogram;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

/// How long the thread sleeps at a time. It may miss a shorter stall.
const SLEEP_TIME: Duration = Duration::from_millis(10);

/// Measures the stalls of this process. The default has no thread and reports none, for a node that runs in simulated time.
#[derive(Default)]
pub struct StallMeter {
    state: Arc<Mutex<State>>,
    thread: Option<Thread>,
}

#[derive(Default)]
struct State {
    is_running: bool,
    /// When the thread should wake up. `None` while it is parked.
    due: Option<Instant>,
    longest: Duration,
    stalls: Arc<Histogram>,
}

impl StallMeter {
    /// Starts the thread, which is parked until it is needed.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start() -> std::io::Result<Self> {
        let state = Arc::default();
        let weak = Arc::downgrade(&state);
        let thread =
            std::thread::Builder::new().name(String::from("stall-meter")).spawn(move || measure(&weak))?;
        Ok(Self { state, thread: Some(thread.thread().clone()) })
    }

    /// Returns the stalls of at least `SLEEP_TIME` that the thread has measured.
    #[must_use]
    pub fn stalls(&self) -> Arc<Histogram> {
        self.state.lock().stalls.clone()
    }

    /// Starts or stops measuring. An idle node stops, so that it does not keep waking up.
    pub(super) fn set_running(&self, is_running: bool) {
        self.state.lock().is_running = is_running;
        self.thread.iter().filter(|_| is_running).for_each(Thread::unpark);
    }

    /// Returns the longest stall since the last call.
    pub(super) fn take_longest(&self) -> Duration {
        let mut state = self.state.lock();
        // After a stall, the caller may run before the thread does.
        let unrecorded = state.due.map_or(Duration::ZERO, |due| due.elapsed());
        std::mem::take(&mut state.longest).max(unrecorded)
    }
}

impl Drop for StallMeter {
    fn drop(&mut self) {
        // The thread ends when it finds that its state is gone.
        self.state = Arc::default();
        self.thread.iter().for_each(Thread::unpark);
    }
}

fn measure(state: &Weak<Mutex<State>>) {
    while let Some(is_running) = state.upgrade().map(|state| state.lock().record_wakeup()) {
        if is_running { std::thread::sleep(SLEEP_TIME) } else { std::thread::park() }
    }
}

impl State {
    /// Returns whether to continue measuring.
    fn record_wakeup(&mut self) -> bool {
        let now = Instant::now();
        let stall = self.due.map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        self.longest = self.longest.max(stall);
        if stall >= SLEEP_TIME {
            self.stalls.record(stall);
        }
        self.due = self.is_running.then_some(now + SLEEP_TIME);
        self.is_running
    }
}
