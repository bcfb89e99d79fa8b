//! Merges the responses to a read, and repairs stale replicas.
//!
//! An in-flight plain write may have reached only one replica. Once a read has returned that write, later reads must not return the
//! older value. Such a read therefore does a *write-back* before it replies: it waits until the write is on a majority, and on every
//! node with a read lease on the key (Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems", 1995). Other
//! differences are repaired in the background.

use super::{KeyRead, QuorumRead};
use crate::quorum::codec::{decode_error, decode_object};
use crate::quorum::replicate::Replication;
use annulus_proto::v1::{found, request::Operation};
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::MemberIndex;

/// The responses that make up a quorum.
pub(super) struct Responses {
    /// Each responder, with its copy.
    pub(super) objects: Vec<(MemberIndex, Bytes)>,
    /// Whether the read quorum is at least two and includes no fallback. Any other read is not linearizable anyway, and needs no
    /// write-back.
    is_strict: bool,
    /// Whether a node with a read lease on the key has not responded. That node may lack a write that all the
    /// responders have.
    is_lease_holder_missing: bool,
}

impl Responses {
    /// Whether a plain write needs a write-back even if all responders have it.
    pub(super) fn may_need_write_back(&self) -> bool {
        self.is_strict && self.is_lease_holder_missing
    }

    /// Returns the merged object and the stale replicas.
    fn compare(&self) -> Result<(Object, Vec<MemberIndex>), CodecError> {
        let copies = &self.objects;
        let first = copies.first().map(|(_, object)| object.clone()).unwrap_or_default();
        if copies.iter().all(|(_, object)| object.as_ptr_range() == first.as_ptr_range() || *object == first) {
            return Ok((decode_object(first)?, Vec::new()));
        }
        let mut merged = Object::default();
        for (_, object) in copies {
            merged = merged.merge(&decode_object(object.clone())?);
        }
        let encoded = merged.encode();
        Ok((merged, copies.iter().filter(|(_, object)| *object != encoded).map(|(member, _)| *member).collect()))
    }
}

impl QuorumRead {
    /// Takes the responses received so far: those with objects, and those with summaries.
    pub(super) fn take_responses(&self) -> (Responses, Vec<(MemberIndex, found::Summary)>) {
        let mut state = self.state.lock();
        let (objects, summaries) = (std::mem::take(&mut state.responses), std::mem::take(&mut state.summaries));
        let members =
            || objects.iter().map(|(member, _)| member).chain(summaries.iter().map(|(member, _)| member));
        let responders = || members().filter_map(|member| self.installed.view.member(*member));
        // A lease holder is identified by the low 64 bits of its member UUID (`incarnation`).
        let is_lease_holder_missing = state
            .lease_holders
            .iter()
            .any(|&holder| responders().all(|member| member.incarnation.as_u64_pair().1 != holder));
        let read_quorum = self.key_read.needed;
        let is_strict = read_quorum > 1 && !state.has_fallbacks;
        (Responses { objects, is_strict, is_lease_holder_missing }, summaries)
    }

    /// Merges the responses, starts read repair of stale replicas, and waits for any write-back.
    pub(super) async fn merge(&self, responses: &Responses) -> Result<Object, RequestError> {
        let (key, (object, stale)) = (&self.key_read.key, responses.compare().map_err(decode_error)?);
        let mut write_back = None;
        // Only ring members repair. `installed.me` is `None` in a non-member, such as a backup job. Tombstone collection does not
        // wait for non-members, so if they repaired, they could resurrect deleted keys.
        if (!stale.is_empty() || responses.is_lease_holder_missing) && self.installed.me.is_some() {
            let encoded = object.encode();
            if responses.is_strict && object.is_winner_plain_write() {
                write_back = Some(Replication::write_back(&self.quorum, &self.installed, key, encoded));
            } else {
                stale.into_iter().for_each(|member| self.repair(member, encoded.clone()));
            }
        }
        // Hide the values that `FLUSHDB` or `FLUSHALL` has deleted, but that are still stored.
        let object = self.quorum.replica.flushes.without_flushed(key, object);
        if let Some(write_back) = write_back {
            Box::pin(write_back.wait_for_write_back()).await?;
        }
        Ok(object)
    }

    /// Sends the merged object to a stale replica in the background.
    fn repair(&self, member: MemberIndex, merged: Bytes) {
        let KeyRead { ref key, token, placement_epoch, .. } = self.key_read;
        // The guard delays tombstone collection until the repair ends, so that the repair cannot resurrect a deleted key.
        let (key, guard) = (key.clone(), self.operation.clone());
        if self.installed.me == Some(member) {
            let replica = self.quorum.replica.clone();
            tokio::spawn(async move {
                let _ = replica.data.merge(&guard, token, &key, merged, placement_epoch).await;
            });
        } else if let Some(peer) = self.quorum.peers.by_index(member) {
            // Ignore errors: anti-entropy repairs a replica that is unreachable now. `placement_epoch` lets the replica reject the
            // write if the key's replicas have changed.
            let _ = peer.send(key, placement_epoch, Operation::Store(merged), |_| drop(guard));
        }
    }
}
