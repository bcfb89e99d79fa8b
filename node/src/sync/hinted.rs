//! Hinted handoff. Hints are delivered to their target member as soon as it is reachable. If the partition has moved away from
//! that member, they go to its current replicas.

mod due;

use super::pull::Puller;
use crate::fault_injection;
use crate::replica::HeldHint;
use crate::ring_state::Installed;
use annulus_proto::v1::{reply, request::Operation};
use bytes::Bytes;
use due::{Backoff, DeliveryConditions, Walked};
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

const PAGE_HINTS_MAX: usize = 256;
/// Maximum number of in-flight hints for one member, which limits the load on the receiver.
const AT_ONCE_MAX: usize = 32;
/// Maximum number of members whose hints are scanned concurrently.
const WALKS_MAX: usize = 4;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that delivers hints.
pub struct Delivery {
    /// Interval between checks for deliverable hints.
    pub pause: Duration,
    /// Provides the hints, the peers to send them to, and the rate limit.
    pub puller: Arc<Puller>,
}

/// The result of delivering one hint.
struct Handoff {
    /// Whether all required receivers have stored it.
    to_all: bool,
    /// Number of bytes sent.
    bytes: u64,
}

impl Delivery {
    /// Delivers hints until the node stops.
    pub async fn run(self) {
        let (mut backoff, mut walks) = (Backoff::new(self.pause), FuturesUnordered::new());
        loop {
            tokio::select! {
                Some((target, walked)) = walks.next() => backoff.ended(target, walked, Instant::now()),
                () = tokio::time::sleep(self.pause) => {
                    let due = self.due(&mut backoff, WALKS_MAX - walks.len());
                    walks.extend(due.into_iter().map(|target| self.walk(target)));
                }
            }
            self.puller.replica.hints.note_oldest(backoff.oldest_ms());
        }
    }

    /// Returns the members whose hints are due for a delivery pass, with the reachable ones first.
    fn due(&self, backoff: &mut Backoff, walks_max: usize) -> Vec<Uuid> {
        let targets = self.puller.replica.hints.targets();
        backoff.keep(&targets);
        let Some(installed) = self.puller.ring.load() else { return Vec::new() };
        let conditions = |target: Uuid| {
            (target, DeliveryConditions::of(&installed.view, target, |index| self.is_reached(&installed, index)))
        };
        let (reached, others): (Vec<_>, Vec<_>) =
            targets.into_iter().map(conditions).partition(|(_, seen)| seen.is_reached());
        let (targets, now) = (reached.into_iter().chain(others), Instant::now());
        targets
            .filter_map(|(target, seen)| backoff.begin(target, seen, now).then_some(target))
            .take(walks_max)
            .collect()
    }

    fn is_reached(&self, installed: &Installed, index: MemberIndex) -> bool {
        installed.me == Some(index) || self.puller.peers.by_index(index).is_some_and(|peer| peer.is_up())
    }

    /// Makes one delivery pass (*walk*) over the hints for a member.
    async fn walk(&self, target: Uuid) -> (Uuid, Walked) {
        let (mut walked, mut after) = (Walked::default(), None);
        loop {
            let (bytes, next) = self.page(target, after, &mut walked).await;
            self.puller.limits.sending.take(bytes);
            self.puller.limits.sending.ready().await;
            // Yield to client requests.
            tokio::task::yield_now().await;
            if next.is_none() {
                return (target, walked);
            }
            after = next;
        }
    }

    /// Delivers one page of hints. Returns the number of bytes sent, and the cursor for the next page.
    async fn page(&self, target: Uuid, after: Option<Bytes>, walked: &mut Walked) -> (u64, Option<Bytes>) {
        // These hints count as in flight until the last one is stored.
        let _operation = self.puller.replica.begin_operation();
        let page = match self.puller.replica.hints.page(target, after, PAGE_HINTS_MAX).await {
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(%error, "cannot read hints");
                return (0, None);
            }
        };
        let Some(installed) = self.puller.ring.load() else { return (0, None) };
        let installed = &installed;
        let mut answers = futures::stream::iter(page.hints)
            .map(|hint| async move { (self.give(installed, target, &hint).await, hint) })
            .buffer_unordered(AT_ONCE_MAX);
        let (mut delivered, mut bytes) = (Vec::new(), 0);
        while let Some((handoff, hint)) = answers.next().await {
            bytes += handoff.bytes;
            if handoff.to_all || fault_injection::is("hint-dropped-unacknowledged") {
                delivered.push(hint);
            } else {
                walked.oldest_ms = written_ms(&hint).into_iter().chain(walked.oldest_ms).min();
            }
        }
        match self.puller.replica.hints.delivered(&delivered).await {
            Ok(()) => walked.delivered += delivered.len() as u64,
            Err(error) => tracing::debug!(%error, "cannot delete delivered hints yet"),
        }
        (bytes, page.next)
    }

    /// Sends the object to every member that must have it before the hint is deleted. If one of them does not store it, the hint
    /// remains and is retried later.
    async fn give(&self, installed: &Installed, target: Uuid, hint: &HeldHint) -> Handoff {
        let mut handoff = Handoff { to_all: true, bytes: 0 };
        for receiver in receivers(installed, target, hint) {
            if !self.is_reached(installed, receiver) || !self.store_at(installed, receiver, hint).await {
                handoff.to_all = false;
                return handoff;
            }
            handoff.bytes += (hint.key.len() + hint.object.len()) as u64;
        }
        handoff
    }

    async fn store_at(&self, installed: &Installed, receiver: MemberIndex, hint: &HeldHint) -> bool {
        let placement_epoch = installed.view.placement_epoch(hint.token);
        if installed.me == Some(receiver) {
            let stored = self.puller.replica.store(hint.token, &hint.key, hint.object.clone(), placement_epoch);
            return stored.await.is_ok();
        }
        let Some(peer) = self.puller.peers.by_index(receiver) else { return false };
        let request = peer.request(hint.key.clone(), placement_epoch, Operation::Store(hint.object.clone()));
        matches!(tokio::time::timeout(ANSWER_TIMEOUT, request).await, Ok(Ok(reply::Result::Stored(_))))
    }
}

fn written_ms(hint: &HeldHint) -> Option<u64> {
    let object = Object::decode(hint.object.clone()).ok()?;
    object.max_timestamp().map(Hlc::millis)
}

/// Returns the members that must have the object before the hint may be deleted: its target if that is still a replica of the
/// partition, and otherwise all current replicas.
fn receivers(installed: &Installed, target: Uuid, hint: &HeldHint) -> Vec<MemberIndex> {
    let holders = installed.placement(hint.token).holders();
    let member = installed.view.ring().member_by_incarnation(target);
    match member.filter(|member| holders.contains(&member.index)) {
        Some(member) => vec![member.index],
        None if fault_injection::is("hint-dropped-on-ring-change") => Vec::new(),
        None => holders,
    }
}
