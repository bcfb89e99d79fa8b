//! Tests of the Redis front end over an in-memory store, through real sockets.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod blocking;
mod bombs;
mod collections;
mod cross_slot;
mod differential;
mod events;
mod eviction;
mod field_expiry;
mod functions;
mod lately;
mod leaving;
mod libraries;
mod memory;
mod ordering;
mod pressure;
mod raw;
mod session;
mod stock_client;
mod teams;
mod transfers;
