//! Sloppy reads: fallbacks respond with the hints that they store for replicas that are down.
//!
//! A fallback usually has no hint, which says nothing about the key. It is therefore queried only when every replica has either
//! responded or is confirmed to be down. A replica that waits for a transaction counts as up.

use super::QuorumRead;
use crate::fault_injection;
use crate::peers::Outage;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{ReadHint, found, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::quorum::Progress;
use tokio::time::timeout;

impl QuorumRead {
    /// Checks whether all replicas that have not responded are down. Returns `None` if no fallback may substitute for them, or if
    /// this node is one of those replicas.
    pub(super) async fn check_outage(&self) -> Option<Outage> {
        let view = &self.installed.view;
        view.fallbacks(view.partition(self.keys[0].token)).next().filter(|_| self.sloppy)?;
        if fault_injection::is_enabled("fallbacks-for-live-replicas") {
            return Some(Outage::Confirmed);
        }
        let peers = &self.coordinator.parts.peers;
        let unresponsive: Vec<_> = {
            let state = self.state.lock();
            let missing =
                state.quorum.missing().into_iter().filter(|member| !state.storage_failed.contains(member));
            missing.map(|member| peers.by_index(member)).collect::<Option<_>>()?
        };
        Some(peers.check_outages(&unresponsive).await)
    }

    /// Queries the fallbacks one at a time, each for a different missing replica. Returns whether the quorum is complete.
    pub(super) async fn query_fallbacks(&self) -> bool {
        let view = &self.installed.view;
        let mut fallbacks = view.fallbacks(view.partition(self.keys[0].token));
        let missing = self.state.lock().quorum.missing();
        for target in missing {
            while self.state.lock().quorum.progress() != Progress::Done {
                let Some(fallback) = fallbacks.next() else { return false };
                if let Some(object) = self.read_hint(fallback, target).await {
                    let mut state = self.state.lock();
                    state.responses.push((target, vec![found::Object { index: 0, object }]));
                    state.quorum.add_response(target);
                    state.has_fallbacks = true;
                    break;
                }
            }
        }
        self.state.lock().quorum.progress() == Progress::Done
    }

    /// Returns the hint that a fallback stores for the key and the `target` replica: empty if it has none, and `None` if it does
    /// not respond.
    async fn read_hint(&self, fallback: MemberIndex, target: MemberIndex) -> Option<Bytes> {
        let (parts, key_read) = (&self.coordinator.parts, &self.keys[0]);
        let incarnation = self.installed.view.member(target)?.incarnation;
        if self.installed.me == Some(fallback) {
            parts.replica.hints.prefetch(incarnation, key_read.token, &key_read.key).await;
            let stored = parts.replica.hints.read(incarnation, key_read.token, &key_read.key);
            return Some(stored.ok()?.unwrap_or_default());
        }
        let peer = parts.peers.by_index(fallback).filter(|peer| peer.is_up())?;
        let hint = Operation::ReadHint(ReadHint { incarnation: uuid_bytes(incarnation) });
        let response = peer.request(key_read.key.clone(), key_read.placement_epoch, hint);
        match timeout(parts.limits.replica_timeout, response).await {
            Ok(Ok(reply::Result::Found(mut found))) => found.objects.pop().map(|found| found.object),
            _ => None,
        }
    }
}
