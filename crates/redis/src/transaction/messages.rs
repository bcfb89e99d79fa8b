//! The messages that nodes exchange for a transaction: the parts of its [program](super::program), and the program's result.
//!
//! The object's *visible value* is the value that a read returns.

use crate::broker;
use crate::broker::events::KeyEvent;
use crate::catalogue::table::Id;
use crate::commands::scan::{ScanOptions, parse_cursor};
use crate::database::Database;
use crate::protocol::error::{AbortCause, CommandError};
use crate::store::{KeyValue, RequestError, publish_paced};
use crate::users::user::{User, tenant_name};
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use prost::Message;

/// A call of `KEYS`, `SCAN`, `DBSIZE` or `RANDOMKEY` in a program, and its result. A program cannot list keys itself, so the sender does.
/// If a script makes the call, the program returns it in [`ProgramResult::missing_listings`], and the sender sends the program again.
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
    /// The `TYPE` of a SCAN.
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub(crate) type_name: Option<Bytes>,
    #[prost(enumeration = "Query", tag = "8")]
    pub(crate) query: i32,
    /// The result of [`Query::Count`].
    #[prost(uint64, tag = "9")]
    pub(crate) key_count: u64,
}

/// What a [`Listing`] asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum Query {
    /// The keys that match.
    Keys = 0,
    /// The number of all keys.
    Count = 1,
    /// A random key for each of `count` calls, unless there are no keys.
    Random = 2,
}

/// An object to write to a key.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ObjectWrite {
    /// The stored key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The encoded object. Only its visible value is written.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) object: Bytes,
}

/// A key that must be unchanged for the program to execute. Tag 3 is reserved.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchedKey {
    /// The stored key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The expected [`state_hash`](super::watch::state_hash), which covers the key's value and timestamp.
    #[prost(fixed64, tag = "2")]
    pub(crate) state: u64,
    /// Set if the key was missing when it was read. No write of the key up to that read has a later timestamp than
    /// this. `state` is then a hash of the key's version vector.
    #[prost(uint64, optional, tag = "4")]
    pub(crate) missing_since: Option<u64>,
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

/// The result of a program. Tag 8 is reserved.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ProgramResult {
    /// Whether a watched key had changed, in which case nothing was executed.
    #[prost(bool, tag = "1")]
    pub(crate) watched_changed: bool,
    /// The encoded reply to each command.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) replies: Vec<Bytes>,
    /// The messages to publish now that the transaction has committed.
    #[prost(message, repeated, tag = "3")]
    pub(crate) published: Vec<Published>,
    /// Keys in other slots that the program needs. If there are any, the program had no effect.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(crate) other_slot_keys: Vec<Bytes>,
    /// Listings that the program needs. If there are any, the program had no effect.
    #[prost(message, repeated, tag = "5")]
    pub(crate) missing_listings: Vec<Listing>,
    /// The error that prevented the program from taking effect. Empty on success. Also empty if the cause is reported in
    /// `watched_changed`, `other_slot_keys` or `missing_listings`.
    #[prost(string, tag = "6")]
    pub(crate) error: String,
    /// The keyspace events to publish now that the transaction has committed.
    #[prost(message, repeated, tag = "7")]
    pub(crate) events: Vec<KeyEvent>,
    /// The cause of `error`.
    #[prost(enumeration = "AbortCause", optional, tag = "15")]
    pub(crate) abort_cause: Option<i32>,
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
    /// Returns the listing that a command needs, or `None` if it needs none.
    pub(crate) fn of(id: Id, arguments: &[Bytes], database: Database) -> Result<Option<Self>, CommandError> {
        let all = Self::all(database);
        Ok(Some(match id {
            Id::Keys => Self { pattern: arguments[1].clone(), ..all },
            Id::Dbsize => Self { query: Query::Count.into(), ..all },
            Id::Randomkey => Self { query: Query::Random.into(), count: 1, ..all },
            Id::Scan => {
                let cursor = parse_cursor(&arguments[1])?;
                let ScanOptions { pattern, count, kind } = ScanOptions::parse(&arguments[2..])?;
                let pattern = pattern.unwrap_or(&all.pattern).clone();
                Self { pattern, cursor, count: count as u64, type_name: kind.cloned(), ..all }
            }
            _ => return Ok(None),
        }))
    }

    /// Returns the listing of all keys of a database.
    pub(crate) fn all(database: Database) -> Self {
        Self { pattern: Bytes::from_static(b"*"), database: database.number().into(), ..Self::default() }
    }

    /// Whether the listing contains all keys that match its pattern.
    pub(crate) fn is_complete(&self) -> bool {
        self.cursor == 0 && self.count == 0 && self.type_name.is_none() && self.query() == Query::Keys
    }

    /// Whether the listing has the result for `request`. One with all matching keys satisfies any cursor and count.
    pub(crate) fn answers(&self, request: &Self) -> bool {
        let subject =
            |listing: &Self| (listing.database, listing.query, listing.pattern.clone(), listing.type_name.clone());
        let has_range = [(0, 0), (request.cursor, request.count)].contains(&(self.cursor, self.count));
        subject(self) == subject(request) && (has_range || self.query() == Query::Random)
    }
}

impl ObjectWrite {
    /// Decodes the object to write.
    pub(crate) fn object(&self) -> Result<Object, CodecError> {
        Object::decode(self.object.clone())
    }
}

impl ProgramResult {
    /// Returns the result of a program that has no effect because of an error.
    pub(crate) fn aborted(error: &CommandError) -> Self {
        Self { error: error.to_string(), abort_cause: Some(error.abort_cause().into()), ..Self::default() }
    }

    /// Decodes the result of a program.
    ///
    /// # Errors
    /// Fails if the program failed or its result cannot be decoded.
    pub(crate) fn parse(encoded: Bytes) -> Result<Self, CommandError> {
        let unreadable = |_| RequestError::Storage(String::from("the reply of a transaction cannot be read"));
        let result = Self::decode(encoded).map_err(unreadable)?;
        if result.error.is_empty() {
            return Ok(result);
        }
        Err(CommandError::Aborted(result.abort_cause(), result.error))
    }

    /// Publishes the program's keyspace events and the messages of its scripts, which ran as `user`.
    ///
    /// # Errors
    /// Fails if a message may be lost, although the program has committed.
    pub(crate) async fn publish(&mut self, store: &dyn KeyValue, user: Option<&User>) -> Result<(), RequestError> {
        publish_paced(store, &std::mem::take(&mut self.events)).await;
        for Published { channel, payload, sharded } in std::mem::take(&mut self.published) {
            // The node that ran the script has the user's ACL rules, but does not know its tenant.
            if user.is_none_or(|user| user.may_publish(&channel)) {
                let message = broker::Message { channel, payload, sharded, tenant: tenant_name(user) };
                store.publish(message).await.map_err(|error| {
                    RequestError::Uncertain(format!(
                        "the script was executed, but its messages may be lost: {error}"
                    ))
                })?;
            } else {
                tracing::debug!(?channel, "dropped a script's message to a channel that its tenant may not use");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::error::TIME_LIMIT_ERROR;
    use crate::store::read_set_too_large;

    fn received_cause(result: &ProgramResult) -> AbortCause {
        ProgramResult::parse(result.encode_to_vec().into()).unwrap_err().abort_cause()
    }

    #[test]
    fn sender_learns_the_cause_of_an_abort() {
        for (error, cause) in [
            (CommandError::Fixed(TIME_LIMIT_ERROR), AbortCause::TimeLimit),
            (CommandError::NeedsMemory { bytes: 1 }, AbortCause::Overloaded),
            (RequestError::Overloaded("a queue is full").into(), AbortCause::Overloaded),
            (read_set_too_large().into(), AbortCause::TransactionSize),
            (CommandError::ReplyTooLarge { bytes_max: 1 }, AbortCause::Other),
        ] {
            let result = ProgramResult::aborted(&error);
            assert_eq!(received_cause(&result), cause, "{error}");
        }
    }

    #[test]
    fn wording_of_an_error_does_not_decide_its_cause() {
        for text in [TIME_LIMIT_ERROR, "OVERLOADED, says a script", "ERR invalid request: says a script"] {
            let result = ProgramResult::aborted(&CommandError::Other(text.to_owned()));
            assert_eq!(received_cause(&result), AbortCause::Other, "{text}");
        }
    }
}
