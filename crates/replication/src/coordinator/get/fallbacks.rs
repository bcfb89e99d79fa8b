//! Sloppy reads: fallbacks respond with the hints that they store for replicas that are down.
//!
//! A fallback usually has no hint for a key, even if the key exists. Its empty response still counts towards the quorum, so the read
//! may miss the value. Fallbacks are therefore queried only when every replica that has not responded is confirmed to be down. A
//! replica that delays its response until a transaction is decided counts as up.

use super::QuorumRead;
use crate::peers::Outage;
use annulus_proto::v1::{ReadHint, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::read::Event;
use std::pin::pin;
use tokio::time::timeout;

impl QuorumRead {
    /// Checks whether all replicas that have not responded are down. Returns `None` if fallbacks cannot be used: the read is not
    /// sloppy, the partition has no fallback, or this node is itself a replica that has not responded.
    pub(super) async fn check_outage(&self) -> Option<Outage> {
        let view = &self.installed.view;
        view.fallbacks(view.partition(self.key_read.token)).next().filter(|_| self.sloppy)?;
        let peers = &self.quorum.peers;
        let replicas = self.machine.lock().replicas_to_probe();
        let unresponsive: Vec<_> =
            replicas.into_iter().map(|member| peers.by_index(member)).collect::<Option<_>>()?;
        Some(peers.check_outages(&unresponsive).await)
    }

    /// Queries the fallbacks one at a time, each in place of a replica that has not responded. Returns whether the quorum was reached.
    pub(super) async fn query_fallbacks(&self) -> bool {
        let view = &self.installed.view;
        let mut fallbacks = view.fallbacks(view.partition(self.key_read.token));
        let missing = self.machine.lock().missing_replicas();
        for replica in missing {
            while !self.machine.lock().has_quorum() {
                let Some(fallback) = fallbacks.next().filter(|_| !self.has_timed_out()) else { return false };
                if let Some(object) = self.read_hint(fallback).await {
                    self.machine.lock().handle(Event::HintRead(replica, object));
                    break;
                }
            }
        }
        self.machine.lock().has_quorum()
    }

    /// Returns the hints that `fallback` stores for the key. Returns empty bytes if the fallback has no hint, and
    /// `None` if it cannot be read.
    async fn read_hint(&self, fallback: MemberIndex) -> Option<Bytes> {
        let quorum = &self.quorum;
        let key_read = &self.key_read;
        if self.installed.me == Some(fallback) {
            return quorum.replica.hints.read_merged(key_read.token, &key_read.key).await.ok();
        }
        let peer = quorum.peers.by_index(fallback).filter(|peer| peer.is_up())?;
        let operation = Operation::ReadHint(ReadHint {});
        // The placement epoch is the version of the key's replica list.
        let mut response = pin!(peer.request(key_read.key.clone(), key_read.placement_epoch, operation));
        loop {
            match timeout(quorum.limits.replica_timeout, &mut response).await {
                Ok(Ok(reply::Result::Found(mut found))) => return found.objects.pop().map(|found| found.object),
                // Keep waiting while a long frame is arriving, because it may contain a large hint. The next
                // fallback would have only an older hint, or none.
                Err(_) if peer.is_sending_parts() && !self.has_timed_out() => {}
                _ => return None,
            }
        }
    }

    fn has_timed_out(&self) -> bool {
        self.started.elapsed() >= self.quorum.limits.request_timeout
    }
}
