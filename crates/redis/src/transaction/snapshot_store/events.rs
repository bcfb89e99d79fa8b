//! Collects the keyspace events of a transaction, which are published after it commits.

use super::{FIELD_BYTES_MAX, SnapshotStore, State};
use crate::broker::events::{KeyEvent, class_of};
use bytes::Bytes;
use prost::Message as _;
use std::collections::HashSet;
use std::mem::take;

/// Maximum size of the keyspace events of a transaction. Further events are dropped, and the clients that would
/// have received them are disconnected.
const EVENTS_BYTES_MAX: usize = 16 << 20;

impl SnapshotStore {
    /// Records the keyspace events of the command that was just executed, if some client listens to them.
    ///
    /// `build` creates the events. Its argument is a lookup function for stored keys. The lookup returns whether the key exists
    /// after the command, or `None` if the command did not write the key.
    pub(crate) fn record_events(&self, build: impl FnOnce(&dyn Fn(&Bytes) -> Option<bool>) -> Vec<KeyEvent>) {
        let mut state = self.0.state.lock();
        if !state.returns_events || state.undo_log.is_empty() {
            return;
        }
        // Ignore expiry here. A separate event is published when the key is found to have expired.
        let exists =
            |key: &Bytes| state.objects.get(key).is_some_and(|object| object.visible_ignoring_expiry().is_some());
        // A deletion that replaces only hidden siblings has no event, because the key did not exist for Redis commands.
        let now_ms = state.write_context.now_ms;
        let changes =
            state.undo_log.iter().filter(|(key, before)| before.visible(now_ms).is_some() || exists(key));
        let written: HashSet<&Bytes> = changes.map(|(key, _)| key).collect();
        let events = build(&|key| written.contains(key).then(|| exists(key)));
        let handler_events = take(&mut state.handler_events);
        for mut event in events.into_iter().chain(handler_events) {
            state.event_bytes += event.encoded_len();
            if state.event_bytes > EVENTS_BYTES_MAX {
                state.lose_event(event.key);
                continue;
            }
            if state.field_bytes <= FIELD_BYTES_MAX && class_of(&event.name) == Some('h') {
                event.fields = take(&mut state.changed_fields);
                event.fields.dedup();
            }
            state.effects.events.push(event);
        }
    }
}

impl State {
    /// Records that an event for this key was dropped, by appending a *marker* event. Markers are always at the
    /// end of the list of events. A database gets at most one marker.
    fn lose_event(&mut self, key: Bytes) {
        let markers = self.effects.events.iter().rev().map(KeyEvent::lost_databases).take_while(|lost| *lost != 0);
        let known = markers.fold(0, |all, lost| all | lost);
        let marker = KeyEvent::lost(key);
        self.effects.events.extend((marker.lost_databases() & !known != 0).then_some(marker));
    }
}
