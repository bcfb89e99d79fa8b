//! A command on its way from the request to the reply.

use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::commands::store::Scope;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A command that a client has sent.
#[derive(Debug)]
pub(crate) struct Command {
    /// Its place among those of the connection.
    pub(crate) number: u64,
    pub(crate) spec: &'static Spec,
    /// Its name first.
    pub(crate) arguments: Vec<Bytes>,
    /// What its request takes, in bytes.
    pub(crate) bytes: usize,
    /// What has to be done for it.
    pub(crate) plan: Plan,
    /// What the connection had chosen by then.
    pub(crate) scope: Scope,
    /// The user who sent it, if it runs a script or lists keys or channels.
    pub(crate) user: Option<Arc<User>>,
    /// Of EXEC and WATCH.
    pub(crate) transaction: Option<Box<Transaction>>,
    /// What others on the connection wait for while it is under way.
    pub(crate) touched: Touched,
    /// What came of it; `None`: it has not been carried out.
    pub(crate) outcome: Option<Result<Reply, CommandError>>,
}

/// Keys of one command, by hash: two keys of the same hash only wait for each other needlessly.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Touched {
    /// None that others wait for.
    Nothing,
    /// One key, as most commands.
    One(u64),
    /// A channel. Subscribers that get a message find what was written before it.
    Channel(u64),
    /// Several, each once.
    Many(Vec<u64>),
    /// Those that a script names. Which others it touches is known only once it has run.
    Named(Vec<u64>),
    /// Whatever there is.
    All,
}

impl Touched {
    /// The keys, or the channel.
    pub(crate) fn hashes(&self) -> &[u64] {
        match self {
            Self::One(hash) | Self::Channel(hash) => std::slice::from_ref(hash),
            Self::Many(hashes) | Self::Named(hashes) => hashes,
            Self::Nothing | Self::All => &[],
        }
    }
}

/// Keys that a WATCH named, with their databases, and the state that each was in; `None`: it has not been read. Shared with the
/// WATCH that reads it. After UNWATCH there is a new one, so that a WATCH from before adds nothing to it.
pub(crate) type WatchedKeys = Arc<Mutex<BTreeMap<(Database, Bytes), Option<u64>>>>;

/// What EXEC carries out, and WATCH begins.
#[derive(Debug)]
pub(crate) struct Transaction {
    /// In their order.
    pub(crate) commands: Vec<Command>,
    /// Keys that have to be what they were.
    pub(crate) watched: WatchedKeys,
}

impl Transaction {
    /// Commands that need the store.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = &Command> {
        self.commands.iter().filter(|command| command.outcome.is_none())
    }

    /// Whether there are others, which the connection answers.
    fn has_answers(&self) -> bool {
        self.commands.iter().any(|command| command.plan == Plan::Answer)
    }
}

impl Command {
    /// How it is ordered among the connection's commands. Blocking commands and those that the connection answers count as writes.
    pub(crate) fn access(&self) -> Access {
        if matches!(self.plan, Plan::Wait | Plan::Answer) { Access::Write } else { self.spec.access }
    }

    /// Whether its reply may contain stored data of any size, so that memory is reserved for it. Not for a blocking command, which may wait
    /// forever.
    pub(crate) fn returns_data(&self) -> bool {
        match self.spec.id {
            _ if matches!(self.plan, Plan::Wait | Plan::Answer) => false,
            Id::Exec => {
                let mut queued = self.transaction.iter().flat_map(|transaction| &transaction.commands);
                queued.any(|command| command.plan == Plan::Wait || command.returns_data())
            }
            Id::Set => self.arguments.iter().skip(3).any(|option| option.eq_ignore_ascii_case(b"get")),
            Id::Eval | Id::Evalsha | Id::Fcall | Id::Sort | Id::Georadius | Id::Georadiusbymember => true,
            Id::Getdel | Id::Getex | Id::Getset | Id::Hgetdel | Id::Hgetex => true,
            Id::Lmove | Id::Lmpop | Id::Lpop | Id::Rpop | Id::Rpoplpush | Id::Spop => true,
            Id::Zmpop | Id::Zpopmax | Id::Zpopmin | Id::Xautoclaim | Id::Xclaim | Id::Xreadgroup => true,
            _ => self.spec.access != Access::Write,
        }
    }

    /// Whether the connection does not know what its client has chosen before this has ended.
    pub(crate) fn changes_session(&self) -> bool {
        self.transaction.as_deref().is_some_and(Transaction::has_answers)
    }

    /// Its reply, once it has been carried out.
    pub(crate) fn take_reply(&mut self) -> Reply {
        self.outcome.take().map_or(Reply::Null, |outcome| outcome.unwrap_or_else(Reply::from))
    }

    /// Its keys as they are stored, unless it has been answered; `None`: it looks at keys that it does not name.
    pub(crate) fn stored_keys(&self) -> Option<Vec<Bytes>> {
        match (&self.outcome, self.spec.access) {
            (Some(_), _) => Some(Vec::new()),
            (None, Access::All) => None,
            _ => Some(self.spec.keys_of(&self.arguments).map(|key| self.scope.database.stored(key)).collect()),
        }
    }

    /// The hash slot of all its keys, if they have one.
    pub(crate) fn slot(&self) -> Option<u16> {
        let keys = self.stored_keys()?;
        let first = slot(keys.first()?);
        keys.iter().all(|key| slot(key) == first).then_some(first)
    }
}
