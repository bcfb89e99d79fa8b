//! The services of a node other than reads, writes and transactions. Each is one type, which holds only the components that it
//! uses. Most both send requests to peers and handle the peers' requests (`handle_*`).

mod bulk;
mod client_lists;
mod key_counter;
mod keyspace_events;
mod metrics;
mod pubsub;
mod statistics;
mod tracking;
mod wait_queues;

pub(crate) use bulk::BulkService;
pub(crate) use client_lists::ClientLists;
pub(crate) use key_counter::KeyCounter;
pub(crate) use keyspace_events::KeyspaceEvents;
pub(crate) use metrics::NodeMetrics;
pub(crate) use pubsub::PubSub;
pub use statistics::ClusterStatistics;
pub(crate) use statistics::Statistics;
pub(crate) use tracking::Tracking;
pub(crate) use wait_queues::WaitQueues;
