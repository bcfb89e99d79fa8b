//! What travels between nodes for a transaction: the program, and what came of it.

use crate::broker;
use crate::broker::events::KeyEvent;
use crate::protocol::error::CommandError;
use crate::store::{KeyValue, RequestError};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{CodecError, Object};
use prost::Message;

/// A program, as it goes from the node that was asked to the one that carries it out.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Program {
    /// 2 or 3: how its replies are encoded.
    #[prost(uint32, tag = "1")]
    pub(crate) protocol: u32,
    /// Nothing is carried out unless these are what they were.
    #[prost(message, repeated, tag = "2")]
    pub(crate) watched: Vec<Watched>,
    /// In their order.
    #[prost(message, repeated, tag = "3")]
    pub(crate) commands: Vec<Command>,
    /// What keys are to hold, before any command.
    #[prost(message, repeated, tag = "4")]
    pub(crate) placed: Vec<Placed>,
    /// Whether it may ask for keys of any slot. Otherwise it ends when it needs another, and names that key in its answer.
    #[prost(bool, tag = "5")]
    pub(crate) several_slots: bool,
    /// What the user may do who has sent it, as a line of a file of users: scripts may do no more. Empty: everything.
    #[prost(string, tag = "6")]
    pub(crate) user: String,
    /// Those that it has asked for before.
    #[prost(message, repeated, tag = "7")]
    pub(crate) listings: Vec<Listing>,
    /// What its random numbers come from.
    #[prost(fixed64, tag = "8")]
    pub(crate) seed: u64,
    /// Pages of one collection that are deleted, unless a key names it; then there is nothing else to be done.
    #[prost(bytes = "bytes", repeated, tag = "9")]
    pub(crate) swept: Vec<Bytes>,
    /// A hash, as its key is stored, of which some expired fields are removed. The reply is how many are left.
    #[prost(bytes = "bytes", tag = "10")]
    pub(crate) expired: Bytes,
    /// A step of a transfer; then there is nothing else to be done. Nodes that cannot read [`LEVEL_NOTES`](dynamo::ring::LEVEL_NOTES)
    /// ignore it.
    #[prost(message, optional, tag = "11")]
    pub(crate) transfer: Option<Transfer>,
    /// Whether a client wants to hear what is done to keys. Nodes of earlier versions tell nothing.
    #[prost(bool, tag = "12")]
    pub(crate) tells_events: bool,
    /// What the placed objects were made of. Nothing is carried out if any of that has been flushed.
    #[prost(message, repeated, tag = "13")]
    pub(crate) sources: Vec<Dated>,
    /// Like `listings`, for those that are not [complete](Listing::is_complete). Earlier releases would take them for complete.
    #[prost(message, repeated, tag = "14")]
    pub(crate) partial_listings: Vec<Listing>,
    /// Whether all its commands together have the time limit of one script.
    #[prost(bool, tag = "15")]
    pub(crate) is_time_limited: bool,
}

/// A key, and when it was written.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Dated {
    /// As it is stored.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The timestamp of what it held.
    #[prost(fixed64, tag = "2")]
    pub(crate) written: u64,
}

/// What one command moves from a hash slot to another, and which step of that is to be taken: see `legacy/transfer.rs`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Transfer {
    /// Tells it from others.
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) command: Option<Command>,
    #[prost(enumeration = "Step", tag = "3")]
    pub(crate) step: i32,
    /// What was taken, with its pages, for the slot to which it goes.
    #[prost(message, repeated, tag = "4")]
    pub(crate) given: Vec<Placed>,
    /// Why it cannot be put there, as it is answered to a client. Empty: it may be tried.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) refusal: Bytes,
    /// When it began, in milliseconds since 1970. Zero in a step that is known to be late, whatever clocks say.
    #[prost(fixed64, tag = "6")]
    pub(crate) begun_ms: u64,
    /// The timestamp of what the new key held then; zero: nothing.
    #[prost(fixed64, tag = "7")]
    pub(crate) target_written: u64,
    /// Whether that was a value. Else it may be removed without anybody writing the key.
    #[prost(bool, tag = "8")]
    pub(crate) was_target_there: bool,
}

/// A step of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum Step {
    /// From its key to a hidden one.
    Take = 0,
    /// To its new key in another slot.
    Put = 1,
    /// Back to its key, since it cannot be put there.
    GiveBack = 2,
}

/// Keys that match a pattern, for KEYS and SCAN in a script.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Listing {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) pattern: Bytes,
    #[prost(uint32, tag = "2")]
    pub(crate) database: u32,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(crate) keys: Vec<Bytes>,
    /// Where it begins.
    #[prost(uint64, tag = "4")]
    pub(crate) cursor: u64,
    /// The `COUNT` of a SCAN; zero: all keys from the cursor on.
    #[prost(uint64, tag = "5")]
    pub(crate) count: u64,
    /// The cursor of the keys after it; zero: there are none.
    #[prost(uint64, tag = "6")]
    pub(crate) next: u64,
}

/// What a key is to hold.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Placed {
    /// As it is stored.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// An object, encoded: what can be seen of it.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) object: Bytes,
}

/// A key that is to be what it was.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Watched {
    /// As it is stored.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// [`state_hash`] of what it was.
    #[prost(fixed64, tag = "2")]
    pub(crate) state: u64,
    /// The state is its [`content_hash`](super::program::content_hash) instead. Nodes before the fourth level do not know this.
    #[prost(bool, tag = "3")]
    pub(crate) by_content: bool,
}

/// A command of a program.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Command {
    /// The name first.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) arguments: Vec<Bytes>,
    /// The database of its keys.
    #[prost(uint32, tag = "2")]
    pub(crate) database: u32,
}

/// What came of a program.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Answer {
    /// A watched key was not what it was, and nothing was carried out.
    #[prost(bool, tag = "1")]
    pub(crate) changed: bool,
    /// One for each command, encoded.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) replies: Vec<Bytes>,
    /// To be sent now that it has taken place.
    #[prost(message, repeated, tag = "3")]
    pub(crate) published: Vec<Published>,
    /// It asked for these keys, which are in other slots, and nothing was carried out.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(crate) elsewhere: Vec<Bytes>,
    /// It asked for these listings, and nothing was carried out.
    #[prost(message, repeated, tag = "5")]
    pub(crate) unlisted: Vec<Listing>,
    /// Why nothing was carried out, as an error; empty: it was, or see above.
    #[prost(string, tag = "6")]
    pub(crate) failed: String,
    /// What it has done to keys, to be told now that it has taken place.
    #[prost(message, repeated, tag = "7")]
    pub(crate) events: Vec<KeyEvent>,
    /// What it has written, if it has placed objects while keys were watched. Nodes of earlier versions tell nothing.
    #[prost(message, repeated, tag = "8")]
    pub(crate) placed: Vec<Dated>,
}

/// A message of a script.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Published {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) channel: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) payload: Bytes,
    #[prost(bool, tag = "3")]
    pub(crate) sharded: bool,
}

impl Listing {
    /// Whether it has all keys that match.
    pub(crate) fn is_complete(&self) -> bool {
        self.cursor == 0 && self.count == 0
    }
}

impl Dated {
    /// `None`: the key holds nothing, not even a deletion.
    pub(crate) fn of(key: &Bytes, object: &Object) -> Option<Self> {
        object.max_timestamp().map(|Hlc(written)| Self { key: key.clone(), written })
    }
}

impl Placed {
    /// A key that is to hold what can be seen of an object.
    pub(crate) fn new(key: &Bytes, object: &Object) -> Self {
        Self { key: key.clone(), object: object.encode() }
    }

    /// What the key is to hold.
    pub(crate) fn object(&self) -> Result<Object, CodecError> {
        Object::decode(self.object.clone())
    }
}

impl Answer {
    /// One of a program that was carried out.
    ///
    /// # Errors
    /// The program's.
    pub(crate) fn read(encoded: Bytes) -> Result<Self, CommandError> {
        let unreadable = |_| RequestError::Storage(String::from("the reply of a transaction cannot be read"));
        let answer = Self::decode(encoded).map_err(unreadable)?;
        if answer.failed.is_empty() { Ok(answer) } else { Err(CommandError::Text(answer.failed)) }
    }

    /// Tells what it has done to keys, and sends the messages of its scripts.
    pub(crate) async fn publish(&mut self, store: &dyn KeyValue) {
        if !self.events.is_empty() {
            store.tell(&std::mem::take(&mut self.events));
        }
        for Published { channel, payload, sharded } in std::mem::take(&mut self.published) {
            store.publish(broker::Message { channel, payload, sharded }).await;
        }
    }
}
