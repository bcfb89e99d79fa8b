//! Pub/sub: delivers messages to the subscribers on this node.
//!
//! A message is sent to every node, which delivers it to the connections that are subscribed to its channel or to a matching
//! pattern. Each connection has a bounded mailbox. If the mailbox overflows, or if this node may have missed messages, the connection
//! is closed, as in Redis.
//!
//! The broker also delivers invalidations for client-side caching, and remembers *cluster clients*: clients that have requested the
//! cluster topology. Such a client sends `PUBSUB` and `CLIENT LIST` to every node and combines the results, so each node must
//! report only its own subscribers and connections to that client.

pub(crate) mod cached_keys;
pub mod events;
mod gap;
pub mod handover;
mod mailbox;
pub(crate) mod tenant;

pub use gap::Gap;
pub use mailbox::Mailbox;

use crate::database::Database;
use crate::glob;
use bytes::Bytes;
use cached_keys::TrackingTable;
use events::{EventRegistry, EventSubscriptions, LocalSubscriptions, matches_command_events};
use handover::{Origin, Sequences};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The channel for the invalidations of `CLIENT TRACKING … REDIRECT`. The payload is one key, or empty to invalidate all keys.
pub(crate) const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";

/// A pub/sub message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The channel that it is published to.
    pub channel: Bytes,
    /// The message body.
    pub payload: Bytes,
    /// Whether the channel is a shard channel. Shard channels have separate subscribers, and match no patterns.
    pub sharded: bool,
    /// The name of the publisher's tenant, or empty if it has none. Other tenants do not receive the message.
    pub tenant: Bytes,
}

impl Message {
    /// Creates a message that the server itself publishes.
    pub(crate) fn from_server(channel: Bytes, payload: Bytes) -> Self {
        Self { channel, payload, sharded: false, tenant: Bytes::new() }
    }
}

/// Kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subscription {
    /// A channel (`SUBSCRIBE`).
    Channel,
    /// All channels that match a pattern (`PSUBSCRIBE`).
    Pattern,
    /// A shard channel (`SSUBSCRIBE`).
    ShardChannel,
}

/// Selects channels or patterns in a query for subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameFilter {
    /// Exactly these names.
    Exact(Vec<Bytes>),
    /// All names that match a pattern.
    Matching(Bytes),
}

/// A message, with the subscription that it matched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The published message.
    pub message: Message,
    /// The pattern that matched, or `None` for a subscription to the channel itself.
    pub pattern: Option<Bytes>,
}

/// The subscribers of each channel or pattern.
type Listeners = HashMap<Bytes, Vec<Listener>>;

#[derive(Debug)]
struct Listener {
    mailbox: Arc<Mailbox>,
    /// When the client subscribed. `None` if the subscription has moved here from another node. `None` compares as
    /// earlier than any time.
    since: Option<Instant>,
}

/// A client with broadcast tracking (`CLIENT TRACKING ON BCAST`), which is notified of changed keys whether or not it has read
/// them.
#[derive(Debug)]
struct TrackingClient {
    /// Prefixes of the tracked keys. If empty, all keys are tracked.
    prefixes: Vec<Bytes>,
    /// The databases that the client's user may not access.
    hidden: Vec<Database>,
    /// The connection owns the mailbox, so this reference dies when the connection closes.
    mailbox: Weak<Mailbox>,
}

/// How long an address is remembered as a cluster client after its last connection has closed.
const CLUSTER_CLIENT_TTL: Duration = Duration::from_secs(600);
/// Maximum number of remembered cluster client addresses.
const CLUSTER_CLIENTS_MAX: usize = 10_000;

/// Lists the open connections of a node.
pub(crate) trait ClientLister: std::fmt::Debug + Send + Sync {
    /// See [`Broker::list_clients`].
    fn list(&self, filter: &[Bytes], member: u16) -> String;
    /// See [`Broker::client_users`].
    fn users(&self) -> Vec<(SocketAddr, String)>;
}

/// The subscriptions on this node.
#[derive(Debug, Default)]
pub struct Broker {
    /// The addresses of cluster clients, and when each last had a connection.
    cluster_clients: Mutex<HashMap<IpAddr, Instant>>,
    tracking_clients: RwLock<Vec<TrackingClient>>,
    tracking_client_added: Notify,
    /// The keys that clients cache, in the tracking modes other than broadcast.
    pub(crate) tracking_table: Arc<TrackingTable>,
    /// Set once the node serves clients.
    pub(crate) client_lister: OnceLock<Box<dyn ClientLister>>,
    channels: RwLock<Listeners>,
    patterns: RwLock<Listeners>,
    shard_channels: RwLock<Listeners>,
    /// This node's subscriptions to keyspace events that are caused by commands. No command causes the `expired` event.
    local_subscriptions: Mutex<LocalSubscriptions>,
    /// The keyspace event subscriptions of all nodes.
    pub events: EventRegistry,
    /// Locked while a published message is delivered. Take this lock before the locks of the listeners.
    sequences: Mutex<Sequences>,
    pub(crate) may_have_movable_subscribers: AtomicBool,
}

impl Broker {
    fn listeners(&self, subscription: Subscription) -> &RwLock<Listeners> {
        match subscription {
            Subscription::Channel => &self.channels,
            Subscription::Pattern => &self.patterns,
            Subscription::ShardChannel => &self.shard_channels,
        }
    }

    /// Subscribes the mailbox to a channel or pattern. Call it only once for each mailbox and name.
    pub fn subscribe(&self, subscription: Subscription, name: Bytes, mailbox: &Arc<Mailbox>) {
        self.subscribe_since(subscription, name, mailbox, Some(Instant::now()));
    }

    fn subscribe_since(
        &self,
        subscription: Subscription,
        name: Bytes,
        mailbox: &Arc<Mailbox>,
        since: Option<Instant>,
    ) {
        if matches_command_events(subscription, &name) {
            self.local_subscriptions.lock().add(subscription == Subscription::Pattern, name.clone());
        }
        let listener = Listener { mailbox: mailbox.clone(), since };
        self.listeners(subscription).write().entry(name).or_default().push(listener);
    }

    /// Unsubscribes the mailbox from a channel or pattern.
    pub fn unsubscribe(&self, subscription: Subscription, name: &Bytes, mailbox: &Arc<Mailbox>) {
        if matches_command_events(subscription, name) {
            self.local_subscriptions.lock().remove(subscription == Subscription::Pattern, name);
        }
        let mut listeners = self.listeners(subscription).write();
        if let Some(mailboxes) = listeners.get_mut(name) {
            mailboxes.retain(|other| !Arc::ptr_eq(&other.mailbox, mailbox));
            if mailboxes.is_empty() {
                listeners.remove(name);
            }
        }
    }

    /// Returns this node's subscriptions to keyspace events that are caused by commands.
    #[must_use]
    pub fn event_subscriptions(&self) -> EventSubscriptions {
        self.local_subscriptions.lock().subscriptions()
    }

    /// Delivers a new message that has no [`Origin`] to the subscribers on this node, and returns the number of deliveries.
    pub fn deliver(&self, message: &Message) -> u64 {
        self.deliver_published(message, None, Instant::now(), &[])
    }

    /// Delivers a message to the clients that had already subscribed on this node when the message was published.
    /// Returns the number of deliveries that this node counts. While the subscribers of the `leaving_runs`
    /// [move](handover), each of them is counted by only one node.
    pub fn deliver_published(
        &self,
        message: &Message,
        origin: Option<Origin>,
        published_at: Instant,
        leaving_runs: &[u64],
    ) -> u64 {
        let _sequences = origin.map(|origin| {
            let mut sequences = self.sequences.lock();
            sequences.record(origin, message, published_at);
            sequences
        });
        let mut delivered = 0;
        let mut copied = None;
        self.for_each_subscriber(message, |listener @ Listener { mailbox, since }, pattern| {
            let is_repeated = mailbox
                .resumed_after
                .get()
                .zip(origin)
                .is_some_and(|(position, origin)| position.includes(origin));
            if *since <= Some(published_at) && !is_repeated {
                let message = copied.get_or_insert_with(|| message.copy());
                mailbox.put(Delivery { message: message.clone(), pattern: pattern.cloned() });
                delivered += u64::from(listener.is_counted(leaving_runs));
            }
        });
        delivered
    }

    /// Closes the connections that may have missed a message because of `gap`. The gap ended at the time `until`,
    /// so later subscriptions are not affected.
    pub fn disconnect(&self, gap: &Gap, until: Instant) {
        let mut sequences = self.sequences.lock();
        sequences.histories.retain(|_| !gap.has_messages());
        for subscription in [Subscription::Channel, Subscription::Pattern, Subscription::ShardChannel] {
            for (name, listeners) in self.listeners(subscription).read().iter() {
                for Listener { mailbox, .. } in listeners.iter().filter(|listener| listener.since <= Some(until)) {
                    if gap.affects(subscription, name, mailbox) {
                        mailbox.has_gap.store(true, SeqCst);
                        mailbox.wake();
                    }
                }
            }
        }
    }

    /// Returns whether this node needs a message with this channel and tenant. It does if it has a matching
    /// subscriber, or keeps a history for subscribers that may move here.
    pub fn has_subscribers(&self, message: &Message) -> bool {
        let mut is_found = !self.sequences.lock().histories.is_empty();
        self.for_each_subscriber(message, |_, _| is_found = true);
        is_found
    }

    /// Calls `visit` for each subscription that matches a message, with its pattern if it has one.
    fn for_each_subscriber(&self, message: &Message, mut visit: impl FnMut(&Listener, Option<&Bytes>)) {
        let mut visit_all = |listeners: &[Listener], pattern: Option<&Bytes>| {
            let recipients =
                listeners.iter().filter(|listener| listener.mailbox.tenant.read().may_receive(message));
            recipients.for_each(|listener| visit(listener, pattern));
        };
        let channels = if message.sharded { &self.shard_channels } else { &self.channels };
        visit_all(channels.read().get(&message.channel).map_or(&[], Vec::as_slice), None);
        if !message.sharded {
            let patterns = self.patterns.read();
            let matching = patterns.iter().filter(|(pattern, _)| glob::matches(pattern, &message.channel));
            matching.for_each(|(pattern, mailboxes)| visit_all(mailboxes, Some(pattern)));
        }
    }

    /// Delivers a message to one mailbox, if it is subscribed to the message's channel.
    pub(crate) fn deliver_to(&self, mailbox: &Arc<Mailbox>, message: Message) {
        let channels = self.channels.read();
        let listeners = channels.get(&message.channel).map_or(&[][..], Vec::as_slice);
        if listeners.iter().any(|listener| Arc::ptr_eq(&listener.mailbox, mailbox)) {
            mailbox.put(Delivery { message, pattern: None });
        }
    }

    /// Enables broadcast tracking: the mailbox gets a message for each changed key that has one of the prefixes, or for every
    /// changed key if there are no prefixes. Keys of the `hidden` databases are omitted.
    pub fn enable_broadcast_tracking(&self, prefixes: &[Bytes], hidden: Vec<Database>, mailbox: &Arc<Mailbox>) {
        let client = TrackingClient { prefixes: prefixes.to_vec(), hidden, mailbox: Arc::downgrade(mailbox) };
        let mut tracking_clients = self.tracking_clients.write();
        tracking_clients
            .retain(|other| other.mailbox.strong_count() > 0 && !other.mailbox.ptr_eq(&client.mailbox));
        tracking_clients.push(client);
        drop(tracking_clients);
        self.tracking_client_added.notify_one();
    }

    /// Whether any client of this node uses broadcast tracking.
    #[must_use]
    pub fn has_tracking_clients(&self) -> bool {
        self.tracking_clients.read().iter().any(|client| client.mailbox.strong_count() > 0)
    }

    /// Waits until another client enables broadcast tracking.
    pub async fn next_tracking_client(&self) {
        self.tracking_client_added.notified().await;
    }

    /// Sends an invalidation for a changed key to the clients with broadcast tracking. `None` invalidates all keys.
    /// `database` is the key's database, if it is known.
    pub fn invalidate(&self, key: Option<&Bytes>, database: Option<Database>) {
        let is_tracked = |prefixes: &[Bytes]| match key {
            Some(key) => prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix)),
            None => true,
        };
        for client in self.tracking_clients.read().iter().filter(|client| is_tracked(&client.prefixes)) {
            let Some(mailbox) = client.mailbox.upgrade() else { continue };
            let payload = match database {
                Some(database) if client.hidden.contains(&database) => continue,
                // The key may be in a hidden database, so invalidate all keys instead of naming it.
                None if !client.hidden.is_empty() => Bytes::new(),
                _ => key.cloned().unwrap_or_default(),
            };
            let invalidates_all = |queued: &Delivery| queued.message.payload.is_empty();
            if payload.is_empty() && mailbox.messages.lock().back().is_some_and(invalidates_all) {
                continue;
            }
            let message = Message::from_server(Bytes::from_static(INVALIDATION_CHANNEL), payload);
            mailbox.put(Delivery { message, pattern: None });
        }
    }

    /// Records that the client at this address has requested the cluster topology.
    pub(crate) fn record_cluster_client(&self, address: IpAddr) {
        let mut clients = self.cluster_clients.lock();
        if clients.len() < CLUSTER_CLIENTS_MAX {
            clients.insert(address, Instant::now());
        }
    }

    /// Forgets cluster clients that have had no connection for `CLUSTER_CLIENT_TTL`. `addresses` returns the addresses of all open
    /// connections.
    pub(crate) fn expire_cluster_clients(&self, addresses: impl Fn() -> Vec<IpAddr>) {
        let mut clients = self.cluster_clients.lock();
        if !clients.is_empty() {
            for address in addresses() {
                if let Some(last_seen) = clients.get_mut(&address) {
                    *last_seen = Instant::now();
                }
            }
            clients.retain(|_, last_seen| last_seen.elapsed() < CLUSTER_CLIENT_TTL);
        }
    }

    /// Lists this node's connections for a `CLIENT LIST` that another node has received. `filter` is that command's arguments.
    /// `member` is this node's index in the ring, which is used to make the listed client IDs unique across nodes.
    #[must_use]
    pub fn list_clients(&self, filter: &[Bytes], member: u16) -> String {
        self.client_lister.get().map(|lister| lister.list(filter, member)).unwrap_or_default()
    }

    /// Returns the remote address and the user of each connection that has logged in.
    #[must_use]
    pub fn client_users(&self) -> Vec<(SocketAddr, String)> {
        self.client_lister.get().map(|lister| lister.users()).unwrap_or_default()
    }

    /// Whether a client at this address has requested the cluster topology from this node.
    #[must_use]
    pub fn is_cluster_client(&self, address: IpAddr) -> bool {
        self.cluster_clients.lock().contains_key(&address)
    }

    /// Returns the channels or patterns that have subscribers on this node, each with its number of subscribers.
    /// Unless `tenant` is empty, the subscribers of other tenants are omitted. A [moving](handover) subscriber is
    /// counted by its old node if that node is among the `leaving_runs`, and otherwise by its next node.
    #[must_use]
    pub fn subscribers(
        &self,
        subscription: Subscription,
        names: &NameFilter,
        tenant: &[u8],
        leaving_runs: &[u64],
    ) -> Vec<(Bytes, u64)> {
        let is_counted = |listener: &&Listener| {
            listener.is_counted(leaving_runs) && listener.mailbox.tenant.read().shares_with(tenant)
        };
        let listeners = self.listeners(subscription).read();
        let with_count = |(name, listeners): (&Bytes, &Vec<Listener>)| {
            let count = listeners.iter().filter(is_counted).count();
            (count > 0).then(|| (name.clone(), count as u64))
        };
        match names {
            NameFilter::Exact(names) => {
                names.iter().filter_map(|name| with_count(listeners.get_key_value(name)?)).collect()
            }
            NameFilter::Matching(pattern) => {
                listeners.iter().filter(|(name, _)| glob::matches(pattern, name)).filter_map(with_count).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(channel: &'static str, payload: &'static str) -> Message {
        Message::from_server(Bytes::from(channel), Bytes::from(payload))
    }

    #[test]
    fn messages_are_delivered_to_subscribers_in_order() {
        let (broker, mailbox) = (Broker::default(), Arc::new(Mailbox::new(1000)));
        let deliver = |message: Message| broker.deliver(&message);
        assert_eq!(deliver(message("news", "0")), 0);
        broker.subscribe(Subscription::Channel, Bytes::from("news"), &mailbox);
        broker.subscribe(Subscription::Pattern, Bytes::from("ne*"), &mailbox);
        assert_eq!(deliver(message("news", "1")), 2);
        let sharded = Message { sharded: true, ..message("news", "2") };
        assert_eq!(deliver(sharded), 0, "shard channels have separate subscribers");
        assert_eq!(mailbox.take().unwrap(), Delivery { message: message("news", "1"), pattern: None });
        assert_eq!(mailbox.take().unwrap().pattern.unwrap(), "ne*");
        assert!(mailbox.take().is_none() && mailbox.bytes() == 0);
        broker.unsubscribe(Subscription::Channel, &Bytes::from("news"), &mailbox);
        assert!(
            broker
                .subscribers(Subscription::Channel, &NameFilter::Matching(Bytes::from("*")), b"", &[])
                .is_empty()
        );
        assert_eq!(
            broker.subscribers(Subscription::Pattern, &NameFilter::Exact(vec![Bytes::from("ne*")]), b"", &[]),
            [(Bytes::from("ne*"), 1)]
        );
    }

    #[test]
    fn queued_message_does_not_retain_the_read_buffer() {
        let (broker, mailbox) = (Broker::default(), Arc::new(Mailbox::new(1000)));
        broker.subscribe(Subscription::Channel, Bytes::from("a"), &mailbox);
        let buffer = Bytes::from(b"a message and what came with it".to_vec());
        broker.deliver(&Message::from_server(buffer.slice(..1), buffer.slice(2..9)));
        assert!(buffer.is_unique());
        assert_eq!(mailbox.take().unwrap().message, message("a", "message"));
    }

    #[test]
    fn mailbox_overflows_if_it_is_not_read() {
        let (broker, mailbox) = (Broker::default(), Arc::new(Mailbox::new(150)));
        broker.subscribe(Subscription::Channel, Bytes::from("a"), &mailbox);
        for _ in 0..3 {
            broker.deliver(&message("a", "x"));
        }
        assert!(mailbox.has_overflowed() && mailbox.bytes() <= 150);
    }
}
