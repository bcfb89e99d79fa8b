//! The types that the replicated store shares with its front ends, so that it depends on none of them.

pub mod config;
pub mod database;
pub mod flush_times;
mod head;
pub mod hidden_keys;
pub mod histogram;
pub mod old;
mod page_key;
mod programs;
mod requests;
mod sizes;
pub mod watchers;

pub use dynamo::write::{Causality, Write, Written};
pub use {head::*, page_key::*, programs::*, requests::*, sizes::*};
