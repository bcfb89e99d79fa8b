//! Tests that the data directories, Redis commands and public interfaces of earlier releases still work with the current version.
//! The README.md in this directory describes the fixtures.
#![allow(clippy::expect_used)]

mod commands;
mod contents;
mod data;
mod in_flight;
mod interface;
mod list;
mod ring;
