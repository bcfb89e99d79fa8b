//! Publish and subscribe: messages to the subscribers at this node.
//!
//! A message goes to every node and from there to the connections that have subscribed to its channel or to a pattern
//! that matches it: once at most, and to whom is connected at that moment. Each connection has a mailbox with a bound; one
//! that is full is given up, and its connection ends, as in Redis.

pub mod events;

use crate::glob;
use bytes::Bytes;
use events::{Listening, OwnListeners, Wanted, hears_commands};
use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Where a client is told which copies other connections of it are to forget: a key in each message, or nothing for all.
pub(crate) const FORGET: &[u8] = b"__redis__:invalidate";

/// What a message takes in a mailbox besides its bytes.
const MESSAGE_BYTES: usize = 64;
/// An empty mailbox retains capacity for at most this many messages.
const RETAINED_MESSAGES_MAX: usize = 64;

/// A message to subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Where it is published.
    pub channel: Bytes,
    /// What it says.
    pub payload: Bytes,
    /// Whether the channel is one of a shard: those have subscribers of their own, and no patterns.
    pub sharded: bool,
}

/// Kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subscription {
    /// To a channel.
    Channel,
    /// To all channels that match a pattern.
    Pattern,
    /// To the channel of a shard.
    ShardChannel,
}

/// Which names are asked about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Names {
    /// These.
    These(Vec<Bytes>),
    /// All that match a pattern.
    Matching(Bytes),
}

/// A message, and why it was delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// What was published.
    pub message: Message,
    /// The pattern that it matches; `None`: its channel was subscribed to.
    pub pattern: Option<Bytes>,
}

/// Messages for one connection.
#[derive(Debug)]
pub struct Mailbox {
    messages: Mutex<VecDeque<Delivery>>,
    bytes: AtomicUsize,
    bytes_max: usize,
    full: AtomicBool,
    waker: AtomicWaker,
}

impl Mailbox {
    /// An empty one with room for so many bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let (messages, bytes, full) = (Mutex::default(), AtomicUsize::new(0), AtomicBool::new(false));
        Self { messages, bytes, bytes_max, full, waker: AtomicWaker::new() }
    }

    /// Has this woken by the next message, and when the connection is to end.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Wakes the connection that it belongs to.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// The message that came first.
    pub fn take(&self) -> Option<Delivery> {
        let mut messages = self.messages.lock();
        let delivery = messages.pop_front()?;
        if messages.is_empty() {
            messages.shrink_to(RETAINED_MESSAGES_MAX);
        }
        self.bytes.fetch_sub(size(&delivery), SeqCst);
        Some(delivery)
    }

    /// Drops all messages but those that are wanted.
    pub(crate) fn retain(&self, is_wanted: impl Fn(&Delivery) -> bool) {
        self.messages.lock().retain(|delivery| {
            let stays = is_wanted(delivery);
            if !stays {
                self.bytes.fetch_sub(size(delivery), SeqCst);
            }
            stays
        });
    }

    /// Bytes of what is in it.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(SeqCst)
    }

    /// Whether a message found no room; there is a gap then.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.full.load(SeqCst)
    }

    /// Adds a message, or gives the mailbox up if there is no room.
    pub(crate) fn put(&self, delivery: Delivery) {
        let bytes = size(&delivery);
        let mut messages = self.messages.lock();
        if self.bytes.load(SeqCst) + bytes > self.bytes_max {
            self.full.store(true, SeqCst);
        } else if !self.is_full() {
            self.bytes.fetch_add(bytes, SeqCst);
            messages.push_back(delivery);
        }
        drop(messages);
        self.wake();
    }
}

fn size(delivery: &Delivery) -> usize {
    let Delivery { message, pattern } = delivery;
    message.channel.len() + message.payload.len() + pattern.as_ref().map_or(0, Bytes::len) + MESSAGE_BYTES
}

type Listeners = HashMap<Bytes, Vec<Arc<Mailbox>>>;

/// One who keeps copies of keys, whoever has read them.
#[derive(Debug)]
struct Keeper {
    /// How those keys begin; none: they are all.
    prefixes: Vec<Bytes>,
    /// Gone with the connection.
    mailbox: Weak<Mailbox>,
}

/// How long it is known after its last connection has ended that a client asks all nodes.
const KNOWN_FOR: Duration = Duration::from_secs(600);
/// Most of them.
const KNOWN_MAX: usize = 10_000;

/// Who listens to what at this node.
#[derive(Debug, Default)]
pub struct Broker {
    /// Addresses of clients that have asked this node for all others, and when one last had a connection.
    cluster_clients: Mutex<HashMap<IpAddr, Instant>>,
    keepers: RwLock<Vec<Keeper>>,
    more_keepers: Notify,
    channels: RwLock<Listeners>,
    patterns: RwLock<Listeners>,
    shard_channels: RwLock<Listeners>,
    own_listeners: Mutex<OwnListeners>,
    /// Clients of all nodes that listen to events of keys.
    pub events: Listening,
}

impl Broker {
    fn listeners(&self, subscription: Subscription) -> &RwLock<Listeners> {
        match subscription {
            Subscription::Channel => &self.channels,
            Subscription::Pattern => &self.patterns,
            Subscription::ShardChannel => &self.shard_channels,
        }
    }

    /// From now on the mailbox gets what is published there. To be called once for each name.
    pub fn subscribe(&self, subscription: Subscription, name: Bytes, mailbox: &Arc<Mailbox>) {
        if hears_commands(subscription, &name) {
            self.own_listeners.lock().add(subscription == Subscription::Pattern, name.clone());
        }
        self.listeners(subscription).write().entry(name).or_default().push(mailbox.clone());
    }

    /// From now on it does not.
    pub fn unsubscribe(&self, subscription: Subscription, name: &Bytes, mailbox: &Arc<Mailbox>) {
        if hears_commands(subscription, name) {
            self.own_listeners.lock().remove(subscription == Subscription::Pattern, name);
        }
        let mut listeners = self.listeners(subscription).write();
        if let Some(mailboxes) = listeners.get_mut(name) {
            mailboxes.retain(|other| !Arc::ptr_eq(other, mailbox));
            if mailboxes.is_empty() {
                listeners.remove(name);
            }
        }
    }

    /// Which events of keys that commands cause the clients of this node want to hear.
    #[must_use]
    pub fn wanted_events(&self) -> Wanted {
        self.own_listeners.lock().wanted()
    }

    /// Delivers a message to the subscribers at this node. Returns how many got it.
    pub fn deliver(&self, message: &Message) -> u64 {
        let (mut delivered, mut kept) = (0, None);
        let mut put = |mailboxes: &[Arc<Mailbox>], pattern: Option<&Bytes>| {
            for mailbox in mailboxes {
                // A slice of what was read would keep all of it until the slowest subscriber has taken the message.
                let message = kept.get_or_insert_with(|| Message {
                    channel: Bytes::copy_from_slice(&message.channel),
                    payload: Bytes::copy_from_slice(&message.payload),
                    sharded: message.sharded,
                });
                mailbox.put(Delivery { message: message.clone(), pattern: pattern.cloned() });
                delivered += 1;
            }
        };
        let exact = if message.sharded { &self.shard_channels } else { &self.channels };
        put(exact.read().get(&message.channel).map_or(&[], Vec::as_slice), None);
        if !message.sharded {
            let patterns = self.patterns.read();
            for (pattern, mailboxes) in
                patterns.iter().filter(|(pattern, _)| glob::matches(pattern, &message.channel))
            {
                put(mailboxes, Some(pattern));
            }
        }
        delivered
    }

    /// Delivers a message to one of those who have subscribed to its channel at this node, if this is one.
    pub(crate) fn deliver_to(&self, mailbox: &Arc<Mailbox>, message: Message) {
        let channels = self.channels.read();
        let listeners = channels.get(&message.channel).map_or(&[][..], Vec::as_slice);
        if listeners.iter().any(|listener| Arc::ptr_eq(listener, mailbox)) {
            mailbox.put(Delivery { message, pattern: None });
        }
    }

    /// From now on the mailbox gets a message for each key that changes and begins with one of these; of all, if there is none.
    pub fn tell_of_changes(&self, prefixes: &[Bytes], mailbox: &Arc<Mailbox>) {
        let keeper = Keeper { prefixes: prefixes.to_vec(), mailbox: Arc::downgrade(mailbox) };
        let mut keepers = self.keepers.write();
        keepers.retain(|other| other.mailbox.strong_count() > 0 && !other.mailbox.ptr_eq(&keeper.mailbox));
        keepers.push(keeper);
        drop(keepers);
        self.more_keepers.notify_one();
    }

    /// Whether any client here keeps copies of keys, whoever has read them.
    #[must_use]
    pub fn has_keepers(&self) -> bool {
        self.keepers.read().iter().any(|keeper| keeper.mailbox.strong_count() > 0)
    }

    /// Returns once there is one more of them.
    pub async fn next_keeper(&self) {
        self.more_keepers.notified().await;
    }

    /// Tells them that a key has changed. `None`: any key may have.
    pub fn changed(&self, key: Option<&Bytes>) {
        let is_kept = |prefixes: &[Bytes]| match key {
            Some(key) => prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix)),
            None => true,
        };
        for keeper in self.keepers.read().iter().filter(|keeper| is_kept(&keeper.prefixes)) {
            let Some(mailbox) = keeper.mailbox.upgrade() else { continue };
            let payload = key.cloned().unwrap_or_default();
            let message = Message { channel: Bytes::from_static(FORGET), payload, sharded: false };
            mailbox.put(Delivery { message, pattern: None });
        }
    }

    /// A client has asked for all nodes: what it wants to know of the cluster, it asks each of them, and adds up.
    pub(crate) fn note_cluster_client(&self, address: IpAddr) {
        let mut known = self.cluster_clients.lock();
        if known.len() < KNOWN_MAX {
            known.insert(address, Instant::now());
        }
    }

    /// Forgets those that have had no connection for long. `addresses`: of all that have one.
    pub(crate) fn forget_cluster_clients(&self, addresses: impl Fn() -> Vec<IpAddr>) {
        let mut known = self.cluster_clients.lock();
        if !known.is_empty() {
            for address in addresses() {
                if let Some(seen) = known.get_mut(&address) {
                    *seen = Instant::now();
                }
            }
            known.retain(|_, seen| seen.elapsed() < KNOWN_FOR);
        }
    }

    /// Whether a client has asked this node for all others.
    #[must_use]
    pub fn is_cluster_client(&self, address: IpAddr) -> bool {
        self.cluster_clients.lock().contains_key(&address)
    }

    /// Names with subscribers at this node, and how many each has.
    #[must_use]
    pub fn subscribers(&self, subscription: Subscription, names: &Names) -> Vec<(Bytes, u64)> {
        let listeners = self.listeners(subscription).read();
        let count = |mailboxes: &Vec<Arc<Mailbox>>| mailboxes.len() as u64;
        match names {
            Names::These(names) => {
                let known = names.iter().filter_map(|name| Some((name.clone(), count(listeners.get(name)?))));
                known.collect()
            }
            Names::Matching(pattern) => {
                let matching = listeners.iter().filter(|(name, _)| glob::matches(pattern, name));
                matching.map(|(name, mailboxes)| (name.clone(), count(mailboxes))).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(channel: &'static str, payload: &'static str, sharded: bool) -> Message {
        Message { channel: Bytes::from(channel), payload: Bytes::from(payload), sharded }
    }

    #[test]
    fn messages_come_in_order_to_those_who_listen() {
        let (broker, mailbox) = (Broker::default(), Arc::new(Mailbox::new(1000)));
        let deliver = |message: Message| broker.deliver(&message);
        assert_eq!(deliver(message("news", "0", false)), 0);
        broker.subscribe(Subscription::Channel, Bytes::from("news"), &mailbox);
        broker.subscribe(Subscription::Pattern, Bytes::from("ne*"), &mailbox);
        assert_eq!(deliver(message("news", "1", false)), 2);
        assert_eq!(deliver(message("news", "2", true)), 0, "the channel of a shard is another");
        assert_eq!(mailbox.take().unwrap(), Delivery { message: message("news", "1", false), pattern: None });
        assert_eq!(mailbox.take().unwrap().pattern.unwrap(), "ne*");
        assert!(mailbox.take().is_none() && mailbox.bytes() == 0);
        broker.unsubscribe(Subscription::Channel, &Bytes::from("news"), &mailbox);
        assert!(broker.subscribers(Subscription::Channel, &Names::Matching(Bytes::from("*"))).is_empty());
        assert_eq!(
            broker.subscribers(Subscription::Pattern, &Names::These(vec![Bytes::from("ne*")])),
            [(Bytes::from("ne*"), 1)]
        );
    }

    #[test]
    fn a_message_that_waits_keeps_nothing_else_of_what_was_read() {
        let (broker, mailbox) = (Broker::default(), Arc::new(Mailbox::new(1000)));
        broker.subscribe(Subscription::Channel, Bytes::from("a"), &mailbox);
        let read = Bytes::from(b"a message and what came with it".to_vec());
        broker.deliver(&Message { channel: read.slice(..1), payload: read.slice(2..9), sharded: false });
        assert!(read.is_unique());
        assert_eq!(mailbox.take().unwrap().message, message("a", "message", false));
    }

    #[test]
    fn a_mailbox_that_is_not_emptied_is_given_up() {
        let (broker, mailbox) = (Broker::default(), Arc::new(Mailbox::new(150)));
        broker.subscribe(Subscription::Channel, Bytes::from("a"), &mailbox);
        for _ in 0..3 {
            broker.deliver(&message("a", "x", false));
        }
        assert!(mailbox.is_full() && mailbox.bytes() <= 150);
    }
}
