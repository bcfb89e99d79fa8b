//! Tells the other nodes which events this node's clients want. A node that has served writes without knowing of a subscription reports
//! a gap, which disconnects the subscribers.

use super::KeyspaceEvents;
use crate::services::pubsub::OUTAGE_MAX;
use annulus_proto::v1::{Listeners, Stored, reply, request::Operation};
use annulus_proto::{FieldError, uuid_bytes, uuid_from};
use annulus_redis::broker::events::{ALL_DATABASES, EventClasses, EventSubscriptions};
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

/// Interval between announcements of this node's keyspace subscriptions, while it has any.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// While this node has keyspace subscriptions, it checks at this interval for nodes that have just started. Such
/// nodes know of no subscriptions yet.
const PEERS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A request to a peer has a key and its placement epoch. Announcements are not routed by key, so they are sent with an empty key and this
/// placeholder.
const NO_PLACEMENT_EPOCH: u64 = 0;

/// The subscriptions that this node has confirmed to its clients.
#[derive(Default)]
pub(super) struct Confirmed {
    /// Whether there are any.
    exists: bool,
    /// The members that had not acknowledged a subscription when it was confirmed to its client, each with the
    /// time of that confirmation.
    pub(super) unaware: BTreeMap<Uuid, Instant>,
}

impl KeyspaceEvents {
    /// Announces this node's keyspace subscriptions to the other nodes: periodically, and as soon as another node is up.
    pub(crate) async fn announce_periodically(self: Arc<Self>, store: Arc<dyn KeyValue>) {
        let peers_up = || self.peers.all().iter().filter(|peer| peer.is_up()).count();
        let mut had_subscribers = false;
        let mut silent_since = BTreeMap::new();
        loop {
            let due = Instant::now() + ANNOUNCE_INTERVAL;
            let peers_before = peers_up();
            let has_subscribers = !self.broker.event_subscriptions().is_empty();
            // Announce once more after the last subscriber has left, so that the other nodes stop sending events.
            if has_subscribers || had_subscribers || self.confirmed.lock().exists {
                let silent = self.send_announcement(&*store).await;
                self.check_silent_members(&silent, &mut silent_since);
            } else {
                silent_since.clear();
            }
            had_subscribers = has_subscribers;
            self.broker.events.remove_expired_announcements();
            while Instant::now() < due && peers_up() == peers_before {
                tokio::time::sleep(if has_subscribers { PEERS_POLL_INTERVAL } else { ANNOUNCE_INTERVAL }).await;
            }
        }
    }

    /// Disconnects this node's subscribers of keyspace events if a member that may be running has acknowledged no
    /// announcement for `OUTAGE_MAX`. That member has forgotten the subscriptions, and so sends no events for
    /// them.
    fn check_silent_members(&self, silent: &[Uuid], silent_since: &mut BTreeMap<Uuid, Instant>) {
        let is_running =
            |node: &&Uuid| self.peers.by_incarnation(**node).is_some_and(|peer| self.peers.may_be_running(&peer));
        let since = |node: &Uuid| (*node, silent_since.get(node).copied().unwrap_or_else(Instant::now));
        *silent_since = silent.iter().filter(is_running).map(since).collect();
        if silent_since.values().any(|since| since.elapsed() >= OUTAGE_MAX) {
            silent_since.clear();
            self.report_gap(self.ring.incarnation(), ALL_DATABASES);
        }
    }

    /// Announces a new subscription or setting, which the caller then confirms to its client.
    pub(crate) async fn announce(&self, store: &dyn KeyValue) {
        let unaware = self.send_announcement(store).await;
        let mut confirmed = self.confirmed.lock();
        if !self.broker.event_subscriptions().is_empty() {
            confirmed.exists = true;
            confirmed.unaware.extend(unaware.into_iter().map(|node| (node, Instant::now())));
        }
    }

    /// Announces this node's keyspace subscriptions to all nodes, together with the enabled event classes. The classes are a
    /// cluster-wide setting, which is read from `store`. Returns the members that have not acknowledged the announcement.
    async fn send_announcement(&self, store: &dyn KeyValue) -> Vec<Uuid> {
        self.load_classes(store).await;
        let listeners = &self.listeners();
        let peers = self.peers.all();
        self.record(self.ring.incarnation(), listeners.clone());
        let requests = peers.into_iter().map(|peer| async move {
            let node = peer.incarnation();
            let unaware_since = self.confirmed.lock().unaware.get(&node).copied();
            let request =
                Operation::Listeners(Listeners { is_late: unaware_since.is_some(), ..listeners.clone() });
            let reply =
                timeout(self.limits.replica_timeout, peer.request(Bytes::new(), NO_PLACEMENT_EPOCH, request));
            if !peer.is_up() || !matches!(reply.await, Ok(Ok(reply::Result::Stored(_)))) {
                return Some(node);
            }
            self.confirmed.lock().unaware.retain(|other, since| (*other, Some(*since)) != (node, unaware_since));
            None
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    fn listeners(&self) -> Listeners {
        let events = &self.broker.events;
        let mut confirmed = self.confirmed.lock();
        // Take the timestamp before reading the subscriptions. Several announcements may be in flight, and receivers keep the one with
        // the latest timestamp. If the order were reversed, that announcement could lack a subscription that another one includes.
        let announced_at = self.replica.clock.now().0;
        let node = self.ring.incarnation();
        let subscriptions = self.broker.event_subscriptions();
        let (classes, set_at) = events.classes();
        if subscriptions.is_empty() {
            *confirmed = Confirmed::default();
        }
        confirmed.unaware.retain(|node, _| self.peers.by_incarnation(*node).is_some());
        Listeners {
            node: uuid_bytes(node),
            channels: subscriptions.channels.into_iter().collect(),
            patterns: subscriptions.patterns.into_iter().collect(),
            classes: classes.to_string(),
            set_at,
            announced_at,
            is_renewal: confirmed.exists,
            is_late: false,
        }
    }

    /// Asks the other nodes for their subscriptions. A node does this before it serves its first client.
    pub(crate) async fn learn_subscriptions(&self) {
        let request = Operation::GetListeners(uuid_bytes(self.ring.incarnation()));
        for reply in self.peers.broadcast(&request).await {
            if let reply::Result::Listeners(listeners) = reply {
                let _ = self.handle_listeners(Listeners { is_renewal: false, ..*listeners });
            }
        }
    }

    /// Announces this node's subscriptions to a node that has just started. If this reply is lost, that node
    /// detects the gap when the announcement is next renewed.
    pub(crate) fn handle_get_listeners(&self, node: Uuid) -> reply::Result {
        self.confirmed.lock().unaware.remove(&node);
        reply::Result::Listeners(Box::new(self.listeners()))
    }

    /// Records another node's announcement.
    pub(crate) fn handle_listeners(&self, listeners: Listeners) -> Result<reply::Result, FieldError> {
        self.record(uuid_from("node", &listeners.node)?, listeners);
        // `Stored` is the plain acknowledgement.
        Ok(reply::Result::Stored(Stored::default()))
    }

    fn record(&self, node: Uuid, listeners: Listeners) {
        let Listeners { channels, patterns, classes, set_at, announced_at, is_renewal, is_late, .. } = listeners;
        let events = &self.broker.events;
        let was_unaware = is_late || (is_renewal && !events.knows(node));
        // Parsing may fail, because a newer release may have more event classes.
        if let Some(classes) = EventClasses::parse(classes.as_bytes()) {
            events.set_classes(classes, set_at);
        }
        let (channels, patterns) = (channels.into_iter().collect(), patterns.into_iter().collect());
        events.record_announcement(node, EventSubscriptions { channels, patterns }, announced_at);
        if was_unaware && events.has_served_writes() {
            self.report_gap(node, ALL_DATABASES);
        }
    }
}
