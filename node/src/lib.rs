//! A node of an Annulus ring. [`node::run`] assembles its components.
//!
//! Redis clients connect to `annulus_redis::serve`, and gRPC and HTTP clients to [`server`]. The [`dispatcher`] passes reads,
//! writes and transactions to the [`coordinator`]. It passes other requests, such as Pub/Sub, to the [`services`]. The coordinator
//! executes each request on the key's replicas: locally through [`replica`], and on other nodes through [`peers`]. A replica keeps
//! its data in [`storage`].
//!
//! [`ring_state`] holds the current ring, which assigns partitions to nodes. [`sync`] moves data to the assigned nodes, and repairs
//! replicas. [`tombstones`] garbage-collects deleted and expired keys.
//!
//! [`control`] is the API that the operator calls. [`volume`] opens the data directory. If the data is unusable, the node runs in
//! [`quarantine`] mode, and serves neither clients nor peers. `guest` lets a backup or restore access the ring without joining it.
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
pub mod quarantine;
pub mod replica;
pub mod ring_state;
pub mod server;
pub mod services;
pub mod storage;
pub mod sync;
pub mod ticker;
pub mod tls;
pub mod tombstones;
pub mod volume;

pub use annulus_store::config;
