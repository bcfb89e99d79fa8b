//! Delivering hints: to the member they were written for as soon as it answers, or, when the ring has moved the
//! partition away from it, to those that hold the partition now.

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
/// Hints of one member under way at once: the back-pressure on the receiver.
const AT_ONCE_MAX: usize = 32;
/// Members whose hints are gone through at once.
const WALKS_MAX: usize = 4;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// What delivering hints takes.
pub struct Delivery {
    /// Between two looks at whose hints are to be delivered.
    pub pause: Duration,
    /// Where the hints are, who they are for, and how fast that may go.
    pub puller: Arc<Puller>,
}

/// Where a hint has gone.
struct Handoff {
    /// Whether all holders have it.
    to_all: bool,
    /// Sent for that.
    bytes: u64,
}

impl Delivery {
    /// Delivers hints for as long as the node runs.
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

    /// Whose hints are to be gone through now, those first that can be delivered.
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

    /// Goes through the hints for a member once.
    async fn walk(&self, target: Uuid) -> (Uuid, Walked) {
        let (mut walked, mut after) = (Walked::default(), None);
        loop {
            let (bytes, next) = self.page(target, after, &mut walked).await;
            self.puller.limits.sending.take(bytes);
            self.puller.limits.sending.ready().await;
            // Requests get their turn.
            tokio::task::yield_now().await;
            if next.is_none() {
                return (target, walked);
            }
            after = next;
        }
    }

    /// Delivers the hints of a page. Returns how many bytes were sent, and where the next page begins.
    async fn page(&self, target: Uuid, after: Option<Bytes>, walked: &mut Walked) -> (u64, Option<Bytes>) {
        // What is read here is on its way until the last of it is stored.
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

    /// Gives the object to all that must have it before the hint is removed. If one does not take it the hint stays, and is
    /// tried again.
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

/// The members that must have the object before the hint may go: its target while the ring lists it for the partition, else
/// all current holders of the partition.
fn receivers(installed: &Installed, target: Uuid, hint: &HeldHint) -> Vec<MemberIndex> {
    let holders = installed.placement(hint.token).holders();
    let member = installed.view.ring().member_by_incarnation(target);
    match member.filter(|member| holders.contains(&member.index)) {
        Some(member) => vec![member.index],
        None if fault_injection::is("hint-dropped-on-ring-change") => Vec::new(),
        None => holders,
    }
}
