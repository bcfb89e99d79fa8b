//! The algorithms of Annulus, as pure functions and state machines.
//!
//! The crate implements a ring of partitions modelled on Dynamo (`DeCandia` et al., SOSP 2007): tokens and partitions, preference
//! lists, the claim algorithm that assigns partitions to members with minimal movement, the transitions from one placement to the
//! next, quorum counting, and objects that keep concurrent values as siblings. It performs no I/O and uses no clock, environment
//! variable or entropy source: time and randomness are arguments, and changes are return values.
#![forbid(unsafe_code)]

pub mod anti_entropy;
pub mod claim;
pub mod collect;
pub mod detector;
pub mod hlc;
pub mod limiter;
pub mod moves;
pub mod object;
pub mod preference;
pub mod quorum;
pub mod ring;
pub mod timestamping;
pub mod token;
pub mod transaction;
pub mod wait_queue;
