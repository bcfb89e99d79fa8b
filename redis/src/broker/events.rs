//! Events of keys, as Redis tells them on `__keyspace@…` and `__keyevent@…`: their names, which of them are told, and which the
//! clients of each node want to hear.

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

/// What the names of all their channels begin with.
const CHANNELS: &[u8] = b"__key";
/// How long it is known what the clients of a node want to hear if it does not say so again.
const WANTED_FOR: Duration = Duration::from_secs(10);
/// How long an announcement may be on its way while another one overtakes it.
const OVERTAKEN_FOR: Duration = Duration::from_secs(1);
/// Most channels and patterns that a node names to the others, and bytes of them. With more, its clients are sent all events.
const WANTED_MAX: usize = 1000;
const WANTED_BYTES_MAX: usize = 64 << 10;

/// Events by the letter that stands for them in `notify-keyspace-events`. Nothing is evicted here, and there are no modules.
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

/// The letter of an event; `None`: there is no such event.
pub(crate) fn class_of(event: &str) -> Option<char> {
    let has = |events: &str| events.split(' ').any(|known| known == event);
    CLASSES.iter().find(|(_, events)| has(events)).map(|(class, _)| *class)
}

/// Something that was done to a key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyEvent {
    /// The key as it is stored.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Redis's name of it.
    #[prost(string, tag = "2")]
    pub name: String,
}

impl KeyEvent {
    /// An event of a key that is named as it is stored.
    #[must_use]
    pub fn new(key: Bytes, name: &str) -> Self {
        Self { key, name: name.to_owned() }
    }

    /// `__keyspace@0__:KEY` says what has happened to a key, `__keyevent@0__:EVENT` to which key it has. That a key is gone is told in
    /// any case.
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

/// Which events are told: the setting `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Classes(u16);

/// What `A` stands for.
const ALL: u16 = (1 << CLASSES.len()) - 1;
/// Letters of the two kinds of channels.
const KINDS: [char; 2] = ['K', 'E'];

fn letters() -> impl Iterator<Item = (char, u16)> {
    CLASSES.iter().map(|(class, _)| *class).chain(KINDS).zip((0..).map(|place| 1 << place))
}

impl Classes {
    /// Reads the letters of the setting; `None`: one is not known.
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

/// As CONFIG GET tells them.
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

/// Whether events that commands cause may come by a subscription. Keys expire without a command.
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

/// Channels and patterns of events that the clients of a node listen to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Names of channels.
    pub channels: BTreeSet<Bytes>,
    /// Patterns of such names.
    pub patterns: BTreeSet<Bytes>,
}

impl Wanted {
    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty()
    }

    fn has(&self, channel: &Bytes) -> bool {
        self.channels.contains(channel) || self.patterns.iter().any(|pattern| glob::matches(pattern, channel))
    }
}

/// What the clients of this node listen to, with how many do.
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

/// What the clients of all nodes want to hear, and may.
#[derive(Debug, Default)]
pub struct Listening {
    /// Whether there are any such clients. Keys are written all the time, and few clusters have them.
    is_any: AtomicBool,
    known: RwLock<Announcements>,
}

/// What a node has announced last.
#[derive(Debug)]
struct Announced {
    wanted: Wanted,
    /// Timestamp of the announcement.
    at: u64,
    /// Until when it holds.
    until: Instant,
}

#[derive(Debug, Default)]
struct Announcements {
    /// By the incarnation of their node.
    nodes: BTreeMap<Uuid, Announced>,
    classes: Classes,
    /// Timestamp of that setting.
    set_at: u64,
}

impl Listening {
    /// Whether any client wants to hear what commands do.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.is_any.load(Relaxed)
    }

    /// Which events are told.
    #[must_use]
    pub fn classes(&self) -> (Classes, u64) {
        let known = self.known.read();
        (known.classes, known.set_at)
    }

    /// Takes over the setting that has this timestamp, unless a later one is known.
    pub fn set_classes(&self, classes: Classes, set_at: u64) {
        let mut known = self.known.write();
        if set_at >= known.set_at {
            (known.classes, known.set_at) = (classes, set_at);
        }
    }

    /// The clients of a node want to hear this from now on, unless an announcement with a later timestamp has come just before.
    pub fn note(&self, node: Uuid, wanted: Wanted, at: u64) {
        let (mut known, now) = (self.known.write(), Instant::now());
        // A node that has started anew may have a clock that was set back.
        let is_newer = |before: &Announced| before.at <= at || before.until <= now + WANTED_FOR - OVERTAKEN_FOR;
        if known.nodes.get(&node).is_none_or(is_newer) {
            known.nodes.insert(node, Announced { wanted, at, until: now + WANTED_FOR });
        }
        drop(known);
        self.forget_old();
    }

    /// Forgets what nodes have not said for long.
    pub fn forget_old(&self) {
        let (mut known, now) = (self.known.write(), Instant::now());
        known.nodes.retain(|_, announced| announced.until > now);
        self.is_any.store(known.nodes.values().any(|announced| !announced.wanted.is_empty()), Relaxed);
    }

    /// Messages of events in their order, each with a node whose clients want it.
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
    fn the_setting_is_read_and_told_as_by_redis() {
        for (text, told) in [("", ""), ("KEA", "AKE"), ("gKE", "gKE"), ("$lshzxeKE", "$lshzxeKE"), ("Ex", "xE")] {
            assert_eq!(Classes::parse(text.as_bytes()).unwrap().to_string(), told);
        }
        assert_eq!(Classes::parse(b"KEAq"), None);
    }

    #[test]
    fn only_who_may_hear_of_commands_makes_them_tell() {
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
    async fn nodes_are_sent_what_their_clients_want_for_a_while() {
        let (listening, node) = (Listening::default(), Uuid::from_u128(1));
        assert!(!listening.is_any());
        let broker = Broker::default();
        let mailbox = std::sync::Arc::new(crate::broker::Mailbox::new(1000));
        broker.subscribe(Subscription::Pattern, Bytes::from("__keyevent@*"), &mailbox);
        listening.note(node, broker.wanted_events(), 2);
        // Sent before, and overtaken on its way.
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
