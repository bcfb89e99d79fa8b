//! Helpers for the end-to-end tests and the demo: a `KeyValueCluster` on real Kubernetes ([`kvc`]), a cluster of local processes
//! ([`ring`]), a [`workload`], and a [`ledger`] that records the workload's writes and checks reads against them.
//!
//! [`capacity`] fills disks, [`probe`] measures the latencies of the machine itself, and [`standby`] checks the data of a cluster that
//! continuously restores another cluster's backups.

pub mod capacity;
pub mod kvc;
pub mod latencies;
pub mod ledger;
pub mod probe;
pub mod redis_server;
pub mod ring;
pub mod standby;
pub mod workload;
