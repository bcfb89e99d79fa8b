//! The connection limit. When it is reached, a new connection replaces the oldest unauthenticated one, so that clients without
//! credentials cannot lock applications out.

use futures::future::{AbortHandle, AbortRegistration};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Hands out a limited number of connection permits.
#[derive(Debug)]
pub struct ConnectionLimiter {
    max: usize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    count: usize,
    last: u64,
    /// Unauthenticated connections, the oldest first.
    unauthenticated: BTreeMap<u64, AbortHandle>,
}

/// The permit of one connection, released when dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    number: u64,
    logged_in: AtomicBool,
}

impl ConnectionLimiter {
    /// Creates a limiter with `max` free permits.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, taken: Mutex::default() })
    }

    /// Acquires a permit. Returns `None` if authenticated connections hold all of them. The task that serves the connection must
    /// be made [`Abortable`](futures::future::Abortable) with the returned registration.
    pub fn take(self: &Arc<Self>) -> Option<(ConnectionPermit, AbortRegistration)> {
        let (abort, registration) = AbortHandle::new_pair();
        let mut taken = self.taken.lock();
        if taken.count >= self.max {
            taken.unauthenticated.pop_first()?.1.abort();
        }
        taken.count += 1;
        taken.last += 1;
        let number = taken.last;
        taken.unauthenticated.insert(number, abort);
        drop(taken);
        Some((ConnectionPermit { limiter: self.clone(), number, logged_in: AtomicBool::new(false) }, registration))
    }
}

impl ConnectionPermit {
    /// Marks the connection as authenticated, so that it is never closed in favor of a new one.
    pub fn log_in(&self) {
        if !self.is_logged_in() {
            self.logged_in.store(true, Relaxed);
            self.limiter.taken.lock().unauthenticated.remove(&self.number);
        }
    }

    /// Whether the connection has authenticated.
    pub fn is_logged_in(&self) -> bool {
        self.logged_in.load(Relaxed)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.limiter.taken.lock();
        taken.count -= 1;
        taken.unauthenticated.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_unauthenticated_connection_is_closed_at_the_limit() {
        let limiter = ConnectionLimiter::new(3);
        let (known, known_ends) = limiter.take().unwrap();
        known.log_in();
        let (_second, second_ends) = limiter.take().unwrap();
        let (third, third_ends) = limiter.take().unwrap();
        let (fourth, _) = limiter.take().unwrap();
        let ends = [known_ends, second_ends, third_ends].map(|ends| ends.handle().is_aborted());
        assert_eq!(ends, [false, true, false]);
        third.log_in();
        fourth.log_in();
        assert!(limiter.take().is_none(), "all are taken by connections with a login");
        drop((known, third));
        assert!(limiter.take().is_some());
    }
}
