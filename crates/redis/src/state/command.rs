//! The state of a command between its request and its reply.
//!
//! A *local* command (`Plan::Local`), such as `SELECT`, is answered by the connection without accessing the store.

use crate::catalogue::categories::{may_write, returns_data};
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::database::Database;
use crate::hot_keys::Observation;
use crate::keyspace::Scope;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::transaction::messages::WatchedKey;
use crate::users::user::User;
use crate::watchers::Watcher;
use bytes::Bytes;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A command that a client has sent.
#[derive(Debug)]
pub(crate) struct Command {
    /// Its sequence number on the connection.
    pub(crate) number: u64,
    /// The command's static properties, from the command table.
    pub(crate) spec: &'static Spec,
    /// The arguments, starting with the command name.
    pub(crate) arguments: Vec<Bytes>,
    /// The memory that its request uses, in bytes.
    pub(crate) bytes: usize,
    /// How it is executed.
    pub(crate) plan: Plan,
    /// The connection's settings that apply to it, such as the selected database.
    pub(crate) scope: Scope,
    /// The user who sent it. Set only if the command runs a script, or lists keys or channels.
    pub(crate) user: Option<Arc<User>>,
    /// The transaction state, for EXEC and WATCH only.
    pub(crate) transaction: Option<Box<Transaction>>,
    /// The keys that it touches. While it is in flight, later commands of the connection that conflict on these keys wait.
    pub(crate) footprint: KeyFootprint,
    /// Its result, or `None` until it has been executed.
    pub(crate) outcome: Option<Result<Reply, CommandError>>,
}

/// The keys that a command touches, as hashes. A hash collision only causes unnecessary waiting.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeyFootprint {
    /// No key that other commands have to wait for.
    Empty,
    /// One key, as for most commands.
    One(u64),
    /// The channel of a published message. Publishing waits for the connection's earlier writes, so that subscribers can read them.
    Channel(u64),
    /// Several keys, without duplicates.
    Many(Vec<u64>),
    /// The keys that a script declares. It may touch other keys too, which are known only after it has run.
    Declared(Vec<u64>),
    /// Potentially all keys.
    All,
}

impl KeyFootprint {
    /// Returns the hashes of the keys, or of the channel.
    pub(crate) fn hashes(&self) -> &[u64] {
        match self {
            Self::One(hash) | Self::Channel(hash) => std::slice::from_ref(hash),
            Self::Many(hashes) | Self::Declared(hashes) => hashes,
            Self::Empty | Self::All => &[],
        }
    }
}

/// Maps each watched key and its database to the key's state, which is `None` until WATCH has read the key.
///
/// The map is shared with the WATCH commands in flight. UNWATCH replaces the map instead of clearing it, so that a WATCH that
/// is still in flight cannot add its keys after the UNWATCH.
pub(crate) type WatchedKeys = Arc<Mutex<BTreeMap<(Database, Bytes), Option<Watch>>>>;

/// A key that `WATCH` has read.
#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) state: WatchedKey,
    pub(crate) _watcher: Option<Watcher>,
}

/// The queued commands and watched keys of a transaction.
#[derive(Debug)]
pub(crate) struct Transaction {
    /// The queued commands, in order.
    pub(crate) commands: Vec<Command>,
    /// Keys that must be unchanged for the transaction to commit.
    pub(crate) watched: WatchedKeys,
    /// Cancelled if the client has given up on the `EXEC`.
    pub(crate) cancel: CancellationToken,
}

impl Transaction {
    pub(crate) fn new(commands: Vec<Command>, watched: WatchedKeys) -> Self {
        Self { commands, watched, cancel: CancellationToken::new() }
    }

    /// Returns the queued commands that have no outcome yet.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = &Command> {
        self.commands.iter().filter(|command| command.outcome.is_none())
    }

    /// Whether any queued command is local.
    fn has_local_commands(&self) -> bool {
        self.commands.iter().any(|command| command.plan == Plan::Local)
    }
}

impl Command {
    /// Returns how the command accesses its keys, which determines the commands of its connection that may run concurrently with it.
    /// Blocking and local commands count as writes.
    pub(crate) fn access(&self) -> Access {
        if matches!(self.plan, Plan::Blocking | Plan::Local) { Access::Write } else { self.spec.access }
    }

    /// Whether memory must be reserved for the reply, because the reply may contain stored data of any size. False for a blocking
    /// command, which could hold the reservation forever.
    pub(crate) fn returns_data(&self) -> bool {
        match self.spec.id {
            _ if matches!(self.plan, Plan::Blocking | Plan::Local) => false,
            Id::Exec => {
                let mut queued = self.transaction.iter().flat_map(|transaction| &transaction.commands);
                // Inside a transaction, a blocking command returns its data without waiting.
                queued.any(|command| command.plan == Plan::Blocking || command.returns_data())
            }
            _ => returns_data(self.spec, &self.arguments),
        }
    }

    /// Whether this is an EXEC that contains a local command. Such an EXEC may change the connection's session state, which is
    /// therefore unknown until the EXEC finishes.
    pub(crate) fn changes_session(&self) -> bool {
        self.transaction.as_deref().is_some_and(Transaction::has_local_commands)
    }

    /// Creates a command that does part of this command's work, with the same connection settings.
    pub(crate) fn part(&self, spec: &'static Spec, arguments: Vec<Bytes>) -> Self {
        Self {
            spec,
            arguments,
            bytes: 0,
            plan: spec.plan,
            user: None,
            transaction: None,
            footprint: KeyFootprint::Empty,
            outcome: None,
            ..*self
        }
    }

    /// Describes the executed command for the samples of hot keys.
    pub(crate) fn observation(&self, duration: Duration, reply: &Reply) -> Observation {
        // A blocking command mostly waits.
        let duration = if self.plan == Plan::Blocking { Duration::ZERO } else { duration };
        let mut observation = Observation { keys: Vec::new(), bytes: reply.bytes(), duration };
        let queued = self.transaction.iter().flat_map(|transaction| &transaction.commands);
        for Self { spec, arguments, scope, plan, .. } in std::iter::once(self).chain(queued) {
            observation.bytes += arguments.iter().map(Bytes::len).sum::<usize>();
            // Do not count `OBJECT` as an access, because `OBJECT FREQ` must not change the frequency that it
            // reports.
            if *plan != Plan::Local && spec.id != Id::Object {
                let is_write = may_write(spec, arguments);
                observation
                    .keys
                    .extend(spec.keys_of(arguments).map(|key| (scope.database.stored_key(key), is_write)));
            }
        }
        observation
    }

    /// Whether the command may be long because of its own work, and not only because it has waited.
    pub(crate) fn can_do_much_work(&self) -> bool {
        let uses_data = self.spec.access != Access::None || self.transaction.is_some();
        let is_plain_write = match self.spec.id {
            Id::Del => self.arguments.len() == 2,
            id => matches!(id, Id::Set | Id::Setex | Id::Psetex),
        };
        uses_data && !self.spec.fast && !is_plain_write && self.plan != Plan::Blocking
    }

    /// Takes the reply of an executed command.
    pub(crate) fn take_reply(&mut self) -> Reply {
        self.outcome.take().map_or(Reply::Null, |outcome| outcome.unwrap_or_else(Reply::from))
    }

    /// Returns the command's keys in their stored form, which encodes the database. The list is empty if the command already has an
    /// outcome. Returns `None` if the command accesses keys that are not among its arguments.
    pub(crate) fn declared_stored_keys(&self) -> Option<Vec<Bytes>> {
        match (&self.outcome, self.spec.access) {
            (Some(_), _) => Some(Vec::new()),
            (None, Access::All) => None,
            _ => Some(self.spec.keys_of(&self.arguments).map(|key| self.scope.database.stored_key(key)).collect()),
        }
    }

    /// Returns the hash slot of the command's keys, if they are all in the same slot.
    pub(crate) fn slot(&self) -> Option<u16> {
        let keys = self.declared_stored_keys()?;
        let first = slot(keys.first()?);
        keys.iter().all(|key| slot(key) == first).then_some(first)
    }
}

#[cfg(test)]
impl Command {
    /// Builds a command from its words, which are separated by spaces.
    pub(crate) fn parse(line: &str) -> Self {
        let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let spec = Spec::find(&arguments[0]).unwrap();
        Self {
            number: 0,
            spec,
            arguments,
            bytes: line.len(),
            plan: spec.plan,
            scope: Scope::default(),
            user: None,
            transaction: None,
            footprint: KeyFootprint::Empty,
            outcome: None,
        }
    }
}
