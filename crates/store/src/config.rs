//! The startup configuration of a node.

use std::path::PathBuf;
use std::time::Duration;

/// Maximum time from the first stored copy of a write to its acknowledgement: the timeout of a request, plus a margin.
pub const WRITE_LIFETIME: Duration = Duration::from_secs(6);

/// Limits on everything that could grow. Every queue, buffer and request of a node is bounded by one of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum key length, in bytes. In databases other than 0, it is up to 7 bytes lower.
    pub key_bytes_max: usize,
    /// Maximum value length, in bytes.
    pub value_bytes_max: usize,
    /// Maximum number of concurrent values (siblings) of one key.
    pub siblings_max: usize,
    /// Maximum number of client connections on the RESP and gRPC ports together. At the limit, a new connection replaces the
    /// oldest unauthenticated one.
    pub connections_max: usize,
    /// Maximum number of connections on the HTTP port. At the limit, a new connection replaces the oldest one.
    pub http_connections_max: usize,
    /// Maximum number of concurrent TLS handshakes on the peer port. At the limit, a new connection aborts the oldest handshake, which
    /// is unlikely to be legitimate: a legitimate handshake takes only milliseconds.
    pub peer_handshakes_max: usize,
    /// Maximum size of the received but unanswered requests of one RESP connection, in bytes.
    pub connection_request_bytes_max: usize,
    /// Maximum size of the unread replies of one RESP connection, in bytes.
    pub connection_reply_bytes_max: usize,
    /// Maximum memory for the requests, replies, transactions and subscriptions of all RESP and gRPC clients together, in bytes.
    pub client_bytes_max: usize,
    /// How long a client may stall before it can be disconnected to free memory for other clients.
    pub client_eviction_delay: Duration,
    /// How long a client may take to log in, to finish sending a request, to read its replies, or to continue a `MULTI` that has
    /// queued more than 16 KiB. While a client sends a request or reads replies, each 16 KiB of progress restarts the timer.
    pub stalled_client_timeout: Duration,
    /// A gRPC connection is asked to reconnect after one to two times this age, so that its client also uses new nodes.
    pub grpc_connection_age: Duration,
    /// Maximum number of arguments of one RESP command.
    pub command_arguments_max: usize,
    /// Maximum size of the writes that are waiting for the next group commit, in bytes.
    pub commit_queue_bytes_max: usize,
    /// Size of the cache of recently read or written objects, in bytes.
    pub object_cache_bytes_max: usize,
    /// Maximum total size of the outstanding requests to all peers, in bytes.
    pub peer_queue_bytes_max: usize,
    /// Maximum number of queued or outstanding requests to one peer.
    pub peer_requests_max: usize,
    /// Maximum size of the hints that are stored for other members, in bytes. They never take more than 5% of the volume.
    pub hint_bytes_max: u64,
    /// Maximum size of the log of changed keys, in bytes. It never takes more than 2% of the volume.
    pub key_log_bytes_max: u64,
    /// Writes are rejected when the disk has less free space than this, in bytes. In cache mode, they may use a quarter of it.
    pub disk_reserve_bytes: u64,
    /// Interval between checks for hints that can be delivered.
    pub hint_delivery_interval: Duration,
    /// Interval between rounds of anti-entropy.
    pub anti_entropy_interval: Duration,
    /// Minimum interval between rounds of garbage collection of deleted and expired keys. It is longer after a slow round.
    pub gc_interval: Duration,
    /// An object's version vector is pruned when it has more obsolete entries than this. An entry is *obsolete* once all its values
    /// have been replaced. Pruning keeps each replica's newest entry, so up to n − 1 obsolete entries remain (at most 15).
    pub obsolete_entries_max: usize,
    /// How long a client request may take before it fails with an error.
    pub request_timeout: Duration,
    /// How long to wait for a replica before querying another one instead.
    pub replica_timeout: Duration,
    /// Whether the node holds and grants read leases. Without them, no read depends on the rates of clocks.
    pub read_leases: bool,
    /// Whether the node reads values from the replica in its own zone, and routes sidecars to that replica.
    pub zone_local_reads: bool,
    /// Whether the node corrects its clock by the majority's. Only tests disable this, to keep a skew that they have injected.
    pub guards_clock: bool,
    /// Access control and RESP settings.
    pub redis: RedisSettings,
}

/// Settings of the client ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisSettings {
    /// The users who may connect, as a Redis ACL file. With `None`, all clients have all permissions.
    pub acl_file: Option<PathBuf>,
    /// A second ACL file, in which the Kubernetes operator defines the `KeyValueUser`s. It need not exist yet.
    pub operator_users_file: Option<PathBuf>,
    /// A file of public keys that verify Kubernetes `ServiceAccount` tokens used as passwords. It need not exist yet.
    pub token_keys: Option<PathBuf>,
    /// Whether unauthenticated clients have all permissions even though users are configured.
    pub login_optional: bool,
    /// How transactions over several hash slots execute.
    pub cross_slot_transactions: CrossSlotTransactions,
    /// Which of a connection's writes take effect in order. `None` means `Connection` if `EXEC` is atomic across hash slots, and `Key`
    /// otherwise.
    pub pipeline_order: Option<PipelineOrder>,
    /// Whether `INFO` and `CONFIG GET` report that cluster mode is disabled. `CLUSTER` works either way.
    pub report_standalone: bool,
    /// Whether `CLUSTER` and the other commands of Redis Cluster fail, as on a standalone server.
    pub refuses_cluster: bool,
    /// Whether clients may or must use TLS, for both RESP and gRPC.
    pub tls: ClientTls,
}

/// Whether clients use TLS. The ports are the same with and without it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientTls {
    /// TLS is unavailable, because the node has no certificate.
    #[default]
    None,
    /// Clients may use TLS.
    Optional,
    /// Clients must use TLS.
    Required,
}

/// How transactions over several hash slots execute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum CrossSlotTransactions {
    /// EXEC is atomic.
    #[default]
    Atomic,
    /// EXEC executes slot by slot, except after WATCH.
    Batch,
    /// Transactions over several hash slots fail with `CROSSSLOT`, as in Redis Cluster.
    Refuse,
}

/// Which of a connection's writes take effect in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PipelineOrder {
    /// A write that publishes or deletes something waits for all earlier commands.
    Connection,
    /// A write waits only for earlier commands on its own keys.
    Key,
    /// Every write waits for all earlier commands.
    Full,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // The engine accepts keys below 64 KiB, and the key of a hint is 24 bytes longer than the original key.
            key_bytes_max: (64 << 10) - 1 - 24,
            value_bytes_max: 8 << 20,
            siblings_max: 100,
            connections_max: 10_000,
            http_connections_max: 256,
            peer_handshakes_max: 256,
            connection_request_bytes_max: 32 << 20,
            connection_reply_bytes_max: 32 << 20,
            client_bytes_max: 512 << 20,
            client_eviction_delay: Duration::from_millis(500),
            stalled_client_timeout: Duration::from_secs(60),
            grpc_connection_age: Duration::from_secs(60),
            command_arguments_max: 1 << 20,
            commit_queue_bytes_max: 64 << 20,
            object_cache_bytes_max: 128 << 20,
            peer_queue_bytes_max: 128 << 20,
            peer_requests_max: 64 << 10,
            hint_bytes_max: 1 << 30,
            key_log_bytes_max: 32 << 30,
            disk_reserve_bytes: 128 << 20,
            hint_delivery_interval: Duration::from_millis(500),
            anti_entropy_interval: Duration::from_secs(2),
            gc_interval: Duration::from_secs(1),
            obsolete_entries_max: 16,
            request_timeout: Duration::from_secs(5),
            replica_timeout: Duration::from_secs(1),
            read_leases: true,
            zone_local_reads: false,
            guards_clock: true,
            redis: RedisSettings::default(),
        }
    }
}
