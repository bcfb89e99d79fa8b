//! The algorithms of Annulus, as pure functions and state machines.
//!
//! The design follows Dynamo (`DeCandia` et al., SOSP 2007). [`token`] maps keys to partitions, and [`claim`] assigns partitions to
//! nodes with minimal data movement. [`preference`] derives each partition's replicas, and [`moves`] changes them step by step.
//! [`quorum`] counts responses, [`object`] keeps concurrent values as siblings, and [`transaction`] implements `CASPaxos`.
//! [`collect`] removes tombstones, [`detector`] detects failed nodes, and [`limiter`] throttles the copying of data between nodes.
//! [`hlc`] is a hybrid logical clock, and [`timestamping`] uses it to order plain writes. [`wait_queue`] orders blocked clients.
//! [`mod@write`] chooses the steps of a plain write, [`replicate`] gets its quorum, and [`read`] that of a read.
//! [`availability`] finds the partitions that an outage affects.
//! With [`fitness`] and [`clock_vote`], a node finds out that it is sick, and with [`slowness`] that a peer is slow. [`ranking`] then chooses
//! other leaders.
//!
//! The crate performs no I/O and uses no clock, environment variable or entropy source. The caller passes in time and
//! randomness, and carries out the actions that the functions return.
#![forbid(unsafe_code)]

pub mod anti_entropy;
pub mod availability;
pub mod claim;
pub mod clock_vote;
pub mod collect;
pub mod detector;
pub mod fitness;
pub mod hlc;
pub mod limiter;
pub mod moves;
pub mod object;
pub mod preference;
mod probation;
pub mod quorum;
pub mod ranking;
pub mod read;
pub mod replicate;
pub mod ring;
pub mod slowness;
pub mod timestamping;
pub mod token;
pub mod transaction;
pub mod wait_queue;
pub mod write;
