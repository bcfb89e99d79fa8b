//! Helpers for the end-to-end tests and the demo: a `KeyValueCluster` on real Kubernetes ([`kvc`]), a cluster of local processes
//! ([`ring`]), a [`workload`], and a [`ledger`] that records the workload's writes and checks reads against them.

pub mod capacity;
pub mod kvc;
pub mod latencies;
pub mod ledger;
pub mod probe;
pub mod redis_server;
pub mod ring;
pub mod standby;
pub mod workload;
