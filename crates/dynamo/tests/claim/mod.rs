//! Tests the *claim* algorithm, which assigns each partition of the ring to a member. It must balance the partitions among the
//! members, move few partitions when members join or leave, space each member's partitions apart, and be deterministic.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that panics has failed, as it should")]

mod changes;
mod cluster;
mod oracle;
mod rules;
mod walks;
