//! Tests of the Redis front end through real sockets. The module `memory` provides the in-memory store that they run against, and `server` serves it.
//!
//! `differential` compares replies with those of a real Redis server, and `newer_commands` covers commands that cannot be compared.
//! `raw` checks the exact bytes on the wire. `libraries` covers behavior that client libraries depend on. `pressure` covers a node
//! whose memory for clients runs out. `transfers` covers commands such as `RENAME` across hash slots. `old_formats` builds the data of
//! earlier data levels.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod bitmaps;
mod blocking;
mod bloom;
mod collections;
mod cross_slot;
mod differential;
mod disconnects;
mod events;
mod eviction;
mod field_expiry;
mod functions;
mod json;
mod libraries;
mod listings;
mod long_replies;
mod memory;
mod memory_limits;
mod newer_commands;
#[allow(dead_code, reason = "some formats are used only by the tests of the node")]
mod old_formats;
mod ordering;
mod overload;
mod pipelines;
mod pressure;
mod raw;
mod scripts;
mod server;
mod session;
mod set_algebra;
mod stock_client;
mod tenants;
mod transcript;
mod transfers;
