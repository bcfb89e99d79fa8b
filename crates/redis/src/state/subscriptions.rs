//! A connection's subscriptions: SUBSCRIBE, PSUBSCRIBE, SSUBSCRIBE, the commands that unsubscribe, and the format of delivered
//! messages.

use super::clients::Client;
use super::monitors::is_monitor_line;
use super::server::Server;
use super::tracking::Invalidation;
use crate::broker::{Broker, Delivery, INVALIDATION_CHANNEL, Message, Subscription};
use crate::catalogue::table::Id;
use crate::protocol::error::CommandError;
use crate::protocol::reply::{Protocol, Reply};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

/// Memory that a subscription takes in addition to its name, in bytes. It includes the entry in the node's Pub/Sub `Broker`.
const SUBSCRIPTION_BYTES: usize = 192;

/// The subscriptions of one connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscriptions {
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    shard_channels: BTreeSet<Bytes>,
    bytes: usize,
    /// One more than the sequence number of the last command that changed the subscriptions. Messages are held back until that
    /// command and all commands before it have been answered, so that no message precedes the confirmation of its subscription.
    pub(crate) confirmed_from: u64,
}

impl Subscriptions {
    /// Whether there are no subscriptions.
    pub(crate) fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty() && self.shard_channels.is_empty()
    }

    /// Returns the memory used, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of subscriptions to channels, patterns and shard channels.
    pub(crate) fn counts(&self) -> [usize; 3] {
        [self.channels.len(), self.patterns.len(), self.shard_channels.len()]
    }

    /// Returns the channels and shard channels.
    pub(crate) fn channels(&self) -> impl Iterator<Item = &Bytes> {
        self.channels.iter().chain(&self.shard_channels)
    }

    pub(crate) fn names(&self, subscription: Subscription) -> &BTreeSet<Bytes> {
        match subscription {
            Subscription::Channel => &self.channels,
            Subscription::Pattern => &self.patterns,
            Subscription::ShardChannel => &self.shard_channels,
        }
    }

    /// Adds a subscription, and returns whether it is new. The broker does not know of it yet.
    pub(crate) fn insert(&mut self, subscription: Subscription, name: &Bytes) -> bool {
        let is_new = self.names_mut(subscription).insert(name.clone());
        self.bytes += usize::from(is_new) * size(name);
        is_new
    }

    /// Checks that these subscriptions can be added. Subscribers may be evicted once all subscriptions exceed a quarter of the memory
    /// of all clients, so a single connection must not exceed that.
    pub(crate) fn check_limit(&self, server: &Server, names: &[Bytes]) -> Result<(), CommandError> {
        let bytes_max = server.store.limits().client_bytes_max / 4;
        if self.bytes + names.iter().map(size).sum::<usize>() > bytes_max {
            let text = format!("ERR too many subscriptions: the limit is {bytes_max} bytes per connection");
            return Err(CommandError::Other(text));
        }
        Ok(())
    }

    fn names_mut(&mut self, subscription: Subscription) -> &mut BTreeSet<Bytes> {
        match subscription {
            Subscription::Channel => &mut self.channels,
            Subscription::Pattern => &mut self.patterns,
            Subscription::ShardChannel => &mut self.shard_channels,
        }
    }

    /// Returns the count that a confirmation reports. Channels and patterns are counted together, and shard channels separately.
    fn count_reply(&self, subscription: Subscription) -> Reply {
        match subscription {
            Subscription::ShardChannel => Reply::count(self.shard_channels.len()),
            _ => Reply::count(self.channels.len() + self.patterns.len()),
        }
    }

    /// Removes all subscriptions.
    pub(crate) fn clear(&mut self, broker: &Broker, client: &Client) {
        for subscription in [Subscription::Channel, Subscription::Pattern, Subscription::ShardChannel] {
            for name in std::mem::take(self.names_mut(subscription)) {
                broker.unsubscribe(subscription, &name, &client.mailbox);
            }
        }
        self.bytes = 0;
        self.drop_unsubscribed_messages(client);
    }

    /// Drops queued messages of removed subscriptions. Otherwise the client would receive them after the confirmation that it has
    /// unsubscribed.
    fn drop_unsubscribed_messages(&self, client: &Client) {
        client.mailbox.retain(|Delivery { message, pattern }| match pattern {
            Some(pattern) => self.patterns.contains(pattern),
            None if message.sharded => self.shard_channels.contains(&message.channel),
            // A RESP3 client receives `CLIENT TRACKING` invalidations without a subscription.
            None if message.channel == INVALIDATION_CHANNEL && client.protocol.load(Relaxed) == 3 => true,
            None => self.channels.contains(&message.channel),
        });
    }
}

fn size(name: &Bytes) -> usize {
    name.len() + SUBSCRIPTION_BYTES
}

/// Whether a command subscribes or unsubscribes.
#[must_use]
pub fn changes_subscriptions(id: Id) -> bool {
    subscription_change(id).is_some()
}

/// Returns the kind of subscription that a command changes, whether it subscribes, and the first word of its replies.
fn subscription_change(id: Id) -> Option<(Subscription, bool, &'static str)> {
    Some(match id {
        Id::Subscribe => (Subscription::Channel, true, "subscribe"),
        Id::Psubscribe => (Subscription::Pattern, true, "psubscribe"),
        Id::Ssubscribe => (Subscription::ShardChannel, true, "ssubscribe"),
        Id::Unsubscribe => (Subscription::Channel, false, "unsubscribe"),
        Id::Punsubscribe => (Subscription::Pattern, false, "punsubscribe"),
        Id::Sunsubscribe => (Subscription::ShardChannel, false, "sunsubscribe"),
        _ => return None,
    })
}

/// `SUBSCRIBE channel …`, `UNSUBSCRIBE [channel …]` and the like: one reply for each name.
pub(crate) fn update_subscriptions(
    server: &Server,
    client: &Client,
    subscriptions: &mut Subscriptions,
    id: Id,
    names: &[Bytes],
) -> Result<Reply, CommandError> {
    let Some((subscription, subscribes, word)) = subscription_change(id) else { return Err(CommandError::Syntax) };
    let broker = &server.broker;
    if subscribes {
        subscriptions.check_limit(server, names)?;
    }
    let confirmation = |name: Reply, subscriptions: &Subscriptions| {
        Reply::Push(vec![Reply::Word(word), name, subscriptions.count_reply(subscription)])
    };
    let names: Vec<Bytes> = match names {
        // Without names, the command unsubscribes from everything of this kind.
        [] => subscriptions.names(subscription).iter().cloned().collect(),
        // Copy the names, because a slice would retain the whole read buffer.
        names => names.iter().map(|name| Bytes::copy_from_slice(name)).collect(),
    };
    if names.is_empty() {
        return Ok(Reply::Multiple(vec![confirmation(Reply::Null, subscriptions)]));
    }
    let mut replies = Vec::with_capacity(names.len());
    for name in names {
        if subscribes {
            if subscriptions.insert(subscription, &name) {
                broker.subscribe(subscription, name.clone(), &client.mailbox);
            }
        } else if subscriptions.names_mut(subscription).remove(&name) {
            subscriptions.bytes -= size(&name);
            broker.unsubscribe(subscription, &name, &client.mailbox);
        }
        replies.push(confirmation(Reply::Bulk(name), subscriptions));
    }
    if !subscribes {
        subscriptions.drop_unsubscribed_messages(client);
    }
    Ok(Reply::Multiple(replies))
}

/// Converts a queued message to the reply that its client receives. The message may also be a line of `MONITOR` output, or a
/// `CLIENT TRACKING` invalidation.
pub(crate) fn to_push_reply(delivery: Delivery, protocol: Protocol) -> Reply {
    if is_monitor_line(&delivery) {
        return Reply::StatusText(String::from_utf8_lossy(&delivery.message.payload).into_owned());
    }
    let Delivery { message: Message { channel, payload, sharded, .. }, pattern } = delivery;
    if channel == INVALIDATION_CHANNEL {
        let invalidation = if payload.is_empty() { Invalidation::All } else { Invalidation::Keys(vec![payload]) };
        return Reply::Push(match protocol {
            Protocol::Resp2 => vec![Reply::Word("message"), Reply::Bulk(channel), invalidation.into_reply()],
            Protocol::Resp3 => vec![Reply::Word("invalidate"), invalidation.into_reply()],
        });
    }
    let (channel, payload) = (Reply::Bulk(channel), Reply::Bulk(payload));
    Reply::Push(match pattern {
        Some(pattern) => vec![Reply::Word("pmessage"), Reply::Bulk(pattern), channel, payload],
        None => vec![Reply::Word(if sharded { "smessage" } else { "message" }), channel, payload],
    })
}
