//! Restores the siblings of a key. It is a put with a causal context and several values, which this node coordinates without a local
//! copy. Replicas only merge the resulting object, so the limits of a put and of a transaction do not apply.

use super::Coordinator;
use crate::quorum::replicate::Replication;
use annulus_store::{Consistency, RequestError, placeholder_actor};
use bytes::Bytes;
use dynamo::object::{Object, Value};

/// Larger sets of siblings are sent in several parts, starting with the newest values.
const PART_BYTES_MAX: usize = 16 << 20;

impl Coordinator {
    /// Replaces the values of `replaced`, which was just read from a quorum, with `values`. Those get new timestamps in their order.
    /// Concurrent writes become their siblings.
    ///
    /// # Errors
    /// [`RequestError`]. Some of the values may have been stored.
    pub async fn put_siblings(
        &self,
        key: &Bytes,
        replaced: &Object,
        values: &[Value],
        options: Consistency,
    ) -> Result<(), RequestError> {
        let quorum = &self.quorum;
        let replica = &self.quorum.replica;
        replica.clock.wall.settled().await;
        // Backdate the values like the result of a transaction, so that a concurrent plain write is ordered after them.
        let now = replica.clock.now();
        let context = replaced.context();
        let earliest = replica.timestamper.earliest_timestamp(key, now).unwrap_or(now);
        let mut timestamp = earliest.max(replaced.max_timestamp().unwrap_or_default());
        let is_overwrite = values.len() == 1;
        let mut parts: Vec<Object> = Vec::new();
        for value in values {
            timestamp = timestamp.next();
            let value = Value { timestamp, is_overwrite, ..value.clone() };
            // The actor is random, so its dot is unique.
            let object = Object::default().put(placeholder_actor(), &context, value);
            match parts.last_mut().filter(|part| part.encoded_len() + object.encoded_len() <= PART_BYTES_MAX) {
                Some(part) => *part = part.merge(&object),
                None => parts.push(object),
            }
        }
        for part in parts.iter().rev() {
            let installed = quorum.installed()?;
            let guard = replica.grace_period_guard();
            let target = (installed.view.token(key), key.clone());
            let object = part.encode();
            let replication = Replication::new(
                quorum, &installed, target, object, options, /* no_local_copy */ None, guard,
            );
            replication.start();
            replication.wait_for_quorum().await?;
        }
        Ok(())
    }
}
