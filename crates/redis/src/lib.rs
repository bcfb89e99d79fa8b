//! The Redis front end of Annulus. It serves any Redis or Redis Cluster client on top of a [store](store::KeyValue).
//!
//! Each connection is served by one task, and the module `connection` describes the path of a request. Each family of commands
//! has its own file. The node's gRPC front end shares get and put ([`siblings`]), the client limits ([`clients`]) and the user
//! accounts ([`Acl`]).
#![forbid(unsafe_code)]

mod accept;
pub mod broker;
mod catalogue;
pub mod clients;
pub mod collections;
mod commands;
mod connection;
pub mod dataset;
pub mod eviction;
mod execution;
#[cfg(test)]
mod fuzz;
mod glob;
pub mod hot_keys;
mod json;
mod keyspace;
mod local_commands;
mod previous;
pub mod protocol;
pub mod rdb;
pub mod script_cache;
mod scripting;
pub mod siblings;
mod state;
pub mod store;
mod transaction;
mod types;
mod users;

pub use accept::serve;
pub use annulus_store::{config, database, watchers};
pub use catalogue::changed_keys::{ChangedKeys, changed_keys};
pub use catalogue::table::{Access, Id, Plan, Spec};
// How many blocked clients can be served from a key.
pub use commands::available_items;
// The classes of keyspace events that are enabled cluster-wide.
pub use commands::pubsub::stored_classes;
// The hash slot of a key.
pub use dynamo::token::slot;
pub use execution::old::{finish_transfer_program, rescued_key};
pub use execution::runner::Runner;
// `sweep` deletes expired hash fields, and the unused pages of large collections.
pub use execution::sweep::{
    expire_program, expiry_events, has_more_expired_fields, last_fields_event, sweep_program,
};
pub use state::session::pins_to_node;
pub use state::subscriptions::changes_subscriptions;
pub use users::acl::{Acl, Login};
pub use users::acl_file::{AclError, check as check_acl_file};
pub use users::login_limiter::LoginError;
pub use users::service_account::{TokenError, service_account_name};
pub use users::user::User;
