//! A node of an Annulus ring. [`node::run`] assembles its components.
//!
//! Redis clients connect to `annulus_redis::serve`, and gRPC and HTTP clients to [`server`]. The [`dispatcher`] passes reads,
//! writes and transactions to the replicated store, [`annulus_replication`]. It passes other requests, such as Pub/Sub, to the
//! [`services`]. [`reclamation`] garbage-collects deleted and expired keys, and evicts keys in cache mode.
//!
//! [`control`] is the API that the operator calls. [`volume`] opens the data directory. If the data is unusable, the node runs in
//! [`quarantine`] mode, and serves neither clients nor peers. `guest` lets a backup or restore access the ring without joining it.
#![forbid(unsafe_code)]

mod cgroup;
pub mod control;
pub mod dispatcher;
pub mod guest;
pub mod memory;
pub mod node;
pub mod open_files;
mod parts;
pub mod quarantine;
pub mod reclamation;
pub mod server;
pub mod services;
pub mod volume;

pub use annulus_store::config;
