//! Keyspace notifications, which Redis publishes on `__keyspace@…`, `__keyevent@…` and `__subkeyevent@…`: the event names, the
//! enabled event classes, and each node's subscriptions.
//!
//! Each node periodically *announces* its clients' subscriptions to all nodes, so that a node is sent only the events that it wants.

use super::{Message, Subscription};
use crate::database::Database;
use crate::glob;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// The prefixes of all keyspace notification channels.
const CHANNEL_PREFIXES: [&[u8]; 2] = [b"__key", FIELDS_PREFIX];
/// The prefix of the channels whose messages name the changed fields of a hash.
const FIELDS_PREFIX: &[u8] = b"__subkeyevent@";
/// A set of databases has one bit for each.
pub const ALL_DATABASES: u32 = (1 << Database::COUNT) - 1;
/// The name of [`KeyEvent::lost`].
const LOST: &str = "lost";
/// How long a node's announced subscriptions stay valid unless it announces them again.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(10);
/// Announcements may arrive out of order. For this long after one arrives, the same node's announcements with older timestamps are
/// ignored.
const REORDER_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of channels and patterns that a node announces. A node that has more announces the pattern `*` instead.
const ANNOUNCED_NAMES_MAX: usize = 1000;
/// Maximum total size of the announced channels and patterns. A node that exceeds it also announces `*` instead.
const ANNOUNCED_BYTES_MAX: usize = 64 << 10;

/// Event names by their class letter in `notify-keyspace-events`.
const CLASSES: [(char, &str); 10] = [
    ('g', "del expire persist rename_from rename_to move_from move_to copy_to restore"),
    ('$', "set setrange append incrby incrbyfloat setbit pfadd"),
    ('l', "lpush rpush linsert lset lrem ltrim lpop rpop sortstore"),
    ('s', "sadd srem spop sinterstore sunionstore sdiffstore"),
    ('h', "hset hincrby hincrbyfloat hdel hexpire hpersist hexpired"),
    (
        'z',
        "zadd zincr zrem zremrangebyscore zremrangebyrank zremrangebylex zpopmin zpopmax zunionstore zinterstore zdiffstore \
         zrangestore geosearchstore georadiusstore",
    ),
    ('x', "expired"),
    ('e', "evicted"),
    (
        't',
        "xadd xtrim xdel xsetid xgroup-create xgroup-createconsumer xgroup-setid xgroup-delconsumer xgroup-destroy",
    ),
    (
        'd',
        "json.set json.mset json.merge json.del json.clear json.toggle json.numincrby json.nummultby json.numpowby \
         json.strappend json.arrappend json.arrinsert json.arrpop json.arrtrim",
    ),
];

/// Returns the set that contains one database.
#[must_use]
pub fn database_bit(database: Database) -> u32 {
    (1 << database.number().min(Database::COUNT)) & ALL_DATABASES
}

/// Returns the class letter of an event, or `None` if the event is unknown.
pub(crate) fn class_of(event: &str) -> Option<char> {
    let has = |events: &str| events.split(' ').any(|candidate| candidate == event);
    CLASSES.iter().find(|(_, events)| has(events)).map(|(class, _)| *class)
}

/// A keyspace event.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyEvent {
    /// The key in its stored form, which also encodes its database number.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The name of the event in Redis.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The changed fields, for an event of a hash.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub fields: Vec<Bytes>,
}

impl KeyEvent {
    /// Creates an event. `key` is in its stored form.
    #[must_use]
    pub fn new(key: Bytes, name: &str) -> Self {
        Self { key, name: name.to_owned(), fields: Vec::new() }
    }

    /// Returns a marker that stands for unknown events. It covers the database of the stored key `key`, or all
    /// databases if `key` is empty. The marker disconnects the subscribers of those events.
    #[must_use]
    pub fn lost(key: Bytes) -> Self {
        Self::new(key, LOST)
    }

    /// If this is the marker for unknown events, returns their databases, one bit each. Otherwise returns zero.
    #[must_use]
    pub fn lost_databases(&self) -> u32 {
        match self.name == LOST {
            true if self.key.is_empty() => ALL_DATABASES,
            true => database_bit(Database::of_key(&self.key)),
            false => 0,
        }
    }

    /// Returns the notifications for this event: the event name on `__keyspace@0__:KEY`, and the key on `__keyevent@0__:EVENT`.
    /// For a hash, the key and its fields are on `__subkeyevent@0__:EVENT`.
    /// The events `del` and `expired` are published regardless of `classes`.
    #[must_use]
    pub fn messages(&self, classes: EventClasses) -> Vec<Message> {
        let (database, key) = Database::decode_key(&self.key);
        let name = Bytes::from(self.name.clone());
        let is_removal = matches!(&self.name[..], "del" | "expired");
        let is_enabled = is_removal || class_of(&self.name).is_some_and(|class| classes.has(class));
        let kinds = [('K', "keyspace", &key, &name), ('E', "keyevent", &name, &key)];
        let enabled = kinds.into_iter().filter(|(letter, ..)| is_enabled && (is_removal || classes.has(*letter)));
        let fields =
            (is_enabled && classes.has_fields() && !self.fields.is_empty()).then(|| self.fields_payload(&key));
        enabled
            .chain(fields.iter().map(|payload| ('T', "subkeyevent", &name, payload)))
            .map(|(_, kind, suffix, payload)| {
                let channel = [format!("__{kind}@{}__:", database.number()).as_bytes(), suffix].concat();
                Message::from_server(channel.into(), payload.clone())
            })
            .collect()
    }

    /// Formats the key and the fields with their lengths, as in `3:key|1:a,1:b`.
    fn fields_payload(&self, key: &Bytes) -> Bytes {
        let with_length = |name: &Bytes| [format!("{}:", name.len()).as_bytes(), name].concat();
        let fields = Vec::from_iter(self.fields.iter().map(with_length)).join(&b',');
        [with_length(key), fields].join(&b'|').into()
    }
}

/// Returns the key of a notification whose channel names the event.
pub(crate) fn key_in_payload(Message { channel, payload, .. }: &Message) -> &[u8] {
    let after_length = || {
        let colon = payload.iter().position(|&byte| byte == b':')?;
        payload[colon + 1..].get(..str::from_utf8(&payload[..colon]).ok()?.parse::<usize>().ok()?)
    };
    if channel.starts_with(FIELDS_PREFIX) { after_length().unwrap_or(payload) } else { payload }
}

/// Returns the database of a keyspace notification channel and, for `__keyspace@…`, its key. Returns `None` for other channels.
pub(crate) fn parse_notification_channel(channel: &[u8]) -> Option<(Database, Option<&[u8]>)> {
    let is_event = !channel.starts_with(b"__keyspace@");
    let rest = [FIELDS_PREFIX, b"__keyevent@", b"__keyspace@"]
        .into_iter()
        .find_map(|prefix| channel.strip_prefix(prefix))?;
    let end = rest.windows(3).position(|bytes| bytes == b"__:")?;
    let number = std::str::from_utf8(&rest[..end]).ok().and_then(|number| number.parse::<u8>().ok());
    Some((number.and_then(Database::from_number).unwrap_or_default(), (!is_event).then(|| &rest[end + 3..])))
}

/// The enabled event classes: the setting `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClasses(u16);

/// The classes that the letter `A` enables.
const ALL_CLASSES: u16 = (1 << CLASSES.len()) - 1;
/// Letters of the kinds of channels.
const CHANNEL_KINDS: [char; 3] = ['K', 'E', 'T'];

/// Returns each letter of the setting, except `A`, with its bit in [`EventClasses`].
fn letter_bits() -> impl Iterator<Item = (char, u16)> {
    CLASSES.iter().map(|(class, _)| *class).chain(CHANNEL_KINDS).zip((0..).map(|index| 1 << index))
}

impl EventClasses {
    /// Parses the letters of the setting. Returns `None` if one is unknown.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let bits = |byte: &u8| match char::from(*byte) {
            'A' => Some(ALL_CLASSES),
            letter => letter_bits().find(|(candidate, _)| *candidate == letter).map(|(_, bit)| bit),
        };
        text.iter().map(bits).try_fold(0, |all, bits| Some(all | bits?)).map(Self)
    }

    /// Whether the changed fields of hashes are published.
    pub(crate) fn has_fields(self) -> bool {
        self.has('T')
    }

    /// Whether `expired` is enabled explicitly. It is published in any case.
    #[must_use]
    pub fn has_expired(self) -> bool {
        self.has('x')
    }

    fn has(self, letter: char) -> bool {
        letter_bits().any(|(candidate, bit)| candidate == letter && self.0 & bit != 0)
    }
}

/// Formats the setting as `CONFIG GET` reports it.
impl fmt::Display for EventClasses {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = self.0 & ALL_CLASSES == ALL_CLASSES;
        if has_all {
            formatter.write_str("A")?;
        }
        let mut other_letters =
            letter_bits().filter(|(_, bit)| self.0 & bit != 0 && !(has_all && bit & ALL_CLASSES != 0));
        other_letters.try_for_each(|(letter, _)| write!(formatter, "{letter}"))
    }
}

/// Whether a subscription can match events that are caused by commands. A subscription to the event `expired` alone cannot, because
/// no command causes that event.
pub(crate) fn matches_command_events(subscription: Subscription, name: &[u8]) -> bool {
    let only_expired = name.starts_with(b"__keyevent@") && name.ends_with(b":expired");
    CHANNEL_PREFIXES.into_iter().any(|prefix| may_start_with(subscription, name, prefix)) && !only_expired
}

/// Returns the part of a channel or pattern with which all matching channels start.
pub(super) fn literal_prefix(subscription: Subscription, name: &[u8]) -> &[u8] {
    let is_special = |byte: &u8| subscription == Subscription::Pattern && b"*?[\\".contains(byte);
    name.split(is_special).next().unwrap_or(name)
}

/// Whether a subscription may match a channel that starts with this prefix, and is not a shard channel.
pub(super) fn may_start_with(subscription: Subscription, name: &[u8], prefix: &[u8]) -> bool {
    let literal = literal_prefix(subscription, name);
    subscription != Subscription::ShardChannel
        && (literal.starts_with(prefix) || (literal.len() < name.len() && prefix.starts_with(literal)))
}

/// The keyspace notification channels and patterns that the clients of a node are subscribed to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventSubscriptions {
    /// Channel names.
    pub channels: BTreeSet<Bytes>,
    /// Channel patterns.
    pub patterns: BTreeSet<Bytes>,
}

impl EventSubscriptions {
    /// Whether there are no subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty()
    }

    fn has(&self, channel: &Bytes) -> bool {
        self.channels.contains(channel) || self.patterns.iter().any(|pattern| glob::matches(pattern, channel))
    }
}

/// The keyspace event subscriptions on this node: the number of subscribers for each `(is_pattern, name)`.
#[derive(Debug, Default)]
pub(super) struct LocalSubscriptions(BTreeMap<(bool, Bytes), usize>);

impl LocalSubscriptions {
    pub(super) fn add(&mut self, is_pattern: bool, name: Bytes) {
        *self.0.entry((is_pattern, name)).or_default() += 1;
    }

    pub(super) fn remove(&mut self, is_pattern: bool, name: &Bytes) {
        let name = (is_pattern, name.clone());
        if let Some(count) = self.0.get_mut(&name) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&name);
            }
        }
    }

    pub(super) fn subscriptions(&self) -> EventSubscriptions {
        if self.0.len() > ANNOUNCED_NAMES_MAX
            || self.0.keys().map(|(_, name)| name.len()).sum::<usize>() > ANNOUNCED_BYTES_MAX
        {
            return EventSubscriptions {
                patterns: [Bytes::from_static(b"*")].into(),
                ..EventSubscriptions::default()
            };
        }
        let names = |want_patterns: bool| {
            self.0
                .keys()
                .filter(move |(is_pattern, _)| *is_pattern == want_patterns)
                .map(|(_, name)| name.clone())
                .collect()
        };
        EventSubscriptions { channels: names(false), patterns: names(true) }
    }
}

/// The keyspace event subscriptions of all nodes, and the enabled event classes.
#[derive(Debug, Default)]
pub struct EventRegistry {
    /// Whether any node has subscribers. Few clusters have any, so this flag lets most write commands skip the lock on
    /// `state`.
    has_subscribers: AtomicBool,
    has_served_writes: AtomicBool,
    state: RwLock<Announcements>,
}

/// The latest announcement of a node.
#[derive(Debug)]
struct Announcement {
    subscriptions: EventSubscriptions,
    /// When the announcement was made, by the sender's clock.
    timestamp: u64,
    /// When the announcement expires.
    expires_at: Instant,
}

#[derive(Debug, Default)]
struct Announcements {
    /// Keyed by node ID.
    nodes: BTreeMap<Uuid, Announcement>,
    classes: EventClasses,
    /// Timestamp of the last change to `classes`.
    set_at: u64,
}

impl EventRegistry {
    /// Whether the events of hashes are enabled, and some client may be listening to them.
    #[must_use]
    pub fn has_hash_subscribers(&self) -> bool {
        self.has_subscribers.load(SeqCst) && self.classes().0.has('h')
    }

    /// Whether any client is subscribed to events that are caused by commands. Every write calls this method.
    #[must_use]
    pub fn has_subscribers(&self) -> bool {
        // Store the flag only if it is not set yet, so that its cache line stays shared among the threads.
        if !self.has_served_writes() {
            self.has_served_writes.store(true, SeqCst);
        }
        self.has_subscribers.load(SeqCst)
    }

    /// Whether any write has called `has_subscribers`. Until one has, a missing announcement cannot have caused
    /// the loss of an event.
    #[must_use]
    pub fn has_served_writes(&self) -> bool {
        self.has_served_writes.load(SeqCst)
    }

    /// Whether an announcement of this node is recorded.
    #[must_use]
    pub fn knows(&self, node: Uuid) -> bool {
        self.state.read().nodes.contains_key(&node)
    }

    /// Returns the enabled event classes, and the timestamp of that setting.
    #[must_use]
    pub fn classes(&self) -> (EventClasses, u64) {
        let state = self.state.read();
        (state.classes, state.set_at)
    }

    /// Sets the enabled event classes, unless the current setting is newer than `set_at`.
    pub fn set_classes(&self, classes: EventClasses, set_at: u64) {
        let mut state = self.state.write();
        if set_at >= state.set_at {
            state.classes = classes;
            state.set_at = set_at;
        }
    }

    /// Records a node's announced subscriptions. Ignores them if the node's recorded announcement has a later timestamp, and arrived
    /// within the last `REORDER_WINDOW`.
    pub fn record_announcement(&self, node: Uuid, subscriptions: EventSubscriptions, timestamp: u64) {
        let mut state = self.state.write();
        let now = Instant::now();
        // An older timestamp is accepted after `REORDER_WINDOW`, because a node may have restarted with its clock set back.
        // The previous announcement arrived `ANNOUNCEMENT_TTL` before its `expires_at`.
        let may_replace = |previous: &Announcement| {
            previous.timestamp <= timestamp || previous.expires_at <= now + ANNOUNCEMENT_TTL - REORDER_WINDOW
        };
        if state.nodes.get(&node).is_none_or(may_replace) {
            state
                .nodes
                .insert(node, Announcement { subscriptions, timestamp, expires_at: now + ANNOUNCEMENT_TTL });
        }
        drop(state);
        self.remove_expired_announcements();
    }

    /// Removes expired announcements.
    pub fn remove_expired_announcements(&self) {
        let mut state = self.state.write();
        let now = Instant::now();
        state.nodes.retain(|_, announcement| announcement.expires_at > now);
        self.has_subscribers
            .store(state.nodes.values().any(|announcement| !announcement.subscriptions.is_empty()), SeqCst);
    }

    /// Returns the notifications for the events, in order, as `(node, message)`. A message is repeated for each subscribed node.
    #[must_use]
    pub fn messages(&self, events: &[KeyEvent]) -> Vec<(Uuid, Message)> {
        let state = self.state.read();
        let messages = events.iter().flat_map(|event| event.messages(state.classes));
        let to_nodes = |message: Message| {
            let subscribed =
                state.nodes.iter().filter(|(_, announcement)| announcement.subscriptions.has(&message.channel));
            subscribed.map(|(node, _)| (*node, message.clone())).collect::<Vec<_>>()
        };
        messages.flat_map(to_nodes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;

    #[test]
    fn setting_is_parsed_and_formatted_as_in_redis() {
        for (text, formatted) in
            [("", ""), ("KEA", "AKE"), ("gKE", "gKE"), ("$lshzxeKE", "$lshzxeKE"), ("Ex", "xE")]
        {
            assert_eq!(EventClasses::parse(text.as_bytes()).unwrap().to_string(), formatted);
        }
        assert_eq!(EventClasses::parse(b"KEAq"), None);
    }

    #[test]
    fn only_matching_subscriptions_enable_command_events() {
        use Subscription::{Channel, Pattern, ShardChannel};
        for (subscription, name) in [
            (Channel, "__keyevent@0__:set"),
            (Channel, "__keyspace@0__:expired"),
            (Pattern, "*"),
            (Pattern, "__key*__:*"),
            (Pattern, "__keyspace@0__:a:expired"),
            (Pattern, "[_]*"),
        ] {
            assert!(matches_command_events(subscription, name.as_bytes()), "{name}");
        }
        for (subscription, name) in [
            (Channel, "news"),
            (Channel, "__keyevent@0__:expired"),
            (Pattern, "__keyevent@*__:expired"),
            (Pattern, "news.*"),
            (ShardChannel, "__keyevent@0__:set"),
        ] {
            assert!(!matches_command_events(subscription, name.as_bytes()), "{name}");
        }
    }

    fn notified_channels(registry: &EventRegistry, event: &str) -> Vec<String> {
        let messages = registry.messages(&[KeyEvent::new(Bytes::from("k"), event)]);
        messages.into_iter().map(|(_, message)| String::from_utf8_lossy(&message.channel).into_owned()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_get_subscribed_events_until_their_announcement_expires() {
        let (registry, node) = (EventRegistry::default(), Uuid::from_u128(1));
        assert!(!registry.has_subscribers());
        let broker = Broker::default();
        let (earlier, later, mailbox_bytes) = (1, 2, 1000);
        let mailbox = std::sync::Arc::new(crate::broker::Mailbox::new(mailbox_bytes));
        broker.subscribe(Subscription::Pattern, Bytes::from("__keyevent@*"), &mailbox);
        registry.record_announcement(node, broker.event_subscriptions(), later);
        // An older announcement that arrives late.
        registry.record_announcement(node, EventSubscriptions::default(), earlier);
        assert_eq!(
            notified_channels(&registry, "del"),
            ["__keyevent@0__:del"],
            "del is published regardless of the setting"
        );
        assert!(notified_channels(&registry, "set").is_empty());
        registry.set_classes(EventClasses::parse(b"KE$").unwrap(), later);
        registry.set_classes(EventClasses::default(), earlier);
        assert_eq!(notified_channels(&registry, "set"), ["__keyevent@0__:set"], "the older setting is ignored");
        assert!(
            notified_channels(&registry, "lpush").is_empty()
                && notified_channels(&registry, "frobnicated").is_empty()
        );
        tokio::time::advance(REORDER_WINDOW).await;
        registry.record_announcement(node, EventSubscriptions::default(), earlier);
        assert!(!registry.has_subscribers(), "after the window, an older announcement is accepted");
        registry.record_announcement(node, broker.event_subscriptions(), later);
        assert!(registry.has_subscribers());
        tokio::time::advance(ANNOUNCEMENT_TTL).await;
        registry.remove_expired_announcements();
        assert!(!registry.has_subscribers());
        broker.unsubscribe(Subscription::Pattern, &Bytes::from("__keyevent@*"), &mailbox);
        assert!(broker.event_subscriptions().is_empty());
    }
}
