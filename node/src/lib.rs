//! A node of an Annulus ring.
//!
//! Redis clients connect to `annulus_redis::serve`, and other clients to [`server`]. The [`dispatcher`] passes their reads,
//! writes and transactions to the [`coordinator`], and other requests, such as Pub/Sub, to the [`services`]. The coordinator
//! executes requests on this node's [`replica`] store and, through [`peers`], on those of other members. Writes end in
//! [`storage`]. [`sync`] moves data to the nodes that the ring in [`ring_state`] assigns it to, and repairs replicas.
//! [`tombstones`] garbage-collects deleted and expired keys. [`node::run`] assembles all of them.
#![forbid(unsafe_code)]

pub mod control;
pub mod coordinator;
pub mod dispatcher;
pub mod fault_injection;
#[cfg(feature = "backup")]
pub mod guest;
pub mod memory;
pub mod net;
pub mod node;
mod parts;
pub mod peers;
pub mod replica;
pub mod ring_state;
pub mod server;
pub mod services;
pub mod standby;
pub mod storage;
pub mod sync;
pub mod ticker;
pub mod tls;
pub mod tombstones;
pub mod volume;

pub use annulus_redis::config;
