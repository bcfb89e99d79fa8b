//! A node's services other than reads, writes and transactions, such as Pub/Sub, `DBSIZE` and `CLIENT LIST`.
//!
//! Each service is one struct, which holds only the parts of the node that it uses. Most services have two sides: they send requests
//! to other nodes, and they answer such requests in their `handle_*` methods.
//!
//! `bulk` serves large transfers between nodes, `key_counter` implements `DBSIZE`, and `tracking` implements `CLIENT TRACKING`.
//! `wait_queues` queues the clients that are blocked in commands such as `BLPOP`. `doctor` explains slow requests.

mod bulk;
mod client_lists;
mod doctor;
mod hot_keys;
mod key_counter;
mod keyspace_events;
mod metrics;
mod pubsub;
mod scripts;
mod statistics;
mod tracking;
mod wait_queues;

pub(crate) use bulk::BulkService;
pub(crate) use client_lists::ClientLists;
pub use doctor::{Diagnosis, printable};
pub(crate) use doctor::{Doctor, WaitMetrics};
pub(crate) use hot_keys::{connect_hot_keys, handle_hot_keys};
pub(crate) use key_counter::KeyCounter;
pub(crate) use keyspace_events::KeyspaceEvents;
pub(crate) use metrics::NodeMetrics;
pub(crate) use pubsub::PubSub;
pub(crate) use scripts::SharedScripts;
pub use statistics::ClusterStatistics;
pub(crate) use statistics::Statistics;
pub(crate) use tracking::Tracking;
pub(crate) use wait_queues::WaitQueues;
