//! The audit log: failed logins, administrative commands, and connections that the node closed. It is rate-limited, so that a
//! client cannot fill a disk with log lines.

use parking_lot::Mutex;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of log lines that one [`LogLimiter`] allows per minute.
const LINES_MAX: u32 = 30;
const MINUTE: Duration = Duration::from_secs(60);
/// A user name that a client has sent is truncated to this many characters in the log.
const NAME_LENGTH_MAX: usize = 64;

/// Audit counters, and the rate limits of the audit log.
#[derive(Debug, Default)]
pub struct Audit {
    /// Logins that failed.
    pub failed_logins: AtomicU64,
    /// Connections closed because their user was removed, disabled or changed.
    pub revoked: AtomicU64,
    /// Connections closed because the client stopped making progress, or was evicted for using too much memory.
    pub stalled: AtomicU64,
    /// Shared by failed logins and revoked connections.
    login_limiter: LogLimiter,
    command_limiter: LogLimiter,
    stall_limiter: LogLimiter,
}

impl Audit {
    /// Records a login with a wrong name or password. `interface` is the protocol that the client used, such as `resp`.
    pub fn login_failed(&self, interface: &'static str, from: Option<SocketAddr>, user: &[u8]) {
        self.failed_logins.fetch_add(1, Relaxed);
        if let Some(suppressed) = self.login_limiter.next(Instant::now()) {
            let user: String = String::from_utf8_lossy(user).chars().take(NAME_LENGTH_MAX).collect();
            tracing::warn!(interface, from = %format_address(from), ?user, left_out = suppressed, "login failed");
        }
    }

    /// Records an administrative command.
    pub fn command(&self, user: &str, from: Option<SocketAddr>, command: &dyn Display) {
        if let Some(suppressed) = self.command_limiter.next(Instant::now()) {
            tracing::info!(user, from = %format_address(from), %command, left_out = suppressed, "administrative command");
        }
    }

    /// Records a connection that is closed because its user was removed or disabled, or its password or permissions changed.
    pub fn disconnected(&self, user: &str, from: Option<SocketAddr>) {
        self.revoked.fetch_add(1, Relaxed);
        if let Some(suppressed) = self.login_limiter.next(Instant::now()) {
            tracing::info!(user, from = %format_address(from), left_out = suppressed, "user was changed or revoked; connection closed");
        }
    }

    /// Records a connection that is closed because its client stopped making progress, or was evicted for using too much memory.
    pub fn stalled(&self, from: Option<SocketAddr>, reason: &dyn Display) {
        self.stalled.fetch_add(1, Relaxed);
        if let Some(suppressed) = self.stall_limiter.next(Instant::now()) {
            tracing::warn!(from = %format_address(from), %reason, left_out = suppressed, "connection closed");
        }
    }
}

fn format_address(endpoint: Option<SocketAddr>) -> String {
    endpoint.map_or_else(|| String::from("unknown"), |address| address.to_string())
}

/// A rate limiter for log lines, which counts the lines of the current minute.
#[derive(Debug, Default)]
pub struct LogLimiter(Mutex<Option<Window>>);

#[derive(Clone, Copy, Debug)]
struct Window {
    started: Instant,
    written: u32,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter that has counted no lines.
    pub const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Counts a line that the caller wants to log. Returns `None` if the line must be suppressed. Otherwise returns the number of
    /// lines that were suppressed since the last logged line.
    pub fn next(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock();
        let window = window.get_or_insert(Window { started: now, written: 0, suppressed: 0 });
        if now - window.started >= MINUTE {
            *window = Window { started: now, written: 0, suppressed: window.suppressed };
        }
        if window.written >= LINES_MAX {
            window.suppressed += 1;
            return None;
        }
        window.written += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_rate_limited_and_reports_suppressed_lines() {
        let (limiter, started) = (LogLimiter::default(), Instant::now());
        let written = (0..1000).filter(|_| limiter.next(started).is_some()).count();
        assert_eq!(written, LINES_MAX as usize);
        assert_eq!(limiter.next(started + MINUTE / 2), None);
        let lines_in_first_minute = 1001;
        assert_eq!(limiter.next(started + MINUTE), Some(lines_in_first_minute - u64::from(LINES_MAX)));
        assert_eq!(limiter.next(started + MINUTE), Some(0));
    }
}
