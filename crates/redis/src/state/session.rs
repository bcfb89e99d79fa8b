//! The session state of a connection.

use super::clients::{Client, SessionSummary};
use super::multi::MultiState;
use super::subscriptions::Subscriptions;
use super::tracking::{Tracking, TrackingMode};
use crate::catalogue::table::Id;
use crate::database::Database;
use crate::keyspace::Scope;
use crate::protocol::reply::Protocol;
use crate::store::Consistency;
use crate::users::acl::Login;
use crate::users::user::User;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The settings and session state of a connection.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// How replies are encoded.
    pub(crate) protocol: Protocol,
    /// Which replies the client wants.
    pub(crate) reply_mode: ReplyMode,
    /// The consistency settings for the client's reads and writes.
    pub(crate) consistency: Consistency,
    /// The selected database.
    pub(crate) database: Database,
    /// Bit mask of the databases that the client has selected so far. It may still watch or cache their keys.
    ever_selected: u16,
    /// The client's pub/sub subscriptions.
    pub(crate) subscriptions: Subscriptions,
    /// Whether the client has sent `MONITOR`.
    pub(crate) is_monitor: bool,
    /// The state of client-side caching (`CLIENT TRACKING`).
    pub(crate) tracking: Tracking,
    /// The state of `MULTI` and `WATCH`.
    pub(crate) transaction: MultiState,
    /// Whether a command has [pinned](pins_to_node) the connection.
    pub(crate) is_pinned: bool,
    /// The number of the command at which the connection became a subscriber. That is the first command that
    /// changed the subscriptions or, after a handover to this node, the first command that followed the handover.
    pub(crate) subscriber_from: Option<u64>,
    /// The IP address by which a cluster client is recognized: see [`Self::update_address`].
    address: Option<IpAddr>,
    /// The authenticated user, or `None` until the client has logged in.
    pub(crate) user: Option<Arc<User>>,
    /// Counts the commands of all connections of that user.
    pub(crate) user_commands: Arc<AtomicU64>,
}

/// Which replies are suppressed by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    /// No reply is suppressed.
    #[default]
    On,
    /// The replies to this command and the next are suppressed.
    SkipThisAndNext,
    /// The reply to this command is suppressed.
    SkipThis,
    /// All replies are suppressed.
    Off,
}

/// Whether a sidecar can no longer move a connection to another node after this command.
#[must_use]
pub fn pins_to_node(id: Id, subcommand: &[u8]) -> bool {
    let is_any_of = |names: [&str; 3]| names.iter().any(|name| subcommand.eq_ignore_ascii_case(name.as_bytes()));
    id == Id::Client && is_any_of(["tracking", "caching", "reply"])
}

/// Whether a command may change a setting that a sidecar has to restore on another node.
pub(crate) fn changes_setting(id: Id, subcommand: &[u8]) -> bool {
    let is_any_of = |names: &[&str]| names.iter().any(|name| subcommand.eq_ignore_ascii_case(name.as_bytes()));
    match id {
        Id::Auth | Id::Hello | Id::Select => true,
        Id::Annulus => is_any_of(&["consistency"]),
        Id::Client => is_any_of(&["setname", "setinfo", "no-touch", "no-evict"]),
        _ => false,
    }
}

impl Session {
    /// Whether a sidecar can recreate this state on another node.
    pub(crate) fn is_movable(&self) -> bool {
        self.transaction.is_empty() && !self.is_pinned
    }

    /// Returns whether the current reply is suppressed, and advances the state to the next command.
    pub(crate) fn advance_reply_mode(&mut self) -> bool {
        let is_suppressed = self.reply_mode != ReplyMode::On;
        self.reply_mode = match self.reply_mode {
            ReplyMode::SkipThisAndNext => ReplyMode::SkipThis,
            ReplyMode::SkipThis | ReplyMode::On => ReplyMode::On,
            ReplyMode::Off => ReplyMode::Off,
        };
        is_suppressed
    }

    /// Returns the settings that apply to the connection's commands.
    pub(crate) fn scope(&self) -> Scope {
        let Self { consistency, database, protocol, .. } = *self;
        Scope { consistency, database, protocol, client: self.address, ..Scope::default() }
    }

    /// Returns a summary of the session for `CLIENT LIST`.
    pub(crate) fn summary(&self) -> SessionSummary {
        let options = &self.tracking.options;
        SessionSummary {
            database: self.database.number().into(),
            subscriptions: self.subscriptions.counts(),
            queued: self.transaction.queued(),
            watched: self.transaction.watched(),
            // `None` if tracking is off. Zero if the connection receives its own invalidations.
            redirect: options.mode.map(|_| options.redirect.unwrap_or(0)),
            is_broadcast: options.mode == Some(TrackingMode::Broadcast),
        }
    }

    /// Sets the connection's user and address. If `login` is `None`, the connection becomes unauthenticated.
    pub(crate) fn log_in(&mut self, login: Option<Login>, client: &Client) {
        self.update_address(client);
        self.user = login.as_ref().map(|login| login.user.clone());
        self.user_commands = login.as_ref().map(|login| login.commands.clone()).unwrap_or_default();
        client.log_in(login);
    }

    /// Records the client's address, unless it is a sidecar. A connection through a sidecar never belongs to a cluster client, even if
    /// another process at that address has requested the topology.
    pub(crate) fn update_address(&mut self, client: &Client) {
        let remote = client.endpoints.remote.filter(|_| !client.sidecar.load(Relaxed));
        self.address = remote.map(|remote| remote.ip());
    }

    pub(crate) fn select(&mut self, database: Database) {
        self.database = database;
        self.ever_selected |= 1 << database.number();
    }

    /// Whether the session uses a database or a channel that would become inaccessible if its user were replaced
    /// by `next`.
    pub(crate) fn loses_access_as(&self, next: &User) -> bool {
        let is_used =
            |database: &Database| database.number() == 0 || self.ever_selected >> database.number() & 1 == 1;
        let is_lost = |database: Database| {
            !next.may_access_database(database)
                && self.user.as_ref().is_some_and(|user| user.may_access_database(database))
        };
        Database::of_clients().filter(is_used).any(is_lost)
            || !self.transaction.is_permitted(next, self.database)
            || !self.subscriptions.channels().all(|channel| next.may_subscribe(channel))
            || (self.is_monitor && !next.may_monitor())
    }

    /// Whether the server may push messages to the connection. A RESP3 connection may get messages even without a subscription,
    /// because another client can redirect cache invalidations to it.
    pub(crate) fn may_get_messages(&self) -> bool {
        self.protocol == Protocol::Resp3 || self.is_monitor || !self.subscriptions.is_empty()
    }

    /// Whether the connection is restricted to subscriber commands. The restriction applies only to RESP2, in which a client cannot
    /// distinguish messages from replies.
    pub(crate) fn is_in_subscriber_mode(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty()
    }

    /// Sets the protocol version for later replies.
    pub(crate) fn set_protocol(&mut self, protocol: Protocol, client: &Client) {
        self.protocol = protocol;
        client.protocol.store(protocol.number(), Relaxed);
    }
}
