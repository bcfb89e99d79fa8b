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
    permits: Mutex<Permits>,
}

#[derive(Debug, Default)]
struct Permits {
    count: usize,
    last_id: u64,
    /// Unauthenticated connections by permit ID, and therefore the oldest first.
    unauthenticated: BTreeMap<u64, AbortHandle>,
}

/// The permit of one connection, released when dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    logged_in: AtomicBool,
}

impl ConnectionLimiter {
    /// Creates a limiter with `max` free permits.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, permits: Mutex::default() })
    }

    /// Acquires a permit. At the limit, aborts the oldest unauthenticated connection, or returns `None` if there is none. The task
    /// that serves the connection must be made [`Abortable`](futures::future::Abortable) with the returned registration.
    pub fn try_acquire(self: &Arc<Self>) -> Option<(ConnectionPermit, AbortRegistration)> {
        let (abort, registration) = AbortHandle::new_pair();
        let mut permits = self.permits.lock();
        if permits.count >= self.max {
            permits.unauthenticated.pop_first()?.1.abort();
        }
        // The count may exceed `max` until the aborted connection drops its permit.
        permits.count += 1;
        permits.last_id += 1;
        let id = permits.last_id;
        permits.unauthenticated.insert(id, abort);
        drop(permits);
        Some((ConnectionPermit { limiter: self.clone(), id, logged_in: AtomicBool::new(false) }, registration))
    }
}

impl ConnectionPermit {
    /// Marks the connection as authenticated, so that it is never closed in favor of a new one.
    pub fn log_in(&self) {
        if !self.is_logged_in() {
            self.logged_in.store(true, Relaxed);
            self.limiter.permits.lock().unauthenticated.remove(&self.id);
        }
    }

    /// Whether the connection has authenticated.
    pub fn is_logged_in(&self) -> bool {
        self.logged_in.load(Relaxed)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut permits = self.limiter.permits.lock();
        permits.count -= 1;
        permits.unauthenticated.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_unauthenticated_connection_is_closed_at_the_limit() {
        let limiter = ConnectionLimiter::new(3);
        let (authenticated, first_abort) = limiter.try_acquire().unwrap();
        authenticated.log_in();
        let (_second, second_abort) = limiter.try_acquire().unwrap();
        let (third, third_abort) = limiter.try_acquire().unwrap();
        let (fourth, _) = limiter.try_acquire().unwrap();
        let aborted =
            [first_abort, second_abort, third_abort].map(|registration| registration.handle().is_aborted());
        assert_eq!(aborted, [false, true, false]);
        third.log_in();
        fourth.log_in();
        assert!(limiter.try_acquire().is_none(), "authenticated connections hold all permits");
        drop((authenticated, third));
        assert!(limiter.try_acquire().is_some());
    }
}
