//! Sends the entries of one outbox to its member: in order, one batch at a time, and again until they are acknowledged.
//!
//! A large message is first *offered* without its payload. The receiver decides at that point of the sequence whether it needs the
//! payload, so a new subscription needs no announcement.

use super::OUTAGE_MAX;
use super::backlog::{Backlog, Batch};
use super::debts::Debts;
use annulus_proto::v1::messages::{Entry, entry::Kind};
use annulus_proto::v1::{Messages, Publish, Statement, reply, request::Operation};
use annulus_replication::peers::{NO_PLACEMENT_EPOCH, Peer, PeerError, Peers};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

/// Payloads up to this size are sent without an offer.
const UNOFFERED_BYTES_MAX: usize = 1 << 10;
/// A member that has not answered an offer by then gets the payloads, before its silence closes the stream.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of entries in [`Sender::subscribed`].
const SUBSCRIBED_MAX: usize = 4096;

pub(super) struct Outbox {
    pub(super) backlog: Mutex<Backlog>,
    /// Notified when there may be a new entry or statement.
    pub(super) has_work: Notify,
}

/// The debts of this node, which all senders share.
pub(super) struct Ledger {
    pub(super) debts: watch::Sender<Debts>,
    /// The latest statement that any member has acknowledged.
    pub(super) witnessed_version: watch::Sender<u64>,
}

/// The task that empties one outbox.
pub(super) struct Sender {
    outbox: Arc<Outbox>,
    ledger: Arc<Ledger>,
    node: Bytes,
    run: u64,
    /// The run of the member that has last acknowledged a statement, and the version of that statement.
    stated: (u64, u64),
    /// Hashes of the channels whose last large message the member has delivered. They need no offer, which saves a round trip.
    subscribed: HashSet<u64>,
    /// False after the member has stopped at an offer.
    may_offer: bool,
}

impl Sender {
    /// `node` and `run` identify this process.
    pub(super) fn new(outbox: Arc<Outbox>, ledger: Arc<Ledger>, node: Bytes, run: u64) -> Self {
        Self { outbox, ledger, node, run, stated: (0, 0), subscribed: HashSet::new(), may_offer: true }
    }

    pub(super) async fn run(mut self, peers: Arc<Peers>, member: Uuid) {
        let connected = || peers.by_incarnation(member).filter(|peer| peer.is_connected());
        let mut debts = self.ledger.debts.subscribe();
        loop {
            while self.outbox.backlog.lock().is_empty()
                && !connected().is_some_and(|peer| self.lacks_statement(&peer))
            {
                tokio::select! {
                    biased;
                    () = self.outbox.has_work.notified() => {}
                    _ = debts.changed() => {}
                }
            }
            self.outbox.backlog.lock().expire(OUTAGE_MAX);
            let sent = match connected() {
                Some(peer) => self.send_batch(&peer).await,
                None => Err(PeerError::Down),
            };
            let Err(error) = sent else { continue };
            if error != PeerError::Overloaded {
                self.outbox.backlog.lock().release_publishers();
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn lacks_statement(&self, peer: &Peer) -> bool {
        self.stated != (peer.run(), self.ledger.debts.borrow().version())
    }

    async fn send_batch(&mut self, peer: &Arc<Peer>) -> Result<(), PeerError> {
        let batch = self.outbox.backlog.lock().next_batch();
        let peer_run = peer.run();
        let statement = self.lacks_statement(peer).then(|| self.ledger.debts.borrow().statement());
        let counts = self.exchange(peer, &batch, statement.as_ref()).await?;
        if let Some(Statement { version, .. }) = statement {
            self.stated = (peer_run, version);
            self.ledger.witnessed_version.send_modify(|witnessed| *witnessed = version.max(*witnessed));
        }
        self.may_offer = counts.len() == batch.entries.len();
        if self.subscribed.len() > SUBSCRIBED_MAX {
            self.subscribed.clear();
        }
        for ((kind, _), &count) in batch.entries.iter().zip(&counts) {
            let Some((channel, _)) = large_message(kind) else { continue };
            _ = if count > 0 { self.subscribed.insert(channel) } else { self.subscribed.remove(&channel) };
        }
        let mut backlog = self.outbox.backlog.lock();
        backlog.acknowledge(batch.first, &counts);
        if let Some(end) = backlog.acknowledged() {
            self.ledger.debts.send_if_modified(|debts| debts.settle(peer.incarnation(), end));
        }
        Ok(())
    }

    /// Returns an entry's message if it is large, and the member may not need it.
    fn to_offer<'a>(&self, kind: &'a Kind) -> Option<&'a Publish> {
        large_message(kind).filter(|(channel, _)| !self.subscribed.contains(channel)).map(|(_, message)| message)
    }

    /// Sends a batch, and returns the deliveries of the entries that the member has taken.
    async fn exchange(
        &self,
        peer: &Arc<Peer>,
        batch: &Batch,
        statement: Option<&Statement>,
    ) -> Result<Vec<u64>, PeerError> {
        let age_ms = |since: &Instant| since.elapsed().as_millis() as u64;
        let send = |has_offers: bool| {
            let entries = batch.entries.iter().map(|(kind, queued_at)| Entry {
                age_ms: age_ms(queued_at),
                kind: Some(match has_offers.then(|| self.to_offer(kind)).flatten() {
                    Some(message) => Kind::Offer(Publish { payload: Bytes::new(), ..message.clone() }),
                    None => Kind::clone(kind),
                }),
            });
            let gap = batch.gap.as_ref().map(|(gap, until)| (gap.to_bytes(), age_ms(until)));
            let follows_gap = gap.is_some();
            let (gap, gap_age_ms) = gap.unwrap_or_default();
            let node = self.node.clone();
            let run = self.run;
            let first = batch.first;
            let statement = statement.cloned().map(Box::new);
            request(
                peer,
                Messages { node, run, first, follows_gap, entries: entries.collect(), gap, gap_age_ms, statement },
            )
        };
        if !(self.may_offer
            && peer.is_responsive()
            && batch.entries.iter().any(|(kind, _)| self.to_offer(kind).is_some()))
        {
            return send(false).await;
        }
        let mut offered = pin!(send(true));
        if let Ok(counts) = timeout(ANSWER_WAIT_MAX, &mut offered).await {
            return counts;
        }
        // Send the batch again with its payloads. That is safe, because the member delivers each entry only once.
        let (offered, complete) = futures::join!(offered, send(false));
        let mut counts = offered?;
        counts.extend(complete.into_iter().flatten().skip(counts.len()));
        Ok(counts)
    }
}

async fn request(peer: &Arc<Peer>, messages: Messages) -> Result<Vec<u64>, PeerError> {
    let no_key = Bytes::new();
    match timeout(OUTAGE_MAX, peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::Messages(messages))).await {
        Ok(Ok(reply::Result::Deliveries(deliveries))) => Ok(deliveries.counts),
        Ok(Err(error)) => Err(error),
        Ok(Ok(_)) | Err(_) => Err(PeerError::Protocol),
    }
}

/// Returns a message that is worth an offer, with a hash of its channel.
fn large_message(kind: &Kind) -> Option<(u64, &Publish)> {
    let Kind::Message(message @ Publish { channel, payload, sharded, tenant, .. }) = kind else { return None };
    let hash = || BuildHasherDefault::<DefaultHasher>::default().hash_one((channel, sharded, tenant));
    (payload.len() > UNOFFERED_BYTES_MAX).then(|| (hash(), message))
}
