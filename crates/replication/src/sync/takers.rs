//! Tracks the progress of *takers*: the peers that pull this node's leftovers at its request.

use crate::peers::CallError;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

/// A taker has failed once it has pulled nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// For each taker, the time until which it is known to be making progress.
#[derive(Default)]
pub(super) struct Takers(Mutex<BTreeMap<Uuid, Instant>>);

impl Takers {
    /// Records that a taker has requested a page, after which its rate limit may make it pause.
    pub(super) fn record(&self, taker: Uuid, pause: Duration) {
        let mut takers = self.0.lock();
        let now = Instant::now();
        takers.retain(|_, until| until.elapsed() < IDLE_TIMEOUT);
        let until = takers.entry(taker).or_insert(now);
        *until = now.max(*until) + pause;
    }

    /// Waits for a taker's response for as long as the taker makes progress.
    pub(super) async fn wait<T>(&self, taker: Uuid, response: impl Future<Output = T>) -> Result<T, CallError> {
        let mut response = pin!(response);
        let mut progress_at = Instant::now();
        loop {
            if let Ok(response) = timeout_at(progress_at + IDLE_TIMEOUT, &mut response).await {
                return Ok(response);
            }
            let later = self.0.lock().get(&taker).copied().filter(|&until| until > progress_at);
            progress_at = later.ok_or(CallError::TimedOut(IDLE_TIMEOUT))?;
        }
    }
}
