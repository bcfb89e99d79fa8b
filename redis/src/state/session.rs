//! What a connection has agreed with its client.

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

/// What a connection has agreed with its client.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// How replies are encoded.
    pub(crate) protocol: Protocol,
    /// Which replies the client wants.
    pub(crate) silence: Silence,
    /// How its reads and writes are done.
    pub(crate) consistency: Consistency,
    /// Where its keys are.
    pub(crate) database: Database,
    /// What it listens to.
    pub(crate) subscriptions: Subscriptions,
    /// What it keeps copies of.
    pub(crate) tracking: Tracking,
    /// What it has begun with MULTI and WATCH.
    pub(crate) transaction: Pending,
    /// Where it is, if that is known.
    address: Option<IpAddr>,
    /// Its user; `None`: it has to log in first.
    pub(crate) user: Option<Arc<User>>,
}

/// Which replies are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Silence {
    /// None.
    #[default]
    None,
    /// That of this command and of the next.
    ThisAndNext,
    /// That of this command.
    This,
    /// All.
    All,
}

impl Session {
    /// Whether the reply that is due now is left out.
    pub(crate) fn take_silence(&mut self) -> bool {
        let silent = self.silence != Silence::None;
        self.silence = match self.silence {
            Silence::ThisAndNext => Silence::This,
            Silence::This | Silence::None => Silence::None,
            Silence::All => Silence::All,
        };
        silent
    }

    /// What it has chosen for its commands.
    pub(crate) fn scope(&self) -> Scope {
        let Self { consistency, database, protocol, .. } = *self;
        Scope { consistency, database, protocol, client: self.address }
    }

    /// What it has chosen and begun, for others to see.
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

    /// From now on the connection is this user's.
    pub(crate) fn log_in(&mut self, login: Option<Login>, client: &Client) {
        self.address = client.ends.remote.map(|remote| remote.ip());
        self.user = login.as_ref().map(|login| login.user.clone());
        client.log_in(login);
    }

    /// Whether messages may come: with RESP3, what other connections have it forget comes without a subscription.
    pub(crate) fn may_get_messages(&self) -> bool {
        self.protocol == Protocol::Resp3 || !self.subscriptions.is_empty()
    }

    /// Whether it can do nothing but listen: with RESP2 a client cannot tell messages from replies.
    pub(crate) fn is_listening(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty()
    }

    /// From now on replies are encoded so.
    pub(crate) fn speak(&mut self, protocol: Protocol, client: &Client) {
        self.protocol = protocol;
        client.protocol.store(protocol.number(), Relaxed);
    }
}
