//! Merging the responses to a read, and read repair.
//!
//! An in-flight plain write may have reached only one replica. Once a read has returned it, later reads must not return the older
//! value. Such a read therefore waits until the write is on a majority, and on every node with a read lease on the key (the
//! write-back of Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems", 1995). Other differences are
//! repaired in the background.

use super::{KeyRead, QuorumRead, decode_error, decode_object};
use crate::coordinator::RequestError;
use crate::coordinator::replicate::Replication;
use annulus_proto::v1::{found, request::Operation};
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::MemberIndex;
use std::sync::Arc;

/// The responses that make up a quorum.
pub(super) struct Responses {
    /// Each replica's objects that differ from the local copies.
    objects: Vec<(MemberIndex, Vec<found::Object>)>,
    /// Whether the responses come from several replicas and from no fallback. Otherwise the read has no ordering guarantee.
    is_strict: bool,
    /// Whether a node with a read lease on one of the keys has not responded. It may lack a write that all the responders have.
    lacks_lease_holder: bool,
}

/// The result of reading one key.
pub(super) struct Merged {
    object: Result<Object, RequestError>,
    write_back: Option<Arc<Replication>>,
}

impl Merged {
    /// Waits for the write-back, if there is one, and returns the object.
    pub(super) async fn finish(self) -> Result<Object, RequestError> {
        if let Some(write_back) = self.write_back {
            Box::pin(write_back.wait_for_write_back()).await?;
        }
        self.object
    }
}

impl QuorumRead {
    /// Takes the responses received so far.
    pub(super) fn responses(&self) -> Responses {
        let mut state = self.state.lock();
        let objects = std::mem::take(&mut state.responses);
        let members = || objects.iter().filter_map(|(member, _)| self.installed.view.member(*member));
        let lacks_lease_holder = state
            .lease_holders
            .iter()
            .any(|&holder| members().all(|member| member.incarnation.as_u64_pair().1 != holder));
        let is_strict = self.keys[0].needed > 1 && !state.has_fallbacks;
        Responses { objects, is_strict, lacks_lease_holder }
    }

    /// Merges the responses for one of the keys, and starts read repair of stale replicas.
    pub(super) fn merge(&self, index: usize, responses: &Responses) -> Merged {
        let key_read = &self.keys[index];
        let (object, stale) = match self.compare(index, responses) {
            Ok(compared) => compared,
            Err(error) => return Merged { object: Err(decode_error(error)), write_back: None },
        };
        let mut write_back = None;
        // A guest (not a ring member) never repairs. Tombstone collection does not wait for guests, so their writes could
        // resurrect deleted keys.
        if (!stale.is_empty() || responses.lacks_lease_holder) && self.installed.me.is_some() {
            let encoded = object.encode();
            if responses.is_strict && object.is_winner_plain_write() {
                write_back =
                    Some(Replication::write_back(&self.coordinator, &self.installed, &key_read.key, encoded));
            } else {
                stale.into_iter().for_each(|member| self.repair(member, key_read, encoded.clone()));
            }
        }
        Merged { object: Ok(self.coordinator.parts.replica.without_flushed(&key_read.key, object)), write_back }
    }

    /// Returns the merged object and the stale replicas.
    fn compare(&self, index: usize, responses: &Responses) -> Result<(Object, Vec<MemberIndex>), CodecError> {
        let local_objects = self
            .local_objects
            .as_ref()
            .map(|local_objects| local_objects[index].value.clone())
            .unwrap_or_default();
        if responses.objects.iter().all(|(_, objects)| objects.is_empty()) {
            return Ok((decode_object(local_objects)?, Vec::new()));
        }
        let found = |(member, objects): &(MemberIndex, Vec<found::Object>)| {
            let other = objects.iter().find(|found| found.index as usize == index);
            (*member, other.map_or_else(|| local_objects.clone(), |found| found.object.clone()))
        };
        let copies: Vec<(MemberIndex, Bytes)> = responses.objects.iter().map(found).collect();
        let first = copies.first().map(|(_, object)| object.clone()).unwrap_or_default();
        if copies.iter().all(|(_, object)| object.as_ptr() == first.as_ptr() || *object == first) {
            return Ok((decode_object(first)?, Vec::new()));
        }
        let mut merged = Object::default();
        for (_, object) in &copies {
            merged = merged.merge(&decode_object(object.clone())?);
        }
        let encoded = merged.encode();
        Ok((merged, copies.iter().filter(|(_, object)| *object != encoded).map(|(member, _)| *member).collect()))
    }

    fn repair(&self, member: MemberIndex, key_read: &KeyRead, merged: Bytes) {
        let &KeyRead { ref key, token, placement_epoch, .. } = key_read;
        let (key, operation) = (key.clone(), self.operation.clone());
        if self.installed.me == Some(member) {
            let replica = self.coordinator.parts.replica.clone();
            tokio::spawn(async move {
                let _ = replica.merge(token, &key, merged, placement_epoch).await;
                drop(operation);
            });
        } else if let Some(peer) = self.coordinator.parts.peers.by_index(member) {
            // Anti-entropy repairs unreachable replicas.
            let _ = peer.send(key, placement_epoch, Operation::Store(merged), |_| drop(operation));
        }
    }
}
