//! What a connection has begun with MULTI and WATCH.

use super::command::{Command, Transaction, WatchedKeys};
use crate::catalogue::table::Id;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use bytes::Bytes;

/// What a connection has begun with MULTI and WATCH.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// Commands since MULTI; `None`: there was none.
    queued: Option<Vec<Command>>,
    /// One of them was refused, so none will be carried out.
    refused: bool,
    /// Bytes of their requests, and of those that named the keys.
    bytes: usize,
    /// Keys that have to be what they were.
    watched: WatchedKeys,
}

impl Pending {
    /// Whether a command is to be kept until EXEC.
    pub(crate) fn keeps(&self, id: Id) -> bool {
        let own = matches!(id, Id::Multi | Id::Exec | Id::Discard | Id::Watch | Id::Quit | Id::Reset);
        self.queued.is_some() && !own
    }

    /// Bytes of the requests that are kept.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Memory that it takes, in bytes. For short commands that is much more than their requests.
    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes + self.queued.as_ref().map_or(0, Vec::capacity) * size_of::<Command>()
    }

    /// How many are kept; `None`: there was no MULTI.
    pub(crate) fn queued(&self) -> Option<usize> {
        self.queued.as_ref().map(Vec::len)
    }

    /// How many keys are watched.
    pub(crate) fn watched(&self) -> usize {
        self.watched.lock().len()
    }

    /// Queues a command, unless the transaction is going to be aborted anyway.
    pub(crate) fn push(&mut self, mut command: Command, bytes_max: usize) -> Result<Reply, CommandError> {
        if !self.refused {
            self.hold(command.bytes, bytes_max)?;
            // A slice would retain the whole read buffer.
            command.arguments.iter_mut().for_each(|argument| *argument = Bytes::copy_from_slice(argument));
            self.queued.get_or_insert_default().push(command);
        }
        Ok(Reply::Status("QUEUED"))
    }

    /// Counts a request of which something is kept.
    fn hold(&mut self, bytes: usize, bytes_max: usize) -> Result<(), CommandError> {
        if self.bytes + bytes > bytes_max {
            self.refuse();
            return Err(CommandError::Fixed(
                "ERR transaction too large: it has more bytes than a connection may have unanswered",
            ));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// A command was refused: if it was to be a part of a transaction, that is not carried out.
    pub(crate) fn refuse(&mut self) {
        if self.queued.is_some() {
            *self = Self { queued: Some(Vec::new()), refused: true, ..Self::default() };
        }
    }

    /// `MULTI`, `DISCARD`, `UNWATCH`
    pub(crate) fn answer(&mut self, id: Id) -> Result<Reply, CommandError> {
        match id {
            Id::Multi if self.queued.is_some() => {
                return Err(CommandError::Fixed("ERR MULTI calls can not be nested"));
            }
            Id::Multi => self.queued = Some(Vec::new()),
            Id::Discard if self.queued.is_none() => {
                return Err(CommandError::Fixed("ERR DISCARD without MULTI"));
            }
            _ => *self = Self::default(),
        }
        Ok(Reply::OK)
    }

    /// Notes the keys of a WATCH, which is to find out their states.
    pub(crate) fn watch(
        &mut self,
        database: Database,
        keys: &[Bytes],
        bytes: usize,
        bytes_max: usize,
    ) -> Result<Transaction, CommandError> {
        if self.queued.is_some() {
            return Err(CommandError::Fixed("ERR WATCH inside MULTI is not allowed"));
        }
        let is_new = |key: &Bytes| !self.watched.lock().contains_key(&(database, key.clone()));
        if keys.iter().any(is_new) {
            self.hold(bytes, bytes_max)?;
        }
        let mut watched = self.watched.lock();
        for key in keys {
            // A slice of what was read would keep all of it.
            watched.entry((database, Bytes::copy_from_slice(key))).or_default();
        }
        Ok(Transaction { commands: Vec::new(), watched: self.watched.clone() })
    }

    /// Ends with EXEC.
    pub(crate) fn end(&mut self) -> Result<Transaction, CommandError> {
        if self.queued.is_none() {
            return Err(CommandError::Fixed("ERR EXEC without MULTI"));
        }
        match std::mem::take(self) {
            Self { refused: true, .. } => {
                Err(CommandError::Fixed("EXECABORT Transaction discarded because of previous errors."))
            }
            Self { queued, watched, .. } => Ok(Transaction { commands: queued.unwrap_or_default(), watched }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::Spec;
    use crate::commands::store::Scope;
    use crate::state::command::Touched;

    #[test]
    fn a_watched_key_keeps_nothing_else_of_what_was_read() {
        let read = Bytes::from(b"a and what came with it".to_vec());
        let mut pending = Pending::default();
        pending.watch(Database::default(), &[read.slice(..1)], 1, 100).unwrap();
        assert!(read.is_unique());
        assert_eq!(pending.watched.lock().len(), 1);
    }

    #[test]
    fn a_queued_command_does_not_retain_the_read_buffer() {
        let (read, spec) = (Bytes::from(b"get a and the rest".to_vec()), Spec::find(b"get").unwrap());
        let command = Command {
            number: 0,
            spec,
            arguments: vec![read.slice(..3), read.slice(4..5)],
            bytes: 5,
            plan: spec.plan,
            scope: Scope::default(),
            user: None,
            transaction: None,
            touched: Touched::Nothing,
            outcome: None,
        };
        let mut pending = Pending::default();
        pending.push(command, 100).unwrap();
        assert!(read.is_unique());
    }
}
