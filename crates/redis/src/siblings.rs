//! Dynamo's get and put, for both front ends: `ANNULUS GET`, `PUT` and `DEL`, and gRPC's `Get`, `Put` and `Delete`.
//!
//! A get returns the concurrent values of a key, its *siblings*, with a *context*. A write replaces the siblings that its context
//! covers.

use crate::broker::events::KeyEvent;
use crate::store::{Consistency, Found, KeyValue, RequestError, Write, Written, placeholder_actor};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, ContextError, Kind, Object, Payload, Value, pack_tree, strip_marker};

/// Allowance for the timestamp, expiry and framing of a sibling in a reply, in bytes.
const SIBLING_OVERHEAD_BYTES: usize = 96;

/// The part of a key's siblings that a client asks for. The default is all of them.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The context of the previous page.
    pub after: Context,
    /// Maximum size of the siblings. A page has at least one, even if that is larger.
    pub bytes_max: Option<usize>,
}

/// The result of a get.
#[derive(Debug, Default)]
pub struct Siblings {
    /// Live strings in their stored form, oldest first.
    pub values: Vec<Value>,
    /// The timestamps of the deletions that no write has replaced.
    pub deletions: Vec<Hlc>,
    /// Covers the values of this page and of the previous ones.
    pub context: Context,
    /// Whether there is another page.
    pub has_more: bool,
}

impl Page {
    /// Creates a page that also fits into a reply of `reply_bytes_max`.
    #[must_use]
    pub fn new(after: Context, bytes_max: Option<usize>, reply_bytes_max: usize) -> Self {
        // Leave space for the context, which is a third longer in base64.
        let room = reply_bytes_max.saturating_sub(2 * Context::BYTES_MAX);
        Self { after, bytes_max: bytes_max.map(|bytes_max| bytes_max.min(room)) }
    }

    /// Selects this page of an object.
    #[must_use]
    pub fn of(&self, Found { object, is_from_fallbacks }: &Found, now_ms: u64) -> Siblings {
        let mut siblings =
            if object.is_plain() { self.select(object, now_ms) } else { old_siblings(object, now_ms) };
        if *is_from_fallbacks {
            // Remove blind deletions from the context. A blind deletion was written while no replica was
            // reachable, and hides values that only the replicas have. A write that replaced the deletion but not
            // these values would make them visible again.
            let is_blind_deletion = |actor: Actor| {
                actor.is_blind() && object.siblings().any(|(dot, value)| dot.actor == actor && is_deletion(value))
            };
            siblings.context = siblings.context.iter().filter(|(actor, _)| !is_blind_deletion(*actor)).collect();
        }
        siblings
    }

    fn select(&self, object: &Object, now_ms: u64) -> Siblings {
        let mut bytes = 0_usize;
        let shown = object.show(&self.after, now_ms, |value| {
            // The length of a chunked string is unknown here, so it gets a page of its own.
            let size = string(value).map_or(usize::MAX, |string| string.len() + SIBLING_OVERHEAD_BYTES);
            let is_first = bytes == 0;
            bytes = bytes.saturating_add(size);
            is_first || self.bytes_max.is_none_or(|bytes_max| bytes <= bytes_max)
        });
        let deletions = object.current_siblings().filter(|value| is_deletion(value));
        Siblings {
            values: shown.values.into_iter().cloned().collect(),
            deletions: deletions.map(|value| value.timestamp).collect(),
            context: shown.context,
            has_more: shown.has_more,
        }
    }
}

/// Returns all siblings of an object that has a counter, set or hash from an old data level. The old format stores
/// these types outside the object's values.
fn old_siblings(object: &Object, now_ms: u64) -> Siblings {
    if object.is_collection(now_ms) {
        return Siblings::default();
    }
    let mut siblings = Page::default().select(object, now_ms);
    if let Some(counter) = object.incremented_string(now_ms) {
        // The increments apply to the latest sibling.
        siblings.values.pop_if(|value| object.siblings().all(|(_, other)| other.timestamp <= value.timestamp));
        siblings.values.push(counter);
    }
    siblings
}

/// Whether a value records a deletion. A tombstone with an expiry time does not: it stands for an expired or
/// evicted value.
fn is_deletion(value: &Value) -> bool {
    value.payload == Payload::Tombstone && value.expires_at_ms.is_none()
}

/// Returns the client's string, unless the value [is chunked](is_chunked) or a tombstone.
#[must_use]
pub fn string(value: &Value) -> Option<Bytes> {
    let Payload::Bytes(bytes) = &value.payload else { return None };
    (!is_chunked(value)).then(|| strip_marker(bytes))
}

/// Returns whether a sibling is a chunked string, such as a large bitmap, whose bytes are in pages.
#[must_use]
pub fn is_chunked(value: &Value) -> bool {
    matches!(&value.payload, Payload::Bytes(bytes) if bytes.starts_with(&pack_tree(Kind::ChunkedString, &[])))
}

/// Returns an object that has only this value.
#[must_use]
pub fn object_of(value: &Value) -> Object {
    Object::default().overwrite(placeholder_actor(), value.clone())
}

/// Writes a value or a tombstone to a stored key, and publishes its keyspace events.
///
/// # Errors
/// Returns the store's error, which [says](RequestError::may_have_written) whether the write may have taken effect.
pub async fn write(
    store: &dyn KeyValue,
    key: &Bytes,
    write: Write,
    options: Consistency,
) -> Result<Written, RequestError> {
    let payload = write.payload.clone();
    let expires = write.expires_at_ms.is_some();
    let result = store.put(key.clone(), write, options).await;
    if store.broker().events.has_subscribers() {
        let event = |name| KeyEvent::new(key.clone(), name);
        let events = match (&result, &payload) {
            (Err(error), _) => Vec::from_iter(error.may_have_written().then(|| KeyEvent::lost(key.clone()))),
            (Ok(written), Payload::Tombstone) => Vec::from_iter(written.existed.then(|| event("del"))),
            (Ok(_), _) if expires => vec![event("set"), event("expire")],
            (Ok(_), _) => vec![event("set")],
        };
        store.publish_keyspace_events(&events);
    }
    let mut written = result?;
    // The write has succeeded even if this read fails. Its context then stays empty.
    if written.context.is_empty()
        && payload != Payload::Tombstone
        && let Ok(object) = store.get(key.clone(), Consistency::default()).await
    {
        // Select only the values with this write's payload, because other clients may have written the key since.
        let own = object.show(&Context::default(), store.now_ms(), |value| value.payload == payload);
        let timestamp = own.values.last().map(|value| value.timestamp).or(object.max_timestamp());
        written.timestamp = timestamp.unwrap_or_default();
        written.context = own.context;
    }
    Ok(written)
}

/// Encodes a context in base64, so that it can be passed through a shell.
pub(crate) fn context_text(context: &Context) -> String {
    BASE64_STANDARD.encode(context.encode())
}

/// Decodes a context that either front end has returned. A binary context is never valid base64, because its first byte is 1.
///
/// # Errors
/// Fails if it is neither.
pub fn parse_context(bytes: &[u8]) -> Result<Context, ContextError> {
    BASE64_STANDARD.decode(bytes).map_or_else(|_| Context::decode(bytes), |binary| Context::decode(&binary))
}
