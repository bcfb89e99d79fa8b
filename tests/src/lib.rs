//! Helpers for the end-to-end tests and the demo: a cluster on a real Kubernetes, a workload, and a ledger that verifies its
//! writes.

pub mod capacity;
pub mod kvc;
pub mod latencies;
pub mod ledger;
pub mod probe;
pub mod redis_server;
pub mod ring;
pub mod standby;
pub mod workload;
