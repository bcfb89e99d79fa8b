//! Tests the *claim* algorithm, which assigns each partition of the ring to a member. It must balance the partitions among the
//! members, move few partitions when members join or leave, space each member's partitions apart, and be deterministic.
//!
//! `changes` tests typical scale operations, `rules` tests weights, zones and small rings, and `walks` tests long random sequences of
//! joins and leaves. They use `cluster`, a model of a cluster, and `oracle`, which computes the expected values independently.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that panics has failed, as it should")]

mod changes;
mod cluster;
mod oracle;
mod rules;
mod walks;
