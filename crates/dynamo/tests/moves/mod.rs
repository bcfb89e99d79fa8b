//! Tests whole rebalances, with simulated nodes that report in any order and a desired ring that changes at any time.
#![allow(clippy::unwrap_used, reason = "tests may panic, in functions that tests share too")]

mod any_change;
mod nodes;
mod scenarios;
mod splits;
