//! Sloppy reads: fallbacks answer with the hints that they hold for replicas that are down.
//!
//! A fallback usually has nothing, which says nothing about the key. So it is asked only when every replica has either answered or is
//! confirmed to be down. A replica that waits for a transaction is up.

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
    /// Whether all replicas that have not answered are down. `None`: no fallback could stand in, or this node is one of them.
    pub(super) async fn outage(&self) -> Option<Outage> {
        let view = &self.installed.view;
        view.fallbacks(view.partition(self.keys[0].token)).next().filter(|_| self.sloppy)?;
        if fault_injection::is("fallbacks-for-live-replicas") {
            return Some(Outage::Confirmed);
        }
        let peers = &self.coordinator.parts.peers;
        let silent: Vec<_> = {
            let state = self.state.lock();
            let missing = state.quorum.missing().into_iter().filter(|member| !state.broken.contains(member));
            missing.map(|member| peers.by_index(member)).collect::<Option<_>>()?
        };
        Some(peers.outage_of_all(&silent).await)
    }

    /// Asks one fallback after the other, each for another replica. Returns whether the quorum is complete.
    pub(super) async fn ask_fallbacks(&self) -> bool {
        let view = &self.installed.view;
        let mut fallbacks = view.fallbacks(view.partition(self.keys[0].token));
        let missing = self.state.lock().quorum.missing();
        for target in missing {
            while self.state.lock().quorum.progress() != Progress::Done {
                let Some(fallback) = fallbacks.next() else { return false };
                if let Some(object) = self.read_hint(fallback, target).await {
                    let mut state = self.state.lock();
                    state.answers.push((target, vec![found::Object { at: 0, object }]));
                    state.quorum.add_answer(target);
                    state.has_fallbacks = true;
                    break;
                }
            }
        }
        self.state.lock().quorum.progress() == Progress::Done
    }

    /// What a fallback holds of the key for a replica; empty if nothing. `None`: it does not answer.
    async fn read_hint(&self, fallback: MemberIndex, target: MemberIndex) -> Option<Bytes> {
        let (parts, key_read) = (&self.coordinator.parts, &self.keys[0]);
        let incarnation = self.installed.view.member(target)?.incarnation;
        if self.installed.me == Some(fallback) {
            parts.replica.hints.prefetch(incarnation, key_read.token, &key_read.key).await;
            let held = parts.replica.hints.read(incarnation, key_read.token, &key_read.key);
            return Some(held.ok()?.unwrap_or_default());
        }
        let peer = parts.peers.by_index(fallback).filter(|peer| peer.is_up())?;
        let hint = Operation::ReadHint(ReadHint { incarnation: uuid_bytes(incarnation) });
        let answer = peer.request(key_read.key.clone(), key_read.placement_epoch, hint);
        match timeout(parts.limits.replica_timeout, answer).await {
            Ok(Ok(reply::Result::Found(mut found))) => found.objects.pop().map(|found| found.object),
            _ => None,
        }
    }
}
