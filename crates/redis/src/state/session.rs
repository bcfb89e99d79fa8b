//! The session state of a connection.

use super::clients::{Choices, Client};
use super::pending::Pending;
use super::subscriptions::Subscriptions;
use super::tracking::{Kept, Tracking};
use crate::commands::store::Scope;
use crate::database::Database;
use crate::protocol::reply::Protocol;
use crate::store::Consistency;
use crate::users::acl::Login;
use crate::users::user::User;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The settings and session state of a connection.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// How replies are encoded.
    pub(crate) protocol: Protocol,
    /// Which replies the client wants.
    pub(crate) silence: Silence,
    /// The consistency settings for its reads and writes.
    pub(crate) consistency: Consistency,
    /// The selected database.
    pub(crate) database: Database,
    /// Its pub/sub subscriptions.
    pub(crate) subscriptions: Subscriptions,
    /// Whether it has sent MONITOR.
    pub(crate) is_monitor: bool,
    /// Its client-side caching state.
    pub(crate) tracking: Tracking,
    /// Its open transaction.
    pub(crate) transaction: Pending,
    /// The client's IP address, if known.
    address: Option<IpAddr>,
    /// Its user, or `None` until it has logged in.
    pub(crate) user: Option<Arc<User>>,
}

/// Which replies are suppressed by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Silence {
    /// No replies.
    #[default]
    None,
    /// The replies to this command and the next.
    ThisAndNext,
    /// The reply to this command.
    This,
    /// All replies.
    All,
}

impl Session {
    /// Returns whether the current reply is suppressed, and advances the state to the next command.
    pub(crate) fn take_silence(&mut self) -> bool {
        let silent = self.silence != Silence::None;
        self.silence = match self.silence {
            Silence::ThisAndNext => Silence::This,
            Silence::This | Silence::None => Silence::None,
            Silence::All => Silence::All,
        };
        silent
    }

    /// Returns the settings that apply to the connection's commands.
    pub(crate) fn scope(&self) -> Scope {
        let Self { consistency, database, protocol, .. } = *self;
        Scope { consistency, database, protocol, client: self.address }
    }

    /// Returns a summary of the session for `CLIENT LIST`.
    pub(crate) fn choices(&self) -> Choices {
        let wishes = &self.tracking.wishes;
        Choices {
            database: self.database.number().into(),
            subscriptions: self.subscriptions.counts(),
            queued: self.transaction.queued(),
            watched: self.transaction.watched(),
            redirect: wishes.kept.map(|_| wishes.redirect.unwrap_or(0)),
            keeps_anything: wishes.kept == Some(Kept::Anything),
        }
    }

    /// Sets the connection's login.
    pub(crate) fn log_in(&mut self, login: Option<Login>, client: &Client) {
        self.address = client.ends.remote.map(|remote| remote.ip());
        self.user = login.as_ref().map(|login| login.user.clone());
        client.log_in(login);
    }

    /// Whether the connection can receive messages. With RESP3, redirected invalidations arrive without a subscription.
    pub(crate) fn may_get_messages(&self) -> bool {
        self.protocol == Protocol::Resp3 || self.is_monitor || !self.subscriptions.is_empty()
    }

    /// Whether the connection is restricted to subscriber commands, because a RESP2 client cannot distinguish messages from
    /// replies.
    pub(crate) fn is_listening(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty()
    }

    /// Sets the protocol version for later replies.
    pub(crate) fn speak(&mut self, protocol: Protocol, client: &Client) {
        self.protocol = protocol;
        client.protocol.store(protocol.number(), Relaxed);
    }
}
