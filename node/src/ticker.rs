//! Aligns the periodic tasks of a node, so that they run at the same instants.
//!
//! An idle node then wakes up once for all of them, and its peers receive its messages on several streams together.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// The time base that all periodic tasks of a node share.
#[derive(Clone, Copy, Debug)]
pub struct Ticker {
    since: Instant,
}

/// The ticks of one task: at a short interval while the task needs that, and otherwise at a long one.
#[derive(Debug)]
pub struct Beats {
    ticker: Ticker,
    often: Duration,
    seldom: Duration,
    /// Set for the next multiple of `often` if `runs_often` is true, and otherwise of `seldom`.
    timer: Pin<Box<Sleep>>,
    runs_often: bool,
}

impl Ticker {
    /// Creates a ticker that starts now.
    #[must_use]
    pub fn new() -> Self {
        Self { since: Instant::now() }
    }

    /// Returns ticks at the future multiples of `often` or of `seldom`, counted from the ticker's start. `seldom` must be a
    /// multiple of `often`.
    #[must_use]
    pub fn beats(&self, often: Duration, seldom: Duration) -> Beats {
        let timer = Box::pin(sleep_until(self.next(seldom, Instant::now())));
        Beats { ticker: *self, often, seldom, timer, runs_often: false }
    }

    fn next(&self, period: Duration, now: Instant) -> Instant {
        now + period.saturating_sub(self.time_into(period, now))
    }

    /// Returns the time since the last multiple of `period`.
    fn time_into(&self, period: Duration, now: Instant) -> Duration {
        let into = (now - self.since).as_nanos() % period.as_nanos().max(1);
        Duration::from_nanos(u64::try_from(into).unwrap_or(0))
    }
}

impl Default for Ticker {
    fn default() -> Self {
        Self::new()
    }
}

impl Beats {
    /// Waits for the next tick, and skips missed ones. `is_often` is evaluated whenever the task is woken, so any code that
    /// changes its result must wake the task. This method is cancel safe.
    pub async fn next(&mut self, is_often: impl Fn() -> bool) {
        poll_fn(|cx| {
            loop {
                let often = is_often();
                if often && !self.runs_often {
                    self.set(often);
                }
                ready!(self.timer.as_mut().poll(cx));
                // If the timer was set for the short interval, it may have fired between two ticks of the long one.
                let is_due = often || self.ticker.time_into(self.seldom, self.timer.deadline()).is_zero();
                self.set(often);
                if is_due {
                    return Poll::Ready(());
                }
            }
        })
        .await;
    }

    fn set(&mut self, often: bool) {
        let period = if often { self.often } else { self.seldom };
        self.timer.as_mut().reset(self.ticker.next(period, Instant::now()));
        self.runs_often = often;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::time::{sleep, timeout};

    const OFTEN: Duration = Duration::from_millis(250);
    const SELDOM: Duration = Duration::from_secs(4);

    #[tokio::test(start_paused = true)]
    async fn ticks_are_aligned_regardless_of_when_a_task_joins() {
        let ticker = Ticker::new();
        let mut first = ticker.beats(OFTEN, SELDOM);
        sleep(Duration::from_millis(70)).await;
        let mut second = ticker.beats(OFTEN, OFTEN);
        tokio::join!(first.next(|| true), second.next(|| false));
        assert_eq!(Instant::now(), ticker.since + OFTEN);
        sleep(OFTEN * 5 / 2).await;
        first.next(|| true).await;
        first.next(|| true).await;
        assert_eq!(Instant::now(), ticker.since + OFTEN * 4, "what was missed is left out");
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_are_frequent_only_while_the_task_needs_them() {
        let ticker = Ticker::new();
        let (mut beats, often) = (ticker.beats(OFTEN, SELDOM), Cell::new(false));
        assert!(timeout(SELDOM * 3 / 4, beats.next(|| often.get())).await.is_err());
        often.set(true);
        beats.next(|| often.get()).await;
        assert_eq!(Instant::now(), ticker.since + SELDOM * 3 / 4 + OFTEN);
        often.set(false);
        beats.next(|| often.get()).await;
        assert_eq!(Instant::now(), ticker.since + SELDOM);
        beats.next(|| often.get()).await;
        assert_eq!(Instant::now(), ticker.since + SELDOM * 2);
    }
}
