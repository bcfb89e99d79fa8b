//! Pub/Sub across nodes. Each node's `Broker` manages the subscriptions of that node's clients.
//!
//! A subscriber gets every message, or loses its connection. Each node keeps a [backlog] for each other member in
//! an [outbox]. If the receiver's [inbox] shows a *gap*, which means that messages may be missing, the receiver
//! disconnects the subscribers that may be affected. A crash causes a gap only if the node had [debts]: messages
//! that it had acknowledged to their publishers, but that another node lacks.
//!
//! A *run* is one process of a node, from its start to its exit.

mod backlog;
mod debts;
mod handover;
mod inbox;
mod outbox;
mod sender;

use crate::config::Limits;
use crate::parts::NodeParts;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::messages::entry::Kind;
use annulus_proto::v1::{
    Deliveries, Hello, Messages, Publish, Run, Statement, SubscriberCounts, Subscribers, expired, reply,
    request::Operation, subscribers,
};
use annulus_redis::broker::events::{EventClasses, KeyEvent};
use annulus_redis::broker::handover::Origin;
use annulus_redis::broker::{Broker, Gap, Message, NameFilter, Subscription};
use annulus_redis::store::RequestError;
use annulus_replication::peers::{NO_PLACEMENT_EPOCH, Peer, Peers};
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use futures::future::join_all;
use inbox::{Doubt, Inbox};
use outbox::Outboxes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// How long a sender keeps an entry, and how long a receiver waits for a sender that has lost its stream.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes messages to the subscribers of all nodes, and counts those subscribers.
pub(crate) struct PubSub {
    broker: Arc<Broker>,
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    limits: Arc<Limits>,
    pub(crate) outboxes: Outboxes,
    /// An inbox is locked while its entries are delivered, which keeps them in order.
    inboxes: Mutex<BTreeMap<Uuid, Arc<Mutex<Inbox>>>>,
    /// Notified when a stream has opened, which may raise a doubt.
    has_new_stream: Notify,
    /// The members whose subscribers are moving, which may include this node, each with its run.
    leaving: Mutex<BTreeMap<Uuid, u64>>,
}

impl PubSub {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            broker: parts.broker.clone(),
            ring: parts.ring.clone(),
            peers: parts.peers.clone(),
            limits: parts.limits.clone(),
            outboxes: Outboxes::new(parts),
            inboxes: Mutex::default(),
            has_new_stream: Notify::new(),
            leaving: Mutex::default(),
        }
    }

    /// Delivers a message on all nodes, and returns the number of deliveries. A node that is slow or down is not counted.
    ///
    /// # Errors
    /// Fails without a ring, because the message would reach no other node.
    pub(crate) async fn publish_to_cluster(&self, message: Message) -> Result<u64, RequestError> {
        if self.ring.epoch() == 0 {
            return Err(RequestError::NoRing);
        }
        let leaving_runs = self.leaving_runs();
        let for_peers = Publish { leaving_runs: leaving_runs.clone(), ..to_peer(&message) };
        let deliver_locally = |serial| {
            let origin = Origin { run: self.ring.run(), serial };
            self.broker.deliver_published(&message, Some(origin), Instant::now(), &leaving_runs)
        };
        self.outboxes.publish(for_peers, deliver_locally).await
    }

    /// Disconnects the subscribers that may have missed messages of a member that is cut off or gone.
    pub(crate) async fn watch_members(self: Arc<Self>) {
        let mut epochs = self.ring.watch();
        loop {
            self.outboxes.follow_ring();
            self.broker.expire_histories();
            join_all(self.find_doubts().into_iter().map(|(node, inbox, doubt)| self.resolve(node, inbox, doubt)))
                .await;
            tokio::select! {
                biased;
                Ok(()) = epochs.changed() => {}
                () = self.has_new_stream.notified() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    fn inbox(&self, node: Uuid) -> Option<Arc<Mutex<Inbox>>> {
        self.inboxes.lock().get(&node).cloned()
    }

    fn find_doubts(&self) -> Vec<(Uuid, Arc<Mutex<Inbox>>, Doubt)> {
        let mut inboxes = self.inboxes.lock();
        let mut doubts = Vec::new();
        self.peers.all().iter().for_each(|peer| _ = inboxes.entry(peer.incarnation()).or_default());
        inboxes.retain(|node, shared| {
            let mut inbox = shared.lock();
            match self.peers.by_incarnation(*node) {
                Some(peer) => inbox.check_member(|| self.peers.may_be_running(&peer)),
                None => inbox.check_other(),
            }
            doubts.extend(inbox.doubt.map(|doubt| (*node, shared.clone(), doubt)));
            !inbox.is_obsolete()
        });
        doubts
    }

    /// Asks all witnesses of a node for its debts, and disconnects the subscribers that may be affected.
    async fn resolve(&self, node: Uuid, inbox: Arc<Mutex<Inbox>>, doubt: Doubt) {
        let me = self.ring.incarnation();
        let run = &Run { node: uuid_bytes(node), run: doubt.run, next_run: doubt.next_run };
        let ask = |peer: Arc<Peer>| async move { (peer.incarnation(), self.ask_witness(&peer, run).await) };
        let mut answers =
            join_all(self.peers.all().into_iter().filter(|peer| peer.incarnation() != node).map(ask)).await;
        let needs_witness = self.outboxes.needs_witness();
        let mut inbox = inbox.lock();
        answers.push((me, Some(inbox.testify(doubt.run, doubt.next_run))));
        // If the ring requires no witnesses, a run may have acknowledged messages although no node has heard from
        // it. Any message may then be missing.
        let missing =
            if needs_witness { debts::missing(me, &answers, doubt.was_cleared) } else { Gap::everything() };
        let gap = inbox.resolve(doubt, missing);
        self.broker.disconnect(&gap, doubt.until);
    }

    async fn ask_witness(&self, peer: &Arc<Peer>, run: &Run) -> Option<Statement> {
        let no_key = Bytes::new();
        let is_asked = peer.has_connected();
        let request = || peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::FindStatement(run.clone()));
        match timeout(self.limits.request_timeout, is_asked.then(request)?).await {
            Ok(Ok(reply::Result::Statement(statement))) => Some(statement),
            // A witness that has shut down has forgotten everything.
            _ => self.inbox(peer.incarnation())?.lock().has_ended.then(Statement::default),
        }
    }

    /// Returns what this node has witnessed of a run of another node.
    pub(crate) fn handle_find_statement(&self, node: Uuid, run: &Run) -> reply::Result {
        let statement = self.inbox(node).map(|inbox| inbox.lock().testify(run.run, run.next_run));
        reply::Result::Statement(statement.unwrap_or_default())
    }

    /// Records that another node has opened a stream.
    pub(crate) fn stream_opened(&self, sender: Uuid, hello: &Hello, closed: CancellationToken) {
        if let Some(until) = self.inboxes.lock().entry(sender).or_default().lock().open(hello, closed) {
            self.broker.disconnect(&Gap::everything(), until);
        }
        self.has_new_stream.notify_one();
    }

    /// Delivers the new entries of a batch. Passes those that are not messages to `handle_other`, with the time at which they were
    /// queued. Returns `None` if the sender has restarted since, or if its previous run may have left a gap.
    pub(crate) fn handle_messages(
        &self,
        sender: Uuid,
        mut batch: Messages,
        handle_other: impl Fn(Kind, Instant),
    ) -> Option<reply::Result> {
        let inbox = self.inbox(sender)?;
        let mut inbox = Some(inbox.lock()).filter(|inbox| inbox.accepts(&batch))?;
        if let Some((gap, until)) = inbox.start_batch(&mut batch) {
            self.broker.disconnect(&gap, until);
        }
        let counts = (batch.first..u64::MAX).zip(batch.entries).map_while(|(number, entry)| {
            if number < inbox.next {
                return Some(0);
            }
            let published_at = inbox.published_at(entry.age_ms);
            let mut count = 0;
            match entry.kind {
                Some(Kind::Message(mut message)) => {
                    let origin = (message.serial > 0).then_some(Origin { run: batch.run, serial: message.serial });
                    let leaving_runs = std::mem::take(&mut message.leaving_runs);
                    count =
                        self.broker.deliver_published(&from_peer(message), origin, published_at, &leaving_runs);
                }
                Some(Kind::Offer(offer)) => (!self.broker.has_subscribers(&from_peer(offer))).then_some(())?,
                other => {
                    inbox.has_ended |= matches!(other, Some(Kind::End(_)));
                    other.into_iter().for_each(|kind| handle_other(kind, published_at));
                }
            }
            inbox.next = number + 1;
            Some(count)
        });
        Some(reply::Result::Deliveries(Deliveries { counts: counts.collect() }))
    }

    /// Counts the subscribers of each channel or pattern on all reachable nodes, for the client at the address `client`. Also returns
    /// whether all nodes have replied.
    ///
    /// A *cluster client* is one that has requested the cluster topology. It queries every node and adds up the results itself, so it
    /// gets only this node's counts. Only a node that served the topology knows that the client is a cluster client. If a peer served
    /// it, that peer sets `is_cluster_client` in its reply.
    pub(crate) async fn count_subscribers(
        &self,
        subscription: Subscription,
        names: NameFilter,
        client: Option<IpAddr>,
        tenant: Bytes,
    ) -> (BTreeMap<Bytes, u64>, bool) {
        let broker = &self.broker;
        // A cluster client cannot query a node that is leaving. The counts for such a client therefore name no
        // leaving runs, so that moving subscribers are counted by the nodes to which they move.
        let local = BTreeMap::from_iter(broker.subscribers(subscription, &names, &tenant, &[]));
        if client.is_some_and(|client| broker.is_cluster_client(client)) {
            return (local, true);
        }
        let leaving_runs = self.leaving_runs();
        let mut totals = BTreeMap::from_iter(broker.subscribers(subscription, &names, &tenant, &leaving_runs));
        let kind = match subscription {
            Subscription::Channel => subscribers::Kind::Channels,
            Subscription::Pattern => subscribers::Kind::Patterns,
            Subscription::ShardChannel => subscribers::Kind::ShardChannels,
        };
        let (names, pattern) = match names {
            NameFilter::Exact(names) => (names, Bytes::new()),
            NameFilter::Matching(pattern) => (Vec::new(), pattern),
        };
        let client = client.map_or_else(String::new, |client| client.to_string());
        let request = Subscribers { kind: kind.into(), names, pattern, client, tenant, leaving_runs };
        let mut missing = self.peers.all().len();
        for response in self.peers.broadcast(&Operation::Subscribers(request)).await {
            let reply::Result::SubscriberCounts(SubscriberCounts { names, counts, is_cluster_client }) = response
            else {
                continue;
            };
            if is_cluster_client {
                return (local, true);
            }
            missing = missing.saturating_sub(1);
            names.into_iter().zip(counts).for_each(|(name, count)| *totals.entry(name).or_default() += count);
        }
        (totals, missing == 0)
    }

    /// Returns this node's subscriber counts, in reply to a peer's `count_subscribers`.
    pub(crate) fn handle_subscribers(&self, request: &Subscribers) -> reply::Result {
        let subscription = match request.kind() {
            subscribers::Kind::Channels => Subscription::Channel,
            subscribers::Kind::Patterns => Subscription::Pattern,
            subscribers::Kind::ShardChannels => Subscription::ShardChannel,
        };
        let names = match request.names.is_empty() {
            true => NameFilter::Matching(request.pattern.clone()),
            false => NameFilter::Exact(request.names.clone()),
        };
        let broker = &self.broker;
        let subscribers = broker.subscribers(subscription, &names, &request.tenant, &request.leaving_runs);
        let (names, counts) = subscribers.into_iter().unzip();
        let is_cluster_client = request.client.parse().is_ok_and(|client| broker.is_cluster_client(client));
        reply::Result::SubscriberCounts(SubscriberCounts { names, counts, is_cluster_client })
    }
}

fn from_peer(Publish { channel, payload, sharded, tenant, .. }: Publish) -> Message {
    Message { channel, payload, sharded, tenant }
}

/// Copies a message, because a backlog must not retain its publisher's read buffer.
pub(super) fn to_peer(message: &Message) -> Publish {
    let Message { channel, payload, sharded, tenant } = message.copy();
    Publish { channel, payload, sharded, tenant, ..Publish::default() }
}

/// Returns the keyspace and keyevent messages for an expired key. Like `del`, `expired` is published even if no class is enabled.
pub(super) fn expired_messages(expired: &expired::Key) -> Vec<Message> {
    KeyEvent::new(expired.key.clone(), "expired").messages(EventClasses::default())
}
