//! Tests the guarantees of the claim algorithm: balance, movement, spacing and determinism.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that panics has failed, as it should")]

mod changes;
mod cluster;
mod oracle;
mod rules;
mod walks;
