//! A continuous archive, which can be restored to any point in time.
//!
//! Nodes log the names of changed keys. In each *round*, the archiver takes a consistent cut, reads those keys, and stores them as a
//! numbered *segment*. A *base* is a copy of all keys, which parallel workers read without a cut. Both consist of *entries*: a stored key
//! with its object, or a deletion. A base alone is inconsistent, but every key that changed during the copy is in a later segment.
//!
//! A segment is a *recovery point* if a base was complete before its round began, with no *gap* since that base started. The base and
//! the segments up to that point contain every write that was acknowledged before the round, and no partial transaction.

mod archiver;
mod base;
mod bucket;
mod bundle;
mod completeness;
mod extract;
mod in_place;
mod inventory;
mod logs;
mod next_goal;
mod replay;
mod restore;
mod round;
mod segment;
mod settings;
mod target;
#[cfg(test)]
mod tests;
mod timeline;
mod verify;

pub use archiver::run;
pub(crate) use bucket::ARCHIVES;
pub use bucket::Archive;
pub(crate) use in_place::{restore_in_place, set_checkpoint};
pub(crate) use inventory::{Inventory, Span};
pub use logs::{Cursor, KeyLogs, LogPage, LogStatus, Mark};
pub use replay::{Replay, Target};
pub(crate) use restore::Session;
pub use segment::Segment;
pub use settings::{Options, parse_interval, parse_time_ms};
pub(crate) use target::FlaggedSlots;
pub(crate) use timeline::lag_warning;
pub use timeline::{Description, describe_all};
pub(crate) use verify::Corruption;
