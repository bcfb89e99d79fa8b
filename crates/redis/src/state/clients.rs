//! The open connections: their state for `CLIENT LIST`, and the signals that close them.

use crate::broker::Mailbox;
use crate::clients::Endpoints;
use crate::clients::connection_limiter::ConnectionPermit;
use crate::hot_keys::Sender;
use crate::users::acl::Login;
use crate::users::user::User;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use tokio::sync::oneshot;

/// Maximum size of a subscriber's unread messages in bytes, as in Redis.
pub(crate) const MAILBOX_BYTES_MAX: usize = 32 << 20;

/// The value of `Client::last_command` before the first command. No command has this index.
const NO_COMMAND: usize = usize::MAX;

/// All open connections of one server.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    last_id: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// The state of a connection that other tasks can access.
#[derive(Debug)]
pub(crate) struct Client {
    /// Unique within this process.
    pub(crate) id: u64,
    /// Addresses of both endpoints.
    pub(crate) endpoints: Endpoints,
    /// Counts this connection against the connection limit. At the limit, a new connection may evict one that has not logged in.
    permit: ConnectionPermit,
    /// When the connection was accepted, in milliseconds since 1970.
    pub(crate) since_ms: u64,
    /// When the client last sent a command, in milliseconds since 1970.
    pub(crate) active_ms: AtomicU64,
    /// Index of the client's last command in the table `COMMANDS`, or `NO_COMMAND`.
    pub(crate) last_command: AtomicUsize,
    /// The client's login, or `None` if it is unauthenticated.
    login: Mutex<Option<Login>>,
    /// The names that the client has set.
    pub(crate) names: Mutex<Names>,
    /// Messages from channels that the client has subscribed to.
    pub(crate) mailbox: Arc<Mailbox>,
    /// The RESP version: 2 or 3.
    pub(crate) protocol: AtomicU32,
    /// A summary of the session state.
    pub(crate) summary: Mutex<SessionSummary>,
    /// Memory usage and traffic.
    pub(crate) stats: ClientStats,
    /// Unblocks the blocked command, such as `BLPOP`. One sender is enough, because no other command is in flight meanwhile.
    blocked: Mutex<Option<oneshot::Sender<Unblock>>>,
    /// Whether the connection must stop reading requests, answer those that it has read, and close.
    stop: AtomicBool,
    /// Whether the connection was stopped by `CLIENT KILL`.
    killed: AtomicBool,
    /// Whether the connection closes once all its requests are answered.
    closes_after_reply: AtomicBool,
    /// Whether the connection closes as soon as its sidecar can continue it on another node.
    pub(crate) should_move: AtomicBool,
    /// Whether the databases or channels that the connection's user may access have changed since the login.
    is_reassigned: AtomicBool,
    /// Whether the client has closed its sending side.
    read_closed: AtomicBool,
    /// Whether the client is a sidecar: the proxy in an application's pod.
    pub(crate) sidecar: AtomicBool,
}

/// How a command replies when `CLIENT UNBLOCK` ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unblock {
    /// As if it had timed out.
    Timeout,
    /// With an error.
    Error,
}

/// A connection's memory usage and traffic, for `CLIENT LIST`.
#[derive(Debug, Default)]
pub(crate) struct ClientStats {
    /// Bytes of requests that have been read from the socket but have not started executing.
    pub(crate) input_bytes: AtomicUsize,
    /// Capacity of the input buffers, in bytes.
    pub(crate) input_capacity_bytes: AtomicUsize,
    /// Bytes of requests in flight.
    pub(crate) request_bytes: AtomicUsize,
    /// Bytes of the open transaction and of subscriptions.
    pub(crate) session_bytes: AtomicUsize,
    /// Bytes of unread replies.
    pub(crate) output_bytes: AtomicUsize,
    /// Total bytes read from the connection.
    pub(crate) received_bytes: AtomicU64,
    /// Total bytes written to the connection.
    pub(crate) sent_bytes: AtomicU64,
    /// Total number of commands.
    pub(crate) commands: AtomicU64,
}

/// A summary of a connection's session state, for `CLIENT LIST`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionSummary {
    pub(crate) database: u32,
    /// Number of subscriptions to channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
    /// Number of commands queued since MULTI, or `None` outside a transaction.
    pub(crate) queued: Option<usize>,
    /// Number of watched keys.
    pub(crate) watched: usize,
    /// The ID of the connection that receives this one's invalidation messages (`CLIENT TRACKING … REDIRECT`). Zero if they are
    /// not redirected, and `None` if tracking is off.
    pub(crate) redirect: Option<u64>,
    /// Whether tracking is in broadcast mode (`BCAST`).
    pub(crate) is_broadcast: bool,
}

impl SessionSummary {
    /// Whether the connection has any subscription.
    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }
}

/// The names that a client has set for itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names {
    /// Set by `CLIENT SETNAME` or `HELLO`.
    pub(crate) name: String,
    /// Set by `CLIENT SETINFO LIB-NAME`.
    pub(crate) library: String,
    /// Set by `CLIENT SETINFO LIB-VER`.
    pub(crate) library_version: String,
}

impl Clients {
    /// Registers an open connection.
    pub(crate) fn register(
        self: &Arc<Self>,
        endpoints: Endpoints,
        permit: ConnectionPermit,
        now_ms: u64,
    ) -> Registration {
        let client = Arc::new(Client {
            id: self.last_id.fetch_add(1, Relaxed) + 1,
            endpoints,
            permit,
            since_ms: now_ms,
            active_ms: AtomicU64::new(now_ms),
            last_command: AtomicUsize::new(NO_COMMAND),
            login: Mutex::default(),
            names: Mutex::default(),
            mailbox: Arc::new(Mailbox::new(MAILBOX_BYTES_MAX)),
            protocol: AtomicU32::new(2),
            summary: Mutex::default(),
            stats: ClientStats::default(),
            blocked: Mutex::default(),
            stop: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            closes_after_reply: AtomicBool::new(false),
            should_move: AtomicBool::new(false),
            is_reassigned: AtomicBool::new(false),
            read_closed: AtomicBool::new(false),
            sidecar: AtomicBool::new(false),
        });
        self.open.lock().insert(client.id, client.clone());
        Registration { clients: self.clone(), client }
    }

    /// Whether the connection with this ID is open.
    pub(crate) fn has(&self, id: u64) -> bool {
        self.open.lock().contains_key(&id)
    }

    /// Returns the connection with this ID, or `None` if it is closed.
    pub(crate) fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }

    /// Returns the number of open connections.
    pub(crate) fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Returns the number of blocked connections.
    pub(crate) fn blocked_count(&self) -> usize {
        self.all().iter().filter(|client| client.is_blocked()).count()
    }

    /// Unblocks a connection. Returns whether it was blocked.
    pub(crate) fn unblock(&self, id: u64, reason: Unblock) -> bool {
        self.find(id).is_some_and(|client| client.unblock(reason))
    }

    /// Returns all open connections, ordered by ID.
    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// Returns the IP addresses of all connected clients.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.open.lock().values().filter_map(|client| Some(client.endpoints.remote?.ip())).collect()
    }

    /// Makes each connection close as soon as it has no unanswered or partly received request. Unlike `stop_all`, this lets connections
    /// keep reading, so a client that pipelines continuously may stay connected.
    pub(crate) fn close_all_after_reply(&self) {
        self.all().iter().for_each(|client| client.closes_after_reply.store(true, SeqCst));
    }

    /// Asks the connections from sidecars to move to other nodes, which each does between two requests. `false`
    /// cancels the move.
    pub(crate) fn move_sidecars(&self, should_move: bool) {
        for client in self.all().iter().filter(|client| client.sidecar.load(Relaxed)) {
            client.should_move.store(should_move, Relaxed);
            client.mailbox.wake();
        }
    }

    /// Stops all connections.
    pub(crate) fn stop_all(&self) {
        self.all().iter().for_each(|client| client.stop());
    }
}

impl Client {
    /// Describes the client for reports about its requests.
    pub(crate) fn sender(&self) -> Sender {
        const NAME_CHARACTERS_MAX: usize = 100;
        Sender {
            user: self.user().map(|user| user.name.clone()).unwrap_or_default(),
            address: self
                .endpoints
                .remote
                .map(|remote| remote.ip().to_canonical().to_string())
                .unwrap_or_default(),
            name: self.names.lock().name.chars().take(NAME_CHARACTERS_MAX).collect(),
        }
    }

    /// Makes the connection stop reading requests, answer those that it has read, and close.
    pub(crate) fn stop(&self) {
        self.stop.store(true, SeqCst);
        self.unblock(Unblock::Timeout);
        // Wake the connection's task, so that it sees the flag.
        self.mailbox.wake();
    }

    /// Stops the connection on behalf of `CLIENT KILL`.
    pub(crate) fn kill(&self) {
        self.killed.store(true, SeqCst);
        self.stop();
    }

    /// Whether the connection was stopped by `CLIENT KILL`.
    pub(crate) fn is_killed(&self) -> bool {
        self.killed.load(SeqCst)
    }

    /// Records that the client has closed its sending side, and ends any blocked command.
    pub(crate) fn mark_read_closed(&self) {
        self.read_closed.store(true, SeqCst);
        self.unblock(Unblock::Timeout);
    }

    /// Unblocks the connection. Returns whether it was blocked.
    fn unblock(&self, reason: Unblock) -> bool {
        // Sending fails if the command has already finished.
        self.blocked.lock().take().is_some_and(|sender| sender.send(reason).is_ok())
    }

    /// Sets the connection's login. `None` makes it unauthenticated.
    pub(crate) fn log_in(&self, login: Option<Login>) {
        if let Some(login) = &login {
            self.permit.log_in();
            *self.mailbox.tenant.write() = login.user.tenant.clone();
            self.mailbox.databases.store(login.user.databases.into(), Relaxed);
        }
        *self.login.lock() = login;
    }

    /// Notifies the connection's task that the databases or channels that its user may access have changed since
    /// the login.
    pub(crate) fn mark_reassigned(&self) {
        self.is_reassigned.store(true, SeqCst);
        self.mailbox.wake();
    }

    /// Returns whether the connection was marked as reassigned, and clears the mark.
    pub(crate) fn take_reassigned(&self) -> bool {
        self.is_reassigned.load(SeqCst) && self.is_reassigned.swap(false, SeqCst)
    }

    /// Returns the connection's login.
    pub(crate) fn login(&self) -> Option<Login> {
        self.login.lock().clone()
    }

    /// Returns the connection's user.
    pub(crate) fn user(&self) -> Option<Arc<User>> {
        self.login.lock().as_ref().map(|login| login.user.clone())
    }

    /// Marks the connection as blocked, and returns the receiver of the signal that unblocks it.
    pub(crate) fn block(&self) -> oneshot::Receiver<Unblock> {
        let (sender, receiver) = oneshot::channel();
        *self.blocked.lock() = Some(sender);
        receiver
    }

    /// Whether the connection has a blocked command.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.lock().as_ref().is_some_and(|sender| !sender.is_closed())
    }

    /// Whether the connection has been told to stop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.load(SeqCst)
    }

    /// Whether the connection closes once all its requests are answered.
    pub(crate) fn closes_after_reply(&self) -> bool {
        self.closes_after_reply.load(SeqCst)
    }

    /// Whether the client is a sidecar that will replay its unanswered requests on another node. A sidecar does so when its
    /// connection is stopped, except by `CLIENT KILL`.
    pub(crate) fn will_fail_over(&self) -> bool {
        self.is_stopped() && !self.killed.load(SeqCst) && self.sidecar.load(Relaxed)
    }

    /// Whether the client has disconnected, or the connection has been told to stop.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_stopped() || self.is_read_closed()
    }

    /// Whether the client has closed its sending side, or its connection has failed.
    pub(crate) fn is_read_closed(&self) -> bool {
        self.read_closed.load(SeqCst)
    }

    /// Returns the client's address, or `?:0` if it is unknown.
    pub(crate) fn address(&self) -> String {
        format_address(self.endpoints.remote)
    }

    /// Address that the client connected to.
    pub(crate) fn local_address(&self) -> String {
        format_address(self.endpoints.local)
    }

    /// Returns the `flags` field of `CLIENT LIST`, with one letter for each state.
    fn flags(&self, summary: SessionSummary) -> String {
        let states = [
            (summary.is_subscribed(), 'P'),
            (summary.queued.is_some(), 'x'),
            (self.is_blocked(), 'b'),
            (summary.redirect.is_some(), 't'),
            (summary.is_broadcast, 'B'),
        ];
        let flags: String = states.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        if flags.is_empty() { String::from("N") } else { flags }
    }

    /// Formats the connection as a line of `CLIENT LIST`. `last_command` is the name of the client's last command.
    pub(crate) fn info_line(&self, now_ms: u64, last_command: &str) -> String {
        let names = self.names.lock().clone();
        let age = now_ms.saturating_sub(self.since_ms) / 1000;
        let idle = now_ms.saturating_sub(self.active_ms.load(Relaxed)) / 1000;
        let stats = &self.stats;
        let input = stats.input_bytes.load(Relaxed);
        let capacity = stats.input_capacity_bytes.load(Relaxed);
        let requests = stats.request_bytes.load(Relaxed);
        let output = stats.output_bytes.load(Relaxed);
        let user = self.user();
        let user = user.as_ref().map_or("(none)", |user| &user.name);
        let summary = *self.summary.lock();
        let [channels, patterns, shard_channels] = summary.subscriptions;
        let watched = summary.watched;
        let mut line = format!(
            "id={} addr={} laddr={} fd=-1 name={} age={age} idle={idle} flags={} db={} sub={channels} psub={patterns} \
             ssub={shard_channels} multi={} watch={watched} qbuf={input} qbuf-free={} argv-mem={requests} multi-mem=0 \
             rbs=0 rbp=0 obl={output} oll=0 omem=0 tot-mem={}",
            self.id,
            self.address(),
            self.local_address(),
            names.name,
            self.flags(summary),
            summary.database,
            summary.queued.map_or_else(|| String::from("-1"), |count| count.to_string()),
            capacity.saturating_sub(input),
            capacity + requests + output + stats.session_bytes.load(Relaxed) + self.mailbox.bytes(),
        );
        // Writing to a string cannot fail.
        let _ = write!(
            line,
            " events=r cmd={last_command} user={user} redir={} resp={} lib-name={} lib-ver={} tot-net-in={} tot-net-out={} \
             tot-cmds={}",
            summary.redirect.map_or_else(|| String::from("-1"), |id| id.to_string()),
            self.protocol.load(Relaxed),
            names.library,
            names.library_version,
            stats.received_bytes.load(Relaxed),
            stats.sent_bytes.load(Relaxed),
            stats.commands.load(Relaxed),
        );
        line
    }
}

pub(super) fn format_address(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| String::from("?:0"), |address| address.to_string())
}

/// A connection's entry in the registry of open connections, removed when dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    clients: Arc<Clients>,
    /// The connection.
    pub(crate) client: Arc<Client>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.clients.open.lock().remove(&self.client.id);
    }
}
