//! Compatibility with earlier releases: see README.md.
#![allow(clippy::expect_used)]

mod commands;
mod contents;
mod data;
mod in_flight;
mod interface;
mod list;
mod ring;
