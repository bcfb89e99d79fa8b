//! Command handlers, with one file for each family of commands. The handlers parse arguments and build replies, and leave the
//! storage of values to the [data types](crate::types).
//!
//! `set` is the SET command, whereas `sets` is the data type. `annulus` has Dynamo's get and put, `slot_keys` lists and counts
//! the keys of a hash slot, and `stateless` has commands such as PING that do not access the store. `numbers` has INCR and its
//! variants, and `concurrent_reads` reads several keys for one command. `wait_condition` encodes
//! what a client in a blocking command is waiting for.

pub use wait_condition::available_items;

pub(crate) mod annulus;
pub(crate) mod arguments;
pub(crate) mod bitfield;
pub(crate) mod bitop;
pub(crate) mod bits;
pub(crate) mod bloom;
pub(crate) mod concurrent_reads;
pub(crate) mod digest;
pub(crate) mod dispatch;
pub(crate) mod dump;
pub(crate) mod field_expiry;
pub(crate) mod geo;
mod geohash;
pub(crate) mod hashes;
pub(crate) mod hyperloglog;
mod increx;
pub(crate) mod json;
pub(crate) mod keys;
pub(crate) mod lcs;
pub(crate) mod lists;
mod long_reply;
pub(crate) mod multi_key;
pub(crate) mod numbers;
pub(crate) mod object;
pub(crate) mod pubsub;
pub(crate) mod scan;
pub(crate) mod set;
mod set_algebra;
mod set_operands;
pub(crate) mod sets;
pub(crate) mod slot_keys;
pub(crate) mod sort;
mod sorted_set_algebra;
pub(crate) mod sorted_sets;
pub(crate) mod stateless;
mod stream_appends;
mod stream_claims;
pub(crate) mod stream_groups;
pub(crate) mod stream_info;
pub(crate) mod stream_removal;
pub(crate) mod streams;
pub(crate) mod strings;
pub(crate) mod ttl;
pub(crate) mod wait_condition;
