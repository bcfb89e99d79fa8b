//! The keys that this node's tracking clients cache, so that a write through one connection invalidates them on the others.

use crate::database::Database;
use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::Waker;

/// The connections that cache a key, by client ID, each with the database in which it last read the key.
type Readers = HashMap<u64, (Database, Arc<WrittenKeys>)>;

/// An index of the [`CachedKeys`] of all connections.
#[derive(Debug, Default)]
pub(crate) struct TrackingTable {
    readers: Mutex<HashMap<Bytes, Readers>>,
    /// Lets writes skip the lock while no key is cached.
    has_keys: AtomicBool,
}

/// The keys that one connection caches.
#[derive(Debug)]
pub(crate) struct CachedKeys {
    table: Arc<TrackingTable>,
    client_id: u64,
    keys: HashSet<Bytes>,
    written: Arc<WrittenKeys>,
}

/// The cached keys of a connection that other connections have written.
#[derive(Debug, Default)]
struct WrittenKeys {
    keys: Mutex<HashSet<Bytes>>,
    waker: AtomicWaker,
}

impl TrackingTable {
    /// Whether any connection caches a key.
    pub(crate) fn has_keys(&self) -> bool {
        self.has_keys.load(SeqCst)
    }

    /// Notifies the connections that cache a key, except the one that wrote it.
    pub(crate) fn record_write(&self, writer_id: u64, database: Database, key: &Bytes) {
        let table = self.readers.lock();
        let Some((key, readers)) = table.get_key_value(key) else { return };
        for (id, (read_in, written)) in readers {
            if *id != writer_id && *read_in == database {
                written.keys.lock().insert(key.clone());
                written.waker.wake();
            }
        }
    }

    fn remove(&self, client_id: u64, key: &Bytes) {
        let mut table = self.readers.lock();
        let Some(readers) = table.get_mut(key) else { return };
        readers.remove(&client_id);
        if readers.is_empty() {
            table.remove(key);
        }
        if table.is_empty() {
            table.shrink_to_fit();
            self.has_keys.store(false, SeqCst);
        }
    }
}

impl CachedKeys {
    pub(crate) fn new(table: Arc<TrackingTable>, client_id: u64) -> Self {
        Self { table, client_id, keys: HashSet::new(), written: Arc::default() }
    }

    pub(crate) fn count(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn insert(&mut self, database: Database, key: Bytes) {
        self.keys.insert(key.clone());
        let mut table = self.table.readers.lock();
        table.entry(key).or_default().insert(self.client_id, (database, self.written.clone()));
        self.table.has_keys.store(true, SeqCst);
    }

    /// Removes a key, and returns whether it was cached.
    pub(crate) fn remove(&mut self, key: &Bytes) -> bool {
        let was_cached = self.keys.remove(key);
        if was_cached {
            self.table.remove(self.client_id, key);
        }
        was_cached
    }

    /// Removes and returns all keys.
    pub(crate) fn take_all(&mut self) -> Vec<Bytes> {
        self.keys.iter().for_each(|key| self.table.remove(self.client_id, key));
        take(&mut self.keys).into_iter().collect()
    }

    /// Removes and returns the keys that other connections have written. The next such write wakes `waker`.
    pub(crate) fn take_written(&mut self, waker: &Waker) -> Vec<Bytes> {
        self.written.waker.register(waker);
        let written = take(&mut *self.written.keys.lock());
        written.into_iter().filter(|key| self.remove(key)).collect()
    }
}

impl Drop for CachedKeys {
    fn drop(&mut self) {
        self.take_all();
    }
}
