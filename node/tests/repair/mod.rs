//! Tests of whole nodes in one process, over loopback or in virtual time: replication, repair, transactions and rebalancing.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

mod ahead;
mod atomic;
mod backlog;
mod blocked;
mod bulk;
mod caching;
mod checkpoint;
mod cluster;
mod collect;
mod converge;
mod costs;
mod events;
mod evicting;
mod exact;
mod flushed;
mod guarantees;
mod hinted;
mod large;
mod large_replies;
mod leaving;
mod members;
mod notes;
mod quorum;
mod rollout;
mod scans;
mod sender;
mod slow_disk;
mod snapshots;
mod stall;
mod streams;
mod transfers;
mod turns;
mod virtual_time;
