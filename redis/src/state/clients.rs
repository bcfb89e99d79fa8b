//! The open connections: their state for CLIENT LIST, and how they are ended.

use crate::broker::Mailbox;
use crate::clients::Ends;
use crate::clients::connection_limiter::ConnectionPermit;
use crate::users::acl::Login;
use crate::users::user::User;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use tokio::sync::oneshot;

/// Most bytes of messages that a subscriber has yet to take, as in Redis.
pub(crate) const MAILBOX_BYTES_MAX: usize = 32 << 20;

/// All open connections of one server.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    last_id: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// One connection, as others see it.
#[derive(Debug)]
pub(crate) struct Client {
    /// Never used twice by one process.
    pub(crate) id: u64,
    /// Addresses of both ends.
    pub(crate) ends: Ends,
    /// Kept once it has logged in.
    permit: ConnectionPermit,
    /// When it was accepted, in milliseconds since 1970.
    pub(crate) since_ms: u64,
    /// When it last sent a command, in milliseconds since 1970.
    pub(crate) active_ms: AtomicU64,
    /// Place of its last command in the table.
    pub(crate) last_command: AtomicUsize,
    /// Whom it is taken for; `None`: it has not logged in.
    login: Mutex<Option<Login>>,
    /// What it says of itself.
    pub(crate) names: Mutex<Names>,
    /// Messages from channels that it has subscribed to.
    pub(crate) mailbox: Arc<Mailbox>,
    /// 2 or 3.
    pub(crate) protocol: AtomicU32,
    /// What it has chosen and begun.
    pub(crate) choices: Mutex<Choices>,
    /// What it holds.
    pub(crate) holds: Holds,
    /// Ends its command that waits for something to take. Nothing else is under way meanwhile.
    blocked: Mutex<Option<oneshot::Sender<Unblock>>>,
    stop: AtomicBool,
    /// Whether a client has asked for that.
    killed: AtomicBool,
    /// It closes behind its next reply.
    closes: AtomicBool,
    /// Nothing more comes from it.
    gone: AtomicBool,
    /// Whether it is a sidecar.
    pub(crate) sidecar: AtomicBool,
}

/// What a command answers that CLIENT UNBLOCK ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unblock {
    /// That its time is over.
    Timeout,
    /// An error.
    Error,
}

/// What a connection holds, as CLIENT LIST tells it.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// Bytes read and not yet begun.
    pub(crate) input_bytes: AtomicUsize,
    /// Bytes of room for them.
    pub(crate) input_room_bytes: AtomicUsize,
    /// Bytes of requests under way.
    pub(crate) request_bytes: AtomicUsize,
    /// Bytes of the open transaction and of subscriptions.
    pub(crate) session_bytes: AtomicUsize,
    /// Bytes of replies that have yet to be taken.
    pub(crate) output_bytes: AtomicUsize,
    /// Bytes read and written since it began.
    pub(crate) received_bytes: AtomicU64,
    /// The same of what was written.
    pub(crate) sent_bytes: AtomicU64,
    /// Commands since it began.
    pub(crate) commands: AtomicU64,
}

/// What a connection has chosen and begun, as CLIENT LIST tells it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Choices {
    pub(crate) database: u32,
    /// Subscriptions to channels, patterns, and channels of shards.
    pub(crate) subscriptions: [usize; 3],
    /// Commands since MULTI; `None`: there was none.
    pub(crate) queued: Option<usize>,
    /// Keys.
    pub(crate) watched: usize,
    /// The client that gets its invalidations, zero for itself; `None`: it keeps no copies.
    pub(crate) redirect: Option<u64>,
    /// Whether that is of all keys, wherever it has read them.
    pub(crate) keeps_anything: bool,
}

impl Choices {
    /// Whether it listens to anything.
    pub(crate) fn listens(&self) -> bool {
        self.subscriptions != [0; 3]
    }
}

/// What a client says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names {
    /// By CLIENT SETNAME or HELLO.
    pub(crate) name: String,
    /// By CLIENT SETINFO LIB-NAME.
    pub(crate) library: String,
    /// By CLIENT SETINFO LIB-VER.
    pub(crate) library_version: String,
}

impl Clients {
    /// Notes a connection as open.
    pub(crate) fn enter(self: &Arc<Self>, ends: Ends, permit: ConnectionPermit, now_ms: u64) -> Entry {
        let client = Arc::new(Client {
            id: self.last_id.fetch_add(1, Relaxed) + 1,
            ends,
            permit,
            since_ms: now_ms,
            active_ms: AtomicU64::new(now_ms),
            last_command: AtomicUsize::new(usize::MAX),
            login: Mutex::default(),
            names: Mutex::default(),
            mailbox: Arc::new(Mailbox::new(MAILBOX_BYTES_MAX)),
            protocol: AtomicU32::new(2),
            choices: Mutex::default(),
            holds: Holds::default(),
            blocked: Mutex::default(),
            stop: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            closes: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            sidecar: AtomicBool::new(false),
        });
        self.open.lock().insert(client.id, client.clone());
        Entry { clients: self.clone(), client }
    }

    /// Whether this one is open.
    pub(crate) fn has(&self, id: u64) -> bool {
        self.open.lock().contains_key(&id)
    }

    /// The connection of this id; `None`: it is not open any more.
    pub(crate) fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }

    /// How many are open.
    pub(crate) fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// How many wait for something to take.
    pub(crate) fn blocked_count(&self) -> usize {
        self.all().iter().filter(|client| client.is_blocked()).count()
    }

    /// Ends what a connection waits for. Whether it waits for anything.
    pub(crate) fn unblock(&self, id: u64, how: Unblock) -> bool {
        self.find(id).is_some_and(|client| client.unblock(how))
    }

    /// All of them by id.
    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// Where they are.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.open.lock().values().filter_map(|client| Some(client.ends.remote?.ip())).collect()
    }

    /// Tells those to end whose login is revoked, and returns them.
    pub(crate) fn stop_revoked(&self, revoked: impl Fn(&Login) -> bool) -> Vec<Arc<Client>> {
        let mut clients = self.all();
        clients.retain(|client| !client.is_stopped() && client.login.lock().as_ref().is_some_and(&revoked));
        clients.iter().for_each(|client| client.stop());
        clients
    }

    /// Tells all of them to close behind their next replies: then a client that asks, waits and thinks has no request under way.
    pub(crate) fn close_all(&self) {
        self.all().iter().for_each(|client| client.closes.store(true, SeqCst));
    }

    /// Tells all of them to end.
    pub(crate) fn stop_all(&self) {
        self.all().iter().for_each(|client| client.stop());
    }
}

impl Client {
    /// Tells it to take no more requests, to answer those it has, and to close.
    pub(crate) fn stop(&self) {
        self.stop.store(true, SeqCst);
        self.unblock(Unblock::Timeout);
        self.mailbox.wake();
    }

    /// The same, as a client has asked for.
    pub(crate) fn kill(&self) {
        self.killed.store(true, SeqCst);
        self.stop();
    }

    /// Whether a client has asked for its end.
    pub(crate) fn is_killed(&self) -> bool {
        self.killed.load(SeqCst)
    }

    /// Nothing more comes from it.
    pub(crate) fn leave(&self) {
        self.gone.store(true, SeqCst);
        self.unblock(Unblock::Timeout);
    }

    /// Ends what it waits for. Whether it waits for anything.
    fn unblock(&self, how: Unblock) -> bool {
        // A command that has ended does not listen any more.
        self.blocked.lock().take().is_some_and(|command| command.send(how).is_ok())
    }

    /// Sets its user; `None`: it has to log in.
    pub(crate) fn log_in(&self, login: Option<Login>) {
        if login.is_some() {
            self.permit.log_in();
        }
        *self.login.lock() = login;
    }

    /// How it has logged in.
    pub(crate) fn login(&self) -> Option<Login> {
        self.login.lock().clone()
    }

    /// Whom it is taken for.
    pub(crate) fn user(&self) -> Option<Arc<User>> {
        self.login.lock().as_ref().map(|login| login.user.clone())
    }

    /// Notes that a command waits, and returns what tells it to end.
    pub(crate) fn block(&self) -> oneshot::Receiver<Unblock> {
        let (command, told) = oneshot::channel();
        *self.blocked.lock() = Some(command);
        told
    }

    /// Whether a command of it waits.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.lock().as_ref().is_some_and(|command| !command.is_closed())
    }

    /// Whether it is to end.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.load(SeqCst)
    }

    /// Whether it closes once all that it has asked for is answered.
    pub(crate) fn closes(&self) -> bool {
        self.closes.load(SeqCst)
    }

    /// Whether it is a sidecar that goes on at another node with what it gets no reply to.
    pub(crate) fn goes_on_elsewhere(&self) -> bool {
        self.is_stopped() && !self.killed.load(SeqCst) && self.sidecar.load(Relaxed)
    }

    /// Whether its client is gone, or it is to end.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_stopped() || self.gone.load(SeqCst)
    }

    /// Address of the client; `?:0` where it is not known.
    pub(crate) fn address(&self) -> String {
        written(self.ends.remote)
    }

    /// Address that the client connected to.
    pub(crate) fn local_address(&self) -> String {
        written(self.ends.local)
    }

    /// A letter for each state that it is in.
    fn flags(&self, choices: Choices) -> String {
        let states = [
            (choices.listens(), 'P'),
            (choices.queued.is_some(), 'x'),
            (self.is_blocked(), 'b'),
            (choices.redirect.is_some(), 't'),
            (choices.keeps_anything, 'B'),
        ];
        let flags: String = states.into_iter().filter_map(|(holds, flag)| holds.then_some(flag)).collect();
        if flags.is_empty() { String::from("N") } else { flags }
    }

    /// One line of CLIENT LIST.
    pub(crate) fn line(&self, now_ms: u64, command: &str) -> String {
        let names = self.names.lock().clone();
        let age = now_ms.saturating_sub(self.since_ms) / 1000;
        let idle = now_ms.saturating_sub(self.active_ms.load(Relaxed)) / 1000;
        let holds = &self.holds;
        let (input, room) = (holds.input_bytes.load(Relaxed), holds.input_room_bytes.load(Relaxed));
        let (requests, output) = (holds.request_bytes.load(Relaxed), holds.output_bytes.load(Relaxed));
        let user = self.user();
        let user = user.as_ref().map_or("(none)", |user| &user.name);
        let choices = *self.choices.lock();
        let ([channels, patterns, shard_channels], watched) = (choices.subscriptions, choices.watched);
        let mut line = format!(
            "id={} addr={} laddr={} fd=-1 name={} age={age} idle={idle} flags={} db={} sub={channels} psub={patterns} \
             ssub={shard_channels} multi={} watch={watched} qbuf={input} qbuf-free={} argv-mem={requests} multi-mem=0 \
             rbs=0 rbp=0 obl={output} oll=0 omem=0 tot-mem={}",
            self.id,
            self.address(),
            self.local_address(),
            names.name,
            self.flags(choices),
            choices.database,
            choices.queued.map_or_else(|| String::from("-1"), |count| count.to_string()),
            room.saturating_sub(input),
            room + requests + output + holds.session_bytes.load(Relaxed) + self.mailbox.bytes(),
        );
        // Writing to a string cannot fail.
        let _ = write!(
            line,
            " events=r cmd={command} user={user} redir={} resp={} lib-name={} lib-ver={} tot-net-in={} tot-net-out={} \
             tot-cmds={}",
            choices.redirect.map_or_else(|| String::from("-1"), |id| id.to_string()),
            self.protocol.load(Relaxed),
            names.library,
            names.library_version,
            holds.received_bytes.load(Relaxed),
            holds.sent_bytes.load(Relaxed),
            holds.commands.load(Relaxed),
        );
        line
    }
}

fn written(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| String::from("?:0"), |address| address.to_string())
}

/// A connection's place among the open ones; given up when dropped.
#[derive(Debug)]
pub(crate) struct Entry {
    clients: Arc<Clients>,
    /// The connection.
    pub(crate) client: Arc<Client>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.clients.open.lock().remove(&self.client.id);
    }
}
