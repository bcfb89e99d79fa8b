//! Lets copying, repair and the deletion of leftovers yield to clients. Each step of that work is timed. While the
//! work yields, each step is *charged*: it is followed by a pause in proportion to its duration.

use super::reader::{Reader, Work};
use annulus_engine::Engine;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

/// The timed steps may use the time of the runtime's threads divided by this. Their messages and commits are not
/// timed, and cost about twice as much as the steps. In total, background work therefore gets about a fifth of a
/// saturated node.
const TIME_DIVISOR: u32 = 15;
/// Maximum length of a pause. The limit is needed because a step can take arbitrarily long if the process is
/// paused or the disk stalls.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The pace of a node's background work.
#[derive(Default)]
pub(crate) struct Pacer {
    is_under_pressure: AtomicBool,
    /// While background work *yields*, the time at which it may continue.
    resume_at: Mutex<Option<Instant>>,
}

impl Pacer {
    /// Records the node's load. Background work yields only if the node is under pressure and is also busy itself.
    /// A node that is under pressure but not busy just sends fewer requests to its saturated peers.
    pub(crate) fn set_load(&self, is_under_pressure: bool, is_busy: bool) {
        self.is_under_pressure.store(is_under_pressure, Relaxed);
        let mut resume_at = self.resume_at.lock();
        let is_yielding = is_under_pressure && is_busy;
        *resume_at = is_yielding.then(|| resume_at.unwrap_or_else(Instant::now));
    }

    /// Whether few transfers should run concurrently. Their messages are not timed, and compete with those of clients as equals.
    pub(crate) fn is_under_pressure(&self) -> bool {
        self.is_under_pressure.load(Relaxed)
    }

    pub(crate) fn is_yielding(&self) -> bool {
        self.resume_at.lock().is_some()
    }

    /// Waits until the pauses for all steps so far have passed.
    pub(crate) async fn ready(&self) {
        let resume_at = *self.resume_at.lock();
        if let Some(resume_at) = resume_at.filter(|&at| at > Instant::now()) {
            sleep_until(resume_at).await;
        }
    }

    /// Runs a scan on another thread, and charges for its duration.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        reader: &Reader,
        scan: impl FnOnce(&dyn Engine) -> T + Send + 'static,
    ) -> T {
        let (result, time) = reader.run(Work::Scan, |engine| timed(|| scan(engine))).await;
        self.charge(time);
        result
    }

    /// Runs a step, and charges for the time in which it does not wait.
    pub(crate) async fn run<T>(&self, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        let charged = std::future::poll_fn(|cx| {
            let (poll, time) = timed(|| step.as_mut().poll(cx));
            self.charge(time);
            poll
        });
        charged.await
    }

    fn charge(&self, time: Duration) {
        if let Some(resume_at) = &mut *self.resume_at.lock() {
            let now = Instant::now();
            let threads = Handle::current().metrics().num_workers() as u32;
            *resume_at = (now.max(*resume_at) + time * TIME_DIVISOR / threads).min(now + PAUSE_MAX);
        }
    }
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let started = Instant::now();
    (work(), started.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_pauses_in_proportion_to_its_time_only_while_it_yields() {
        let pacer = Pacer::default();
        for (is_yielding, work_ms, pause_ms) in
            [(false, 5, 0), (true, 5, 150), (true, 60_000, 2000), (false, 5, 0)]
        {
            let started = Instant::now();
            for _ in 0..2 {
                pacer.set_load(true, is_yielding);
                pacer.charge(Duration::from_millis(work_ms));
            }
            pacer.ready().await;
            assert_eq!(started.elapsed(), Duration::from_millis(pause_ms));
        }
    }
}
