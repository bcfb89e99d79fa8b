//! Tests that the data directories, Redis commands and public interfaces of earlier releases still work with the current version.
//! The README.md in this directory describes the fixtures.
//!
//! `data` opens old data directories, and `in_flight` checks the recovery of their unfinished transactions. `bucket` restores
//! old continuous archives, and `old_levels` has states that only the early data levels could reach. Three modules are helpers:
//! `ring` runs a cluster, `contents` fills and dumps it, and `list` compares an interface with the recorded one.
#![allow(clippy::expect_used)]

mod architectures;
mod bucket;
mod commands;
mod contents;
mod data;
mod in_flight;
mod interface;
mod list;
mod old_levels;
mod ring;
