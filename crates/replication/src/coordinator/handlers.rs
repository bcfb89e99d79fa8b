//! Handles requests from peers: replica reads, hints and forwarded writes. `quorum` and `transactions` have their own handlers.
//!
//! Requests carry the placement epoch, so that a replica can reject a sender that assumes other replicas.
//!
//! `reply::Result` is the protobuf body of a reply. A handler's `Err` is a reply too: it lets the handler return early with `?`.

use super::Coordinator;
use super::get::SMALL_BYTES_MAX;
use super::put::WriteAttempt;
use crate::peers::{Handled, failure_reply, invalid_request};
use crate::quorum::forward::decode_required_acks;
use crate::quorum::replies::reply_when_durable;
use crate::quorum::timestamps::{Timestamps, mode_from_fields, outcome_unknown};
use crate::replica::{HashedValue, LocalRead, ReadPermit, ReplicaError};
use crate::ring_state::InstalledRing;
use annulus_proto::uuid_from;
use annulus_proto::v1::{
    Coordinate, Coordinated, Found, Hint, Read, Stored, coordinate, failure, found, read, reply,
};
use annulus_store::{Causality, Consistency, Write};
use bytes::Bytes;
use dynamo::object::{Context, Payload};
use dynamo::token::Token;
use futures::future::BoxFuture;
use smallvec::SmallVec;
use std::pin::pin;
use std::sync::Arc;

/// Maximum number of times that a peer's read is executed. It is repeated if a commit to the local disk fails in the meantime.
const READ_ATTEMPTS_MAX: usize = 10;

/// Maximum total size of the objects in one reply.
const REPLY_BYTES_MAX: usize = 1 << 20;

impl Coordinator {
    /// Reads the hints that are stored for other members.
    pub async fn handle_read_hint(&self, token: Token, key: &Bytes) -> Result<reply::Result, reply::Result> {
        let hints = self.quorum.replica.hints.read_merged(token, key).await;
        let object = found::Object { index: 0, object: hints.map_err(|error| self.quorum.error_reply(error))? };
        Ok(reply::Result::Found(Found { objects: vec![object], ..Found::default() }))
    }

    /// Stores a hint for an unreachable member. If the hint's target is this node itself, the sender is delivering
    /// a hint that a full disk has refused before. Its object is then merged into the local copy.
    pub async fn handle_hint(
        &self,
        installed: &InstalledRing,
        key: &Bytes,
        placement_epoch: u64,
        hint: Hint,
    ) -> Result<Handled, reply::Result> {
        let token = installed.view.token(key);
        let target = uuid_from("incarnation", &hint.incarnation).map_err(invalid_request)?;
        if target == self.quorum.ring.incarnation() {
            let durable =
                self.quorum.replica.data.merge_refused_hint(token, key, hint.object, placement_epoch).await;
            let durable = durable.map_err(|error| self.quorum.error_reply(error))?;
            return Ok(reply_when_durable(durable, Stored::default()));
        }
        // Refuse unless this node is the first replica of some partition. Otherwise it may be leaving the ring, and its hints could
        // be lost when it is removed. Only a sender with an outdated ring chooses such a node as a fallback.
        if !installed.me.is_some_and(|me| installed.view.owns(me)) {
            return Err(failure_reply(failure::Code::NotAReplica, "this node does not accept hints"));
        }
        let durable = self.quorum.replica.hints.store(target, token, key, hint.object, hint.is_optional).await;
        let durable = durable.map_err(|error| self.quorum.error_reply(error))?;
        Ok(reply_when_durable(durable, Stored::default()))
    }

    /// Returns the local objects that differ from the requester's copies, after waiting for undecided transactions on their keys.
    pub fn handle_read(self, installed: Arc<InstalledRing>, read: Read) -> BoxFuture<'static, Handled> {
        Box::pin(async move {
            Handled::Done(
                self.read_for_peer(&installed, &read).await.unwrap_or_else(|error| self.quorum.error_reply(error)),
            )
        })
    }

    async fn read_for_peer(&self, installed: &InstalledRing, read: &Read) -> Result<reply::Result, ReplicaError> {
        let replica = &self.quorum.replica;
        let tokens =
            SmallVec::<Token, 4>::from_iter(read.items.iter().map(|item| installed.view.token(&item.key)));
        if tokens.iter().zip(&read.items).any(|(&token, item)| replica.data.needs_prefetch(token, &item.key)) {
            replica.data.prefetch(read.items.iter().map(|item| &item.key)).await;
        }
        for _ in 0..READ_ATTEMPTS_MAX {
            let permit = replica.wait_until_all_readable(&tokens, &read.items, |item| &item.key).await?;
            let reply =
                replica.read(permit, |local| self.read_differing(installed, read, &tokens, permit, local))?;
            let (mut found, last_copy) = match reply {
                Some(Ok(found)) => found,
                Some(Err(refusal)) => return Ok(refusal),
                None => continue,
            };
            if let ([item], Some(copy), true) = (&read.items[..], last_copy, read.accepts_summary) {
                found.summary = self.summarize(&item.key, copy, read).await;
                found.objects.retain(|_| found.summary.is_none());
            }
            let bytes = found.objects.iter().map(|found| found.object.len() as u64).sum();
            // A `bytes_max` of 0 means no limit.
            let is_too_large = read.bytes_max > 0 && bytes > read.bytes_max;
            return Ok(if is_too_large { reply::Result::TooLarge(bytes) } else { reply::Result::Found(found) });
        }
        Err(ReplicaError::Undecided)
    }

    /// Reads the requested keys, and omits each object whose hash matches the requester's copy. Also returns the last object that is
    /// not omitted, with its hash.
    fn read_differing(
        &self,
        installed: &InstalledRing,
        read: &Read,
        tokens: &[Token],
        permit: ReadPermit,
        local: LocalRead<'_>,
    ) -> Result<Result<(Found, Option<HashedValue>), reply::Result>, ReplicaError> {
        let mut is_leased = false;
        let replica = &self.quorum.replica;
        let mut objects = Vec::new();
        let mut last_copy = None;
        let mut bytes = 0;
        for (index, (item, &token)) in (0..).zip(read.items.iter().zip(tokens)) {
            let read::Item { key, placement_epoch, requester_hash, .. } = item;
            if let Err(error) = self.quorum.limits.check_key(key) {
                return Ok(Err(invalid_request(error)));
            }
            if let Some(requester_hash) = *requester_hash
                && local.hash(token, key, *placement_epoch)? == requester_hash
            {
                continue;
            }
            let wants_lease = read.accepts_lease && requester_hash.is_none();
            let has_lease = wants_lease && self.has_lease_for_peer(installed, (token, key), permit);
            let object = last_copy.insert(local.object(token, key, *placement_epoch)?).value.clone();
            let has_lease = has_lease && !replica.unreplicated.may_contain(token);
            let fits = object.len() <= SMALL_BYTES_MAX && bytes + object.len() <= REPLY_BYTES_MAX;
            if wants_lease && read.items.len() > 1 && !(has_lease && fits) {
                // The requester reads this key again on its own.
                continue;
            }
            is_leased |= has_lease;
            bytes += object.len();
            if bytes > REPLY_BYTES_MAX && index > 0 {
                return Ok(Err(failure_reply(
                    failure::Code::Overloaded,
                    "the objects are too large to be read together",
                )));
            }
            objects.push(found::Object { index, object });
        }
        let lease_holders = self.quorum.lease_holders(tokens.iter().map(|token| token.slot()));
        Ok(Ok((Found { objects, lease_holders, is_leased, summary: None }, last_copy)))
    }

    /// Coordinates a write that another node has forwarded to this replica.
    pub fn handle_coordinate(
        self,
        installed: Arc<InstalledRing>,
        key: Bytes,
        message: Coordinate,
    ) -> BoxFuture<'static, Handled> {
        Box::pin(async move {
            let (Ok(reply) | Err(reply)) = self.coordinate_for_peer(&installed, &key, message).await;
            Handled::Done(reply)
        })
    }

    async fn coordinate_for_peer(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        message: Coordinate,
    ) -> Result<reply::Result, reply::Result> {
        let token = installed.view.token(key);
        if !installed.me.is_some_and(|me| installed.placement(token).contains(me)) {
            return Err(failure_reply(failure::Code::NotAReplica, "this node is not a replica of the key"));
        }
        let timestamp_mode = mode_from_fields(message.timestamp, message.is_final);
        let (write, options) = write_from_message(message).map_err(invalid_request)?;
        let write = &write;
        let timestamps = &Timestamps::received(timestamp_mode);
        let written = async {
            self.quorum.replica.clock.wall.settled().await;
            let attempt = WriteAttempt { coordinator: self, installed, key, token, write, options, timestamps };
            let (_, w) = installed.view.ring().quorums.for_list(installed.placement(token).preference.len());
            let written = tokio::select! {
                biased;
                written = attempt.run(attempt.route().coordinate(), None) => written,
                // Give up on a deletion if this node is cut off. Its sender waits for as long as it receives this
                // node's heartbeats, and those may still arrive while this node receives nothing.
                () = self.quorum.wait_until_cut_off(), if w > 1 && write.payload == Payload::Tombstone => {
                    Err(outcome_unknown().into())
                }
            };
            // The write may have been passed to a transaction that timed out but can still commit. The reply must then not claim that
            // nothing was written.
            let written = written
                .map_err(|error| if timestamps.may_be_applied() { outcome_unknown().into() } else { error })?;
            let timestamp = written.timestamp.0;
            let context = written.context.encode();
            Ok(Coordinated {
                timestamp,
                context,
                existed: written.existed,
                now: self.quorum.replica.clock.now().0,
                outcome: Bytes::new(),
            })
        };
        self.quorum.serve_forwarded(pin!(written)).await
    }
}

fn write_from_message(message: Coordinate) -> Result<(Write, Consistency), dynamo::object::ContextError> {
    let write_quorum = decode_required_acks(message.required_acks);
    let strict = message.strict;
    let options = Consistency { write: write_quorum, strict, ..Consistency::default() };
    let causality = match message.causality {
        Some(coordinate::Causality::Context(context)) => Causality::Context(Context::decode(&context)?),
        Some(coordinate::Causality::Overwrite(_)) | None => Causality::Overwrite,
    };
    let payload = message.value.map_or(Payload::Tombstone, Payload::Bytes);
    Ok((Write { payload, expires_at_ms: message.expires_at_ms, causality }, options))
}
