//! A connection's open transaction: the state of MULTI and WATCH.

use super::command::{Command, Transaction, WatchedKeys};
use crate::catalogue::table::Id;
use crate::commands::arguments::parse_database;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::users::user::User;
use bytes::Bytes;

/// A connection's open transaction: its queued commands and watched keys.
#[derive(Debug, Default)]
pub(crate) struct MultiState {
    /// The commands queued since MULTI, or `None` if there was no MULTI.
    queued: Option<Vec<Command>>,
    /// The database of the last queued SELECT.
    selected: Option<Database>,
    /// Whether a queued command was rejected, so that EXEC will abort.
    is_aborted: bool,
    /// Size of the queued requests and of the WATCH requests, in bytes.
    bytes: usize,
    /// Keys that must be unchanged for the transaction to commit.
    watched: WatchedKeys,
}

impl MultiState {
    /// Whether there has been no MULTI or WATCH since the last transaction.
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_none() && self.bytes == 0
    }

    /// Whether a command has to be queued until EXEC.
    pub(crate) fn must_queue(&self, id: Id) -> bool {
        let is_immediate = matches!(id, Id::Multi | Id::Exec | Id::Discard | Id::Watch | Id::Quit | Id::Reset);
        self.queued.is_some() && !is_immediate
    }

    /// Returns the size of the queued requests and of the WATCH requests, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory used, in bytes. For short commands, this is much more than [`Self::bytes`].
    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes + self.queued.as_ref().map_or(0, Vec::capacity) * size_of::<Command>()
    }

    /// Returns the number of queued commands, or `None` if there was no MULTI.
    pub(crate) fn queued(&self) -> Option<usize> {
        self.queued.as_ref().map(Vec::len)
    }

    /// The database in which the next queued command will run, if the transaction has selected one.
    pub(crate) fn selected(&self) -> Option<Database> {
        self.selected
    }

    /// Whether a user may execute all queued commands, starting in `database`.
    pub(crate) fn is_permitted(&self, user: &User, mut database: Database) -> bool {
        self.queued.iter().flatten().all(|Command { spec, arguments, .. }| {
            if spec.id == Id::Select {
                database = parse_database(&arguments[1]).unwrap_or(database);
            }
            user.permits(database, spec, arguments).is_ok()
        })
    }

    /// Returns the number of watched keys.
    pub(crate) fn watched(&self) -> usize {
        self.watched.lock().len()
    }

    /// Queues a command and replies `QUEUED`. If EXEC is already bound to abort, the reply is the same but the command is dropped.
    /// `bytes_max` is the size limit of the transaction.
    pub(crate) fn push(&mut self, mut command: Command, bytes_max: usize) -> Result<Reply, CommandError> {
        if !self.is_aborted {
            self.reserve(command.bytes, bytes_max)?;
            if command.spec.id == Id::Select {
                self.selected = parse_database(&command.arguments[1]).ok().or(self.selected);
            }
            // Copy the arguments. They are slices of the connection's read buffer, and would keep all of it allocated.
            command.arguments.iter_mut().for_each(|argument| *argument = Bytes::copy_from_slice(argument));
            self.queued.get_or_insert_default().push(command);
        }
        Ok(Reply::Status("QUEUED"))
    }

    /// Counts a queued or WATCH request towards the size limit of the transaction.
    fn reserve(&mut self, bytes: usize, bytes_max: usize) -> Result<(), CommandError> {
        if self.bytes + bytes > bytes_max {
            self.mark_aborted();
            return Err(CommandError::Other(format!(
                "ERR transaction too large (limit {bytes_max} bytes of requests); nothing was written. Divide it into \
                 several transactions"
            )));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Records that a command was rejected. If a MULTI is open, its EXEC will abort.
    pub(crate) fn mark_aborted(&mut self) {
        if self.queued.is_some() {
            *self = Self { queued: Some(Vec::new()), is_aborted: true, ..Self::default() };
        }
    }

    /// Executes MULTI, DISCARD or UNWATCH, as selected by the command ID.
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

    /// Registers the keys of a WATCH request of size `request_bytes`. Returns a `Transaction` without commands that shares the map
    /// of watched keys. When the WATCH command executes, it reads each key and stores a hash of the key's state in that map.
    pub(crate) fn watch(
        &mut self,
        database: Database,
        keys: &[Bytes],
        request_bytes: usize,
        bytes_max: usize,
    ) -> Result<Transaction, CommandError> {
        if self.queued.is_some() {
            return Err(CommandError::Fixed("ERR WATCH inside MULTI is not allowed"));
        }
        let is_new = |key: &Bytes| !self.watched.lock().contains_key(&(database, key.clone()));
        if keys.iter().any(is_new) {
            self.reserve(request_bytes, bytes_max)?;
        }
        let mut watched = self.watched.lock();
        for key in keys {
            // Copy the key, so that it does not keep the read buffer allocated.
            watched.entry((database, Bytes::copy_from_slice(key))).or_default();
        }
        Ok(Transaction::new(Vec::new(), self.watched.clone()))
    }

    /// Ends the transaction for EXEC, and returns its commands and watched keys.
    pub(crate) fn end(&mut self) -> Result<Transaction, CommandError> {
        if self.queued.is_none() {
            return Err(CommandError::Fixed("ERR EXEC without MULTI"));
        }
        match std::mem::take(self) {
            Self { is_aborted: true, .. } => {
                Err(CommandError::Fixed("EXECABORT Transaction discarded because of previous errors."))
            }
            Self { queued, watched, .. } => Ok(Transaction::new(queued.unwrap_or_default(), watched)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::table::Spec;
    use crate::keyspace::Scope;
    use crate::state::command::KeyFootprint;

    const TRANSACTION_BYTES_MAX: usize = 100;

    #[test]
    fn watched_key_does_not_retain_the_read_buffer() {
        let buffer = Bytes::from(b"a and what came with it".to_vec());
        let mut state = MultiState::default();
        let request_bytes = 1;
        state.watch(Database::default(), &[buffer.slice(..1)], request_bytes, TRANSACTION_BYTES_MAX).unwrap();
        assert!(buffer.is_unique());
        assert_eq!(state.watched.lock().len(), 1);
    }

    #[test]
    fn a_queued_command_does_not_retain_the_read_buffer() {
        let (buffer, spec) = (Bytes::from(b"get a and the rest".to_vec()), Spec::find(b"get").unwrap());
        let command = Command {
            number: 0,
            spec,
            arguments: vec![buffer.slice(..3), buffer.slice(4..5)],
            bytes: 5,
            plan: spec.plan,
            scope: Scope::default(),
            user: None,
            transaction: None,
            footprint: KeyFootprint::Empty,
            outcome: None,
        };
        let mut state = MultiState::default();
        state.push(command, TRANSACTION_BYTES_MAX).unwrap();
        assert!(buffer.is_unique());
    }
}
