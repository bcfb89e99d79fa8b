//! Names of keys that change here, for nodes whose clients keep copies of any key.

use annulus_redis::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use uuid::Uuid;

/// How long a node is told after it has asked for it.
const LASTS_MS: u64 = 5_000;
/// Most bytes of names that are kept.
const BYTES_MAX: usize = 8 << 20;
/// What a name takes besides its bytes.
const NAME_BYTES: usize = 64;

/// Which keys have changed lately, if any node has asked.
#[derive(Default)]
pub struct Changes {
    /// The nodes that receive reports, by incarnation.
    listeners: Mutex<BTreeMap<Uuid, Listener>>,
    /// Whether there is any. Keys are changed all the time, and hardly ever does anyone ask.
    is_any: AtomicBool,
    /// Those of this turn, and of the one before.
    names: Mutex<[Names; 2]>,
}

#[derive(Default)]
struct Listener {
    /// When its subscription expires, in milliseconds since 1970.
    until_ms: u64,
    /// Whether a report to it may have been lost, and nothing has been sent since to make up for that.
    has_gap: bool,
}

/// Names of keys, as clients know them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// Each once.
    pub keys: HashSet<Bytes>,
    bytes: usize,
    /// There were too many: any key may have changed.
    pub any: bool,
}

impl Changes {
    /// Starts or renews the subscription of a node. Returns `false` if reports to it were [lost](Self::note_gap).
    pub fn listen(&self, node: Uuid, now_ms: u64) -> bool {
        let mut listeners = self.listeners.lock();
        let listener = listeners.entry(node).or_default();
        listener.until_ms = now_ms + LASTS_MS;
        self.is_any.store(true, Ordering::SeqCst);
        !listener.has_gap
    }

    /// Records that a report to a node may have been lost.
    pub fn note_gap(&self, node: Uuid) {
        self.listeners.lock().entry(node).and_modify(|listener| listener.has_gap = true);
    }

    /// Returns whether there was a gap, which the caller has to close by reporting that any key may have changed.
    pub fn take_gap(&self, node: Uuid) -> bool {
        self.listeners.lock().get_mut(&node).is_some_and(|listener| take(&mut listener.has_gap))
    }

    /// A key holds something else than before.
    pub fn note(&self, stored: &[u8]) {
        if !self.is_any.load(Ordering::SeqCst) || !Database::of(stored).is_of_clients() {
            return;
        }
        let (_, key) = Database::of_stored(&Bytes::copy_from_slice(stored));
        let mut names = self.names.lock();
        let [now, _] = &mut *names;
        if now.bytes > BYTES_MAX {
            *now = Names { any: true, ..Names::default() };
        }
        let bytes = key.len() + NAME_BYTES;
        if !now.any && now.keys.insert(key) {
            now.bytes += bytes;
        }
    }

    /// Any key may hold something else than before.
    pub fn note_any(&self) {
        if self.is_any.load(Ordering::SeqCst) {
            self.names.lock()[0] = Names { any: true, ..Names::default() };
        }
    }

    /// Begins another turn. Returns whom to tell of the one before the last, and its names: by now a read that came before the change has
    /// been answered.
    pub fn turn(&self, now_ms: u64) -> (Vec<Uuid>, Names) {
        let mut listeners = self.listeners.lock();
        listeners.retain(|_, listener| listener.until_ms > now_ms);
        self.is_any.store(!listeners.is_empty(), Ordering::SeqCst);
        let mut names = self.names.lock();
        let [now, before] = &mut *names;
        let due = std::mem::replace(before, take(now));
        (listeners.keys().copied().collect(), due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_told_to_those_who_ask_and_once() {
        let (changes, node) = (Changes::default(), Uuid::from_u128(1));
        changes.note(b"before");
        changes.listen(node, 1000);
        let other = Database::numbered(3).unwrap().stored(&Bytes::from_static(b"b"));
        let scripts = Database::OF_SCRIPTS.stored(&Bytes::from_static(b"s"));
        [&b"a"[..], b"a", &other, &scripts].into_iter().for_each(|key| changes.note(key));
        assert_eq!(changes.turn(1500), (vec![node], Names::default()));
        changes.note(b"c");
        let told = |turn: (Vec<Uuid>, Names)| turn.1.keys.into_iter().collect::<std::collections::BTreeSet<_>>();
        assert!(told(changes.turn(2000)).into_iter().eq(["a", "b"]));
        assert!(told(changes.turn(2500)).into_iter().eq(["c"]));
        assert_eq!(changes.turn(1000 + LASTS_MS), (Vec::new(), Names::default()));
        changes.note(b"d");
        assert!(told(changes.turn(9000)).is_empty() && told(changes.turn(9000)).is_empty());
    }

    #[test]
    fn too_many_are_any() {
        let changes = Changes::default();
        changes.listen(Uuid::nil(), 0);
        (0..=BYTES_MAX / NAME_BYTES).for_each(|number: usize| changes.note(&number.to_be_bytes()));
        changes.turn(0);
        let (_, names) = changes.turn(0);
        assert!(names.any && names.keys.is_empty());
    }
}
