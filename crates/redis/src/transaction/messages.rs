//! The messages that nodes exchange for a transaction: the program and its result.

use crate::broker;
use crate::broker::events::KeyEvent;
use crate::protocol::error::CommandError;
use crate::store::{KeyValue, RequestError};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{CodecError, Object};
use prost::Message;

/// The body of a transaction, which the node that received the request sends to the node that executes it.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Program {
    /// The RESP version for the replies: 2 or 3.
    #[prost(uint32, tag = "1")]
    pub(crate) protocol: u32,
    /// The program executes only if these keys are unchanged.
    #[prost(message, repeated, tag = "2")]
    pub(crate) watched: Vec<Watched>,
    /// The commands, in execution order.
    #[prost(message, repeated, tag = "3")]
    pub(crate) commands: Vec<Command>,
    /// Objects to write before any command executes.
    #[prost(message, repeated, tag = "4")]
    pub(crate) placed: Vec<Placed>,
    /// Whether the program may access keys of any slot. If not, it aborts when it needs a key of another slot, and returns that
    /// key in its answer.
    #[prost(bool, tag = "5")]
    pub(crate) several_slots: bool,
    /// The permissions of the user who sent the program, as a line of an ACL file. They also apply to its scripts. Empty means
    /// unrestricted.
    #[prost(string, tag = "6")]
    pub(crate) user: String,
    /// The results of the listings that earlier runs requested.
    #[prost(message, repeated, tag = "7")]
    pub(crate) listings: Vec<Listing>,
    /// The seed for the program's random numbers.
    #[prost(fixed64, tag = "8")]
    pub(crate) seed: u64,
    /// Pages of one collection to delete, unless a key still references it. If this is set, the program does nothing else.
    #[prost(bytes = "bytes", repeated, tag = "9")]
    pub(crate) swept: Vec<Bytes>,
    /// The stored key of a hash from which to delete a batch of expired fields. The reply is the number that remain.
    #[prost(bytes = "bytes", tag = "10")]
    pub(crate) expired: Bytes,
    /// A step of a transfer. If this is set, the program does nothing else. Nodes that do not support
    /// [`LEVEL_NOTES`](dynamo::ring::LEVEL_NOTES) ignore it.
    #[prost(message, optional, tag = "11")]
    pub(crate) transfer: Option<Transfer>,
    /// Whether to return keyspace events, because some client listens to them. Nodes of earlier releases return none.
    #[prost(bool, tag = "12")]
    pub(crate) tells_events: bool,
    /// The keys from which the `placed` objects were computed. The program does not execute if any of them has been flushed.
    #[prost(message, repeated, tag = "13")]
    pub(crate) sources: Vec<Dated>,
    /// Like `listings`, for those that are not [complete](Listing::is_complete). They need a separate field, because earlier
    /// releases would treat them as complete.
    #[prost(message, repeated, tag = "14")]
    pub(crate) partial_listings: Vec<Listing>,
    /// Whether all commands together are subject to the time limit of one script.
    #[prost(bool, tag = "15")]
    pub(crate) is_time_limited: bool,
}

/// A key and the timestamp of its last write.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Dated {
    /// The stored key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The timestamp of its value.
    #[prost(fixed64, tag = "2")]
    pub(crate) written: u64,
}

/// A command that moves a value between hash slots, and the step to execute. See `legacy/transfer.rs`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Transfer {
    /// The transfer's unique ID.
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) command: Option<Command>,
    #[prost(enumeration = "Step", tag = "3")]
    pub(crate) step: i32,
    /// The taken value and its pages, for the destination slot.
    #[prost(message, repeated, tag = "4")]
    pub(crate) given: Vec<Placed>,
    /// The encoded error reply if the value cannot be written to the destination. If empty, the write is attempted.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) refusal: Bytes,
    /// The start time, in milliseconds since 1970. Zero marks a step as late regardless of clocks.
    #[prost(fixed64, tag = "6")]
    pub(crate) begun_ms: u64,
    /// The timestamp of the destination key at the start, or zero if it had none.
    #[prost(fixed64, tag = "7")]
    pub(crate) target_written: u64,
    /// Whether the destination had a live value at the start. If not, its object may be garbage-collected without any client
    /// writing the key.
    #[prost(bool, tag = "8")]
    pub(crate) was_target_there: bool,
}

/// A step of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum Step {
    /// Moves the value from the source key to a hidden key.
    Take = 0,
    /// Writes the value to the destination key in the other slot.
    Put = 1,
    /// Returns the value to the source key, because the destination refused it.
    GiveBack = 2,
}

/// The keys that match a pattern, for KEYS and SCAN in a script.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Listing {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) pattern: Bytes,
    #[prost(uint32, tag = "2")]
    pub(crate) database: u32,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(crate) keys: Vec<Bytes>,
    /// The cursor at which the listing starts.
    #[prost(uint64, tag = "4")]
    pub(crate) cursor: u64,
    /// The `COUNT` of a SCAN, or zero for all keys from the cursor onwards.
    #[prost(uint64, tag = "5")]
    pub(crate) count: u64,
    /// The next cursor, or zero if there are no more keys.
    #[prost(uint64, tag = "6")]
    pub(crate) next: u64,
}

/// An object to write to a key.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Placed {
    /// The stored key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The encoded object. Only its visible value is written.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) object: Bytes,
}

/// A key that must be unchanged for the program to execute.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Watched {
    /// The stored key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The expected [`state_hash`].
    #[prost(fixed64, tag = "2")]
    pub(crate) state: u64,
    /// Whether `state` is a [`content_hash`](super::program::content_hash) instead. Nodes below data level 4 do not support this.
    #[prost(bool, tag = "3")]
    pub(crate) by_content: bool,
}

/// A command of a program.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Command {
    /// The command's name, followed by its arguments.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) arguments: Vec<Bytes>,
    /// The selected database.
    #[prost(uint32, tag = "2")]
    pub(crate) database: u32,
}

/// The result of a program.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Answer {
    /// Whether a watched key had changed, in which case nothing was executed.
    #[prost(bool, tag = "1")]
    pub(crate) changed: bool,
    /// The encoded reply to each command.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) replies: Vec<Bytes>,
    /// The messages to publish now that the transaction has committed.
    #[prost(message, repeated, tag = "3")]
    pub(crate) published: Vec<Published>,
    /// Keys in other slots that the program needs. If there are any, it had no effect.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(crate) elsewhere: Vec<Bytes>,
    /// Listings that the program needs. If there are any, it had no effect.
    #[prost(message, repeated, tag = "5")]
    pub(crate) unlisted: Vec<Listing>,
    /// The error that prevented the program from taking effect. Empty on success, and in the cases that the fields above report.
    #[prost(string, tag = "6")]
    pub(crate) failed: String,
    /// The keyspace events to publish now that the transaction has committed.
    #[prost(message, repeated, tag = "7")]
    pub(crate) events: Vec<KeyEvent>,
    /// The written keys and their timestamps, if the program had both placed objects and watched keys. Nodes of earlier releases
    /// leave it empty.
    #[prost(message, repeated, tag = "8")]
    pub(crate) placed: Vec<Dated>,
}

/// A Pub/Sub message published by a script.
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
    /// Whether the listing contains all matching keys.
    pub(crate) fn is_complete(&self) -> bool {
        self.cursor == 0 && self.count == 0
    }
}

impl Dated {
    /// Returns `None` if the object is empty, without even a tombstone.
    pub(crate) fn of(key: &Bytes, object: &Object) -> Option<Self> {
        object.max_timestamp().map(|Hlc(written)| Self { key: key.clone(), written })
    }
}

impl Placed {
    /// Creates a write of an object's visible value to a key.
    pub(crate) fn new(key: &Bytes, object: &Object) -> Self {
        Self { key: key.clone(), object: object.encode() }
    }

    /// Decodes the object to write.
    pub(crate) fn object(&self) -> Result<Object, CodecError> {
        Object::decode(self.object.clone())
    }
}

impl Answer {
    /// Decodes the result of a program.
    ///
    /// # Errors
    /// Fails if the program failed or its result cannot be decoded.
    pub(crate) fn read(encoded: Bytes) -> Result<Self, CommandError> {
        let unreadable = |_| RequestError::Storage(String::from("the reply of a transaction cannot be read"));
        let answer = Self::decode(encoded).map_err(unreadable)?;
        if answer.failed.is_empty() { Ok(answer) } else { Err(CommandError::Text(answer.failed)) }
    }

    /// Publishes the program's keyspace events and the messages of its scripts.
    pub(crate) async fn publish(&mut self, store: &dyn KeyValue) {
        if !self.events.is_empty() {
            store.tell(&std::mem::take(&mut self.events));
        }
        for Published { channel, payload, sharded } in std::mem::take(&mut self.published) {
            store.publish(broker::Message { channel, payload, sharded }).await;
        }
    }
}
