//! `SLOWLOG`: the slow commands on this node.

use super::clients::{Client, format_address};
use crate::catalogue::help;
use crate::catalogue::table::{Id, Spec};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// By default, a command is logged if it takes at least this many microseconds, as in Redis.
const DEFAULT_THRESHOLD_MICROS: i64 = 10_000;
/// The default maximum number of entries, as in Redis.
const DEFAULT_ENTRIES: usize = 128;
/// The highest permitted value of the setting `slowlog-max-len`, the maximum number of entries.
const ENTRIES_MAX: i64 = 10_000;

/// The number of entries that `SLOWLOG GET` returns without a count, as in Redis.
const DEFAULT_GET_COUNT: usize = 10;

/// Maximum number of logged arguments per command, as in Redis.
const ARGUMENTS_MAX: usize = 32;
/// Maximum number of logged bytes per argument, as in Redis.
const ARGUMENT_BYTES_MAX: usize = 128;

/// The most recent slow commands.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// A negative value disables the log.
    threshold_micros: AtomicI64,
    entries_max: AtomicUsize,
    /// The ID of the next entry, and the entries, newest first.
    inner: Mutex<(i64, VecDeque<Entry>)>,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self {
            threshold_micros: AtomicI64::new(DEFAULT_THRESHOLD_MICROS),
            entries_max: AtomicUsize::new(DEFAULT_ENTRIES),
            inner: Mutex::default(),
        }
    }
}

#[derive(Clone, Debug)]
struct Entry {
    id: i64,
    at_ms: u64,
    duration: Duration,
    command: Vec<Bytes>,
    /// Formatted only on request, because a saturated node logs every command.
    address: Option<SocketAddr>,
    client_name: String,
}

/// Returns the index of the first argument that may contain a password. `arguments` starts with the command name, and `spec` is
/// the command's entry in the command table. Subcommands and settings that Annulus rejects are covered too, because failed
/// commands are also logged.
fn first_secret(spec: &Spec, arguments: &[Bytes]) -> Option<usize> {
    let find = |names: &[&str]| {
        arguments.iter().position(|word| names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
    };
    match spec.id {
        Id::Auth | Id::Hello => Some(1),
        Id::Acl => find(&["setuser"]).map(|index| index + 1),
        Id::Config => find(&["requirepass", "masterauth", "primaryauth"]).map(|index| index + 1),
        _ => None,
    }
}

/// Returns a command as it is logged: with its arguments truncated in number and length, and with secrets redacted.
fn loggable_arguments(spec: &Spec, arguments: &[Bytes]) -> Vec<Bytes> {
    if let Some(first) = first_secret(spec, arguments).filter(|&first| first < arguments.len()) {
        let mut logged = loggable_arguments(spec, &arguments[..first]);
        logged.extend(arguments[first..].iter().take(ARGUMENTS_MAX).map(|_| Bytes::from_static(b"(redacted)")));
        return logged;
    }
    let truncate = |argument: &Bytes| match argument.len().checked_sub(ARGUMENT_BYTES_MAX) {
        // Copy the argument, because a slice would keep the whole request buffer in memory.
        None | Some(0) => Bytes::copy_from_slice(argument),
        Some(more) => {
            Bytes::from([&argument[..ARGUMENT_BYTES_MAX], format!("... ({more} more bytes)").as_bytes()].concat())
        }
    };
    if arguments.len() <= ARGUMENTS_MAX {
        return arguments.iter().map(truncate).collect();
    }
    let more = arguments.len() - ARGUMENTS_MAX + 1;
    let summary = Bytes::from(format!("... ({more} more arguments)"));
    arguments.iter().take(ARGUMENTS_MAX - 1).map(truncate).chain([summary]).collect()
}

impl SlowLog {
    /// Logs a command if it was slow.
    pub(crate) fn record(
        &self,
        spec: &Spec,
        arguments: &[Bytes],
        duration: Duration,
        now_ms: impl FnOnce() -> u64,
        client: &Client,
    ) {
        let threshold = u64::try_from(self.threshold_micros.load(Relaxed)).map(Duration::from_micros);
        if threshold.is_ok_and(|threshold| duration >= threshold) {
            let entries_max = self.entries_max.load(Relaxed);
            let mut inner = self.inner.lock();
            let id = inner.0;
            inner.0 += 1;
            let address = client.endpoints.remote;
            let client_name = client.names.lock().name.clone();
            let command = loggable_arguments(spec, arguments);
            inner.1.push_front(Entry { id, at_ms: now_ms(), duration, command, address, client_name });
            inner.1.truncate(entries_max);
        }
    }

    /// Returns the threshold for logging a command, in microseconds.
    pub(crate) fn threshold_micros(&self) -> i64 {
        self.threshold_micros.load(Relaxed)
    }

    /// Returns the maximum number of entries.
    pub(crate) fn entries_max(&self) -> usize {
        self.entries_max.load(Relaxed)
    }

    /// Sets the threshold for logging a command. A negative value disables the log.
    pub(crate) fn set_threshold_micros(&self, micros: i64) {
        self.threshold_micros.store(micros, Relaxed);
    }

    /// Whether `entries` is a valid maximum number of entries.
    pub(crate) fn is_valid_entries_max(entries: i64) -> bool {
        (0..=ENTRIES_MAX).contains(&entries)
    }

    /// Sets the maximum number of entries.
    pub(crate) fn set_entries_max(&self, entries: usize) {
        self.entries_max.store(entries, Relaxed);
        self.inner.lock().1.truncate(entries);
    }

    /// Executes `SLOWLOG GET [count] | LEN | RESET`. A count of -1 returns all entries.
    pub(crate) fn answer(&self, arguments: &[Bytes]) -> Result<Reply, CommandError> {
        let subcommand = arguments[1].to_ascii_lowercase();
        match (subcommand.as_slice(), &arguments[2..]) {
            (b"len", []) => Ok(Reply::count(self.inner.lock().1.len())),
            (b"reset", []) => {
                self.inner.lock().1.clear();
                Ok(Reply::OK)
            }
            (b"get", []) => Ok(self.entries(DEFAULT_GET_COUNT)),
            (b"get", [count]) => match integer(count).filter(|&count| count >= -1) {
                Some(count) => Ok(self.entries(usize::try_from(count).unwrap_or(usize::MAX))),
                None => Err(CommandError::Fixed("ERR count should be greater than or equal to -1")),
            },
            _ => help::or_unknown("SLOWLOG", arguments),
        }
    }

    fn entries(&self, count: usize) -> Reply {
        let inner = self.inner.lock();
        let integer = |number: u128| Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX));
        let entries = inner.1.iter().take(count).map(|entry| {
            Reply::Array(vec![
                Reply::Integer(entry.id),
                integer(u128::from(entry.at_ms / 1000)),
                integer(entry.duration.as_micros()),
                Reply::Array(entry.command.iter().cloned().map(Reply::Bulk).collect()),
                Reply::Text(format_address(entry.address)),
                Reply::Text(entry.client_name.clone()),
            ])
        });
        Reply::Array(entries.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logged(line: &str) -> String {
        let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let spec = Spec::find(&arguments[0]).unwrap();
        let logged: Vec<_> =
            loggable_arguments(spec, &arguments).iter().map(|word| word.escape_ascii().to_string()).collect();
        logged.join(" ")
    }

    #[test]
    fn long_commands_are_truncated_and_passwords_are_redacted() {
        assert_eq!(logged("SET a b"), "SET a b");
        assert_eq!(logged("AUTH someone secret"), "AUTH (redacted) (redacted)");
        assert_eq!(logged("ACL SETUSER someone >secret"), "ACL SETUSER (redacted) (redacted)");
        assert_eq!(logged("CONFIG SET requirepass secret"), "CONFIG SET requirepass (redacted)");
        assert_eq!(logged("CONFIG GET requirepass"), "CONFIG GET requirepass");
        let (at_limit, too_long) = ("x".repeat(128), "x".repeat(130));
        assert_eq!(
            logged(&format!("SET {at_limit} {too_long}")),
            format!("SET {at_limit} {at_limit}... (2 more bytes)")
        );
        let many: Vec<String> = (1..=40).map(|number| number.to_string()).collect();
        assert!(logged(&format!("DEL {}", many.join(" "))).ends_with(" 29 30 ... (10 more arguments)"));
    }
}
