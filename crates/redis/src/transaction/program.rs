//! The kinds of *program*: the body of a transaction, which the node that received a request sends to the node that executes it.
//!
//! All kinds share one protobuf message, which is private to this file.

use super::messages::{Command, Listing, ObjectWrite, WatchedKey};
use bytes::Bytes;
use prost::Message;

/// The body of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Program {
    /// Executes Redis commands.
    Commands(Commands),
    /// Stores values that the sender has computed.
    Writes(Writes),
    /// Finishes the [transfer](annulus_store::old) whose intent has this stored key.
    FinishTransfer(Bytes),
    /// Deletes these pages, all of one collection, unless a client's key still references the collection.
    SweepPages(Vec<Bytes>),
    /// Deletes a batch of expired fields from the hash with this stored key. The reply is the number of expired fields that remain.
    ExpireFields(Bytes, RunOptions),
    /// [Claims](dynamo::object::Object::claimed) this stored key for `WATCH`, so that its plain writes become transactions. The reply
    /// is the encoded [`WatchedKey`].
    Claim(Bytes),
}

/// A sequence of commands, such as those of an `EXEC`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Commands {
    /// The commands execute only if these keys are unchanged.
    pub(crate) watched: Vec<WatchedKey>,
    /// The commands, in execution order.
    pub(crate) commands: Vec<Command>,
    /// The permissions that apply to scripts, as a line of an ACL file. Empty means unrestricted.
    pub(crate) user: String,
    /// Whether all commands together are subject to the time limit of one script.
    pub(crate) is_time_limited: bool,
    /// Whether a command, other than in a script, lists or flushes a database. The [previous release](crate::previous)
    /// finds no commands in such a program.
    pub(crate) uses_whole_database: bool,
    pub(crate) options: RunOptions,
}

/// Values to store, all in one hash slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Writes {
    /// The values are stored only if these keys are unchanged.
    pub(crate) watched: Vec<WatchedKey>,
    pub(crate) writes: Vec<ObjectWrite>,
}

/// The environment in which a program executes commands.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RunOptions {
    /// The RESP version for the replies. Anything but 3 selects RESP2.
    pub(crate) protocol: u32,
    /// Whether the program may access keys of any slot. If not, it aborts when it needs a key of another slot, and returns that
    /// key in [`other_slot_keys`](super::messages::ProgramResult::other_slot_keys).
    pub(crate) multi_slot: bool,
    /// The seed for the program's random numbers.
    pub(crate) seed: u64,
    /// Whether to return keyspace events. It is set if some client listens to them.
    pub(crate) returns_events: bool,
    /// The results of the program's calls of `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY`, as far as they are known.
    pub(crate) listings: Vec<Listing>,
    /// The cluster's w, from which `WAIT` in a script derives its reply.
    pub(crate) write_quorum: u32,
}

/// The encoding of a [`Program`]. The kind of program is given by which fields are set. Tags 11 and 13 are reserved.
#[derive(Clone, PartialEq, Message)]
struct ProgramMessage {
    #[prost(uint32, tag = "1")]
    protocol: u32,
    #[prost(message, repeated, tag = "2")]
    watched: Vec<WatchedKey>,
    #[prost(message, repeated, tag = "3")]
    commands: Vec<Command>,
    #[prost(message, repeated, tag = "4")]
    writes: Vec<ObjectWrite>,
    #[prost(bool, tag = "5")]
    multi_slot: bool,
    #[prost(string, tag = "6")]
    user: String,
    #[prost(message, repeated, tag = "7")]
    listings: Vec<Listing>,
    #[prost(fixed64, tag = "8")]
    seed: u64,
    #[prost(bytes = "bytes", repeated, tag = "9")]
    pages_to_sweep: Vec<Bytes>,
    #[prost(bytes = "bytes", tag = "10")]
    expiring_hash: Bytes,
    #[prost(bool, tag = "12")]
    returns_events: bool,
    #[prost(message, repeated, tag = "14")]
    partial_listings: Vec<Listing>,
    #[prost(bool, tag = "15")]
    is_time_limited: bool,
    #[prost(bytes = "bytes", optional, tag = "16")]
    key_to_claim: Option<Bytes>,
    #[prost(uint32, tag = "17")]
    write_quorum: u32,
    /// Replaces `commands` if the program [uses a whole database](Commands::uses_whole_database).
    #[prost(message, repeated, tag = "18")]
    whole_database_commands: Vec<Command>,
    #[prost(bytes = "bytes", tag = "19")]
    transfer_intent: Bytes,
}

impl Program {
    /// Encodes the program for [`KeyValue::transact`](crate::store::KeyValue::transact).
    pub(crate) fn encode(self) -> Bytes {
        let empty = ProgramMessage::default;
        let message = match self {
            Self::Commands(Commands {
                watched,
                commands,
                user,
                is_time_limited,
                uses_whole_database,
                options,
            }) => {
                let message = ProgramMessage { watched, user, is_time_limited, ..options.into() };
                match uses_whole_database {
                    true => ProgramMessage { whole_database_commands: commands, ..message },
                    false => ProgramMessage { commands, ..message },
                }
            }
            Self::Writes(Writes { watched, writes }) => ProgramMessage { watched, writes, ..empty() },
            Self::FinishTransfer(transfer_intent) => ProgramMessage { transfer_intent, ..empty() },
            Self::SweepPages(pages_to_sweep) => ProgramMessage { pages_to_sweep, ..empty() },
            Self::ExpireFields(expiring_hash, options) => ProgramMessage { expiring_hash, ..options.into() },
            Self::Claim(key) => ProgramMessage { key_to_claim: Some(key), ..empty() },
        };
        message.encode_to_vec().into()
    }

    /// Decodes a program. Fails if its kind is unknown, so that no sender takes the lack of an error for success.
    pub(crate) fn decode(encoded: Bytes) -> Result<Self, String> {
        let ProgramMessage {
            protocol,
            watched,
            commands,
            writes,
            multi_slot,
            user,
            listings,
            seed,
            pages_to_sweep,
            expiring_hash,
            returns_events,
            partial_listings,
            is_time_limited,
            key_to_claim,
            write_quorum,
            whole_database_commands,
            transfer_intent,
        } = ProgramMessage::decode(encoded).map_err(|error| error.to_string())?;
        if let Some(key) = key_to_claim {
            return Ok(Self::Claim(key));
        }
        let listings = partial_listings.into_iter().chain(listings).collect();
        let options = RunOptions { protocol, multi_slot, seed, returns_events, listings, write_quorum };
        let uses_whole_database = !whole_database_commands.is_empty();
        let commands = if uses_whole_database { whole_database_commands } else { commands };
        Ok(match () {
            () if !transfer_intent.is_empty() => Self::FinishTransfer(transfer_intent),
            () if !pages_to_sweep.is_empty() => Self::SweepPages(pages_to_sweep),
            () if !expiring_hash.is_empty() => Self::ExpireFields(expiring_hash, options),
            () if !writes.is_empty() => Self::Writes(Writes { watched, writes }),
            () if commands.is_empty() && watched.is_empty() => return Err(String::from("its kind is unknown")),
            () => {
                Self::Commands(Commands { watched, commands, user, is_time_limited, uses_whole_database, options })
            }
        })
    }
}

impl Commands {
    /// Returns the approximate size of the encoded program, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let commands = self.commands.iter().map(Message::encoded_len);
        let watched = self.watched.iter().map(Message::encoded_len);
        let listings = self.options.listings.iter().map(Message::encoded_len);
        self.user.len() + commands.chain(watched).chain(listings).sum::<usize>()
    }
}

impl From<RunOptions> for ProgramMessage {
    fn from(
        RunOptions { protocol, multi_slot, seed, returns_events, listings, write_quorum }: RunOptions,
    ) -> Self {
        let (listings, partial_listings) = listings.into_iter().partition(Listing::is_complete);
        Self {
            protocol,
            multi_slot,
            seed,
            returns_events,
            listings,
            write_quorum,
            partial_listings,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An older leader would otherwise commit the other commands, and fail those on the whole database.
    #[test]
    fn older_leader_finds_no_commands_in_a_program_that_uses_a_whole_database() {
        let commands = vec![Command { arguments: vec![Bytes::from_static(b"dbsize")], database: 0 }];
        let program = Program::Commands(Commands { commands, uses_whole_database: true, ..Commands::default() });
        let encoded = program.clone().encode();
        assert_eq!(ProgramMessage::decode(encoded.clone()).unwrap().commands, []);
        assert_eq!(Program::decode(encoded), Ok(program));
    }

    /// The sender of a transfer's step would otherwise delete a value that has not reached its destination.
    #[test]
    fn program_of_an_unknown_kind_is_refused() {
        assert!(Program::decode(Bytes::from_static(b"\x5a\0\x60\x01")).is_err());
    }

    /// The expected bytes follow from the field numbers that all releases use.
    #[test]
    fn every_kind_keeps_its_encoding() {
        let key = Bytes::from_static(b"k");
        let watched = vec![WatchedKey { key: key.clone(), ..WatchedKey::default() }];
        let listings = vec![Listing { cursor: 1, ..Listing::default() }, Listing::default()];
        let commands = Commands {
            watched: watched.clone(),
            commands: vec![Command { arguments: vec![key.clone()], database: 0 }],
            user: String::from("u"),
            is_time_limited: true,
            uses_whole_database: false,
            options: RunOptions { protocol: 3, multi_slot: true, seed: 1, listings, ..RunOptions::default() },
        };
        let writes = vec![ObjectWrite { key: key.clone(), object: Bytes::new() }];
        let with_events = RunOptions { returns_events: true, ..RunOptions::default() };
        let cases: [(Program, &[u8]); 6] = [
            (
                Program::Commands(commands),
                b"\x08\x03\x12\x03\x0a\x01k\x1a\x03\x0a\x01k\x28\x01\x32\x01u\x3a\0\x41\x01\0\0\0\0\0\0\0\x72\x02\x20\x01\x78\x01",
            ),
            (
                Program::Writes(Writes { watched, writes }),
                b"\x12\x03\x0a\x01k\x22\x03\x0a\x01k",
            ),
            (Program::FinishTransfer(key.clone()), b"\x9a\x01\x01k"),
            (Program::SweepPages(vec![key.clone()]), b"\x4a\x01k"),
            (Program::Claim(Bytes::new()), b"\x82\x01\0"),
            (Program::ExpireFields(key, with_events), b"\x52\x01k\x60\x01"),
        ];
        for (program, encoded) in cases {
            assert_eq!(program.clone().encode(), encoded, "{program:?}");
            assert_eq!(Program::decode(Bytes::from_static(encoded)), Ok(program));
        }
    }
}
