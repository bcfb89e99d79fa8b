//! Limits the number of requests that a node executes concurrently. If a node starts more requests than it can
//! finish in time, it only delays every request, including those of other nodes and of the operator.
//!
//! Each request needs a *permit*, and connections wait in a queue for their turn to get permits. The time between
//! two calls of [`Admission::adjust`] is an *interval*. A permit expires after one to two intervals, so that
//! requests for an unavailable key cannot use up the limit.
//!
//! A request whose permit has expired is *overdue*. Under pressure, overdue requests count as part of the queue:
//! they may be waiting at other nodes, and more connections would only lengthen that wait.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The lowest limit of concurrent requests. With a lower limit, too few requests would share each message and each
/// sync.
const LIMIT_MIN: usize = 64;
/// The queue has room for at least this many requests.
const QUEUE_MIN: usize = 16;
/// The minimum of the *tolerated wait*. The queue is full when it has as many requests as the node finishes in the
/// tolerated wait. The tolerated wait falls to this minimum when a client gives up, and rises by
/// `TOLERATED_WAIT_STEP` in each interval.
const TOLERATED_WAIT_MIN: Duration = Duration::from_millis(250);
/// The maximum of the tolerated wait. It must be short, because sidecars give up on a node after two seconds.
const TOLERATED_WAIT_MAX: Duration = Duration::from_secs(1);
const TOLERATED_WAIT_STEP: Duration = Duration::from_millis(10);
/// A shorter interval counts as this long. If one call of `adjust` is late, the next interval may be very short,
/// which would otherwise inflate the measured throughput.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum number of permits that a waiting connection gets in one turn.
const TURN_PERMITS_MAX: usize = 16;
/// The number of intervals for which a permit counts toward the limit. After that, it is remembered as overdue
/// until it is `KNOWN_INTERVALS` old.
const VALID_INTERVALS: usize = 2;
const KNOWN_INTERVALS: usize = 8;

/// The permits of a node. There is no limit until the node is under pressure.
#[derive(Debug)]
pub struct Admission(Mutex<State>);

#[derive(Debug)]
struct State {
    limit: usize,
    interval: u64,
    interval_started: Instant,
    is_under_pressure: bool,
    /// The permits in use that were granted in the current interval, in the previous one, and so on.
    running: [usize; KNOWN_INTERVALS],
    /// Number of requests that have finished in the current interval.
    finished: usize,
    /// The throughput in the previous interval.
    finished_per_second: f64,
    /// Has at most one entry for each RESP connection or gRPC request.
    queue: VecDeque<Waiter>,
    /// Total number of permits that the queue waits for.
    waiting: usize,
    tolerated_wait: Duration,
}

#[derive(Debug)]
struct Waiter {
    count: usize,
    since: Instant,
    sender: oneshot::Sender<Permits>,
}

/// Permits that were granted together. [Release](Admission::release) each when its request has finished.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permits {
    pub(crate) count: usize,
    interval: u64,
}

/// A place in the queue.
pub(crate) type Turn = oneshot::Receiver<Permits>;

impl Default for Admission {
    fn default() -> Self {
        Self(Mutex::new(State {
            limit: usize::MAX,
            interval: 0,
            interval_started: Instant::now(),
            is_under_pressure: false,
            running: [0; KNOWN_INTERVALS],
            finished: 0,
            finished_per_second: 0.0,
            queue: VecDeque::new(),
            waiting: 0,
            tolerated_wait: TOLERATED_WAIT_MAX,
        }))
    }
}

impl Admission {
    /// Executes one request in its turn.
    pub async fn run<T>(&self, request: impl Future<Output = T>) -> T {
        let permits = match self.acquire(1) {
            Ok(permits) => Some(permits),
            Err(turn) => turn.await.ok(),
        };
        let reply = request.await;
        permits.into_iter().for_each(|permits| self.release(permits));
        reply
    }

    /// Grants between one and `count` permits, either immediately or in turn.
    pub(crate) fn acquire(&self, count: usize) -> Result<Permits, Turn> {
        let mut state = self.0.lock();
        // The queue is empty whenever a permit is free.
        let free = state.free();
        if free > 0 {
            return Ok(state.grant(count.min(free.max(TURN_PERMITS_MAX))));
        }
        let (sender, turn) = oneshot::channel();
        let count = count.min(TURN_PERMITS_MAX);
        state.waiting += count;
        state.queue.push_back(Waiter { count, since: Instant::now(), sender });
        Err(turn)
    }

    /// Releases one of these permits.
    pub(crate) fn release(&self, permits: Permits) {
        let state = &mut *self.0.lock();
        if let Some(running) = state.running.get_mut((state.interval - permits.interval) as usize) {
            *running -= 1;
        }
        state.finished += 1;
        state.serve_queue();
    }

    /// Starts a new interval, and adjusts the limit.
    ///
    /// `execution_time` is `Some` if the node is under pressure. The limit then becomes the number of requests
    /// that the node finishes in that time. With `None`, the limit grows, however slow the requests are. Slow
    /// requests are then waiting for a distant node or a sync, so more concurrency helps.
    pub fn adjust(&self, execution_time: Option<Duration>) {
        let state = &mut *self.0.lock();
        let elapsed = std::mem::replace(&mut state.interval_started, Instant::now()).elapsed().max(INTERVAL_MIN);
        state.finished_per_second = std::mem::take(&mut state.finished) as f64 / elapsed.as_secs_f64();
        state.limit =
            execution_time.map_or(state.limit.saturating_mul(2), |time| state.finished_in(time).max(LIMIT_MIN));
        state.tolerated_wait = (state.tolerated_wait + TOLERATED_WAIT_STEP).min(TOLERATED_WAIT_MAX);
        state.interval += 1;
        state.is_under_pressure = execution_time.is_some();
        state.running.rotate_right(1);
        state.running[0] = 0;
        state.serve_queue();
    }

    /// Records that a client has disconnected while it waited for its turn.
    pub(crate) fn record_abandonment(&self) {
        self.0.lock().tolerated_wait = TOLERATED_WAIT_MIN;
    }

    /// Whether any request has a permit.
    pub fn is_active(&self) -> bool {
        self.0.lock().valid_permits() > 0
    }

    /// Returns how many more requests fit into the queue. This is not a hard limit: the queue accepts requests
    /// even when it is full.
    pub(crate) fn vacancies(&self) -> usize {
        self.0.lock().vacancies()
    }

    /// Whether any request waits for its turn, or overdue ones fill the queue.
    pub(crate) fn has_queue(&self) -> bool {
        let state = self.0.lock();
        state.waiting > 0 || state.vacancies() == 0
    }

    /// Returns how long the first request in the queue has waited.
    pub(crate) fn longest_wait(&self) -> Duration {
        self.0.lock().queue.front().map_or(Duration::ZERO, |waiter| waiter.since.elapsed())
    }
}

impl State {
    fn finished_in(&self, time: Duration) -> usize {
        (self.finished_per_second * time.as_secs_f64()) as usize
    }

    fn valid_permits(&self) -> usize {
        self.running[..VALID_INTERVALS].iter().sum()
    }

    fn free(&self) -> usize {
        self.limit.saturating_sub(self.valid_permits())
    }

    fn vacancies(&self) -> usize {
        let overdue = if self.is_under_pressure { self.running[VALID_INTERVALS..].iter().sum() } else { 0 };
        self.finished_in(self.tolerated_wait).max(QUEUE_MIN).saturating_sub(self.waiting + overdue)
    }

    fn grant(&mut self, count: usize) -> Permits {
        self.running[0] += count;
        Permits { count, interval: self.interval }
    }

    fn serve_queue(&mut self) {
        while self.free() > 0
            && let Some(Waiter { count, sender, .. }) = self.queue.pop_front()
        {
            self.waiting -= count;
            if sender.send(self.grant(count)).is_err() {
                self.running[0] -= count;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNDER_PRESSURE: Option<Duration> = Some(Duration::from_millis(125));

    fn at_the_limit() -> (Admission, Permits) {
        let admission = Admission::default();
        admission.adjust(UNDER_PRESSURE);
        let permits = admission.acquire(1000).unwrap();
        assert_eq!(permits.count, LIMIT_MIN);
        (admission, permits)
    }

    #[test]
    fn connections_take_turns_and_those_that_are_gone_are_skipped() {
        let (admission, permits) = at_the_limit();
        let [gone, mut pipeline, mut single] = [5, 1000, 1].map(|count| admission.acquire(count).unwrap_err());
        drop(gone);
        admission.release(permits);
        assert_eq!(pipeline.try_recv().unwrap().count, TURN_PERMITS_MAX);
        let mut pipeline = admission.acquire(1000).unwrap_err();
        (0..TURN_PERMITS_MAX).for_each(|_| admission.release(permits));
        assert!(single.try_recv().is_ok() && pipeline.try_recv().is_err());
    }

    #[test]
    fn permits_of_requests_that_hang_expire_and_are_not_released_twice() {
        let (admission, hanging) = at_the_limit();
        let mut turn = admission.acquire(1).unwrap_err();
        admission.adjust(UNDER_PRESSURE);
        assert!(turn.try_recv().is_err());
        admission.adjust(UNDER_PRESSURE);
        assert!(turn.try_recv().is_ok());
        (0..hanging.count).for_each(|_| admission.release(hanging));
        assert_eq!(admission.acquire(1000).unwrap().count, LIMIT_MIN - 1);
    }

    #[test]
    fn overdue_requests_fill_the_queue_only_under_pressure() {
        let (admission, overdue) = at_the_limit();
        (0..VALID_INTERVALS).for_each(|_| admission.adjust(UNDER_PRESSURE));
        assert!(admission.vacancies() == 0 && admission.has_queue());
        (1..overdue.count).for_each(|_| admission.release(overdue));
        assert_eq!(admission.vacancies(), QUEUE_MIN - 1);
        (0..2).for_each(|_| admission.adjust(None));
        assert_eq!(admission.vacancies(), QUEUE_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn limit_follows_the_throughput_only_under_pressure() {
        let admission = Admission::default();
        let permits = admission.acquire(4000).unwrap();
        (0..4000).for_each(|_| admission.release(permits));
        tokio::time::advance(Duration::from_millis(500)).await;
        admission.adjust(UNDER_PRESSURE);
        assert_eq!(admission.0.lock().limit, 1000);
        assert_eq!(admission.vacancies(), 8000);
        admission.record_abandonment();
        assert_eq!(admission.vacancies(), 2000);
        admission.adjust(None);
        assert_eq!(admission.0.lock().limit, 2000);
    }
}
