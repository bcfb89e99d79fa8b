//! Rate-limits password guessing. After 100 wrong passwords for a user from one address, only one login per second is checked.
//!
//! The password that last succeeded for the user from the same address is always checked, so that applications that share an
//! address cannot lock each other out.
//!
//! Unknown user names share one cache entry per address, so that invented names cannot evict the entries of real users.
//!
//! The error does not reveal whether a user exists. Whether it is `LoginError::Wrong` or `LoginError::TooMany` depends on the failed
//! logins of all users from the address.

use super::service_account::TokenError;
use super::user::{PasswordHash, hash};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Number of wrong passwords that are checked before the rate limit applies.
const FAILURES_MAX: u32 = 100;
/// Interval at which one more attempt is allowed.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tracked pairs of address and user.
const SOURCES_MAX: usize = 10_000;

/// The cache key: an address and the hash of a user name. If the hash is `None`, the entry counts all failed logins from the
/// address.
type Source = (IpAddr, Option<UserNameHash>);
/// User names are hashed with the same function as passwords.
type UserNameHash = PasswordHash;

/// Why a login was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The user does not exist or is disabled, or the password is wrong.
    #[error("invalid username-password pair or user is disabled.")]
    Wrong,
    /// The address is rate-limited. The login was either wrong or not checked.
    #[error(
        "too many wrong passwords from this address; this one was wrong or was not checked: try again in a second"
    )]
    TooMany,
    /// The password was treated as a `ServiceAccount` token, and was rejected.
    #[error("{0}")]
    Token(TokenError),
}

/// Recent login attempts, by address and user.
#[derive(Debug)]
pub(super) struct LoginLimiter(Cache<Source, Arc<Mutex<Attempts>>>);

/// A token bucket of failed logins.
#[derive(Debug)]
struct Attempts {
    remaining: u32,
    refilled_at: Instant,
    last_valid_password: Option<PasswordHash>,
}

impl Default for LoginLimiter {
    fn default() -> Self {
        Self(Cache::new(SOURCES_MAX))
    }
}

impl LoginLimiter {
    /// Runs `authenticate` if the rate limit allows it. `authenticate` returns `None` for a wrong password. For an unknown user
    /// name, the caller passes an empty `user`.
    ///
    /// # Errors
    /// Fails if the password is wrong, or if the rate limit prevented checking it.
    pub(super) fn check<T>(
        &self,
        (from, user): (IpAddr, &str),
        password: &PasswordHash,
        now: Instant,
        authenticate: impl FnOnce() -> Option<T>,
    ) -> Result<T, LoginError> {
        let from = network(from);
        let user_attempts = self.attempts((from, Some(hash(user.as_bytes()))), now);
        let mut user_attempts = user_attempts.lock();
        if user_attempts.remaining > 0 || user_attempts.last_valid_password.as_ref() == Some(password) {
            if let Some(login) = authenticate() {
                user_attempts.last_valid_password = Some(*password);
                return Ok(login);
            }
            user_attempts.remaining = user_attempts.remaining.saturating_sub(1);
        }
        let address_attempts = self.attempts((from, None), now);
        let mut address_attempts = address_attempts.lock();
        if address_attempts.remaining == 0 {
            // Restart the refill interval, so that the address's bucket never refills ahead of a user's bucket. If it did, a password
            // that the user's empty bucket had left unchecked could be reported as `Wrong`.
            address_attempts.refilled_at = now;
            return Err(LoginError::TooMany);
        }
        address_attempts.remaining -= 1;
        Err(LoginError::Wrong)
    }

    /// Returns the entry of a source, with its attempts refilled up to `now`.
    fn attempts(&self, source: Source, now: Instant) -> Arc<Mutex<Attempts>> {
        let new = || Ok::<_, Infallible>(Arc::new(Mutex::new(Attempts::new(now))));
        let Ok(attempts) = self.0.get_or_insert_with(&source, new);
        attempts.lock().refill(now);
        attempts
    }
}

impl Attempts {
    fn new(now: Instant) -> Self {
        Self { remaining: FAILURES_MAX, refilled_at: now, last_valid_password: None }
    }

    fn refill(&mut self, now: Instant) {
        let intervals =
            u32::try_from((now - self.refilled_at).as_secs() / REFILL_INTERVAL.as_secs()).unwrap_or(u32::MAX);
        self.remaining = self.remaining.saturating_add(intervals).min(FAILURES_MAX);
        self.refilled_at =
            if self.remaining == FAILURES_MAX { now } else { self.refilled_at + REFILL_INTERVAL * intervals };
    }
}

/// Returns the address, or for IPv6 its /64 network, because one machine can use every address in it.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes `guesses` wrong guesses, and returns how many of them were checked.
    fn count_checked(limiter: &LoginLimiter, (from, user): (&str, &str), guesses: usize, now: Instant) -> usize {
        let mut checked = 0;
        for _ in 0..guesses {
            let wrong = || {
                checked += 1;
                None::<()>
            };
            limiter.check((from.parse().unwrap(), user), &hash(b"wrong"), now, wrong).unwrap_err();
        }
        checked
    }

    #[test]
    fn wrong_passwords_throttle_only_their_source() {
        let (limiter, started) = (LoginLimiter::default(), Instant::now());
        let valid_login = |from: &str, user: &str| {
            limiter.check((from.parse().unwrap(), user), &hash(b"right"), started, || Some(()))
        };
        let guess = |from, guesses, now| count_checked(&limiter, (from, "app"), guesses, now);
        assert_eq!(valid_login("fd00::1", "app"), Ok(()));
        assert_eq!(guess("10.0.0.1", 1000, started), FAILURES_MAX as usize);
        assert_eq!(
            valid_login("10.0.0.1", "app"),
            Err(LoginError::TooMany),
            "a correct password is refused too, because it may be a guess"
        );
        for (from, user) in [("10.0.0.2", "app"), ("10.0.0.1", "other"), ("fd00::1", "app")] {
            assert_eq!(valid_login(from, user), Ok(()), "{user} from {from}");
        }
        let checked_per_second =
            (10..20).map(|second| guess("10.0.0.1", 50, started + Duration::from_secs(second)));
        assert_eq!(checked_per_second.sum::<usize>(), 19, "one per second since `started`");

        assert_eq!(guess("fd00::2", 1000, started), FAILURES_MAX as usize);
        assert_eq!(guess("fd00::3", 1, started), 0, "another address of the same host");
        assert_eq!(valid_login("fd00::4", "app"), Ok(()), "this password was accepted from that network before");
    }
}
