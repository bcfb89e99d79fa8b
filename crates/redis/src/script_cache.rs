//! The scripts that a node has in memory, for `EVALSHA`.
//!
//! A script from `EVAL` is not stored, so the caches of the nodes are its only copies. Each tenant has its own entry for a script, and a
//! full cache evicts the least recently used script of the tenant that occupies the most memory.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use sha1_smol::Digest;

/// Maximum size of the cache, in bytes. The newest script may exceed it.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// The approximate memory of an entry, in addition to its text.
const ENTRY_BYTES: usize = 384;
/// How long a stored script is used without checking that it is still stored. This node may have missed the
/// announcement of a `SCRIPT FLUSH`.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(10);

/// A node's cached scripts.
#[derive(Debug, Default)]
pub struct ScriptCache {
    state: Mutex<State>,
    evaluated: Notify,
}

/// A cached script. Times are in milliseconds since 1970.
#[derive(Clone, Debug)]
pub struct Script {
    /// The SHA-1 of the text.
    pub digest: Digest,
    /// The name of the tenant that uses it, or empty.
    pub tenant: Bytes,
    /// The Lua source.
    pub text: Bytes,
    /// When a client last sent the text. A flush at or after this time removes the script.
    pub loaded_ms: u64,
    /// When a client last ran it.
    pub used_ms: u64,
}

/// A digest and a tenant.
type Key = (Digest, Bytes);

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    shares: BTreeMap<Bytes, Share>,
    bytes: usize,
    /// The scripts that are waiting to be copied to another node.
    unsent: BTreeSet<Key>,
    flushed_ms: u64,
}

#[derive(Clone, Debug)]
struct Entry {
    script: Script,
    /// When the script was last found in the store, or `None` if it comes from `EVAL`.
    validated_at: Option<Instant>,
}

/// The scripts of one tenant.
#[derive(Debug, Default)]
struct Share {
    by_use: BTreeSet<(u64, Digest)>,
    bytes: usize,
}

/// Parses 40 hexadecimal digits, in either case.
#[must_use]
pub fn parse_digest(text: &[u8]) -> Option<Digest> {
    str::from_utf8(text).ok().filter(|_| text.iter().all(u8::is_ascii_hexdigit))?.parse().ok()
}

impl Script {
    /// Creates a script that was loaded and last used at `at_ms`.
    #[must_use]
    pub fn new(tenant: Bytes, text: Bytes, at_ms: u64) -> Self {
        Self { digest: sha1_smol::Sha1::from(&text).digest(), tenant, text, loaded_ms: at_ms, used_ms: at_ms }
    }

    fn key(&self) -> Key {
        (self.digest, self.tenant.clone())
    }

    fn bytes(&self) -> usize {
        self.text.len() + ENTRY_BYTES
    }
}

impl ScriptCache {
    /// Caches a script that a client runs with `EVAL`.
    pub(crate) fn insert_evaluated(&self, tenant: Bytes, text: Bytes, now_ms: u64) {
        let script = Script::new(tenant, text, now_ms);
        let mut state = self.state.lock();
        let key = script.key();
        let loaded_ms = now_ms.max(state.flushed_ms + 1);
        match state.entries.get_mut(&key).filter(|entry| entry.validated_at.is_none()) {
            Some(entry) => {
                entry.script.loaded_ms = loaded_ms.max(entry.script.loaded_ms);
                state.record_use(&key, now_ms);
            }
            None => {
                state.insert(Entry { script: Script { loaded_ms, ..script }, validated_at: None });
                state.unsent.insert(key);
                self.evaluated.notify_one();
            }
        }
    }

    /// Caches a script that is in the store, unless a flush has happened since its `loaded_ms`.
    pub(crate) fn insert_stored(&self, script: Script) {
        self.state.lock().insert(Entry { script, validated_at: Some(Instant::now()) });
    }

    /// Caches a script from another node, unless it has been flushed.
    pub fn insert_copy(&self, script: Script) {
        self.state.lock().insert(Entry { script, validated_at: None });
    }

    /// Returns the text of a script, whichever tenant has loaded it, and records that `tenant` uses it.
    pub(crate) fn get(&self, digest: Digest, tenant: &Bytes, now_ms: u64) -> Option<Bytes> {
        let key = (digest, tenant.clone());
        let mut state = self.state.lock();
        if !state.entries.get(&key).is_some_and(Entry::is_valid) {
            let mut entry = state.find(digest, Entry::is_valid)?.clone();
            entry.script.tenant = tenant.clone();
            state.insert(entry);
        }
        state.record_use(&key, now_ms)
    }

    /// Returns a script that any tenant has sent with `EVAL`.
    pub fn peek(&self, digest: Digest) -> Option<Script> {
        self.state.lock().find(digest, |entry| entry.validated_at.is_none()).map(|entry| entry.script.clone())
    }

    /// Removes the scripts that were loaded up to this time, and rejects their copies from now on.
    pub fn flush(&self, flushed_ms: u64) {
        let mut state = self.state.lock();
        if flushed_ms > state.flushed_ms {
            state.flushed_ms = flushed_ms;
            let flushed = state.entries.iter().filter(|(_, entry)| entry.script.loaded_ms <= flushed_ms);
            let keys: Vec<Key> = flushed.map(|(key, _)| key.clone()).collect();
            keys.iter().for_each(|key| drop(state.remove(key)));
        }
    }

    /// Returns the time of the latest flush, or zero.
    pub fn flushed_ms(&self) -> u64 {
        self.state.lock().flushed_ms
    }

    /// Returns a flush time that is late enough to remove all cached scripts.
    pub fn next_flush_ms(&self, now_ms: u64) -> u64 {
        let state = self.state.lock();
        state.entries.values().map(|entry| entry.script.loaded_ms).fold(now_ms.max(state.flushed_ms + 1), u64::max)
    }

    /// Returns some of the scripts that are waiting to be copied to another node. Scripts are added until their
    /// total size reaches `bytes_max`, so the last script may exceed that limit.
    pub fn unsent(&self, bytes_max: usize) -> Vec<Script> {
        let state = self.state.lock();
        let mut bytes = 0;
        let scripts = state.unsent.iter().filter_map(|key| Some(&state.entries.get(key)?.script));
        let fits = |script: &&Script| {
            bytes += script.bytes();
            bytes - script.bytes() < bytes_max
        };
        scripts.take_while(fits).cloned().collect()
    }

    /// Records that another node has these scripts.
    pub fn mark_sent(&self, scripts: &[Script]) {
        let mut state = self.state.lock();
        scripts.iter().for_each(|script| _ = state.unsent.remove(&script.key()));
    }

    /// Marks all scripts from `EVAL`, which are not in the store, as waiting to be copied to another node again.
    pub fn mark_all_unsent(&self) {
        let mut state = self.state.lock();
        let evaluated = state.entries.iter().filter(|(_, entry)| entry.validated_at.is_none());
        state.unsent = evaluated.map(|(key, _)| key.clone()).collect();
    }

    /// Waits until `EVAL` has added a script since the last call.
    pub async fn wait_for_new_script(&self) {
        self.evaluated.notified().await;
    }
}

impl Entry {
    fn is_valid(&self) -> bool {
        self.validated_at.is_none_or(|at| at.elapsed() < REVALIDATE_INTERVAL)
    }
}

impl State {
    fn find(&self, digest: Digest, is_suitable: fn(&Entry) -> bool) -> Option<&Entry> {
        let entries = self.entries.range((digest, Bytes::new())..).map(|(_, entry)| entry);
        entries.take_while(|entry| entry.script.digest == digest).find(|entry| is_suitable(entry))
    }

    /// Returns the script's text.
    fn record_use(&mut self, key: &Key, now_ms: u64) -> Option<Bytes> {
        let script = &mut self.entries.get_mut(key)?.script;
        if now_ms > script.used_ms {
            let by_use = &mut self.shares.get_mut(&script.tenant)?.by_use;
            by_use.remove(&(std::mem::replace(&mut script.used_ms, now_ms), script.digest));
            by_use.insert((now_ms, script.digest));
        }
        Some(script.text.clone())
    }

    fn insert(&mut self, mut entry: Entry) {
        let script = &mut entry.script;
        if script.loaded_ms <= self.flushed_ms {
            return;
        }
        let is_unsent = entry.validated_at.is_none() && self.unsent.contains(&script.key());
        if let Some(old) = self.remove(&script.key()) {
            script.loaded_ms = script.loaded_ms.max(old.loaded_ms);
            script.used_ms = script.used_ms.max(old.used_ms);
        }
        while self.bytes > CACHE_BYTES_MAX && self.evict().is_some() {}
        // Slices would retain the whole read buffer of a connection.
        script.tenant = Bytes::copy_from_slice(&script.tenant);
        script.text = Bytes::copy_from_slice(&script.text);
        let share = self.shares.entry(script.tenant.clone()).or_default();
        share.by_use.insert((script.used_ms, script.digest));
        share.bytes += script.bytes();
        self.bytes += script.bytes();
        self.unsent.extend(is_unsent.then(|| script.key()));
        self.entries.insert(script.key(), entry);
    }

    fn evict(&mut self) -> Option<Script> {
        let (tenant, share) = self.shares.iter().max_by_key(|(_, share)| share.bytes)?;
        let key = (share.by_use.first()?.1, tenant.clone());
        self.remove(&key)
    }

    fn remove(&mut self, key: &Key) -> Option<Script> {
        let script = self.entries.remove(key)?.script;
        self.unsent.remove(key);
        self.bytes -= script.bytes();
        let share = self.shares.get_mut(&script.tenant)?;
        share.by_use.remove(&(script.used_ms, script.digest));
        share.bytes -= script.bytes();
        if share.by_use.is_empty() {
            self.shares.remove(&script.tenant);
        }
        Some(script)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT_BYTES: usize = 64 << 10;
    const SHOP: Bytes = Bytes::from_static(b"shop");
    const BLOG: Bytes = Bytes::from_static(b"blog");

    fn script(tenant: Bytes, number: u64) -> Script {
        let text = [&number.to_be_bytes()[..], &[0; SCRIPT_BYTES]].concat();
        Script::new(tenant, text.into(), number)
    }

    fn evaluate(cache: &ScriptCache, tenant: Bytes, number: u64) -> Digest {
        let Script { digest, tenant, text, .. } = script(tenant, number);
        cache.insert_evaluated(tenant, text, number);
        digest
    }

    #[test]
    fn generated_scripts_evict_only_the_unused_scripts_of_their_tenant() {
        let cache = ScriptCache::default();
        let [of_other_tenant, shared, used, unused] =
            [(SHOP, 1), (BLOG, 2), (BLOG, 3), (BLOG, 4)].map(|(tenant, number)| evaluate(&cache, tenant, number));
        assert!(cache.get(shared, &SHOP, 5).is_some());
        for number in 10..150 {
            evaluate(&cache, BLOG, number);
            assert!(cache.get(used, &BLOG, number).is_some());
        }
        let are_cached = [of_other_tenant, shared, used, unused].map(|digest| cache.peek(digest).is_some());
        assert_eq!(are_cached, [true, true, true, false]);
        assert!(cache.state.lock().bytes <= CACHE_BYTES_MAX + script(BLOG, 0).bytes());
    }

    #[test]
    fn flush_rejects_late_copies_but_not_later_scripts() {
        let cache = ScriptCache::default();
        let digest = evaluate(&cache, SHOP, 200);
        // The flush uses a clock that is behind the time at which the script was loaded.
        cache.flush(cache.next_flush_ms(100));
        cache.insert_copy(script(SHOP, 200));
        assert!(cache.peek(digest).is_none() && cache.unsent(1).is_empty());
        assert_eq!(cache.state.lock().bytes, 0);
        let digest = evaluate(&cache, SHOP, 101);
        cache.flush(200);
        assert!(cache.peek(digest).is_some());
    }

    #[test]
    fn each_script_is_sent_once_in_batches_of_limited_size() {
        let cache = ScriptCache::default();
        [1, 2, 3].into_iter().for_each(|number| _ = evaluate(&cache, SHOP, number));
        cache.insert_copy(script(SHOP, 4));
        cache.insert_stored(script(SHOP, 5));
        for expected in [2, 1, 0] {
            let batch = cache.unsent(2 * SCRIPT_BYTES);
            assert_eq!(batch.len(), expected);
            cache.mark_sent(&batch);
            evaluate(&cache, SHOP, 1);
        }
        cache.mark_all_unsent();
        assert_eq!(cache.unsent(usize::MAX).len(), 4);
    }
}
