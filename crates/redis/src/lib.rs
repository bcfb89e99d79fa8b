//! The Redis front end of Annulus. It serves any Redis or Redis Cluster client on top of a [store](store::KeyValue).
//!
//! Each connection is served by one task, and the module `connection` describes the path of a request. Each family of commands
//! has its own file. [`clients`] and the users are shared with the node's other front ends.
#![forbid(unsafe_code)]

mod accept;
pub mod broker;
mod catalogue;
pub mod clients;
pub mod collections;
mod commands;
pub mod config;
mod connection;
pub mod database;
pub mod eviction;
#[cfg(test)]
mod fuzz;
mod glob;
mod local_commands;
mod protocol;
pub mod rdb;
pub mod relay;
mod state;
pub mod store;
mod transaction;
mod users;

pub use accept::serve;
pub use catalogue::changed_keys::{ChangedKeys, changed_keys};
pub use commands::available_items;
pub use commands::pubsub::stored_classes;
pub use transaction::legacy::across_slots::AcrossSlots;
pub use transaction::legacy::backups::Backups;
pub use transaction::legacy::transfer::{is_transfer_mark, kept_for_backup, transfer_is_due_from_ms};
pub use transaction::program::Runner;
pub use transaction::sweep::{events_of_program, expire_program, has_left_fields, sweep_program};
pub use users::acl::{Acl, Login};
pub use users::acl_file::{AclError, check as check_acl_file};
pub use users::login_limiter::LoginError;
pub use users::service_account::{TokenError, account_of};
pub use users::user::User;
