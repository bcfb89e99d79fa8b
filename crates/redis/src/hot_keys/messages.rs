//! What nodes ask each other about hot keys, in Protobuf.

use bytes::Bytes;

/// The requests for a key, or for all keys.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Usage {
    /// Number of requests that do not write.
    #[prost(uint64, tag = "1")]
    pub reads: u64,
    /// Number of requests that may write.
    #[prost(uint64, tag = "2")]
    pub writes: u64,
    /// The approximate size of the requests and their replies.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// How long they took to execute.
    #[prost(uint64, tag = "4")]
    pub micros: u64,
}

impl Usage {
    /// Returns the number of reads and writes.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.reads.saturating_add(self.writes)
    }

    pub(super) fn add(&mut self, more: Self) {
        self.reads = self.reads.saturating_add(more.reads);
        self.writes = self.writes.saturating_add(more.writes);
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.micros = self.micros.saturating_add(more.micros);
    }

    pub(super) fn map(self, change: impl Fn(u64) -> u64) -> Self {
        let [reads, writes, bytes, micros] = [self.reads, self.writes, self.bytes, self.micros].map(change);
        Self { reads, writes, bytes, micros }
    }
}

/// A key and its requests.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyUsage {
    /// The stored key, which includes the database.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Its requests.
    #[prost(message, required, tag = "2")]
    pub usage: Usage,
}

/// The client that has sent a request.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Sender {
    /// The user as which it has logged in.
    #[prost(string, tag = "1")]
    pub user: String,
    /// Its IP address, if that is known.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The name from `CLIENT SETNAME`, if it has set one.
    #[prost(string, tag = "3")]
    pub name: String,
}

/// The large or long requests with one command from one sender.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ExpensiveRequests {
    /// The name of the command, in upper case.
    #[prost(string, tag = "1")]
    pub command: String,
    /// The client that sent the requests.
    #[prost(message, required, tag = "2")]
    pub sender: Sender,
    /// The first stored key of one of the most expensive of these requests.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub key: Option<Bytes>,
    /// The number of requests.
    #[prost(uint64, tag = "4")]
    pub count: u64,
    /// The total size of the requests and their replies.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// The total duration of the requests.
    #[prost(uint64, tag = "6")]
    pub micros: u64,
    /// The highest number of hash slots that a single request has locked for the keys that it named.
    #[prost(uint64, tag = "7")]
    pub slots: u64,
    /// Whether the requests are large. Requests that are only long have a separate entry, because they may merely
    /// have been delayed by the large ones.
    #[prost(bool, tag = "8")]
    pub is_large: bool,
}

/// The arguments of `HOTKEYS START`. Of two sessions, the one with the greater settings wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Settings {
    /// The time of the command. It must be the first field, so that the later session wins.
    #[prost(uint64, tag = "1")]
    pub(crate) started_ms: u64,
    #[prost(bool, tag = "2")]
    pub(crate) tracks_time: bool,
    #[prost(bool, tag = "3")]
    pub(crate) tracks_bytes: bool,
    /// Number of keys to list.
    #[prost(uint64, tag = "4")]
    pub(crate) count: u64,
    #[prost(uint64, optional, tag = "5")]
    pub(crate) duration_seconds: Option<u64>,
    /// One in this many requests is sampled.
    #[prost(uint64, tag = "6")]
    pub(crate) sample_ratio: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Request {
    #[prost(enumeration = "Action", tag = "1")]
    pub(super) action: i32,
    /// For `Start`.
    #[prost(message, optional, tag = "2")]
    pub(super) settings: Option<Settings>,
}

/// The action that a node is asked to perform. After any action other than `Recent`, the node reports its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Action {
    /// Report the samples of the last seconds.
    Recent = 0,
    Get = 1,
    Start = 2,
    Stop = 3,
    Reset = 4,
}

/// The samples of a period.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Report {
    #[prost(uint64, tag = "1")]
    pub(crate) period_ms: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) total: Usage,
    /// The top keys. A report of recent samples ranks them by number of requests. A report of a session ranks them
    /// by execution time.
    #[prost(message, repeated, tag = "3")]
    pub(crate) keys: Vec<KeyUsage>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) keys_by_bytes: Vec<KeyUsage>,
    /// The settings of the session, if there is one.
    #[prost(message, optional, tag = "5")]
    pub(crate) settings: Option<Settings>,
    #[prost(bool, tag = "6")]
    pub(crate) is_active: bool,
    /// The expensive requests, in a response to `Recent`.
    #[prost(message, repeated, tag = "7")]
    pub(crate) expensive: Vec<ExpensiveRequests>,
}
