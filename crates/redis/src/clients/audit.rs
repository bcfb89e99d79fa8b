//! The audit log: failed logins, administrative commands, and connections that the node closed. It is rate-limited, so that a
//! client cannot fill a disk with log lines.

use parking_lot::Mutex;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of log lines of one kind per minute.
const LINES_MAX: u32 = 30;
const MINUTE: Duration = Duration::from_secs(60);
/// Maximum number of characters that are logged of a user name from a client.
const NAME_LENGTH_MAX: usize = 64;

/// Audit counters, and the rate limits of the audit log.
#[derive(Debug, Default)]
pub struct Audit {
    /// Logins that failed.
    pub failed_logins: AtomicU64,
    /// Connections closed because their user was revoked.
    pub revoked: AtomicU64,
    /// Connections closed because the client stalled or was evicted.
    pub stalled: AtomicU64,
    logins: Lines,
    commands: Lines,
    stalls: Lines,
}

impl Audit {
    /// Records a login with a wrong name or password.
    pub fn login_failed(&self, interface: &'static str, from: Option<SocketAddr>, user: &[u8]) {
        self.failed_logins.fetch_add(1, Relaxed);
        if let Some(left_out) = self.logins.next(Instant::now()) {
            let user: String = String::from_utf8_lossy(user).chars().take(NAME_LENGTH_MAX).collect();
            tracing::warn!(interface, from = %address(from), ?user, left_out, "login failed");
        }
    }

    /// Records an administrative command.
    pub fn command(&self, user: &str, from: Option<SocketAddr>, command: &dyn Display) {
        if let Some(left_out) = self.commands.next(Instant::now()) {
            tracing::info!(user, from = %address(from), %command, left_out, "administrative command");
        }
    }

    /// Records a connection that is closed because its user was removed or disabled, or its password or permissions changed.
    pub fn disconnected(&self, user: &str, from: Option<SocketAddr>) {
        self.revoked.fetch_add(1, Relaxed);
        if let Some(left_out) = self.logins.next(Instant::now()) {
            tracing::info!(user, from = %address(from), left_out, "user was changed or revoked; connection closed");
        }
    }

    /// Records a connection that is closed because its client stalled or was evicted.
    pub fn stalled(&self, from: Option<SocketAddr>, reason: &dyn Display) {
        self.stalled.fetch_add(1, Relaxed);
        if let Some(left_out) = self.stalls.next(Instant::now()) {
            tracing::warn!(from = %address(from), %reason, left_out, "connection closed");
        }
    }
}

fn address(of: Option<SocketAddr>) -> String {
    of.map_or_else(|| String::from("unknown"), |address| address.to_string())
}

/// A rate limiter for log lines, which counts the lines of the current minute.
#[derive(Debug, Default)]
pub struct Lines(Mutex<Option<Minute>>);

#[derive(Clone, Copy, Debug)]
struct Minute {
    began: Instant,
    written: u32,
    left_out: u64,
}

impl Lines {
    /// Creates a limiter that has counted no lines.
    pub const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Returns `None` if the next line must be suppressed. Otherwise returns the number of lines suppressed since the last logged
    /// one.
    pub fn next(&self, now: Instant) -> Option<u64> {
        let mut minute = self.0.lock();
        let minute = minute.get_or_insert(Minute { began: now, written: 0, left_out: 0 });
        if now - minute.began >= MINUTE {
            *minute = Minute { began: now, written: 0, left_out: minute.left_out };
        }
        if minute.written >= LINES_MAX {
            minute.left_out += 1;
            return None;
        }
        minute.written += 1;
        Some(std::mem::take(&mut minute.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_rate_limited_and_reports_suppressed_lines() {
        let (lines, began) = (Lines::default(), Instant::now());
        let written = (0..1000).filter(|_| lines.next(began).is_some()).count();
        assert_eq!(written, LINES_MAX as usize);
        assert_eq!(lines.next(began + MINUTE / 2), None);
        assert_eq!(lines.next(began + MINUTE), Some(1001 - u64::from(LINES_MAX)));
        assert_eq!(lines.next(began + MINUTE), Some(0));
    }
}
