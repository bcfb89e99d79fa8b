//! Tests of whole nodes in one process, over loopback or in virtual time: replication, repair, transactions and rebalancing.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

mod atomic;
mod backlog;
mod blocked;
mod caching;
mod checkpoint;
mod cluster;
mod contention;
mod converge;
mod events;
mod evicting;
mod flushed;
mod garbage_collection;
mod guarantees;
mod hinted;
mod joining;
mod large;
mod large_replies;
mod leaving;
mod linearizable;
mod newer_ring;
mod peer_auth;
mod quorum;
mod rollout;
mod scans;
mod sender;
mod slow_disk;
mod snapshots;
mod stall;
mod streams;
mod traffic;
mod transfers;
mod version_vectors;
mod virtual_time;
