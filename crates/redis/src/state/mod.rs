//! The server's state, both shared and per connection.

pub(crate) mod clients;
pub(crate) mod command;
pub(crate) mod error_counts;
pub(crate) mod home_slots;
pub(crate) mod monitors;
pub(crate) mod multi;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod slots;
pub(crate) mod slow_log;
pub(crate) mod subscriptions;
pub(crate) mod tracking;
