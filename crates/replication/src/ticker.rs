//! Aligns the periodic tasks of a node, so that they run at the same instants.
//!
//! An idle node then wakes up once for all its tasks. The messages that the tasks send also reach a peer at the same time.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// The time base that all periodic tasks of a node share.
#[derive(Clone, Copy, Debug)]
pub struct Ticker {
    started: Instant,
}

/// The ticks of one task. They come every `short_period` while the task asks for frequent ticks, and otherwise every `long_period`.
#[derive(Debug)]
pub struct Ticks {
    ticker: Ticker,
    short_period: Duration,
    long_period: Duration,
    /// Fires at the next multiple of either `short_period` or `long_period`.
    timer: Pin<Box<Sleep>>,
    /// Whether `timer` was set for `short_period`.
    timer_is_short: bool,
}

impl Ticker {
    /// Creates a ticker that starts now.
    #[must_use]
    pub fn new() -> Self {
        Self { started: Instant::now() }
    }

    /// Returns the ticks for one task. They fall on multiples of the period in use, counted from the ticker's start. `long_period`
    /// must be a multiple of `short_period`.
    #[must_use]
    pub fn ticks(&self, short_period: Duration, long_period: Duration) -> Ticks {
        let timer = Box::pin(sleep_until(self.next_tick(long_period, Instant::now())));
        Ticks { ticker: *self, short_period, long_period, timer, timer_is_short: false }
    }

    /// Returns the first multiple of `period` after `now`.
    pub(crate) fn next_tick(&self, period: Duration, now: Instant) -> Instant {
        now + period.saturating_sub(self.time_since_tick(period, now))
    }

    /// Returns the time since the last multiple of `period`.
    fn time_since_tick(&self, period: Duration, now: Instant) -> Duration {
        let elapsed = (now - self.started).as_nanos() % period.as_nanos().max(1);
        Duration::from_nanos(u64::try_from(elapsed).unwrap_or(0))
    }
}

impl Default for Ticker {
    fn default() -> Self {
        Self::new()
    }
}

impl Ticks {
    /// Waits for the next tick, and skips missed ones. `needs_short_period` is evaluated whenever the task is woken, so any code
    /// that changes the closure's result must wake the task. This method is cancel safe.
    pub async fn next(&mut self, needs_short_period: impl Fn() -> bool) {
        poll_fn(|cx| {
            loop {
                let wants_short = needs_short_period();
                if wants_short && !self.timer_is_short {
                    self.reset_timer(wants_short);
                }
                ready!(self.timer.as_mut().poll(cx));
                // The timer may still have been set for the short period. If the task now wants the long period, that firing counts
                // only if it falls on a multiple of the long period.
                let is_due =
                    wants_short || self.ticker.time_since_tick(self.long_period, self.timer.deadline()).is_zero();
                self.reset_timer(wants_short);
                if is_due {
                    return Poll::Ready(());
                }
            }
        })
        .await;
    }

    fn reset_timer(&mut self, wants_short: bool) {
        let period = if wants_short { self.short_period } else { self.long_period };
        self.timer.as_mut().reset(self.ticker.next_tick(period, Instant::now()));
        self.timer_is_short = wants_short;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::time::{sleep, timeout};

    const SHORT: Duration = Duration::from_millis(250);
    const LONG: Duration = Duration::from_secs(4);

    #[tokio::test(start_paused = true)]
    async fn ticks_are_aligned_regardless_of_when_a_task_joins() {
        let ticker = Ticker::new();
        let mut first = ticker.ticks(SHORT, LONG);
        sleep(Duration::from_millis(70)).await;
        let mut second = ticker.ticks(SHORT, SHORT);
        tokio::join!(first.next(|| true), second.next(|| false));
        assert_eq!(Instant::now(), ticker.started + SHORT);
        sleep(SHORT * 5 / 2).await;
        first.next(|| true).await;
        first.next(|| true).await;
        assert_eq!(Instant::now(), ticker.started + SHORT * 4, "missed ticks are skipped");
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_are_frequent_only_while_the_task_needs_them() {
        let ticker = Ticker::new();
        let (mut ticks, wants_short) = (ticker.ticks(SHORT, LONG), Cell::new(false));
        assert!(timeout(LONG * 3 / 4, ticks.next(|| wants_short.get())).await.is_err());
        wants_short.set(true);
        ticks.next(|| wants_short.get()).await;
        assert_eq!(Instant::now(), ticker.started + LONG * 3 / 4 + SHORT);
        wants_short.set(false);
        ticks.next(|| wants_short.get()).await;
        assert_eq!(Instant::now(), ticker.started + LONG);
        ticks.next(|| wants_short.get()).await;
        assert_eq!(Instant::now(), ticker.started + LONG * 2);
    }
}
