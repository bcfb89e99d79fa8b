//! Describes a read of one collection to the store, so that the pages that it needs can arrive together with the collection's key.

use crate::catalogue::table::{Id, Spec};
use crate::database::Database;
use crate::store::ReadAhead;
use crate::transaction::messages::Command;
use crate::transaction::program::{Commands, Program};
use bytes::Bytes;
use dynamo::object::Object;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Larger commands are not sent to a replica, because most collections have no pages.
const COMMAND_BYTES_MAX: usize = 4 << 10;

/// A command that reads one collection, and the pages that have arrived for it.
pub(super) struct CollectionRead<'a> {
    arguments: &'a [Bytes],
    database: Database,
    pages: Mutex<BTreeMap<Bytes, Object>>,
}

impl<'a> CollectionRead<'a> {
    /// Returns `None` if a replica cannot tell which pages the command needs.
    pub(super) fn new(spec: &Spec, arguments: &'a [Bytes], database: Database) -> Option<Self> {
        let is_suitable = spec.is_single_key_read()
            && matches!(
                spec.group,
                "hash" | "set" | "list" | "sorted-set" | "stream" | "geo" | "bitmap" | "bloom"
            )
            && !matches!(spec.id, Id::Hrandfield | Id::Srandmember | Id::Zrandmember)
            && arguments.iter().map(|argument| argument.len() + 1).sum::<usize>() <= COMMAND_BYTES_MAX;
        is_suitable.then(|| Self { arguments, database, pages: Mutex::default() })
    }
}

impl ReadAhead for CollectionRead<'_> {
    fn program(&self) -> Bytes {
        let command = Command { arguments: self.arguments.to_vec(), database: self.database.number().into() };
        Program::Commands(Commands { commands: vec![command], ..Commands::default() }).encode()
    }

    fn supply(&self, key: Bytes, page: Object) {
        self.pages.lock().insert(key, page);
    }

    fn take(&self, key: &Bytes) -> Option<Object> {
        self.pages.lock().remove(key)
    }
}
