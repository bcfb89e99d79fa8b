//! Keyspace notifications, which Redis publishes on `__keyspace@…` and `__keyevent@…`: the event names, the enabled event
//! classes, and each node's subscriptions.

use super::{Message, Subscription};
use crate::database::Database;
use crate::glob;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// The prefix of all keyspace notification channels.
const CHANNELS: &[u8] = b"__key";
/// How long a node's announced subscriptions stay valid unless it announces them again.
const WANTED_FOR: Duration = Duration::from_secs(10);
/// Maximum time by which an announcement may be delayed behind a newer one.
const OVERTAKEN_FOR: Duration = Duration::from_secs(1);
/// Maximum number and total size of the channels and patterns that a node announces. Beyond that, it subscribes to all events.
const WANTED_MAX: usize = 1000;
const WANTED_BYTES_MAX: usize = 64 << 10;

/// Event names by their class letter in `notify-keyspace-events`. Annulus has no modules.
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
    ('d', "module"),
];

/// Returns the class letter of an event, or `None` if the event is unknown.
pub(crate) fn class_of(event: &str) -> Option<char> {
    let has = |events: &str| events.split(' ').any(|known| known == event);
    CLASSES.iter().find(|(_, events)| has(events)).map(|(class, _)| *class)
}

/// A keyspace event.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyEvent {
    /// The key in its stored form.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The name of the event in Redis.
    #[prost(string, tag = "2")]
    pub name: String,
}

impl KeyEvent {
    /// Creates an event. `key` is in its stored form.
    #[must_use]
    pub fn new(key: Bytes, name: &str) -> Self {
        Self { key, name: name.to_owned() }
    }

    /// Returns the notifications for this event: the event name on `__keyspace@0__:KEY`, and the key on `__keyevent@0__:EVENT`.
    /// The events `del` and `expired` are published regardless of `classes`.
    #[must_use]
    pub fn messages(&self, classes: Classes) -> Vec<Message> {
        let (database, key) = Database::of_stored(&self.key);
        let name = Bytes::from(self.name.clone());
        let is_gone = matches!(&self.name[..], "del" | "expired");
        let is_told = is_gone || class_of(&self.name).is_some_and(|class| classes.has(class));
        let kinds = [('K', "keyspace", &key, &name), ('E', "keyevent", &name, &key)];
        let told = kinds.into_iter().filter(|(letter, ..)| is_told && (is_gone || classes.has(*letter)));
        told.map(|(_, kind, of, payload)| {
            let channel = [format!("__{kind}@{}__:", database.number()).as_bytes(), of].concat();
            Message { channel: channel.into(), payload: payload.clone(), sharded: false }
        })
        .collect()
    }
}

/// The enabled event classes: the setting `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Classes(u16);

/// The classes that the letter `A` enables.
const ALL: u16 = (1 << CLASSES.len()) - 1;
/// Letters of the two kinds of channels.
const KINDS: [char; 2] = ['K', 'E'];

fn letters() -> impl Iterator<Item = (char, u16)> {
    CLASSES.iter().map(|(class, _)| *class).chain(KINDS).zip((0..).map(|place| 1 << place))
}

impl Classes {
    /// Parses the letters of the setting. Returns `None` if one is unknown.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let bits = |byte: &u8| match char::from(*byte) {
            'A' => Some(ALL),
            letter => letters().find(|(known, _)| *known == letter).map(|(_, bit)| bit),
        };
        text.iter().map(bits).try_fold(0, |all, bits| Some(all | bits?)).map(Self)
    }

    fn has(self, letter: char) -> bool {
        letters().any(|(known, bit)| known == letter && self.0 & bit != 0)
    }
}

/// Formats the setting as `CONFIG GET` reports it.
impl fmt::Display for Classes {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = self.0 & ALL == ALL;
        if has_all {
            to.write_str("A")?;
        }
        let mut single = letters().filter(|(_, bit)| self.0 & bit != 0 && !(has_all && bit & ALL != 0));
        single.try_for_each(|(letter, _)| write!(to, "{letter}"))
    }
}

/// Whether a subscription can match events that are caused by commands. Expiry events do not count, because no command causes
/// them.
pub(crate) fn hears_commands(subscription: Subscription, name: &[u8]) -> bool {
    let only_expired = name.starts_with(b"__keyevent@") && name.ends_with(b":expired");
    let may_match = match subscription {
        Subscription::Channel => name.starts_with(CHANNELS),
        Subscription::Pattern => {
            let fixed = name.iter().take_while(|byte| !b"*?[\\".contains(byte));
            fixed.zip(CHANNELS).all(|(one, other)| one == other)
        }
        Subscription::ShardChannel => false,
    };
    may_match && !only_expired
}

/// The keyspace notification channels and patterns that the clients of a node are subscribed to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Channel names.
    pub channels: BTreeSet<Bytes>,
    /// Channel patterns.
    pub patterns: BTreeSet<Bytes>,
}

impl Wanted {
    /// Whether there are no subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty()
    }

    fn has(&self, channel: &Bytes) -> bool {
        self.channels.contains(channel) || self.patterns.iter().any(|pattern| glob::matches(pattern, channel))
    }
}

/// The keyspace event subscriptions on this node, each with its number of subscribers.
#[derive(Debug, Default)]
pub(super) struct OwnListeners(BTreeMap<(bool, Bytes), usize>);

impl OwnListeners {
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

    pub(super) fn wanted(&self) -> Wanted {
        if self.0.len() > WANTED_MAX || self.0.keys().map(|(_, name)| name.len()).sum::<usize>() > WANTED_BYTES_MAX
        {
            return Wanted { patterns: [Bytes::from_static(b"*")].into(), ..Wanted::default() };
        }
        let names = |patterns: bool| {
            self.0
                .keys()
                .filter(move |(is_pattern, _)| *is_pattern == patterns)
                .map(|(_, name)| name.clone())
                .collect()
        };
        Wanted { channels: names(false), patterns: names(true) }
    }
}

/// The keyspace event subscriptions of all nodes, and the enabled event classes.
#[derive(Debug, Default)]
pub struct Listening {
    /// Whether any node has subscribers. It is checked without a lock, because writes are frequent and few clusters have
    /// subscribers.
    is_any: AtomicBool,
    known: RwLock<Announcements>,
}

/// The latest announcement of a node.
#[derive(Debug)]
struct Announced {
    wanted: Wanted,
    /// Timestamp of the announcement.
    at: u64,
    /// When the announcement expires.
    until: Instant,
}

#[derive(Debug, Default)]
struct Announcements {
    /// Keyed by the incarnation of the node.
    nodes: BTreeMap<Uuid, Announced>,
    classes: Classes,
    /// Timestamp of `classes`.
    set_at: u64,
}

impl Listening {
    /// Whether any client is subscribed to events that are caused by commands.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.is_any.load(Relaxed)
    }

    /// Returns the enabled event classes, and the timestamp of that setting.
    #[must_use]
    pub fn classes(&self) -> (Classes, u64) {
        let known = self.known.read();
        (known.classes, known.set_at)
    }

    /// Sets the enabled event classes, unless the current setting is newer than `set_at`.
    pub fn set_classes(&self, classes: Classes, set_at: u64) {
        let mut known = self.known.write();
        if set_at >= known.set_at {
            (known.classes, known.set_at) = (classes, set_at);
        }
    }

    /// Records a node's announced subscriptions, unless an announcement with a later timestamp has only just arrived.
    pub fn note(&self, node: Uuid, wanted: Wanted, at: u64) {
        let (mut known, now) = (self.known.write(), Instant::now());
        // An older timestamp is accepted after a while, because a node may have restarted with its clock set back.
        let is_newer = |before: &Announced| before.at <= at || before.until <= now + WANTED_FOR - OVERTAKEN_FOR;
        if known.nodes.get(&node).is_none_or(is_newer) {
            known.nodes.insert(node, Announced { wanted, at, until: now + WANTED_FOR });
        }
        drop(known);
        self.forget_old();
    }

    /// Removes expired announcements.
    pub fn forget_old(&self) {
        let (mut known, now) = (self.known.write(), Instant::now());
        known.nodes.retain(|_, announced| announced.until > now);
        self.is_any.store(known.nodes.values().any(|announced| !announced.wanted.is_empty()), Relaxed);
    }

    /// Returns the notifications for the events in order, once for each node that is subscribed to them.
    #[must_use]
    pub fn messages(&self, events: &[KeyEvent]) -> Vec<(Uuid, Message)> {
        let known = self.known.read();
        let messages = events.iter().flat_map(|event| event.messages(known.classes));
        let to_nodes = |message: Message| {
            let wanting = known.nodes.iter().filter(|(_, announced)| announced.wanted.has(&message.channel));
            wanting.map(|(node, _)| (*node, message.clone())).collect::<Vec<_>>()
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
        for (text, told) in [("", ""), ("KEA", "AKE"), ("gKE", "gKE"), ("$lshzxeKE", "$lshzxeKE"), ("Ex", "xE")] {
            assert_eq!(Classes::parse(text.as_bytes()).unwrap().to_string(), told);
        }
        assert_eq!(Classes::parse(b"KEAq"), None);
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
            assert!(hears_commands(subscription, name.as_bytes()), "{name}");
        }
        for (subscription, name) in [
            (Channel, "news"),
            (Channel, "__keyevent@0__:expired"),
            (Pattern, "__keyevent@*__:expired"),
            (Pattern, "news.*"),
            (ShardChannel, "__keyevent@0__:set"),
        ] {
            assert!(!hears_commands(subscription, name.as_bytes()), "{name}");
        }
    }

    fn told(listening: &Listening, name: &str) -> Vec<String> {
        let messages = listening.messages(&[KeyEvent::new(Bytes::from("k"), name)]);
        messages.into_iter().map(|(_, message)| String::from_utf8_lossy(&message.channel).into_owned()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_get_subscribed_events_until_their_announcement_expires() {
        let (listening, node) = (Listening::default(), Uuid::from_u128(1));
        assert!(!listening.is_any());
        let broker = Broker::default();
        let mailbox = std::sync::Arc::new(crate::broker::Mailbox::new(1000));
        broker.subscribe(Subscription::Pattern, Bytes::from("__keyevent@*"), &mailbox);
        listening.note(node, broker.wanted_events(), 2);
        // An older announcement that arrives late.
        listening.note(node, Wanted::default(), 1);
        assert_eq!(told(&listening, "del"), ["__keyevent@0__:del"], "it needs no setting");
        assert!(told(&listening, "set").is_empty());
        listening.set_classes(Classes::parse(b"KE$").unwrap(), 5);
        listening.set_classes(Classes::default(), 4);
        assert_eq!(told(&listening, "set"), ["__keyevent@0__:set"], "what was set before does not count any more");
        assert!(told(&listening, "lpush").is_empty() && told(&listening, "frobnicated").is_empty());
        tokio::time::advance(OVERTAKEN_FOR).await;
        listening.note(node, Wanted::default(), 1);
        assert!(!listening.is_any(), "the node has started anew, and its clock was set back");
        listening.note(node, broker.wanted_events(), 2);
        assert!(listening.is_any());
        tokio::time::advance(WANTED_FOR).await;
        listening.forget_old();
        assert!(!listening.is_any());
        broker.unsubscribe(Subscription::Pattern, &Bytes::from("__keyevent@*"), &mailbox);
        assert!(broker.wanted_events().is_empty());
    }
}
