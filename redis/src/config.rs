//! What a node is told when it starts.

use std::path::PathBuf;
use std::time::Duration;

/// Bounds of everything that could grow. Every queue, buffer and request of a node is under one of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest key, in bytes.
    pub key_bytes_max: usize,
    /// Longest value, in bytes.
    pub value_bytes_max: usize,
    /// Largest collection in bytes where each is kept whole, as rings of the first level do.
    pub collection_bytes_max: usize,
    /// Most concurrent values of one key.
    pub siblings_max: usize,
    /// Most client connections, of the RESP and gRPC ports together. One more closes the oldest that has not logged in.
    pub connections_max: usize,
    /// Most connections of the HTTP port. One more closes the oldest.
    pub http_connections_max: usize,
    /// Most bytes of requests read and not yet answered, for one RESP connection.
    pub connection_request_bytes_max: usize,
    /// Most bytes of replies not yet taken by one RESP connection's client.
    pub connection_reply_bytes_max: usize,
    /// Maximum memory for the requests, replies, transactions and subscriptions of all RESP and gRPC clients together, in bytes.
    pub client_bytes_max: usize,
    /// How long a client may stall before it can be disconnected to free memory for other clients.
    pub client_eviction_delay: Duration,
    /// How long a client may take to log in, and a RESP client to complete a request, to read replies, or to continue a transaction of more
    /// than 16 KiB. Each 16 KiB that it sends or reads restarts the timer.
    pub stalled_client_timeout: Duration,
    /// Most arguments of one RESP command.
    pub command_arguments_max: usize,
    /// Most bytes of writes waiting for the committer.
    pub commit_queue_bytes_max: usize,
    /// Memory for objects read or written of late, in bytes.
    pub object_cache_bytes_max: usize,
    /// Most bytes of requests that other nodes have yet to answer, all together.
    pub peer_queue_bytes_max: usize,
    /// Most requests queued for or unanswered by one peer.
    pub peer_requests_max: usize,
    /// Most bytes of hints held for other members.
    pub hint_bytes_max: u64,
    /// Writes are refused when the disk has less than this left, in bytes.
    pub disk_reserve_bytes: u64,
    /// Pause between two looks at whose hints are to be delivered.
    pub hint_pause: Duration,
    /// Pause between two rounds of anti-entropy.
    pub repair_pause: Duration,
    /// Least pause between two rounds of collecting what is dead; longer after those that took long.
    pub collect_pause: Duration,
    /// Most actors that an object notes though nothing is left of their writes, before what is needless of it is removed. All holders
    /// but one keep one each, and there are 15 at most.
    pub notes_max: usize,
    /// How long a client's request may take before it is answered with an error.
    pub request_timeout: Duration,
    /// How long one replica may take before another is asked in its place.
    pub replica_timeout: Duration,
    /// Whether the node holds and grants read leases. Without them, no read depends on the rates of clocks.
    pub read_leases: bool,
    /// Who may do what, and how RESP is served.
    pub redis: RedisSettings,
}

/// Settings of the ports for clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisSettings {
    /// File of the users who may connect, in the format of a Redis ACL file; `None`: everyone may do everything.
    pub acl_file: Option<PathBuf>,
    /// File of the users that the operator gives beside those of the ACL file; it need not be there yet.
    pub given_users: Option<PathBuf>,
    /// File of the public keys by which tokens of Kubernetes' `ServiceAccounts` are passwords; it need not be there yet.
    pub token_keys: Option<PathBuf>,
    /// Whether clients that do not log in may do everything, though there are users.
    pub login_optional: bool,
    /// How transactions over several hash slots execute. `None`: atomically if the ring was created at data level 5 or later.
    pub cross_slot_transactions: Option<CrossSlotTransactions>,
    /// Whether clients may or must speak TLS, over gRPC too.
    pub tls: ClientTls,
}

/// Whether clients use TLS. The ports are the same with and without it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientTls {
    /// They cannot: the node has no certificate.
    #[default]
    None,
    /// They may.
    Optional,
    /// They must.
    Required,
}

/// How transactions over several hash slots execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum CrossSlotTransactions {
    /// EXEC is atomic. Below data level 5, this is the same as `batch`.
    Atomic,
    /// EXEC executes slot by slot. At data level 5, it is atomic after WATCH.
    Batch,
    /// Refuse them with `CROSSSLOT`, as Redis Cluster does.
    Refuse,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // The engine takes keys below 64 KiB; a hint's has 24 bytes more than the key it is for.
            key_bytes_max: (64 << 10) - 1 - 24,
            value_bytes_max: 8 << 20,
            collection_bytes_max: 1 << 20,
            siblings_max: 100,
            connections_max: 10_000,
            http_connections_max: 256,
            connection_request_bytes_max: 32 << 20,
            connection_reply_bytes_max: 32 << 20,
            client_bytes_max: 512 << 20,
            client_eviction_delay: Duration::from_millis(500),
            stalled_client_timeout: Duration::from_secs(60),
            command_arguments_max: 1 << 20,
            commit_queue_bytes_max: 64 << 20,
            object_cache_bytes_max: 128 << 20,
            peer_queue_bytes_max: 128 << 20,
            peer_requests_max: 64 << 10,
            hint_bytes_max: 1 << 30,
            disk_reserve_bytes: 128 << 20,
            hint_pause: Duration::from_millis(500),
            repair_pause: Duration::from_secs(2),
            collect_pause: Duration::from_secs(1),
            notes_max: 16,
            request_timeout: Duration::from_secs(5),
            replica_timeout: Duration::from_secs(1),
            read_leases: true,
            redis: RedisSettings::default(),
        }
    }
}
