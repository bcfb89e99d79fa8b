//! The server's state, both shared and per connection.
//!
//! `slots` presents the ring as a Redis Cluster. `home_slots` chooses the hash slot whose leader executes a cross-slot transaction.
//! `monitors`, `multi` and `tracking` hold the state of `MONITOR`, `MULTI` and `CLIENT TRACKING`.

pub(crate) mod clients;
pub(crate) mod command;
pub(crate) mod error_counts;
pub(crate) mod home_slots;
pub(crate) mod large_transactions;
pub(crate) mod monitors;
pub(crate) mod multi;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod slots;
pub(crate) mod slow_log;
pub(crate) mod subscriptions;
pub(crate) mod tracking;
