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
pub(crate) mod tenant;

use crate::database::Database;
use crate::glob;
use bytes::Bytes;
use cached_keys::TrackingTable;
use events::{EventRegistry, EventSubscriptions, LocalSubscriptions, matches_command_events};
use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;
use tenant::Tenant;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The channel for the invalidations of `CLIENT TRACKING … REDIRECT`. The payload is one key, or empty to invalidate all keys.
pub(crate) const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";

/// Memory overhead of a message in a mailbox, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// An empty mailbox retains capacity for at most this many messages.
const RETAINED_MESSAGES_MAX: usize = 64;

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

/// What a node may have missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// Messages on any channel.
    Messages,
    /// Only keyspace events that commands have caused.
    Events,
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

/// The bounded queue of messages for one connection.
#[derive(Debug)]
pub struct Mailbox {
    messages: Mutex<VecDeque<Delivery>>,
    bytes: AtomicUsize,
    bytes_max: usize,
    has_overflowed: AtomicBool,
    has_gap: AtomicBool,
    waker: AtomicWaker,
    /// The tenant of the connection's user.
    pub(crate) tenant: RwLock<Arc<Tenant>>,
}

impl Mailbox {
    /// Creates an empty mailbox with a capacity of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let (messages, bytes, has_overflowed) = (Mutex::default(), AtomicUsize::new(0), AtomicBool::new(false));
        Self {
            messages,
            bytes,
            bytes_max,
            has_overflowed,
            has_gap: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            tenant: RwLock::default(),
        }
    }

    /// Registers a waker that is woken by the next message, or when the connection has to close.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Wakes the connection that owns this mailbox.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Removes and returns the oldest message.
    pub fn take(&self) -> Option<Delivery> {
        let mut messages = self.messages.lock();
        let delivery = messages.pop_front()?;
        if messages.is_empty() {
            messages.shrink_to(RETAINED_MESSAGES_MAX);
        }
        self.bytes.fetch_sub(delivery_bytes(&delivery), SeqCst);
        Some(delivery)
    }

    /// Drops the messages for which `is_wanted` returns `false`.
    pub(crate) fn retain(&self, is_wanted: impl Fn(&Delivery) -> bool) {
        self.messages.lock().retain(|delivery| {
            let is_retained = is_wanted(delivery);
            if !is_retained {
                self.bytes.fetch_sub(delivery_bytes(delivery), SeqCst);
            }
            is_retained
        });
    }

    /// Returns the size of the queued messages, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(SeqCst)
    }

    /// Whether the mailbox has overflowed, which means that messages were lost.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed.load(SeqCst)
    }

    /// Whether this node may have missed messages for the mailbox.
    pub(crate) fn has_gap(&self) -> bool {
        self.has_gap.load(SeqCst)
    }

    /// Queues a message. If it does not fit, the mailbox overflows: this message and all later messages are dropped.
    pub(crate) fn put(&self, delivery: Delivery) {
        let bytes = delivery_bytes(&delivery);
        let mut messages = self.messages.lock();
        if self.bytes.load(SeqCst) + bytes > self.bytes_max {
            self.has_overflowed.store(true, SeqCst);
        } else if !self.has_overflowed() && !self.has_gap() {
            self.bytes.fetch_add(bytes, SeqCst);
            messages.push_back(delivery);
        }
        drop(messages);
        self.wake();
    }
}

fn delivery_bytes(delivery: &Delivery) -> usize {
    let Delivery { message, pattern } = delivery;
    message.channel.len() + message.payload.len() + pattern.as_ref().map_or(0, Bytes::len) + MESSAGE_OVERHEAD_BYTES
}

/// The mailboxes that are subscribed to each channel or pattern.
type Listeners = HashMap<Bytes, Vec<Arc<Mailbox>>>;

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
        if matches_command_events(subscription, &name) {
            self.local_subscriptions.lock().add(subscription == Subscription::Pattern, name.clone());
        }
        self.listeners(subscription).write().entry(name).or_default().push(mailbox.clone());
    }

    /// Unsubscribes the mailbox from a channel or pattern.
    pub fn unsubscribe(&self, subscription: Subscription, name: &Bytes, mailbox: &Arc<Mailbox>) {
        if matches_command_events(subscription, name) {
            self.local_subscriptions.lock().remove(subscription == Subscription::Pattern, name);
        }
        let mut listeners = self.listeners(subscription).write();
        if let Some(mailboxes) = listeners.get_mut(name) {
            mailboxes.retain(|other| !Arc::ptr_eq(other, mailbox));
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

    /// Delivers a message to the subscribers on this node, and returns the number of deliveries.
    pub fn deliver(&self, message: &Message) -> u64 {
        let (mut delivered, mut copied) = (0, None);
        self.for_each_subscriber(message, |mailbox, pattern| {
            // Copy the message once. It is a slice of the publisher's read buffer, which would otherwise stay in memory until the
            // slowest subscriber has read the message.
            let message = copied.get_or_insert_with(|| Message {
                channel: Bytes::copy_from_slice(&message.channel),
                payload: Bytes::copy_from_slice(&message.payload),
                sharded: message.sharded,
                tenant: Bytes::copy_from_slice(&message.tenant),
            });
            mailbox.put(Delivery { message: message.clone(), pattern: pattern.cloned() });
            delivered += 1;
        });
        delivered
    }

    /// Closes the connections that may have missed something in a gap.
    pub fn disconnect(&self, gap: Gap) {
        for subscription in [Subscription::Channel, Subscription::Pattern, Subscription::ShardChannel] {
            let listeners = self.listeners(subscription).read();
            let affected = listeners.iter().filter(|(name, _)| match gap {
                // Client tracking detects its own gaps.
                Gap::Messages => *name != INVALIDATION_CHANNEL,
                Gap::Events => matches_command_events(subscription, name),
            });
            for mailbox in affected.flat_map(|(_, mailboxes)| mailboxes) {
                mailbox.has_gap.store(true, SeqCst);
                mailbox.wake();
            }
        }
    }

    /// Returns whether [`deliver`](Self::deliver) would deliver a message with this channel and tenant to any subscriber.
    pub fn has_subscribers(&self, message: &Message) -> bool {
        let mut is_found = false;
        self.for_each_subscriber(message, |_, _| is_found = true);
        is_found
    }

    /// Calls `visit` for each subscription that gets a message, with its pattern if it has one.
    fn for_each_subscriber(&self, message: &Message, mut visit: impl FnMut(&Mailbox, Option<&Bytes>)) {
        let mut visit_all = |mailboxes: &[Arc<Mailbox>], pattern: Option<&Bytes>| {
            let recipients = mailboxes.iter().filter(|mailbox| mailbox.tenant.read().may_receive(message));
            recipients.for_each(|mailbox| visit(mailbox, pattern));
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
        if listeners.iter().any(|listener| Arc::ptr_eq(listener, mailbox)) {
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

    /// Whether a client at this address has requested the cluster topology from this node.
    #[must_use]
    pub fn is_cluster_client(&self, address: IpAddr) -> bool {
        self.cluster_clients.lock().contains_key(&address)
    }

    /// Returns the channels or patterns that have subscribers on this node, each with its number of subscribers.
    /// Unless `tenant` is empty, the subscribers of other tenants are omitted.
    #[must_use]
    pub fn subscribers(&self, subscription: Subscription, names: &NameFilter, tenant: &[u8]) -> Vec<(Bytes, u64)> {
        let listeners = self.listeners(subscription).read();
        let with_count = |(name, mailboxes): (&Bytes, &Vec<Arc<Mailbox>>)| {
            let count = mailboxes.iter().filter(|mailbox| mailbox.tenant.read().shares_with(tenant)).count();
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
            broker.subscribers(Subscription::Channel, &NameFilter::Matching(Bytes::from("*")), b"").is_empty()
        );
        assert_eq!(
            broker.subscribers(Subscription::Pattern, &NameFilter::Exact(vec![Bytes::from("ne*")]), b""),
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
