//! Tests of replication, repair, transactions and rebalancing, with several complete nodes in one process. The nodes run either over
//! loopback (see `cluster`), or over in-memory pipes on tokio's paused clock (see `virtual_time`).
//!
//! `sender` is a mock peer that sends raw frames. These test modules have less obvious names:
//!
//! * `atomic`: transactions over several hash slots.
//! * `backlog`: garbage collection keeps up with clients.
//! * `blocked`: blocking commands, such as `BLPOP`.
//! * `caching`: client-side caching.
//! * `checkpoint`: a node restores its key counts and checksums after a crash.
//! * `converge`: anti-entropy.
//! * `cost`: bounds on the allocations of commands, and on the bytes that they send between nodes.
//! * `discovery`: scripts that access keys which they have not declared.
//! * `events`: keyspace events.
//! * `flushed`: `FLUSHDB` and `FLUSHALL`.
//! * `large`: large collections.
//! * `patches`: proposals that carry the difference from the stored object.
//! * `routes`: a command does the same alone, in a pipeline, in `MULTI` and in a script.
//! * `stall`: a joining node copies from a replica that stops responding.
//! * `streams`: the streams that carry requests between nodes, not Redis streams.
//! * `summaries`: reads for which replicas return a hash or a reply instead of the object.
//! * `transfers`: commands such as `RENAME` that move a value to another hash slot.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

mod atomic;
mod availability;
mod backlog;
mod blocked;
mod bystanders;
mod caching;
mod calls;
mod checkpoint;
mod claims;
mod clocks;
mod cluster;
mod complexity;
mod contention;
mod converge;
mod cost;
mod databases;
mod discovery;
mod doctor;
mod evacuation;
mod events;
mod evicting;
mod exactly_once;
mod flushed;
mod full_replicas;
mod garbage_collection;
mod grouped_reads;
mod grouped_writes;
mod guarantees;
mod heartbeats;
mod hinted;
mod hot_keys;
mod joining;
mod large;
mod large_objects;
mod large_replies;
mod leaving;
mod limits;
mod linearizable;
mod listing;
mod many_elements;
mod moving;
mod newer_ring;
mod outage;
mod panics;
mod partial_writes;
mod partitions;
mod patches;
mod peer_auth;
mod publishing;
mod quorum;
mod races;
mod rebalancing;
mod restored_siblings;
mod rollout;
mod round_trips;
mod routes;
mod scans;
mod scripts;
mod sender;
mod sibling_limits;
mod siblings;
mod siblings_api;
mod sick;
mod slow;
mod slow_disk;
mod snapshots;
mod stall;
mod streams;
mod summaries;
mod tasks;
mod traffic;
mod transfers;
mod version_vectors;
mod virtual_time;
